//! Tests the endpoints of Services.

use api::Object;
use raft_store::{Key, Op, Transaction};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};

fn create_service(fixture: &mut Fixture, port: Value) {
    fixture.create(
        "Service",
        json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [port]}}),
    );
}

/// The number of ready endpoints.
fn ready_endpoint_count(fixture: &Fixture) -> usize {
    let ready = |slice: &Object| {
        slice.list("/endpoints").iter().filter(|endpoint| endpoint["conditions"]["ready"] == true).count()
    };
    fixture.list("EndpointSlice").iter().map(ready).sum()
}

#[test]
fn endpoints_follow_readiness() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_service(&mut fixture, json!({"name": "http", "port": 80, "targetPort": 8080}));
    fixture.create_deployment("web", 2);
    fixture.settle();
    let slice = fixture.list("EndpointSlice").pop().unwrap();
    assert_eq!((slice.label("kubernetes.io/service-name"), ready_endpoint_count(&fixture)), (Some("web"), 0));

    fixture.converge();
    let slice = fixture.list("EndpointSlice").pop().unwrap();
    assert_eq!(slice.0["ports"], json!([{"name": "http", "protocol": "TCP", "port": 8080}]));

    let pod = fixture.active_pods()[0].clone();
    let endpoint =
        slice.list("/endpoints").iter().find(|endpoint| endpoint["targetRef"]["name"] == pod.name()).unwrap();
    assert_eq!(endpoint["conditions"], json!({"ready": true, "serving": true, "terminating": false}));
    assert_eq!(
        (&endpoint["addresses"][0], &endpoint["nodeName"]),
        (&pod.0["status"]["podIP"], &pod.0["spec"]["nodeName"])
    );

    fixture.set_pod_status(&pod, "Running", false);
    fixture.settle();
    assert_eq!(ready_endpoint_count(&fixture), 1);

    fixture.kill_node(fixture.active_pods()[1].text("/spec/nodeName").to_string().as_str());
    fixture.settle();
    assert_eq!(ready_endpoint_count(&fixture), 0);
}

#[test]
fn slice_gets_its_service_label_back() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.settle();

    let original_slice = fixture.list("EndpointSlice").pop().unwrap();
    let change_label = |slice: &mut Object| slice.set_label("kubernetes.io/service-name", "other");
    let remove_label = |slice: &mut Object| {
        slice.0["metadata"]["labels"].as_object_mut().unwrap().remove("kubernetes.io/service-name");
    };

    for change in [change_label, remove_label] {
        fixture.change("EndpointSlice", original_slice.name(), change);
        fixture.settle();
        let slices = fixture.list("EndpointSlice");
        assert_eq!(slices.iter().map(Object::labels).collect::<Vec<_>>(), [original_slice.labels()]);
    }
}

#[test]
fn conditions_show_unready_and_terminating_pods() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.create_deployment("web", 3);
    fixture.converge();

    let pods = fixture.active_pods();
    fixture.set_pod_status(&pods[0], "Running", false);
    fixture.change("Pod", pods[1].name(), |pod| {
        pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"))
    });
    fixture.settle();

    let slices = fixture.list("EndpointSlice");
    let conditions = |pod: &Object| {
        let endpoints = slices.iter().flat_map(|slice| slice.list("/endpoints"));
        let pod_endpoint = endpoints.into_iter().find(|endpoint| endpoint["targetRef"]["name"] == pod.name());
        ["ready", "serving", "terminating"].map(|name| pod_endpoint.unwrap()["conditions"][name] == true)
    };
    assert_eq!(conditions(&pods[0]), [false, false, false]);
    assert_eq!(conditions(&pods[1]), [false, true, true]);
    assert_eq!(conditions(&pods[2]), [true, true, false]);

    fixture.set_pod_status(&pods[2], "Succeeded", false);
    fixture.settle();
    let names = fixture.list("EndpointSlice")[0].0["endpoints"].to_string();
    assert!(!names.contains(pods[2].name()), "a terminated pod is not an endpoint");
}

#[test]
fn terminating_pod_is_not_a_ready_endpoint() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    fixture.settle();
    assert_eq!((ready_endpoint_count(&fixture), fixture.list("Pod").len()), (1, 2));
}

#[test]
fn named_port_is_looked_up_in_the_pod() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80, "targetPort": "web"}));

    let mut body = deployment("web", 1);
    body["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"name": "web", "containerPort": 7000}]);
    fixture.create("Deployment", body);
    fixture.converge();
    assert_eq!(fixture.list("EndpointSlice")[0].list("/ports")[0]["port"], 7000);
}

