//! A node's failure makes nothing worse: single writers never overlap, and no pod is given up that should wait for its
//! node or could not be recreated.

use api::annotations::FAILOVER_DELAY;
use serde_json::{Value, json};

use crate::support::faults::{isolate, until_member_state};
use crate::support::workloads::{first_beat_elsewhere, heartbeat_workload, last_beat};
use crate::support::world::{World, web_deployment};

/// Each node has one, so that two pods which need it do not fit together.
const SLOT: &str = "example.com/slot";
const WRITERS: [&str; 2] = ["claimed", "nightly"];
const WAITING_WORKLOADS: [&str; 2] = ["work", "files"];
const WEBHOOKS: [&str; 2] = ["first", "second"];

#[test]
fn partition_overlaps_no_writers_and_spares_pods() {
    let world = &World::cluster(3, "cautious");
    let victim = world.follower();
    let node = world.host(victim).name();
    // The victim is host 1 or 2, and this is the other of the two.
    let other_node = world.host(3 - victim).name();

    start_single_writers(world, node);
    start_waiting_pods(world, node);
    start_ordered_set(world, node);
    start_preemptor(world, node, other_node);
    start_webhook_cycle(world, node);

    let report = world.fails(0, &["skein", "cluster", "check-failover", node]);
    assert!(report.contains("second.hook.test -> first.hook.test -> second.hook.test"), "{report}");
    assert!(report.contains("Job default/work stops and is restarted after about 300 s"), "{report}");

    // Cut the node off: the single writers are replaced, and the other pods wait for it.
    let staying_pods = || {
        WAITING_WORKLOADS.iter().chain(&WEBHOOKS).flat_map(|app| world.pod_names(0, app)).collect::<Vec<_>>()
    };
    let original_pods = staying_pods();
    isolate(world, victim);
    until_member_state(world, victim, "dead");

    let refusal = world.fails(0, &["skein", "volume", "move", "data-ordered-1", other_node]);
    assert!(refusal.contains("ordered-0 is not available"), "{refusal}");

    let starts = WRITERS.map(|name| first_beat_elsewhere(world, victim, name));
    world.until("the pod with a local volume is preempted", || world.pod_phase(0, "stored-0") == "Pending");
    assert_eq!(staying_pods(), original_pods);

    // Reconnect it: each writer must have stopped before its replacement started.
    world.testbed.heal().unwrap();
    world.until("the pods that stayed are ready again", || {
        original_pods.iter().all(|name| is_ready(world, name))
    });
    for (name, start) in WRITERS.into_iter().zip(starts) {
        let end = last_beat(world, victim, name);
        assert!(end < start, "{name} ran until {end}, and its replacement from {start}");
    }

    world.run(0, &["skein", "rebalance"]);
    world.until("the preempted pod runs again", || world.running_pod_nodes(0, "stored") == [other_node]);
    assert_eq!(world.running_pod_nodes(0, "urgent"), [node]);
}

fn is_ready(world: &World, pod: &str) -> bool {
    let pod = world.get(0, "pod", pod);
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();

    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

fn start_on_node(world: &World, workload: &Value, node: &str) {
    let name = workload["metadata"]["name"].as_str().unwrap();

    world.apply(0, workload);
    world.until(&format!("{name} runs on {node}"), || world.running_pod_nodes(0, name) == [node]);
}

/// A Deployment without volumes that prefers a node.
fn deployment_preferring(name: &str, node: &str) -> Value {
    let affinity =
        heartbeat_workload("Deployment", name, node)["spec"]["template"]["spec"]["affinity"].take();

    let mut workload = web_deployment(name, 1);
    workload["spec"]["template"]["spec"]["affinity"] = affinity;
    workload
}

fn with_local_volume(mut workload: Value) -> Value {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});

    workload["kind"] = json!("StatefulSet");
    workload["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": spec}]);
    workload
}

/// A Job that would not be fenced by itself.
fn plain_job(name: &str, node: &str) -> Value {
    let mut job = heartbeat_workload("Job", name, node);
    job["spec"]["podReplacementPolicy"] = json!("TerminatingOrFailed");
    job
}

