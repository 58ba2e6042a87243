//! Upgrades from 0.3.0, whose shims keep running its code afterwards.

use serde_json::json;

use super::gateways::{self, OWN, SHARED};
use super::release::FOURTH_RELEASE;
use super::stack::Shop;
use super::{
    HOSTS, NEW_BINARY, NEWCOMER, alerts, backups, cluster_of_release, cluster_with_newcomer, keeps_workloads,
    pod_on, until_version_is_raised, upgrade, upgrade_all, upgrade_by_own_command,
    upgrades_one_node_and_rolls_back,
};
use crate::support::backup_steps;
use crate::support::gateway::{conditions, object};
use crate::support::receiver::Receiver;
use crate::support::shell::{expect_exit, expect_success, sh};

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
fn revoked_token_of_the_release_is_refused_by_old_and_isolated_nodes() {
    let world = &cluster_with_newcomer(FOURTH_RELEASE);

    let token = world.join_command(0).pop().unwrap();
    let revoke = format!("{NEW_BINARY} token rm {token}");
    let join_through = |index: usize| format!("skein join {} --token {token}", world.host(index).address());
    expect_exit(world, 0, &revoke, 1, "the agent is older");

    upgrade(world, 1, false);
    upgrade(world, 2, false);
    assert_eq!(world.leader(1), Some(0), "the release still decides about joins");

    // The isolated node keeps the token's record, and the newcomer reaches it.
    world.testbed.partition(&[&["host3"], &["host1", "host2"]]).unwrap();
    expect_exit(world, 2, &revoke, 1, "cut off from the quorum");
    expect_exit(world, 1, &revoke, 0, " revoked");
    expect_exit(world, NEWCOMER, &join_through(2), 1, "leader");
    expect_exit(world, NEWCOMER, &join_through(0), 1, "the join token is unknown");

    world.testbed.heal().unwrap();
    world.until("the node is back", || world.host(2).run(["skein", "token", "ls"]).unwrap().success());
    expect_exit(world, NEWCOMER, &join_through(2), 1, "the join token is unknown");
    assert_eq!(world.get_list(0, "nodes").len(), HOSTS);

    world.join(2, NEWCOMER);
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

#[test]
fn gateways_and_policies_keep_their_behavior() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    gateways::create(world);

    let validation = json!({"hostname": "web.test", "wellKnownCACertificates": "System"});
    let policy =
        json!({"targetRefs": [{"group": "", "kind": "Service", "name": "web"}], "validation": validation});
    world.apply(0, &object("BackendTLSPolicy", "web", policy));

    gateways::until_served(world, SHARED);
    world.until("the address is published", || gateways::statuses(world)[0].addresses[0]["value"] == SHARED);
    let before = gateways::statuses(world);

    upgrade(world, 0, false);
    expect_exit(world, 0, "skein annotate gateway second skein.dev/own-address=true", 1, "to be upgraded");
    for index in 1..HOSTS {
        upgrade(world, index, false);
    }
    until_version_is_raised(world);

    world.until("the policy says that it is not applied", || {
        conditions(&world.get(0, "backendtlspolicy", "web")["status"]["ancestors"][0]).contains("Pending")
    });
    gateways::until_served(world, SHARED);
    assert_eq!(gateways::statuses(world), before);
    assert!(!sh(world, 0, "skein get services").contains("gateway-"));

    sh(world, 0, "skein annotate gateway third skein.dev/current-behavior=true");
    gateways::until_served(world, OWN);
}

#[test]
fn receiver_keeps_its_open_alert_and_its_format() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    let receiver = Receiver::start(world, 9080);
    sh(world, 0, &format!("skein notifications add old {}", receiver.url));

    alerts::assert_each_is_sent_through_an_upgrade(world, &receiver);

    for request in receiver.requests("/") {
        let mut fields: Vec<String> =
            request.json()["alerts"][0].as_object().unwrap().keys().cloned().collect();
        fields.sort();
        assert_eq!(fields, ["name", "reason", "status", "subject", "summary", "time"]);
    }
}

#[test]
fn backups_continue_and_their_new_options_wait_for_all_nodes() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    backup_steps::configure(world, "--keep 5");
    backups::start_writers(world);

    let mut earlier_ids = vec![backups::create(world)];
    for index in 0..HOSTS - 1 {
        upgrade(world, index, false);
        earlier_ids.push(backups::create(world));

        for words in
            ["configure --max-pause 10s", "configure --keep-daily 3", "create --volume host1", "check"]
        {
            expect_exit(world, 0, &format!("skein backup {words}"), 1, "once all nodes run");
        }
    }
    assert!(!expect_success(world, 0, "skein get events").contains("PausedForBackup"));

    upgrade(world, HOSTS - 1, false);
    until_version_is_raised(world);

    // The containers still run under the release's shims.
    backups::assert_is_of_one_instant(world, &backups::create(world));

    let status = world.api(0).get("/skein/v1/backup-status").unwrap();
    assert_eq!(status["keep"], 5);
    assert_eq!(status["policy"]["checks"]["everyS"], 0);
    expect_exit(world, 0, "skein backup check --all", 0, "passed");

    backups::assert_each_is_restored(world, &earlier_ids);
}

#[test]
fn stack_keeps_its_pods_and_volumes_and_can_be_rolled_back() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    let shop = Shop::write_files(world);

    shop.deploy("skein");
    let before = shop.identities();
    let hostname = shop.in_queue("hostname");

    upgrade(world, 0, false);
    shop.deploy("skein");
    assert_eq!(shop.identities(), before);

    for index in 1..HOSTS {
        upgrade(world, index, false);
    }
    until_version_is_raised(world);
    for _ in 0..2 {
        shop.deploy("skein");
        assert_eq!(shop.identities(), before);
    }

    shop.run(r#"skein patch secret shop-key -p '{"stringData": {"content": "edited\n"}}'"#);
    shop.roll_queue("restart");
    let released_output = format!("{hostname}{{{{.Task.Slot}}}} edited one\n");
    assert_eq!(shop.read_queue(), released_output);

    shop.change_files();
    shop.deploy("skein");
    assert_eq!(shop.read_queue(), format!("{hostname}1 two two\n"));

    shop.roll_queue("undo --to-revision 1");
    assert_eq!(shop.read_queue(), released_output);
}
