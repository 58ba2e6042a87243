//! Tests the endpoints of Services.

use api::Object;
use raft_store::{Key, Op, Transaction};
use serde_json::{Value, json};

use super::bed::{Bed, deployment};

fn service(bed: &mut Bed, port: Value) {
    bed.create(
        "Service",
        json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [port]}}),
    );
}

/// How many take connections.
fn endpoints(bed: &Bed) -> usize {
    let ready = |slice: &Object| {
        slice.list("/endpoints").iter().filter(|endpoint| endpoint["conditions"]["ready"] == true).count()
    };
    bed.list("EndpointSlice").iter().map(ready).sum()
}

#[test]
fn endpoints_follow_readiness() {
    let mut bed = Bed::new(&["a", "b"]);
    service(&mut bed, json!({"name": "http", "port": 80, "targetPort": 8080}));
    bed.deployment("web", 2);
    bed.settle();
    let slice = bed.list("EndpointSlice").pop().unwrap();
    assert_eq!((slice.label("kubernetes.io/service-name"), endpoints(&bed)), (Some("web"), 0));
    bed.converge();
    let slice = bed.list("EndpointSlice").pop().unwrap();
    assert_eq!(slice.0["ports"], json!([{"name": "http", "protocol": "TCP", "port": 8080}]));
    let pod = bed.active()[0].clone();
    let endpoint =
        slice.list("/endpoints").iter().find(|endpoint| endpoint["targetRef"]["name"] == pod.name()).unwrap();
    assert_eq!(endpoint["conditions"], json!({"ready": true, "serving": true, "terminating": false}));
    assert_eq!(
        (&endpoint["addresses"][0], &endpoint["nodeName"]),
        (&pod.0["status"]["podIP"], &pod.0["spec"]["nodeName"])
    );
    bed.set_pod(&pod, "Running", false);
    bed.settle();
    assert_eq!(endpoints(&bed), 1);
    bed.kill_node(bed.active()[1].text("/spec/nodeName").to_string().as_str());
    bed.settle();
    assert_eq!(endpoints(&bed), 0);
}

#[test]
fn pods_that_take_no_connections_are_listed_as_such() {
    let mut bed = Bed::new(&["a"]);
    service(&mut bed, json!({"port": 80}));
    bed.deployment("web", 3);
    bed.converge();
    let pods = bed.active();
    bed.set_pod(&pods[0], "Running", false);
    bed.change("Pod", pods[1].name(), |pod| {
        pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"))
    });
    bed.settle();
    let slices = bed.list("EndpointSlice");
    let conditions = |pod: &Object| {
        let endpoints = slices.iter().flat_map(|slice| slice.list("/endpoints"));
        let found = endpoints.into_iter().find(|endpoint| endpoint["targetRef"]["name"] == pod.name());
        ["ready", "serving", "terminating"].map(|name| found.unwrap()["conditions"][name] == true)
    };
    assert_eq!(conditions(&pods[0]), [false, false, false]);
    assert_eq!(conditions(&pods[1]), [false, true, true]);
    assert_eq!(conditions(&pods[2]), [true, true, false]);
    bed.set_pod(&pods[2], "Succeeded", false);
    bed.settle();
    let names = bed.list("EndpointSlice")[0].0["endpoints"].to_string();
    assert!(!names.contains(pods[2].name()), "who has ended has no address");
}

#[test]
fn a_terminating_pod_takes_no_connections() {
    let mut bed = Bed::new(&["a"]);
    service(&mut bed, json!({"port": 80}));
    bed.deployment("web", 2);
    bed.converge();
    bed.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    bed.settle();
    assert_eq!((endpoints(&bed), bed.list("Pod").len()), (1, 2));
}

#[test]
fn a_named_port_is_looked_up_in_the_pod() {
    let mut bed = Bed::new(&["a"]);
    service(&mut bed, json!({"port": 80, "targetPort": "web"}));
    let mut body = deployment("web", 1);
    body["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"name": "web", "containerPort": 7000}]);
    bed.create("Deployment", body);
    bed.converge();
    assert_eq!(bed.list("EndpointSlice")[0].list("/ports")[0]["port"], 7000);
}

#[test]
fn many_endpoints_take_several_slices() {
    let mut bed = Bed::new(&["a", "b", "c"]);
    service(&mut bed, json!({"port": 80}));
    bed.deployment("web", 250);
    bed.converge();
    let mut sizes: Vec<usize> =
        bed.list("EndpointSlice").iter().map(|slice| slice.list("/endpoints").len()).collect();
    sizes.sort();
    assert_eq!(sizes, [50, 100, 100]);
    let before = bed.list("EndpointSlice");
    let first = bed.active()[0].clone();
    bed.set_pod(&first, "Running", false);
    bed.settle();
    let after = bed.list("EndpointSlice");
    assert_eq!(
        before.iter().filter(|slice| !after.contains(slice)).count(),
        1,
        "the others stay as they are"
    );
    bed.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(5)));
    bed.converge();
    assert_eq!((bed.list("EndpointSlice").len(), endpoints(&bed)), (1, 5));
}

