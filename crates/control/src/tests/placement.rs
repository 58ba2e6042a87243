//! Tests the scheduler's filters, failure messages and spreading.

use api::Object;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};

fn pod(name: &str, extra: Value) -> Value {
    let mut spec = json!({"containers": [{"name": "c", "image": "x:1"}]});
    for (key, value) in extra.as_object().unwrap() {
        spec[key] = value.clone();
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

fn cpu(amount: &str) -> Value {
    json!({"containers": [{"name": "c", "image": "x:1", "resources": {"requests": {"cpu": amount}}}]})
}

fn node_of(fixture: &Fixture, name: &str) -> String {
    fixture.get("Pod", name).unwrap().text("/spec/nodeName").to_string()
}

#[test]
fn unschedulable_pod_reports_all_reasons() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.add_node("c", json!({"disk": "ssd"}));

    let mut body = pod("big", cpu("5"));
    body["spec"]["nodeSelector"] = json!({"disk": "ssd"});
    fixture.create("Pod", body);
    fixture.settle();

    let big = fixture.get("Pod", "big").unwrap();
    let condition = &big.list("/status/conditions")[0];
    assert_eq!(
        (condition["type"].clone(), condition["status"].clone(), condition["reason"].clone()),
        (json!("PodScheduled"), json!("False"), json!("Unschedulable"))
    );

    let message =
        "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) didn't match Pod's node affinity/selector.";
    assert_eq!(condition["message"], message);
    assert_eq!((fixture.event_count("FailedScheduling"), fixture.settle()), (1, 0));
}

#[test]
fn ephemeral_storage_must_fit_a_reported_disk() {
    let mut fixture = Fixture::new(&["a"]);
    fixture
        .change("Node", "a", |node| node.set(&["status", "allocatable", "ephemeral-storage"], json!("10Gi")));

    for (name, amount, node) in [("first", "6Gi", "a"), ("second", "6Gi", ""), ("third", "4Gi", "a")] {
        let mut body = pod(name, json!({}));
        body["spec"]["containers"][0]["resources"] = json!({"requests": {"ephemeral-storage": amount}});
        fixture.create("Pod", body);
        fixture.settle();
        assert_eq!(node_of(&fixture, name), node, "{name}");
    }

    let second = fixture.get("Pod", "second").unwrap();
    let message = second.text("/status/conditions/0/message");
    assert_eq!(message, "0/1 nodes are available: 1 Insufficient ephemeral-storage.");

    fixture.add_node("unreported", json!({}));
    fixture.settle();
    assert_eq!(node_of(&fixture, "second"), "unreported");
}

#[test]
fn pending_pod_is_scheduled_when_capacity_frees() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("Pod", pod("first", cpu("3")));
    fixture.settle();
    fixture.create("Pod", pod("second", cpu("3")));
    fixture.settle();
    assert_eq!(node_of(&fixture, "second"), "");

    fixture.add_node("b", json!({}));
    fixture.create("Pod", pod("third", cpu("3")));
    fixture.settle();
    let assigned_nodes = [node_of(&fixture, "second"), node_of(&fixture, "third")];
    assert_eq!(assigned_nodes.iter().filter(|node| *node == "b").count(), 1);

    let first_pod = fixture.get("Pod", "first").unwrap();
    fixture.remove(&first_pod);
    fixture.settle();

    let mut assigned_nodes = [node_of(&fixture, "second"), node_of(&fixture, "third")];
    assigned_nodes.sort();
    assert_eq!(assigned_nodes, ["a", "b"]);
}

#[test]
fn scheduling_gates_hold_a_pod_until_removed() {
    let mut fixture = Fixture::new(&["a"]);
    let mut gated_deployment = deployment("web", 1);
    gated_deployment["spec"]["template"]["spec"]["schedulingGates"] = json!([{"name": "later"}]);
    fixture.create("Deployment", gated_deployment);
    fixture.settle();

    let pod = fixture.active_pods().remove(0);
    let scheduled_condition = |pod: &Object| pod.list("/status/conditions")[0].clone();
    assert_eq!(
        (pod.text("/spec/nodeName"), &scheduled_condition(&pod)["reason"]),
        ("", &json!("SchedulingGated"))
    );

    fixture.change("Pod", pod.name(), |pod| pod.set(&["spec", "schedulingGates"], json!([])));
    fixture.settle();
    assert_eq!(node_of(&fixture, pod.name()), "a");

    let condition = scheduled_condition(&fixture.get("Pod", pod.name()).unwrap());
    assert_eq!((&condition["status"], condition.get("reason")), (&json!("True"), None));
}