fn start_single_writers(world: &World, node: &str) {
    let modes = json!(["ReadWriteOncePod"]);
    let size = json!({"storage": "1Mi"});
    let volume = json!({"accessModes": modes, "capacity": size, "hostPath": {"path": "/srv"}});
    let claim = json!({"accessModes": modes, "storageClassName": "", "volumeName": "shared", "resources": {"requests": size}});
    for (kind, spec) in [("PersistentVolume", volume), ("PersistentVolumeClaim", claim)] {
        world.apply(
            0,
            &json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "shared"}, "spec": spec}),
        );
    }

    let mut claimed = heartbeat_workload("Deployment", "claimed", node);
    claimed["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "srv", "persistentVolumeClaim": {"claimName": "shared"}}]);
    start_on_node(world, &claimed, node);

    // The run is started by hand, because a schedule would take up to a minute.
    let mut run = plain_job("nightly", node);
    let spec = json!({"schedule": "0 0 * * *", "suspend": true, "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": run["spec"]}});
    world.apply(
        0,
        &json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "nightly"}, "spec": spec}),
    );
    let uid = world.get(0, "cronjob", "nightly")["metadata"]["uid"].take();
    run["metadata"]["ownerReferences"] = json!([{"apiVersion": "batch/v1", "kind": "CronJob", "name": "nightly", "uid": uid, "controller": true}]);
    start_on_node(world, &run, node);
}

fn start_waiting_pods(world: &World, node: &str) {
    for mut workload in [plain_job("work", node), heartbeat_workload("Deployment", "files", node)] {
        workload["metadata"]["annotations"].as_object_mut().unwrap().remove(FAILOVER_DELAY);
        start_on_node(world, &workload, node);
    }
}

/// Ordinal 0 runs on `node`, and ordinal 1 on the first host.
fn start_ordered_set(world: &World, node: &str) {
    let mut set = with_local_volume(deployment_preferring("ordered", node));
    set["spec"]["updateStrategy"] = json!({"type": "OnDelete"});
    start_on_node(world, &set, node);

    set["spec"]["replicas"] = json!(2);
    set["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "host1"});
    world.apply(0, &set);
    world.until("the second ordinal runs", || world.pod_phase(0, "ordered-1") == "Running");

    // The pod must be free to move, so it is recreated without the selector. Its volume keeps it on its node.
    let old_uid = world.get(0, "pod", "ordered-1")["metadata"]["uid"].take();
    set["spec"]["template"]["spec"].as_object_mut().unwrap().remove("nodeSelector");
    world.apply(0, &set);
    world.run(0, &["skein", "delete", "pod", "ordered-1"]);
    world.until("it is recreated", || {
        world.get(0, "pod", "ordered-1")["metadata"]["uid"] != old_uid
            && world.pod_phase(0, "ordered-1") == "Running"
    });
}

/// `urgent` runs on `node`, and its only alternative is the place of `stored-0` on `other_node`.
fn start_preemptor(world: &World, node: &str, other_node: &str) {
    let class = json!({"metadata": {"name": "high"}, "value": 1000});
    world.api(0).post("/apis/scheduling.k8s.io/v1/priorityclasses", &class).unwrap();

    let capacity = json!({"status": {"capacity": {SLOT: "1"}}}).to_string();
    for name in [node, other_node] {
        world.run(0, &["skein", "patch", "node", name, "--subresource=status", "-p", &capacity]);
        world.until("the slot is allocatable", || {
            world.get(0, "node", name)["status"]["allocatable"][SLOT] == "1"
        });
    }

    let mut urgent = deployment_preferring("urgent", node);
    urgent["spec"]["template"]["spec"]["priorityClassName"] = json!("high");
    for (mut workload, target) in
        [(urgent, node), (with_local_volume(deployment_preferring("stored", other_node)), other_node)]
    {
        workload["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"limits": {SLOT: "1"}});
        start_on_node(world, &workload, target);
    }
}

/// Each webhook checks the other's pod. They are called only while their pods are unreachable, so these serve nothing.
fn start_webhook_cycle(world: &World, node: &str) {
    let mut webhooks = Vec::new();

    for (name, checked) in WEBHOOKS.into_iter().zip(WEBHOOKS.into_iter().rev()) {
        start_on_node(world, &deployment_preferring(name, node), node);
        let spec = json!({"selector": {"app": name}, "ports": [{"port": 443}]});
        world.apply(
            0,
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}),
        );

        webhooks.push(json!({
            "name": format!("{name}.hook.test"),
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"namespace": "default", "name": name}},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
            "objectSelector": {"matchLabels": {"app": checked}},
        }));
    }

    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    world.api(0).post(path, &json!({"metadata": {"name": "cycle"}, "webhooks": webhooks})).unwrap();
}