#[test]
fn slices_go_with_their_service() {
    let mut bed = Bed::new(&["a"]);
    service(&mut bed, json!({"port": 80}));
    bed.settle();
    bed.delete("Service", "web", None);
    bed.settle();
    assert!(bed.list("EndpointSlice").is_empty());
}

#[test]
fn the_clusters_api_is_a_service_that_follows_its_members() {
    let mut bed = Bed::new(&["a", "b", "c"]);
    assert!(bed.list("Service").is_empty(), "without members there is no API");
    let write = |bed: &mut Bed, name: &str, port: i64| {
        let member = json!({"name": name, "address": format!("192.0.2.{}:7000", name.as_bytes()[0]), "api_port": port});
        let op =
            Op::Put { key: Key::from(&format!("m/{name}")), value: member.to_string().into_bytes().into() };
        bed.transact(Transaction { compares: vec![], ops: vec![op] }, None);
    };
    for (name, port) in [("a", 6443), ("b", 6443), ("c", 7443)] {
        write(&mut bed, name, port);
    }
    let members = |bed: &mut Bed| -> Vec<(Value, Vec<Value>)> {
        bed.settle();
        let slices = bed.list("EndpointSlice");
        let names =
            |slice: &Object| slice.list("/endpoints").iter().map(|one| one["nodeName"].clone()).collect();
        slices.iter().map(|slice| (slice.0["ports"][0]["port"].clone(), names(slice))).collect()
    };
    assert_eq!(
        members(&mut bed),
        [(json!(6443), vec![json!("a"), json!("b")]), (json!(7443), vec![json!("c")])]
    );
    assert_eq!(bed.get("Service", "kubernetes").unwrap().text("/spec/clusterIP"), "10.43.0.1");
    bed.kill_node("b");
    assert_eq!(members(&mut bed)[0].1, [json!("a")]);
    write(&mut bed, "c", 6443);
    assert_eq!(members(&mut bed), [(json!(6443), vec![json!("a"), json!("c")])]);
    bed.delete("Service", "kubernetes", None);
    bed.remove(&bed.list("EndpointSlice")[0]);
    assert_eq!(members(&mut bed).len(), 1);
    assert!(bed.get("Service", "kubernetes").is_some(), "it cannot be deleted for long");
    bed.change("Service", "kubernetes", |service| service.set(&["spec", "clusterIP"], json!("10.43.7.7")));
    bed.settle();
    assert_eq!(bed.get("Service", "kubernetes").unwrap().text("/spec/clusterIP"), "10.43.0.1");
}

#[test]
fn the_older_form_says_what_slices_say() {
    let mut bed = Bed::new(&["a"]);
    service(&mut bed, json!({"name": "http", "port": 80, "targetPort": 8080}));
    bed.change("Service", "web", |web| web.set(&["metadata", "labels"], json!({"team": "a"})));
    bed.deployment("web", 3);
    bed.converge();
    bed.pass(1);
    let pod = bed.active()[0].clone();
    bed.set_pod(&pod, "Running", false);
    bed.pass(1);
    let endpoints = bed.get("Endpoints", "web").unwrap();
    assert_eq!((endpoints.list("/subsets").len(), endpoints.label("team")), (1, Some("a")));
    let subset = &endpoints.list("/subsets")[0];
    assert_eq!(subset["ports"], json!([{"name": "http", "port": 8080, "protocol": "TCP"}]));
    assert_eq!(subset["addresses"].as_array().unwrap().len(), 2);
    assert_eq!(subset["notReadyAddresses"][0]["targetRef"]["name"], pod.name());
    bed.delete("Service", "web", None);
    bed.converge();
    assert!(bed.list("Endpoints").is_empty());
}

#[test]
fn what_people_write_for_a_service_without_selector_becomes_its_slice() {
    let mut bed = Bed::new(&["a"]);
    bed.create("Service", json!({"metadata": {"name": "outside"}, "spec": {"ports": [{"port": 80}]}}));
    let subset = |ip: &str| json!([{"addresses": [{"ip": ip}], "notReadyAddresses": [{"ip": "10.9.9.9"}], "ports": [{"port": 8080}]}]);
    bed.create("Endpoints", json!({"metadata": {"name": "outside"}, "subsets": subset("10.1.1.1")}));
    bed.settle();
    let slice = bed.list("EndpointSlice").pop().unwrap();
    assert_eq!(slice.label("kubernetes.io/service-name"), Some("outside"));
    assert_eq!(slice.0["ports"], json!([{"name": "", "port": 8080, "protocol": "TCP"}]));
    assert_eq!((slice.list("/endpoints").len(), endpoints(&bed)), (2, 1));
    bed.change("Endpoints", "outside", |outside| outside.0["subsets"] = subset("10.1.1.2"));
    bed.settle();
    let changed = bed.list("EndpointSlice").pop().unwrap();
    assert_eq!(
        (changed.uid(), &changed.list("/endpoints")[0]["addresses"][0]),
        (slice.uid(), &json!("10.1.1.2"))
    );
    bed.delete("Endpoints", "outside", None);
    bed.settle();
    assert!(bed.list("EndpointSlice").is_empty() && bed.settle() == 0);
}