#[test]
fn scheduling_pass_accounts_for_its_own_placements() {
    let mut fixture = Fixture::new(&["a", "b"]);
    for number in 0..5 {
        fixture.create("Pod", pod(&format!("p{number}"), cpu("2")));
    }

    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [(String::new(), 1), ("a".into(), 2), ("b".into(), 2)].into());
}

#[test]
fn cordoned_tainted_and_dead_nodes_are_filtered_out() {
    let mut fixture = Fixture::new(&["a", "b", "c", "d"]);
    fixture.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(true)));
    fixture.change("Node", "b", |node| {
        node.set(&["spec", "taints"], json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]))
    });
    fixture.kill_node("c");

    fixture.create("Deployment", deployment("web", 3));
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("d".to_string(), 3)].into());

    fixture.create("Pod", pod("gpu", json!({"tolerations": [{"key": "gpu", "operator": "Exists"}], "nodeName": null, "affinity": {"nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]}]}}}})));
    fixture.settle();
    assert_eq!(node_of(&fixture, "gpu"), "b");
}

#[test]
fn node_affinity_operators_behave_as_in_kubernetes() {
    let term = |operator: &str, values: Value| {
        json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
            {"matchExpressions": [{"key": "size", "operator": operator, "values": values}]}]}}}})
    };
    for (operator, values, expected) in [
        ("In", json!(["5"]), "b"),
        ("NotIn", json!(["5"]), "a"),
        ("Exists", json!([]), "b"),
        ("DoesNotExist", json!([]), "a"),
        ("Gt", json!(["4"]), "b"),
        ("Lt", json!(["4"]), ""),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.add_node("b", json!({"size": "5"}));
        fixture.create("Pod", pod("p", term(operator, values)));
        fixture.settle();
        assert_eq!(node_of(&fixture, "p"), expected, "{operator}");
    }
}

#[test]
fn host_port_is_allocated_once_per_node() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let ports = json!({"containers": [{"name": "c", "image": "x:1", "ports": [{"containerPort": 80, "hostPort": 8080}]}]});
    for name in ["p", "q", "r"] {
        fixture.create("Pod", pod(name, ports.clone()));
    }

    fixture.settle();
    assert_eq!(fixture.pods_per_node().get("a"), Some(&1));

    let pending_pod =
        fixture.active_pods().into_iter().find(|pod| pod.text("/spec/nodeName").is_empty()).unwrap();
    let message = pending_pod.list("/status/conditions")[0]["message"].as_str().unwrap().to_string();
    assert_eq!(
        message,
        "0/2 nodes are available: 2 node(s) didn't have free ports for the requested pod ports."
    );
}

#[test]
fn pods_of_other_schedulers_are_ignored() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("Pod", pod("p", json!({"schedulerName": "mine"})));
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn nodes_without_a_free_address_are_avoided() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let spec = json!({"cidr": "10.61.0.0/26", "blockSize": 29, "vni": 7});
    fixture.create("Network", json!({"metadata": {"name": "small"}, "spec": spec}));

    for index in 0..11 {
        let mut body =
            pod(&format!("p{index}"), if index < 5 { json!({"nodeName": "a"}) } else { json!({}) });
        body["metadata"]["annotations"] = json!({"skein.dev/network": "small"});
        fixture.create("Pod", body);
    }

    fixture.create("Pod", pod("other", json!({})));
    fixture.settle();

    let mut nodes: Vec<String> = (5..11).map(|index| node_of(&fixture, &format!("p{index}"))).collect();
    nodes.sort();
    assert_eq!(nodes, ["", "b", "b", "b", "b", "b"]);
    assert_ne!(node_of(&fixture, "other"), "");
}

#[test]
fn node_number_is_its_position_in_the_pod_range() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let network =
        api::network::ClusterNetwork { pod_cidr: "10.48.0.0/15".parse().unwrap(), ..Default::default() };
    fixture.control = crate::Control::new(&fixture.view(), 1, super::fixture::CA_CERTIFICATE, network);

    for (node, block) in [("a", "10.49.0.0/24"), ("b", "10.48.255.0/24")] {
        fixture.change("Node", node, |node| node.set(&["spec", "podCIDR"], json!(block)));
    }

    let spec = json!({"cidr": "10.61.0.0/16", "blockSize": 24, "vni": 7});
    fixture.create("Network", json!({"metadata": {"name": "first-256"}, "spec": spec}));

    for name in ["p", "q", "r"] {
        let mut body = pod(name, json!({}));
        body["metadata"]["annotations"] = json!({"skein.dev/network": "first-256"});
        fixture.create("Pod", body);
    }

    fixture.settle();
    assert_eq!(["p", "q", "r"].map(|name| node_of(&fixture, name)), ["b"; 3]);
}