#[test]
fn many_endpoints_are_split_across_slices() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.create_deployment("web", 250);
    fixture.converge();

    let mut sizes: Vec<usize> =
        fixture.list("EndpointSlice").iter().map(|slice| slice.list("/endpoints").len()).collect();
    sizes.sort();
    assert_eq!(sizes, [50, 100, 100]);

    let slices_before = fixture.list("EndpointSlice");
    let first_pod = fixture.active_pods()[0].clone();
    fixture.set_pod_status(&first_pod, "Running", false);
    fixture.settle();

    let slices_after = fixture.list("EndpointSlice");
    assert_eq!(
        slices_before.iter().filter(|slice| !slices_after.contains(slice)).count(),
        1,
        "the other slices are unchanged"
    );

    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(5)));
    fixture.converge();
    assert_eq!((fixture.list("EndpointSlice").len(), ready_endpoint_count(&fixture)), (1, 5));
}

#[test]
fn slices_are_deleted_with_their_service() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.settle();
    fixture.delete("Service", "web", None);
    fixture.settle();
    assert!(fixture.list("EndpointSlice").is_empty());
}

#[test]
fn kubernetes_service_tracks_the_cluster_members() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    assert!(fixture.list("Service").is_empty(), "without members there is no API");

    let write_member = |fixture: &mut Fixture, name: &str, port: i64| {
        let member = json!({"name": name, "address": format!("192.0.2.{}:7000", name.as_bytes()[0]), "api_port": port});
        let op =
            Op::Put { key: Key::from(&format!("m/{name}")), value: member.to_string().into_bytes().into() };
        fixture.transact(Transaction { compares: vec![], ops: vec![op] }, None);
    };

    for (name, port) in [("a", 6443), ("b", 6443), ("c", 7443)] {
        write_member(&mut fixture, name, port);
    }

    let members = |fixture: &mut Fixture| -> Vec<(Value, Vec<Value>)> {
        fixture.settle();
        let slices = fixture.list("EndpointSlice");
        let names = |slice: &Object| {
            slice.list("/endpoints").iter().map(|endpoint| endpoint["nodeName"].clone()).collect()
        };
        slices.iter().map(|slice| (slice.0["ports"][0]["port"].clone(), names(slice))).collect()
    };

    assert_eq!(
        members(&mut fixture),
        [(json!(6443), vec![json!("a"), json!("b")]), (json!(7443), vec![json!("c")])]
    );
    assert_eq!(fixture.get("Service", "kubernetes").unwrap().text("/spec/clusterIP"), "10.43.0.1");

    fixture.kill_node("b");
    assert_eq!(members(&mut fixture)[0].1, [json!("a")]);

    write_member(&mut fixture, "c", 6443);
    assert_eq!(members(&mut fixture), [(json!(6443), vec![json!("a"), json!("c")])]);

    fixture.delete("Service", "kubernetes", None);
    fixture.remove(&fixture.list("EndpointSlice")[0]);
    assert_eq!(members(&mut fixture).len(), 1);
    assert!(fixture.get("Service", "kubernetes").is_some(), "the Service is recreated");

    fixture
        .change("Service", "kubernetes", |service| service.set(&["spec", "clusterIP"], json!("10.43.7.7")));
    fixture.settle();
    assert_eq!(fixture.get("Service", "kubernetes").unwrap().text("/spec/clusterIP"), "10.43.0.1");
}

#[test]
fn legacy_endpoints_mirror_the_slices() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"name": "http", "port": 80, "targetPort": 8080}));
    fixture.change("Service", "web", |web| web.set(&["metadata", "labels"], json!({"team": "a"})));
    fixture.create_deployment("web", 3);
    fixture.converge();
    fixture.advance(1);

    let pod = fixture.active_pods()[0].clone();
    fixture.set_pod_status(&pod, "Running", false);
    fixture.advance(1);
    let endpoints = fixture.get("Endpoints", "web").unwrap();
    assert_eq!((endpoints.list("/subsets").len(), endpoints.label("team")), (1, Some("a")));

    let subset = &endpoints.list("/subsets")[0];
    assert_eq!(subset["ports"], json!([{"name": "http", "port": 8080, "protocol": "TCP"}]));
    assert_eq!(subset["addresses"].as_array().unwrap().len(), 2);
    assert_eq!(subset["notReadyAddresses"][0]["targetRef"]["name"], pod.name());

    fixture.delete("Service", "web", None);
    fixture.converge();
    assert!(fixture.list("Endpoints").is_empty());
}

