//! Resizes running pods, on a node whose capacity no other test uses.

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;
use testbed::http::HttpError;

use crate::support::cases::{cases, run_in_order};
use crate::support::shell::{sh, try_sh, until_prints};
use crate::support::workloads::condition;
use crate::support::world::{World, pod};

const PODS: &str = "/api/v1/namespaces/default/pods";
const PENDING: &str = "PodResizePending";
const IN_PROGRESS: &str = "PodResizeInProgress";

/// The memory limit in MiB and the CPU quota in microseconds, as the container sees them on cgroup v1 or v2.
pub fn limits(world: &World, name: &str) -> [u64; 2] {
    let script =
        "cd /sys/fs/cgroup; cat memory.max cpu.max memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us; true";
    let output = world.run(0, &["skein", "exec", name, "--", "sh", "-c", script]);
    let numbers: Vec<u64> = output.split_whitespace().map(|word| word.parse().unwrap()).collect();

    [numbers[0] >> 20, numbers[1]]
}

/// The CPU weight of the pod's own cgroup.
fn pod_weight(world: &World, name: &str) -> u64 {
    let uid = world.get(0, "pod", name)["metadata"]["uid"].clone();
    let path = format!("{}/limited/pod{}", world.host(0).cgroup_parent(), uid.as_str().unwrap());
    let line = format!("cat /sys/fs/cgroup{path}/cpu.weight || cat /sys/fs/cgroup/cpu{path}/cpu.shares");

    sh(world, 0, &line).trim().parse().unwrap()
}

pub fn sized(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}})
}

fn start(world: &World, mut pod: Value, resources: &Value) {
    let name = pod["metadata"]["name"].as_str().unwrap().to_string();
    pod["spec"]["containers"][0]["resources"] = resources.clone();
    world.apply(0, &pod);

    world.until("the pod runs", || world.pod_phase(0, &name) == "Running");
    until_resized(world, &name, resources);
}

pub fn resize(world: &World, name: &str, resources: &Value) -> Result<Value, HttpError> {
    let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
    let path = format!("{PODS}/{name}/resize");

    world.api(0).request("PATCH", &path, "application/strategic-merge-patch+json", &patch.to_string())
}

fn container_status(world: &World, name: &str) -> Value {
    world.get(0, "pod", name)["status"]["containerStatuses"][0].clone()
}

pub fn until_resized(world: &World, name: &str, resources: &Value) {
    world.until(&format!("{name} has {resources}"), || {
        let pod = world.get(0, "pod", name);
        let status = &pod["status"]["containerStatuses"][0];

        status["resources"] == *resources
            && status["allocatedResources"] == resources["requests"]
            && status["state"]["running"].is_object()
            && [PENDING, IN_PROGRESS].iter().all(|name| condition(&pod, name).is_null())
    });
}

fn until_reason(world: &World, name: &str, condition_type: &str, reason: &str) {
    world.until(&format!("{name} has {condition_type}: {reason}"), || {
        condition(&world.get(0, "pod", name), condition_type)["reason"] == reason
    });
}

/// Returns once the new agent's pod worker has seen a change of the pod.
pub fn restart_agent(world: &World, name: &str) {
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();

    let mut generation = Value::Null;
    world.until("the agent accepts writes", || {
        // A change of the spec that has no effect here.
        let Some(previous) = world.get(0, "pod", name)["metadata"]["generation"].as_i64() else {
            return false;
        };
        let patch = json!({"spec": {"activeDeadlineSeconds": 1_000_000 - previous}});

        let Ok(pod) = world.api(0).merge(&format!("{PODS}/{name}"), &patch) else { return false };
        generation = pod["metadata"]["generation"].clone();
        true
    });

    world
        .until("the worker runs", || world.get(0, "pod", name)["status"]["observedGeneration"] == generation);
}

fn running_container_gets_new_limits(world: &World) {
    start(world, pod("live", "exec sleep 1000", "Always"), &sized("100m", "64Mi"));
    let weight = pod_weight(world, "live");

    let patch = json!({"spec": {"containers": [{"name": "c", "resources": sized("300m", "128Mi")}]}});
    world.run(0, &["skein", "patch", "pod", "live", "--subresource", "resize", "-p", &patch.to_string()]);
    until_resized(world, "live", &sized("300m", "128Mi"));
    assert_eq!(limits(world, "live"), [128, 30_000]);
    assert!(pod_weight(world, "live") > weight);

    let mut replacement = world.api(0).get(&format!("{PODS}/live/resize")).unwrap();
    replacement["spec"]["containers"][0]["resources"] = sized("100m", "96Mi");
    replacement["metadata"]["resourceVersion"] = Value::Null;
    world
        .api(0)
        .request("PUT", &format!("{PODS}/live/resize"), "application/json", &replacement.to_string())
        .unwrap();

    until_resized(world, "live", &sized("100m", "96Mi"));
    assert_eq!((limits(world, "live"), pod_weight(world, "live")), ([96, 10_000], weight));
    assert_eq!(container_status(world, "live")["restartCount"], 0);
    until_prints(world, "skein events --for pod/live", "ResizeCompleted");
}

