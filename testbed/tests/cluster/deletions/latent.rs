//! Faults that have no effect yet are problems, and ordinary work is none.

use std::time::Duration;

use serde_json::{Value, json};
use testbed::{KillMode, clock};

use super::{deployment_with, roll_out};
use crate::support::cases::{cases, run_in_order};
use crate::support::shell::{expect_exit, expect_success, sh, try_sh, until_prints};
use crate::support::world::World;

#[test]
fn latent_faults_are_listed_and_ordinary_work_is_not() {
    let world = &World::cluster(3, "latent");

    run_in_order(cases![
        ordinary_work_is_no_fault(world),
        running_workload_could_not_start_again(world),
        killed_child_processes_and_dropped_large_packets(world),
        unused_volume_loses_its_directory(world),
        backups_need_restic_and_their_directory(world),
    ]);
}

fn until_no_problem(world: &World) {
    until_prints(world, "skein why -A", "No problems found");
}

fn ordinary_work_is_no_fault(world: &World) {
    let slow_start = json!({
        "command": ["sh", "-c", "sleep 25; exec httpd -f -p 8080 -h /www"],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1},
    });
    let mut stopped = deployment_with("stopped", json!({}), json!({}));
    stopped["spec"]["replicas"] = json!(0);

    let container = json!({"name": "c", "image": "small:1", "command": ["false"]});
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "retry"},
        "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [container]}}},
    });

    until_no_problem(world);
    for object in [deployment_with("slow", json!({}), slow_start), stopped, job] {
        world.apply(0, &object);
    }
    sh(world, 0, "for name in slow stopped; do skein expose deployment $name --port 8080; done");
    expect_exit(world, 0, "skein run small:1 false", 1, "");

    world.until("the slow pod is ready", || {
        let (code, output) = try_sh(world, 0, "skein why -A");
        assert!([0, 4].contains(&code), "{output}");

        world.get(0, "deployment", "slow")["status"]["readyReplicas"] == 1
    });
    expect_exit(world, 0, "skein why service/stopped", 0, "scaled to 0");

    sh(world, 0, "skein delete deployment,service slow stopped && skein delete job retry");
}

fn running_workload_could_not_start_again(world: &World) {
    let check = |fields: Value, container: Value, fault: &str, repair: &str, text: &str| {
        sh(world, 0, repair);
        roll_out(world, &deployment_with("app", fields, container));
        until_no_problem(world);

        sh(world, 0, fault);
        expect_exit(world, 0, "skein why -A", 3, "deployment/app");
        expect_exit(world, 0, "skein why deployment/app", 3, text);
        until_prints(world, "skein cluster check-failover -o json", "\"outage\"");

        sh(world, 0, repair);
        until_no_problem(world);
        sh(world, 0, "skein delete deployment app");
    };
    let enforce = "skein label namespace default --overwrite pod-security.kubernetes.io/enforce";

    let secret = json!({"envFrom": [{"secretRef": {"name": "db"}}]});
    check(
        json!({}),
        secret,
        "skein delete secret db",
        "skein create secret generic db",
        "Secret db does not exist",
    );

    let selector = json!({"nodeSelector": {"disk": "ssd"}});
    let label = "skein label node host1 host2";
    check(selector, json!({}), &format!("{label} disk-"), &format!("{label} disk=ssd"), "no node matches");

    check(
        json!({}),
        json!({}),
        &format!("{enforce}=restricted"),
        &format!("{enforce}=privileged"),
        "PodSecurity",
    );
}

/// Both take a while to be noticed.
fn killed_child_processes_and_dropped_large_packets(world: &World) {
    let line = "while :; do dd if=/dev/zero of=/dev/null bs=64M count=1; sleep 5; done";
    sh(world, 0, &format!("skein run -d --name workers -m 24m small:1 sh -c '{line}'"));

    let rules = "add table inet narrow; add chain inet narrow input { type filter hook input priority -10; }; \
        add rule inet narrow input udp dport 4789 meta length > 1400 drop";
    sh(world, 1, &format!("nft '{rules}'"));

    until_prints(world, "skein why node/host2", "large responses hang");
    until_prints(world, "skein why container/workers", "killed for lack of memory");

    sh(world, 1, "nft delete table inet narrow && skein rm -f workers");
    until_no_problem(world);
}

fn unused_volume_loses_its_directory(world: &World) {
    expect_success(world, 0, "skein run --rm --volume unused:/data small:1 true");
    let path = sh(world, 0, "skein volume inspect --format '{{.Mountpoint}}' unused");
    let path = path.trim();

    expect_success(world, 0, &format!("mv {path} {path}.away"));
    let message = "The directory of volume unused is missing on node host1";
    let is_listed = || try_sh(world, 0, "skein why -A").1.contains(message).then_some(());

    // A node measures its volumes once a minute.
    assert!(clock::poll_with_back_off(Duration::from_secs(120), is_listed).is_some());

    expect_success(world, 0, &format!("mv {path}.away {path}"));
    until_no_problem(world);
    expect_success(world, 0, "skein volume rm unused");
}

fn backups_need_restic_and_their_directory(world: &World) {
    let configure = "echo horse | skein backup configure --password-file - --every off --repository /srv/repository --node";
    expect_success(world, 0, &format!("{configure} host3"));

    sh(world, 1, "mount --bind /dev/null $(command -v restic)");
    until_prints(world, "skein why node/host2", "restic 0.14 or newer is missing");
    expect_exit(world, 0, "skein doctor", 1, "missing on host2");
    sh(world, 1, "umount /usr/bin/restic");

    sh(world, 2, "mv /srv/repository /srv/elsewhere");
    until_prints(world, "skein why cluster/backups", "repository is missing");
    expect_exit(world, 0, "skein doctor", 1, "start a new repository");
    until_prints(world, "skein backup status", "there is no repository in /srv/repository on host3");
    sh(world, 0, "skein cluster export >/srv/cluster.yaml");
    until_prints(world, "skein cluster diff -f /srv/cluster.yaml", "backups fail");

    sh(world, 2, "mv /srv/elsewhere /srv/repository");
    until_no_problem(world);

    world.host(2).kill(KillMode::Silent).unwrap();
    until_prints(world, "skein why node/host3", "node rm host3");
    sh(world, 0, "skein node rm host3");
    until_prints(world, "skein why cluster/backups", "repository is missing");

    expect_success(world, 0, &format!("{configure} host1"));
    assert!(!try_sh(world, 0, "skein why cluster/backups").1.contains("missing"));
}
