//! Upgrades from 0.4.0, whose features must keep working while the nodes run different versions.

use nix::sys::signal::Signal;
use serde_json::Value;

use super::gateways::{self, OWN, SHARED, Status};
use super::release::FIFTH_RELEASE;
use super::stack::Shop;
use super::{
    HOSTS, NEW_BINARY, NEWCOMER, OLD_BINARY, alerts, backups, cluster_of_release, cluster_with_newcomer,
    install, keeps_workloads, start_installed_agent, until_version_is_raised, upgrade, upgrade_all,
    upgrade_by_own_command, upgrades_one_node_and_rolls_back,
};
use crate::operations::released::is_superset;
use crate::support::backup_steps;
use crate::support::receiver::Receiver;
use crate::support::shell::{expect_exit, expect_success, sh, srv_file, try_sh};
use crate::support::world::World;

const CLIS: [&str; 2] = [OLD_BINARY, NEW_BINARY];

/// Upgrades the nodes after the first, and waits for the new cluster version.
fn finish_upgrade(world: &World) {
    for index in 1..HOSTS {
        upgrade(world, index, false);
    }

    until_version_is_raised(world);
}

#[test]
fn rolling_upgrade_disturbs_no_pod() {
    keeps_workloads(FIFTH_RELEASE, |world, pods| upgrade_all(world, FIFTH_RELEASE, pods));
}

#[test]
fn upgrade_command_installs_this_build() {
    keeps_workloads(FIFTH_RELEASE, |world, _| upgrade_by_own_command(world));
}

#[test]
fn node_is_upgraded_and_rolled_back() {
    upgrades_one_node_and_rolls_back(FIFTH_RELEASE);
}

#[test]
fn each_cli_works_with_the_agents_of_the_other_version() {
    let world = &cluster_of_release(FIFTH_RELEASE);

    upgrade(world, 0, false);
    assert_cli_operates_a_container(world, OLD_BINARY, 0, "old-cli");
    assert_cli_operates_a_container(world, NEW_BINARY, 1, "new-cli");

    finish_upgrade(world);
    assert_cli_operates_a_container(world, OLD_BINARY, 0, "afterwards");
}

/// The CLI runs on the first or the second node, and its container on the other one.
fn assert_cli_operates_a_container(world: &World, cli: &str, through: usize, name: &str) {
    let run = |words: &str| sh(world, through, &format!("{cli} {words}"));
    let node = world.host(1 - through).name();

    let line = "echo kept >/data/file; echo started; sleep 1000";
    run(&format!("run -d --name {name} --node {node} -v {name}:/data small:1 sh -c '{line}'"));
    world.until("the container runs", || world.pod_phase(through, name) == "Running");
    world.until("its log is read", || {
        try_sh(world, through, &format!("{cli} logs {name}")).1.contains("started\n")
    });

    assert_eq!(run(&format!("exec {name} -- cat /data/file")), "kept\n");
    run(&format!("cp {name}:/data/file /srv/{name}"));
    assert_eq!(srv_file(world, through, name), "kept\n");

    for (words, text) in [
        ("ps", name),
        ("get pods", name),
        ("volume ls", name),
        ("image ls", "small"),
        ("node ls", node),
        ("cluster status", node),
    ] {
        expect_exit(world, through, &format!("{cli} {words}"), 0, text);
    }

    run(&format!("rm -f {name}"));
    world.until("the container is removed", || world.get(through, "pod", name).is_null());
}

#[test]
fn settings_and_renewable_credentials_are_kept() {
    let world = &cluster_of_release(FIFTH_RELEASE);
    let receiver = Receiver::start(world, 9080);
    let run = |line: &str| sh(world, 0, line);

    run("skein cluster image-retention --keep-pulled 30d --keep 5 --unused-for 60d");
    // On a day on which the test does not run.
    run("skein node reboot-window $(date -u -d '+3 days' +%a) 02:00-05:00");
    run(&format!("skein notifications add team {} --namespaces default --severity critical", receiver.url));
    run("skein notifications silence team 1h");
    run("skein user add ann --no-password && skein kubeconfig --user ann --renewable-for 500d >/srv/ann");

    let export = run("skein cluster export");
    for text in ["keep: 5", "02:00-05:00", "severity: critical"] {
        assert!(export.contains(text), "{text}: {export}");
    }

    // A cluster file has no silences.
    let silence = |through: usize| {
        let mut status = world.api(through).get("/skein/v1/notifications").unwrap();
        status["receivers"][0]["silencedUntil"].take()
    };
    let silence_before = silence(0);
    assert!(silence_before.is_string());

    let assert_all_is_kept = |through: usize| {
        std::fs::write(world.host(through).srv_path().join("cluster.yaml"), &export).unwrap();
        for cli in CLIS {
            expect_success(world, through, &format!("{cli} cluster diff -f /srv/cluster.yaml --no-ssh"));

            // A credential that is not renewable gets another error.
            let renew = format!("{cli} --kubeconfig /srv/ann credential renew");
            expect_exit(world, 0, &renew, 1, "not due for renewal");
        }

        assert_eq!(silence(through), silence_before);
    };

    upgrade(world, 0, false);
    assert_all_is_kept(0);
    assert_all_is_kept(1);

    finish_upgrade(world);
    assert_all_is_kept(0);
}