#[test]
fn selectorless_endpoints_are_mirrored_to_a_slice() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("Service", json!({"metadata": {"name": "outside"}, "spec": {"ports": [{"port": 80}]}}));

    let subset = |ip: &str| json!([{"addresses": [{"ip": ip}], "notReadyAddresses": [{"ip": "10.9.9.9"}], "ports": [{"port": 8080}]}]);
    fixture.create("Endpoints", json!({"metadata": {"name": "outside"}, "subsets": subset("10.1.1.1")}));
    fixture.settle();
    let slice = fixture.list("EndpointSlice").pop().unwrap();
    assert_eq!(slice.label("kubernetes.io/service-name"), Some("outside"));
    assert_eq!(slice.0["ports"], json!([{"name": "", "port": 8080, "protocol": "TCP"}]));
    assert_eq!((slice.list("/endpoints").len(), ready_endpoint_count(&fixture)), (2, 1));

    fixture.change("Endpoints", "outside", |outside| outside.0["subsets"] = subset("10.1.1.2"));
    fixture.settle();
    let changed_slice = fixture.list("EndpointSlice").pop().unwrap();
    assert_eq!(
        (changed_slice.uid(), &changed_slice.list("/endpoints")[0]["addresses"][0]),
        (slice.uid(), &json!("10.1.1.2"))
    );

    fixture.delete("Endpoints", "outside", None);
    fixture.settle();
    assert!(fixture.list("EndpointSlice").is_empty() && fixture.settle() == 0);
}

#[test]
fn legacy_endpoints_update_after_a_clock_correction() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.offset_clock(400);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.advance(1);

    fixture.offset_clock(0);
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(4)));
    fixture.converge();
    fixture.advance(1);

    let legacy_endpoints = fixture.get("Endpoints", "web").unwrap();
    assert_eq!((ready_endpoint_count(&fixture), legacy_endpoints.list("/subsets/0/addresses").len()), (4, 4));
}

#[test]
fn named_port_resolves_in_sidecars_not_init() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80, "targetPort": "web"}));

    let ports = |number: u16| json!([{"name": "web", "containerPort": number}]);
    let mut body = deployment("web", 1);
    body["spec"]["template"]["spec"]["initContainers"] = json!([
        {"name": "setup", "image": "x", "ports": ports(6000)},
        {"name": "proxy", "image": "x", "ports": ports(7000), "restartPolicy": "Always"},
    ]);
    fixture.create("Deployment", body);
    fixture.converge();

    assert_eq!(fixture.list("EndpointSlice")[0].list("/ports")[0]["port"], 7000);
}

#[test]
fn published_address_is_ready_until_its_pod_ends() {
    let mut fixture = Fixture::new(&["a"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.change("Service", "web", |web| web.set(&["spec", "publishNotReadyAddresses"], json!(true)));
    fixture.create_deployment("web", 1);
    fixture.converge();
    let pod = fixture.active_pods()[0].clone();

    fixture.set_pod_status(&pod, "Running", false);
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(0)));
    fixture.settle();
    assert_eq!(
        fixture.list("EndpointSlice")[0].list("/endpoints")[0]["conditions"],
        json!({"ready": true, "serving": false, "terminating": true})
    );

    fixture.change("Pod", pod.name(), |pod| pod.set(&["status", "phase"], json!("Succeeded")));
    fixture.settle();
    assert_eq!(ready_endpoint_count(&fixture), 0);
}

#[test]
fn additions_to_a_large_service_are_combined_while_more_pods_start() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_service(&mut fixture, json!({"port": 80}));
    fixture.create_deployment("web", 15);
    fixture.settle();

    let pods = fixture.active_pods();
    let set_ready = |fixture: &mut Fixture, index: usize, is_ready| {
        let pod = fixture.get("Pod", pods[index].name()).unwrap();
        fixture.set_pod_status(&pod, "Running", is_ready);
        fixture.settle();
        ready_endpoint_count(fixture)
    };

    for index in 0..12 {
        assert_eq!(set_ready(&mut fixture, index, true), (index + 1).min(10));
    }
    fixture.advance(1);
    fixture.settle();
    assert_eq!(ready_endpoint_count(&fixture), 12);

    assert_eq!(set_ready(&mut fixture, 0, false), 11, "a removal never waits");
    for index in 12..15 {
        assert_eq!(set_ready(&mut fixture, index, true), 11);
    }
    assert_eq!(set_ready(&mut fixture, 0, true), 15, "nor does the last pod");
}
