//! Workloads that record on their node when they run.

use api::annotations::FAILOVER_DELAY;
use serde_json::{Value, json};

use crate::support::shell::srv_file;
use crate::support::world::{World, web_deployment};

/// A workload of one pod that runs a shell line. It prefers `node`, and has the host's `/srv` at `/srv`.
/// That is only for the test to read, so the pod does not wait for a dead node.
pub fn workload(kind: &str, name: &str, node: &str, line: &str) -> Value {
    let mut workload = web_deployment(name, 1);
    workload["kind"] = json!(kind);
    workload["metadata"]["annotations"] = json!({FAILOVER_DELAY: "false"});

    let spec = &mut workload["spec"]["template"]["spec"];
    let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
    let preference = json!([{"weight": 100, "preference": {"matchExpressions": [rule]}}]);
    spec["affinity"] =
        json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preference}});

    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["terminationGracePeriodSeconds"] = json!(30);
    spec["containers"][0]["command"] = json!(["sh", "-c", line]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);

    if kind == "Job" {
        spec["restartPolicy"] = json!("Never");
        workload["apiVersion"] = json!("batch/v1");
        workload["spec"] =
            json!({"podReplacementPolicy": "Failed", "template": workload["spec"]["template"]});
    }

    workload
}

/// The status condition of this type, or `Null`.
pub fn condition(object: &Value, name: &str) -> Value {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == name).cloned().unwrap_or_default()
}

/// A workload that keeps appending the kernel's uptime, which all hosts share, to `/srv/NAME`.
pub fn heartbeat_workload(kind: &str, name: &str, node: &str) -> Value {
    let beat = format!("read now _ </proc/uptime; echo $now >>/srv/{name}");
    workload(
        kind,
        name,
        node,
        &format!("trap 'echo TERM >/srv/{name}.term; exit' TERM; while :; do {beat}; sleep 0.1; done"),
    )
}

/// The uptimes that a [`heartbeat_workload`] has recorded on a host.
fn heartbeats(world: &World, index: usize, name: &str) -> Vec<f64> {
    srv_file(world, index, name).lines().filter_map(|line| line.parse().ok()).collect()
}

pub fn uptime() -> f64 {
    std::fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap()
}

pub fn last_beat(world: &World, index: usize, name: &str) -> f64 {
    heartbeats(world, index, name).last().copied().unwrap_or(0.0)
}

/// When the replacement first ran.
pub fn first_beat_elsewhere(world: &World, victim: usize, name: &str) -> f64 {
    let first_beat = || {
        (0..3)
            .filter(|index| *index != victim)
            .find_map(|index| heartbeats(world, index, name).first().copied())
    };
    world.until("the replacement runs", || first_beat().is_some());
    first_beat().unwrap()
}