#[test]
fn join_needs_an_unrevoked_token_and_finally_the_new_binary() {
    let world = &cluster_with_newcomer(FIFTH_RELEASE);
    let join_with = |token: &str| format!("skein join {} --token {token}", world.host(0).address());

    let valid = world.join_command(0).pop().unwrap();
    let revoked = world.join_command(0).pop().unwrap();
    expect_exit(world, 0, &format!("skein token rm {revoked}"), 0, " revoked");

    upgrade(world, 0, false);
    expect_exit(world, NEWCOMER, &join_with(&revoked), 1, "the join token is unknown");

    finish_upgrade(world);
    expect_exit(world, NEWCOMER, &join_with(&valid), 1, "too old: upgrade skein on this machine");

    install(world, NEWCOMER, NEW_BINARY);
    world.host(NEWCOMER).stop_agent(Signal::SIGTERM).unwrap();
    start_installed_agent(world, NEWCOMER);
    world.wait_for_unjoined_agent(NEWCOMER);

    expect_exit(world, NEWCOMER, &join_with(&revoked), 1, "the join token is unknown");
    expect_success(world, NEWCOMER, &join_with(&valid));
}

#[test]
fn gateway_keeps_its_own_address() {
    let world = &cluster_of_release(FIFTH_RELEASE);
    gateways::create(world);

    let is_published = |status: &Status, address: &str| {
        status.addresses[0]["value"] == address && status.conditions.contains("Programmed=True")
    };
    world.until("the addresses are published", || {
        // The second one conflicts with the first.
        let [first, second, third] = &gateways::statuses(world);
        is_published(first, SHARED)
            && second.conditions.contains("Programmed=False")
            && is_published(third, OWN)
    });
    let statuses_before = gateways::statuses(world);

    let service_uid = || -> Value { world.get(0, "service", "gateway-third")["metadata"]["uid"].take() };
    let uid_before = service_uid();
    assert!(uid_before.is_string());

    let until_both_are_served = || {
        gateways::until_served(world, SHARED);
        gateways::until_served(world, OWN);
    };
    until_both_are_served();

    for index in 0..HOSTS {
        upgrade(world, index, false);
        until_both_are_served();
    }
    until_version_is_raised(world);

    until_both_are_served();
    world.until("the statuses are as before", || gateways::statuses(world) == statuses_before);
    assert_eq!(service_uid(), uid_before);
}

#[test]
fn filtered_receiver_keeps_its_open_alert_and_its_format() {
    let world = &cluster_of_release(FIFTH_RELEASE);
    let receiver = Receiver::start(world, 9080);
    sh(world, 0, &format!("skein notifications add old {} --namespaces default", receiver.url));

    alerts::assert_each_is_sent_through_an_upgrade(world, &receiver);

    for request in receiver.requests("/") {
        let message = request.json();
        let alert = &message["alerts"][0];
        assert_eq!(alert["namespace"], "default", "{message}");
        assert_eq!(alert["severity"], "critical", "{message}");
    }
}

#[test]
fn backups_keep_their_pauses_and_their_policy() {
    let world = &cluster_of_release(FIFTH_RELEASE);
    backup_steps::configure(world, "--keep 5 --keep-daily 3 --check-subsets 2");
    backups::start_writers(world);

    let policy = || -> Value { world.api(0).get("/skein/v1/backup-status").unwrap()["policy"].take() };
    let policy_before = policy();
    assert_eq!(policy_before["retention"]["daily"], 3);

    let back_up = || {
        let id = backups::create(world);
        backups::assert_is_of_one_instant(world, &id);
        id
    };
    let of_the_release = back_up();

    upgrade(world, 0, false);
    let of_both_versions = back_up();

    finish_upgrade(world);
    back_up();

    let policy_after = policy();
    assert!(is_superset(&policy_after, &policy_before), "{policy_before} is now {policy_after}");
    expect_exit(world, 0, "skein backup check --all", 0, "passed");

    backups::assert_each_is_restored(world, &[of_the_release, of_both_versions]);
}

#[test]
fn stack_keeps_its_pods_and_slots_and_can_be_rolled_back() {
    const RELEASED_OUTPUT: &str = "shop-queue-1\n1 one one\n";

    let world = &cluster_of_release(FIFTH_RELEASE);
    let shop = Shop::write_files(world);

    shop.deploy(OLD_BINARY);
    let before = shop.identities();
    assert_eq!(shop.read_queue(), RELEASED_OUTPUT);

    let assert_deploys_replace_nothing = || {
        for cli in CLIS {
            shop.deploy(cli);
            assert_eq!(shop.identities(), before, "{cli}");
        }
    };

    upgrade(world, 0, false);
    assert_deploys_replace_nothing();

    finish_upgrade(world);
    assert_deploys_replace_nothing();

    shop.change_files();
    shop.deploy(NEW_BINARY);
    assert_eq!(shop.read_queue(), "shop-queue-1\n1 two two\n");

    shop.roll_queue("undo --to-revision 1");
    assert_eq!(shop.read_queue(), RELEASED_OUTPUT);
}

#[test]
fn first_rebuild_after_the_upgrade_can_be_rolled_back() {
    let world = &cluster_of_release(FIFTH_RELEASE);
    let shop = Shop::write_files(world);
    let build = |version: &str| {
        let dockerfile = format!(r"FROM base:1\nRUN echo {version} >/version\n");
        shop.run(&format!("printf '{dockerfile}' >Dockerfile; skein build -t small:1 ."));
    };

    shop.run("skein tag small:1 base:1");
    build("one");
    shop.deploy(OLD_BINARY);

    upgrade(world, 0, false);
    let plan = shop.run(&format!("{NEW_BINARY} stack deploy --ship-files --dry-run shop 2>&1"));
    assert!(plan.contains("until every node runs skein 0.5.0") && !plan.contains(" changed"), "{plan}");

    finish_upgrade(world);
    build("two");
    shop.deploy(NEW_BINARY);
    assert_eq!(shop.in_queue("cat /version"), "two\n");

    shop.roll_queue("undo");
    assert_eq!(shop.in_queue("cat /version"), "one\n");
}
