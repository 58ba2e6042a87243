//! Tests the choice of victims, and nominations.

use api::Object;
use api::typed::Pod;
use serde_json::{Value, json};

use super::fixture::Fixture;
use super::priorities::{create_class, pods, scheduled_count, workload};
use crate::conditions;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// A pod without a controller, labelled with its name.
fn pod(name: &str, node: &str, priority: i64, cpu: i64) -> Value {
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu.to_string()}}});
    json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "priority": priority, "containers": [container]},
    })
}

fn with_spec_field(mut pod: Value, field: &str, value: Value) -> Value {
    pod["spec"][field] = value;
    pod
}

fn rule(kind: &str, app: &str) -> Value {
    let term =
        json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": app}}});
    json!({kind: {REQUIRED: [term]}})
}

/// Nodes with 4 CPUs each, which run these pods.
fn with_running_pods(nodes: &[&str], pods: &[Value]) -> Fixture {
    let mut fixture = Fixture::new(nodes);
    for pod in pods {
        fixture.create("Pod", pod.clone());
    }

    fixture.converge();
    fixture
}

/// Adds a pod, and returns the names of the terminating pods.
fn add_and_list_victims(fixture: &mut Fixture, pod: Value) -> String {
    fixture.create("Pod", pod);
    fixture.settle();
    victims(fixture)
}

fn victims(fixture: &Fixture) -> String {
    let pods = fixture.list("Pod");
    pods.iter().filter(|pod| pod.is_deleting()).map(Object::name).collect::<Vec<_>>().join(" ")
}

/// The pod's node and nominated node.
fn nodes_of(fixture: &Fixture, name: &str) -> [String; 2] {
    let pod = fixture.get("Pod", name).unwrap();
    [Pod::of(&pod).spec().node_name(), Pod::of(&pod).status().nominated_node_name()].map(String::from)
}

#[test]
fn victims_are_the_least_important_and_the_fewest() {
    for (existing_pods, cpu, expected) in [
        (vec![pod("x", "a", 2, 2), pod("y", "a", 1, 2), pod("z", "b", 3, 4)], 2, "y"),
        (vec![pod("x", "a", 1, 2), pod("y", "a", 1, 2), pod("z", "b", 2, 4)], 4, "x y"),
        (vec![pod("x", "a", 1, 2), pod("y", "a", 1, 2), pod("z", "b", 1, 4)], 4, "z"),
        (vec![pod("w", "a", 1, 1), pod("x", "a", 1, 2), pod("y", "a", 1, 1), pod("z", "b", 9, 4)], 2, "x"),
        (vec![pod("x", "a", 1, 1), pod("y", "a", 2, 3), pod("z", "b", 9, 4)], 3, "y"),
        (vec![pod("x", "a", 1, 2), pod("y", "a", 5, 2), pod("z", "b", 9, 4)], 3, ""),
    ] {
        let mut fixture = with_running_pods(&["a", "b"], &existing_pods);
        assert_eq!(add_and_list_victims(&mut fixture, pod("new", "", 5, cpu)), expected, "{existing_pods:?}");
    }
}

#[test]
fn nomination_survives_a_leader_change() {
    let mut fixture = with_running_pods(&["a"], &[pod("x", "a", 1, 2), pod("y", "a", 1, 2)]);
    assert_eq!(add_and_list_victims(&mut fixture, pod("new", "", 5, 4)), "x y");

    let victim = fixture.get("Pod", "x").unwrap();
    assert_eq!(victim.meta().deletion_grace_period_seconds(), Some(30));
    assert_eq!(conditions::get(&victim, "DisruptionTarget").unwrap().reason(), "PreemptionByScheduler");

    fixture.remove(&victim);
    fixture.create("Pod", pod("low", "", 1, 1));
    fixture.create("Pod", pod("equal", "", 5, 1));
    fixture.new_leader();
    fixture.advance(20);
    assert_eq!(["new", "low", "equal"].map(|name| nodes_of(&fixture, name)), [["", "a"], ["", ""], ["", ""]]);

    fixture.converge();
    assert_eq!((nodes_of(&fixture, "new") == ["a", ""], fixture.event_count("Preempted")), (true, 2));
}

#[test]
fn nomination_ends_with_its_pod_or_node() {
    let mut fixture = with_running_pods(&["a"], &[pod("x", "a", 1, 2)]);
    add_and_list_victims(&mut fixture, pod("new", "", 5, 4));
    add_and_list_victims(&mut fixture, pod("low", "", 1, 1));
    fixture.delete("Pod", "new", None);
    fixture.settle();
    assert_eq!(nodes_of(&fixture, "low"), ["a", ""]);

    add_and_list_victims(&mut fixture, pod("next", "", 5, 3));
    assert_eq!((nodes_of(&fixture, "next") == ["", "a"], fixture.event_count("Preempted")), (true, 1));

    fixture.kill_node("a");
    assert_eq!(
        add_and_list_victims(&mut fixture, pod("last", "", 9, 4)),
        "",
        "an unreachable node has no victims"
    );
    assert_eq!(nodes_of(&fixture, "next"), ["", ""]);
}

#[test]
fn rebalancing_avoids_nominated_capacity() {
    let mut fixture =
        with_running_pods(&["a", "b"], &[pod("x", "a", 1, 1), pod("y", "b", 9, 1), pod("z", "b", 9, 3)]);
    let target = |fixture: &Fixture| {
        let control = &fixture.control;
        let view = fixture.view();
        let cx = control.context(&view, fixture.now());
        let pod = cx.cache.pods_on("b").next().unwrap();
        crate::scheduler::better_node(&cx, pod, &["a"]).map(String::from)
    };
    assert_eq!(target(&fixture).as_deref(), Some("a"));

    add_and_list_victims(&mut fixture, pod("new", "", 5, 4));
    assert_eq!(target(&fixture), None);
}

