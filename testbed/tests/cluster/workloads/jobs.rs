//! Jobs count every pod exactly once.

use api::annotations::FAILOVER_DELAY;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::shell::srv_file;
use crate::support::world::World;

const PODS: &str = "/api/v1/namespaces/default/pods";
/// Ten minutes of work, abandoned with exit code 0 on SIGTERM.
const GRACEFUL_WORK: &str = "trap 'exit 0' TERM; echo started; sleep 600 & wait";

/// A Job that prefers one node.
fn job(name: &str, line: &str, node: &str, mut spec: Value) -> Value {
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    spec["template"] = json!({
        "metadata": {"labels": {"app": name}},
        "spec": {
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 5,
            "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": term}]}},
            "containers": [{"name": "c", "image": "small:1", "command": ["sh", "-c", line]}],
        },
    });

    // A later annotation would shorten a fenced pod's lease only once its node has seen it.
    let metadata = json!({"name": name, "annotations": {FAILOVER_DELAY: "false"}});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
}

fn ignoring_disruptions() -> Value {
    let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]});
    json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule]}})
}

fn status(world: &World, name: &str) -> Value {
    let job = world.api(0).get(&format!("/apis/batch/v1/namespaces/default/jobs/{name}"));
    job.unwrap_or_default()["status"].clone()
}

/// Succeeded, failed and active pods.
fn pod_counts(world: &World, name: &str) -> [i64; 3] {
    let status = status(world, name);
    ["succeeded", "failed", "active"].map(|field| status[field].as_i64().unwrap_or(0))
}

fn has_condition(world: &World, name: &str, condition: &str) -> bool {
    let status = status(world, name);
    status["conditions"].as_array().into_iter().flatten().any(|entry| entry["type"] == condition)
}

fn start_jobs(world: &World, node: &str, jobs: &[(&str, Value)]) {
    for (name, spec) in jobs {
        world.apply(0, &job(name, GRACEFUL_WORK, node, spec.clone()));
    }

    for (name, _) in jobs {
        world.until("the Job runs on the preferred node", || world.running_pod_nodes(0, name) == [node]);
        world.until("its program handles SIGTERM", || {
            world.run(0, &["skein", "logs", &format!("job/{name}")]).contains("started")
        });
    }
}

fn until_replaced(world: &World, name: &str, node: &str, failed: i64) {
    world.until(&format!("{name} runs on another node"), || {
        matches!(&world.running_pod_nodes(0, name)[..], [other] if other != node)
            && world.pod_names(0, name).len() == 1
    });
    assert_eq!(pod_counts(world, name), [0, failed, 1], "{name}");
}

#[test]
fn pods_are_counted_once() {
    let world = &World::cluster(3, "jobs");

    run_in_order(cases![
        deleted_finished_pods_still_count(world),
        pod_deleted_during_its_start_is_replaced_after_its_exit(world),
        drained_pods_count_once(world, world.host(2).name()),
        pods_of_a_killed_node_count_once(world, 1),
    ]);
}

fn deleted_finished_pods_still_count(world: &World) {
    world.apply(0, &job("short", "true", world.host(0).name(), json!({"completions": 4})));
    let mut deleted_names = std::collections::BTreeSet::new();
    world.until("the Job is complete and its pods are gone", || {
        let list = world.api(0).get(PODS).unwrap();
        for pod in
            list["items"].as_array().unwrap().iter().filter(|pod| pod["status"]["phase"] == "Succeeded")
        {
            let name = pod["metadata"]["name"].as_str().unwrap();
            if deleted_names.insert(name.to_string()) {
                let force = if deleted_names.len() % 2 == 0 { "?gracePeriodSeconds=0" } else { "" };
                world.api(0).delete(&format!("{PODS}/{name}{force}")).unwrap();
            }
        }

        has_condition(world, "short", "Complete") && world.pod_names(0, "short").is_empty()
    });

    assert_eq!((pod_counts(world, "short"), deleted_names.len()), ([4, 0, 0], 4));
}

/// The hook prolongs the start, during which the process already runs.
fn pod_deleted_during_its_start_is_replaced_after_its_exit(world: &World) {
    let line = "trap 'sleep 2; echo stop >>/srv/runs; exit 1' TERM; echo start >>/srv/runs; sleep 600 & wait";
    let mut job = job("starting", line, world.host(0).name(), json!({"podReplacementPolicy": "Failed"}));
    let spec = &mut job["spec"]["template"]["spec"];
    spec["terminationGracePeriodSeconds"] = json!(60);
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    spec["containers"][0]["lifecycle"] = json!({"postStart": {"exec": {"command": ["sleep", "600"]}}});

    world.apply(0, &job);
    world.until("its process runs", || srv_file(world, 0, "runs") == "start\n");

    let name = &world.pod_names(0, "starting")[0];
    let events = world.api(0).watch(&format!("{PODS}?watch=1&fieldSelector=metadata.name={name}")).unwrap();
    world.api(0).delete(&format!("{PODS}/{name}")).unwrap();

    // The Job takes a waiting container for a stopped one, once the node has observed the deletion.
    let mut statuses = events.map(|event| event["object"]["status"].clone());
    let status = statuses.find(|status| status["observedGeneration"] == 2).unwrap();
    assert_eq!(status["containerStatuses"][0]["state"]["waiting"], Value::Null);

    world.until("it has been replaced", || srv_file(world, 0, "runs").lines().count() == 3);
    assert_eq!(srv_file(world, 0, "runs"), "start\nstop\nstart\n");

    world.run(0, &["skein", "delete", "job/starting"]);
    world.until("its pods are gone", || world.pod_names(0, "starting").is_empty());
}

fn drained_pods_count_once(world: &World, node: &str) {
    let waiting_spec = json!({"podReplacementPolicy": "Failed"});
    start_jobs(
        world,
        node,
        &[("plain", json!({})), ("waits", waiting_spec.clone()), ("ignores", ignoring_disruptions())],
    );

    // A pod that never starts reaches no final phase, and must not hold up the drain.
    let mut stuck_job = job("stuck", GRACEFUL_WORK, node, waiting_spec);
    stuck_job["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "missing"}}]);
    world.apply(0, &stuck_job);
    world.until("its node has seen it", || {
        let pod =
            world.pod_names(0, "stuck").first().map(|name| world.get(0, "pod", name)).unwrap_or_default();
        pod["spec"]["nodeName"] == node && pod["status"]["containerStatuses"].is_array()
    });
    world.run(0, &["skein", "drain", node]);

    for (name, failed) in [("plain", 1), ("waits", 1), ("ignores", 0)] {
        until_replaced(world, name, node, failed);
    }

    assert_eq!(pod_counts(world, "stuck"), [0, 1, 1]);
    world.run(0, &["skein", "delete", "job/plain", "job/waits", "job/ignores", "job/stuck"]);
    world.until("the pods of deleted Jobs are gone", || world.get_list(0, "pods").is_empty());
    world.run(0, &["skein", "uncordon", node]);
}

fn pods_of_a_killed_node_count_once(world: &World, index: usize) {
    let node = world.host(index).name();
    start_jobs(
        world,
        node,
        &[("again", json!({})), ("once", json!({"backoffLimit": 0})), ("free", ignoring_disruptions())],
    );

    world.host(index).kill(KillMode::Silent).unwrap();
    until_replaced(world, "again", node, 1);
    until_replaced(world, "free", node, 0);
    world.until("the Job without retries has failed", || has_condition(world, "once", "Failed"));
    assert_eq!((pod_counts(world, "once"), world.pod_names(0, "once").len()), ([0, 1, 0], 0));
}
