//! Tests how resizes and RuntimeClasses count for the scheduler and for quotas.

use api::typed::Pod;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::priorities::{pods, scheduled_count};

fn requesting(name: &str, cpu: &str) -> Value {
    let mut workload = deployment(name, 1);
    workload["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    workload
}

fn create_quota(fixture: &mut Fixture) {
    fixture.create("ResourceQuota", json!({"metadata": {"name": "q"}, "spec": {"hard": {"cpu": "100"}}}));
}

fn used_cpu(fixture: &Fixture) -> String {
    fixture.get("ResourceQuota", "q").unwrap().text("/status/used/cpu").into()
}

/// Sets what the pod of a workload asks for, and what its node has granted.
fn set_cpu(fixture: &mut Fixture, app: &str, desired: &str, allocated: &str) {
    let name = pods(fixture, app)[0].name().to_string();
    fixture.change("Pod", &name, |pod| {
        pod.0["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!(desired);
        pod.0["status"]["containerStatuses"] =
            json!([{"name": "c", "allocatedResources": {"cpu": allocated}}]);
    });
    fixture.converge();
}

#[test]
fn resized_pod_holds_the_larger_of_desired_and_allocated() {
    let mut fixture = Fixture::new(&["a"]);
    create_quota(&mut fixture);
    fixture.create("Deployment", requesting("first", "1"));
    fixture.converge();

    set_cpu(&mut fixture, "first", "3", "1");
    fixture.create("Deployment", requesting("second", "2"));
    fixture.converge();
    assert_eq!((scheduled_count(&fixture, "second"), used_cpu(&fixture).as_str()), (0, "5"));

    set_cpu(&mut fixture, "first", "1", "3");
    assert_eq!((scheduled_count(&fixture, "second"), used_cpu(&fixture).as_str()), (0, "5"));

    set_cpu(&mut fixture, "first", "1", "1");
    assert_eq!((scheduled_count(&fixture, "second"), used_cpu(&fixture).as_str()), (1, "3"));
}

#[test]
fn infeasible_resize_holds_quota_but_no_capacity() {
    let mut fixture = Fixture::new(&["a"]);
    create_quota(&mut fixture);
    fixture.create("Deployment", requesting("first", "1"));
    fixture.converge();

    set_cpu(&mut fixture, "first", "9", "1");
    fixture.create("Deployment", requesting("second", "2"));
    let name = pods(&fixture, "first")[0].name().to_string();
    fixture.change("Pod", &name, |pod| {
        let condition = json!({
            "type": "PodResizePending", "status": "True", "reason": "Infeasible", "observedGeneration": pod.generation(),
        });
        Pod::edit(pod).status().conditions().push(condition);
    });

    fixture.converge();
    assert_eq!((scheduled_count(&fixture, "second"), used_cpu(&fixture).as_str()), (1, "11"));
}

#[test]
fn workload_waits_for_its_runtime_class_whose_overhead_counts() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_quota(&mut fixture);
    let mut workload = requesting("boxed", "1");
    workload["spec"]["replicas"] = json!(2);
    workload["spec"]["template"]["spec"]["runtimeClassName"] = json!("box");
    fixture.create("Deployment", workload);

    fixture.converge();
    assert!(pods(&fixture, "boxed").is_empty());
    assert!(fixture.list("ReplicaSet")[0].0.to_string().contains("does not exist: create it"));

    let class = json!({
        "metadata": {"name": "box"}, "handler": "h", "overhead": {"podFixed": {"cpu": "2"}},
        "scheduling": {"nodeSelector": {"kubernetes.io/hostname": "b"}},
    });
    fixture.create("RuntimeClass", class);
    fixture.converge();

    let mut nodes: Vec<String> =
        pods(&fixture, "boxed").iter().map(|pod| pod.text("/spec/nodeName").into()).collect();
    nodes.sort();
    assert_eq!(nodes, ["", "b"]);
    assert_eq!(used_cpu(&fixture), "6");
}