#[test]
fn stuck_victims_cause_a_new_preemption() {
    let mut fixture = with_running_pods(&["a", "b"], &[pod("x", "a", 1, 4), pod("y", "b", 2, 4)]);
    add_and_list_victims(&mut fixture, pod("new", "", 5, 4));
    fixture.advance(59);
    assert_eq!(victims(&fixture), "x");

    fixture.advance(2);
    assert_eq!(nodes_of(&fixture, "new"), ["", "b"]);
}

#[test]
fn budget_is_violated_only_as_a_last_resort() {
    let mut existing_pods =
        [pod("w", "a", 1, 2), pod("x", "a", 2, 2), pod("y", "b", 1, 2), pod("z", "b", 9, 2)];
    existing_pods[2]["metadata"]["labels"]["app"] = json!("w");

    let mut fixture = with_running_pods(&["a", "b"], &existing_pods);
    let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "w"}}});
    fixture.create("PodDisruptionBudget", json!({"metadata": {"name": "b"}, "spec": spec}));
    fixture.create("Pod", pod("first", "", 5, 2));
    let victim_names = add_and_list_victims(&mut fixture, pod("second", "", 5, 2));
    assert!(victim_names == "w x" || victim_names == "x y", "{victim_names}");
    assert_eq!(add_and_list_victims(&mut fixture, pod("third", "", 5, 2)), "w x y");
}

#[test]
fn preemption_resolves_ports_and_keeps_affinity() {
    let with_host_port = |mut pod: Value| {
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        pod
    };
    let x = pod("x", "a", 2, 1);
    let new = pod("new", "", 5, 1);

    for (x, new) in [
        (with_host_port(x.clone()), with_host_port(new.clone())),
        (x.clone(), with_spec_field(new.clone(), "affinity", rule("podAntiAffinity", "x"))),
        (with_spec_field(x.clone(), "affinity", rule("podAntiAffinity", "new")), new),
        (x, with_spec_field(pod("new", "", 5, 3), "affinity", rule("podAffinity", "y"))),
    ] {
        let mut fixture = with_running_pods(&["a"], &[x, pod("y", "a", 1, 1)]);
        assert_eq!(add_and_list_victims(&mut fixture, new), "x");
        assert_eq!(nodes_of(&fixture, "new"), ["", "a"]);
        fixture.converge();
        assert_eq!(nodes_of(&fixture, "new"), ["a", ""]);
    }
}

#[test]
fn containers_and_node_bound_pods_are_not_victims() {
    let container = |mut pod: Value| {
        pod["metadata"]["annotations"] = json!({api::containers::CONTAINER: "true"});
        pod
    };
    let mut fixture = with_running_pods(&["a", "b"], &[container(pod("x", "a", 1, 4))]);
    let mut node_bound_workload = workload("fixed", 1, 1, "4");
    node_bound_workload["spec"]["template"]["spec"]["nodeName"] = json!("b");
    fixture.create("Deployment", node_bound_workload);
    fixture.converge();
    assert_eq!(add_and_list_victims(&mut fixture, pod("new", "", 5, 1)), "");
    let pending_pod = fixture.get("Pod", "new").unwrap();
    assert!(conditions::get(&pending_pod, "PodScheduled").unwrap().message().ends_with("would not help."));

    let mut fixture = with_running_pods(&["a"], &[pod("x", "a", 1, 4)]);
    assert_eq!(add_and_list_victims(&mut fixture, container(pod("run", "", 5, 1))), "");
    assert_eq!(
        add_and_list_victims(
            &mut fixture,
            with_spec_field(pod("never", "", 5, 1), "preemptionPolicy", json!("Never"))
        ),
        ""
    );
}

#[test]
fn daemon_pod_preempts_and_is_spared_among_equals() {
    let mut fixture = Fixture::new(&["a", "b"]);
    for value in [1, 5] {
        create_class(&mut fixture, value, "PreemptLowerPriority");
    }

    fixture.create("DaemonSet", workload("logs", 0, 1, "2"));
    fixture.create("Deployment", workload("batch", 2, 1, "2"));
    fixture.converge();
    fixture.create("DaemonSet", workload("network", 0, 5, "2"));
    fixture.converge();
    assert_eq!(["network", "logs", "batch"].map(|app| scheduled_count(&fixture, app)), [2, 2, 0]);
}

#[test]
fn fenced_victim_is_replaced_only_once_stopped() {
    let mut fixture = Fixture::new(&["a"]);
    let mut set = workload("db", 1, 1, "4");
    set["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(0);
    fixture.create("StatefulSet", set);
    fixture.converge();
    assert_eq!(add_and_list_victims(&mut fixture, pod("new", "", 5, 1)), "db-0");
    assert!(!crate::fencing::is_force_deleted(&fixture.get("Pod", "db-0").unwrap()));
    assert!(pods(&fixture, "db").is_empty());
}

#[test]
fn nominations_under_a_spread_constraint_are_stable() {
    let mut fixture = with_running_pods(&["a", "b"], &[pod("x", "a", 1, 4), pod("y", "b", 1, 4)]);
    create_class(&mut fixture, 5, "PreemptLowerPriority");

    let mut web = workload("web", 5, 5, "1");
    web["spec"]["template"]["spec"]["topologySpreadConstraints"] = json!([{
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}},
    }]);
    fixture.create("Deployment", web);
    fixture.advance(5);
    assert_eq!(fixture.event_count("Nominated"), 5);

    fixture.converge();
    assert_eq!(fixture.pods_per_node().into_values().max(), Some(3));
    assert_eq!(scheduled_count(&fixture, "web"), 5);
}
