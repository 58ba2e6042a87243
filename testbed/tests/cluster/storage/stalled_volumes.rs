//! A stalled volume affects only its pods.
//!
//! A FUSE mount without a daemon blocks every call, even a lookup. Unlike a frozen file system, it ends with its node.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::shell::{expect_success, until_prints};
use crate::support::volumes::{pod_with_claim, start_pod, storage_class, volume_path};
use crate::support::world::{World, pod};

const STALLED_PATH: &str = "/srv/disk/skein-volumes";
const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn stalled_volume_blocks_no_agent_thread() {
    let world = &World::cluster(1, "stalled");
    let host = world.host(0);
    world.write_kubeconfig();
    expect_success(world, 0, "mkdir /srv/disk; mount -t tmpfs disk /srv/disk; mount --make-shared /srv/disk");
    world.apply(0, &storage_class("disk", "/srv/disk"));
    start_pod(world, &pod_with_claim(world, "deleted", "disk"));
    expect_success(world, 0, "skein run -d --name user -v /srv/disk:/v small:1 sleep 9999");

    let mount = "mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other silent";
    let stall = host
        .spawn(["sh", "-ec", &format!("exec 3<>/dev/fuse; {mount} {STALLED_PATH}; exec sleep 9999")])
        .unwrap();
    until_prints(world, "cat /proc/mounts", STALLED_PATH);

    // Start four operations on the stalled path: a copy, two pod starts and a deletion.
    let copy = host.spawn(["skein", "cp", "/etc/hosts", "user:/v/skein-volumes/"]).unwrap();
    let mut fs_group_pod = pod_with_claim(world, "grouped", "disk");
    fs_group_pod["spec"]["securityContext"]["fsGroup"] = json!(2000);
    world.apply(0, &fs_group_pod);

    let mut sub_path_pod = pod("nested", "sleep 9999", "Always");
    sub_path_pod["spec"]["volumes"] = json!([{"name": "v", "hostPath": {"path": "/srv/disk"}}]);
    sub_path_pod["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v", "subPath": "skein-volumes/part"}]);
    world.apply(0, &sub_path_pod);

    expect_success(world, 0, "skein delete pod deleted && skein delete pvc deleted");

    // Only helpers wait for it. The agent's threads may wait for the disk, but that ends.
    let agent = host.agent_pid().unwrap().unwrap();
    let is_agent_free = || blocked_threads(world, &agent.to_string()) == 0;
    world.until("the operations are blocked", || blocked_threads(world, "[0-9]*") >= 4);
    world.until("no thread of the agent is blocked", is_agent_free);

    other_volumes_work(world);

    let copy = copy.wait(TIMEOUT).unwrap();
    assert!(!copy.success() && copy.stderr.contains("does not respond"), "{}", copy.stderr);
    for name in ["grouped", "nested"] {
        until_prints(world, &format!("skein get pod {name} -o json"), "does not respond");
    }
    until_prints(world, "skein get events -A", "VolumeFailedDelete");

    // Only now has each operation certainly reached the stalled path.
    world.until("no thread of the agent has been left blocked", is_agent_free);

    // The agent can still be restarted.
    host.kill_agent(Signal::SIGTERM).unwrap();
    host.wait_for_new_agent(Some(agent), TIMEOUT).unwrap();
    until_prints(world, "skein exec user echo adopted", "adopted");

    expect_success(world, 0, &format!("umount -cil {STALLED_PATH}"));
    stall.signal(Signal::SIGKILL).unwrap();
    for name in ["grouped", "nested"] {
        world.until("the pod starts once its volume responds", || world.pod_phase(0, name) == "Running");
    }
}

/// How many threads of the processes with matching IDs are in uninterruptible sleep. Their `wchan` would name FUSE,
/// but not in User Mode Linux.
fn blocked_threads(world: &World, pids: &str) -> usize {
    let line = format!("grep -ls '^State:.D' /proc/{pids}/task/*/status || true");
    expect_success(world, 0, &line).lines().count()
}

fn other_volumes_work(world: &World) {
    start_pod(world, &pod_with_claim(world, "healthy", "local-path"));

    let metrics = expect_success(
        world,
        0,
        "kubectl --kubeconfig /srv/kubeconfig get --raw /metrics | grep ^kubelet_volume_stats",
    );
    assert!(metrics.contains("\"healthy\"") && !metrics.contains("\"grouped\""), "{metrics}");

    let path = volume_path(world, "healthy");
    expect_success(world, 0, "skein delete pod healthy && skein delete pvc healthy");
    until_prints(world, &format!("test -e {path} || echo removed"), "removed");
}
