//! Upgrades from 0.3.0, whose shims keep running its code afterwards.

use serde_json::json;

use super::release::FOURTH_RELEASE;
use super::{
    cluster_of_release, keeps_workloads, pod_on, upgrade, upgrade_all, upgrade_by_own_command,
    upgrades_one_node_and_rolls_back,
};
use crate::support::shell::sh;

#[test]
fn rolling_upgrade_disturbs_no_pod() {
    keeps_workloads(FOURTH_RELEASE, |world, pods| upgrade_all(world, FOURTH_RELEASE, pods));
}

#[test]
fn upgrade_command_installs_this_build() {
    keeps_workloads(FOURTH_RELEASE, |world, _| upgrade_by_own_command(world));
}

#[test]
fn node_is_upgraded_and_rolled_back() {
    upgrades_one_node_and_rolls_back(FOURTH_RELEASE);
}

#[test]
fn exec_files_of_a_running_pod_disappear_and_stop_accumulating() {
    const PROBES: usize = 5;

    let world = &cluster_of_release(FOURTH_RELEASE);
    world.load_image(0);

    let mut pod = pod_on(world, 0, "sleep 1000");
    let command = ["sh", "-c", "echo >>/tmp/probes"];
    pod["spec"]["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": command}, "periodSeconds": 1, "timeoutSeconds": 20});
    world.apply(0, &pod);

    let exec_files = || sh(world, 0, "ls /run/skein/pods/*/oci/*/ 2>/dev/null | grep ^tenant- || true");
    world.until("the release leaves a file for each probe", || exec_files().lines().count() >= PROBES);
    let container = || world.get(0, "pod", "on-host1")["status"]["containerStatuses"][0].clone();
    let container_before = container();
    let files_before = exec_files();

    upgrade(world, 0, false);
    world.until("those files are removed", || !exec_files().lines().any(|name| files_before.contains(name)));

    let probe_count = || sh(world, 0, "skein exec on-host1 -- cat /tmp/probes").lines().count();
    let probes_before = probe_count();
    world.until("the new agent probes the pod", || probe_count() >= probes_before + PROBES);

    // A probe has a file while it starts.
    world.until("no file is left", || exec_files().is_empty());
    assert_eq!(container(), container_before);
}