fn memory_limit_stays_above_the_usage(world: &World) {
    sh(world, 0, "skein exec live -- busybox dd if=/dev/zero of=/dev/shm/held bs=1M count=48");
    resize(world, "live", &sized("100m", "32Mi")).unwrap();
    until_reason(world, "live", IN_PROGRESS, "Error");

    restart_agent(world, "live");
    until_reason(world, "live", IN_PROGRESS, "Error");
    let status = container_status(world, "live");
    assert_eq!(
        [&status["allocatedResources"]["memory"], &status["resources"]["limits"]["memory"]],
        ["32Mi", "96Mi"]
    );
    assert_eq!(limits(world, "live"), [96, 10_000]);

    sh(world, 0, "skein exec live -- busybox rm /dev/shm/held");
    until_resized(world, "live", &sized("100m", "32Mi"));
    assert_eq!(limits(world, "live"), [32, 10_000]);
    assert_eq!(container_status(world, "live")["restartCount"], 0);
}

fn resize_waits_for_room_on_the_node(world: &World) {
    let cpus = world.get(0, "node", "host1")["status"]["allocatable"]["cpu"].as_str().unwrap().to_string();
    start(world, pod("neighbour", "exec sleep 1000", "Always"), &sized("100m", "32Mi"));

    resize(world, "live", &sized("100k", "32Mi")).unwrap();
    until_reason(world, "live", PENDING, "Infeasible");

    // A reboot erases the node's record, but must not grant the resize.
    world.host(0).kill(KillMode::Silent).unwrap();
    world.host(0).boot().unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the container runs again", || {
        let status = container_status(world, "live");
        status["restartCount"] == 1 && status["ready"] == true
    });
    until_reason(world, "live", PENDING, "Infeasible");
    assert_eq!(limits(world, "live"), [32, 10_000]);

    resize(world, "live", &sized(&cpus, "32Mi")).unwrap();
    until_reason(world, "live", PENDING, "Deferred");

    restart_agent(world, "live");
    until_reason(world, "live", PENDING, "Deferred");
    assert_eq!(container_status(world, "live")["allocatedResources"]["cpu"], "100m");
    assert_eq!(limits(world, "live"), [32, 10_000]);

    sh(world, 0, "skein delete pod neighbour");
    until_resized(world, "live", &sized(&cpus, "32Mi"));
    sh(world, 0, "skein delete pod live");
}

/// The container exits with 0, which by itself would end the pod.
fn resize_policy_restarts_the_container(world: &World) {
    let script = "trap 'echo stopping; until [ -e /tmp/go ]; do sleep 0.1; done; exit 0' TERM; echo ready; while :; do sleep 0.1; done";
    let mut pod = pod("restarted", script, "OnFailure");
    pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
    pod["spec"]["containers"][0]["resizePolicy"] =
        json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    start(world, pod, &sized("200m", "64Mi"));
    until_prints(world, "skein logs restarted", "ready");

    resize(world, "restarted", &sized("300m", "64Mi")).unwrap();
    until_resized(world, "restarted", &sized("300m", "64Mi"));
    assert_eq!(container_status(world, "restarted")["restartCount"], 0);

    resize(world, "restarted", &sized("400m", "48Mi")).unwrap();
    until_prints(world, "skein logs restarted", "stopping");
    restart_agent(world, "restarted");
    assert_eq!(condition(&world.get(0, "pod", "restarted"), IN_PROGRESS)["status"], "True");
    let weight = pod_weight(world, "restarted");

    // The command may be killed with its container.
    try_sh(world, 0, "skein exec restarted -- touch /tmp/go");
    until_resized(world, "restarted", &sized("400m", "48Mi"));
    assert_eq!(container_status(world, "restarted")["restartCount"], 1);
    assert_eq!((limits(world, "restarted"), pod_weight(world, "restarted")), ([48, 40_000], weight));
}

fn resize_obeys_quotas_and_limit_ranges(world: &World) {
    let refusal = |cpu, memory| resize(world, "restarted", &sized(cpu, memory)).unwrap_err().to_string();
    let object =
        |kind, spec| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec});
    world.apply(0, &object("ResourceQuota", json!({"hard": {"requests.cpu": "500m"}})));
    world.apply(
        0,
        &object("LimitRange", json!({"limits": [{"type": "Container", "max": {"memory": "64Mi"}}]})),
    );

    assert!(refusal("600m", "48Mi").contains("exceeded quota"));
    assert!(refusal("400m", "128Mi").contains("violates LimitRange"));

    resize(world, "restarted", &sized("150m", "48Mi")).unwrap();
    world.until("the quota is released", || {
        world.get(0, "resourcequota", "a")["status"]["used"]["requests.cpu"] == "150m"
    });
}

#[test]
fn pods_are_resized_in_place() {
    let world = &World::cluster(1, "resize");

    run_in_order(cases![
        running_container_gets_new_limits(world),
        memory_limit_stays_above_the_usage(world),
        resize_waits_for_room_on_the_node(world),
        resize_policy_restarts_the_container(world),
        resize_obeys_quotas_and_limit_ranges(world),
    ]);
}
