//! `skein cluster apply` with a real sshd and sudo: three bare machines, and a fourth host as the operator's laptop.

mod hosts;
mod life;

use std::time::Duration;

use nix::sys::signal::Signal;
use testbed::host::Process;

use crate::support::cases::{cases, run_in_order};
use crate::support::shell::{expect_success, sh, srv_file};
use crate::support::world::World;
use hosts::{SESSION, assert_no_secret, await_systemctl, expect, write};

const LAPTOP: usize = 3;
const APPLY: &str = "skein cluster apply -f cluster.yaml --ssh-config ssh_config";
const DIFF: &str = "skein cluster diff -f cluster.yaml --ssh-config ssh_config";

const CLUSTER: &str = "apiVersion: skein.dev/v1
kind: Cluster
machines:
- {name: host1, user: deployer, interface: eth0}
- {name: host2, user: root}
- {name: host3, user: deployer, noVoter: true}
network: {podCIDR: 10.52.0.0/16}
addressPools: [{name: lan, addresses: [10.77.0.200-10.77.0.210]}]
settings:
  voters: 1
  timeoutFactor: 2
  apiAddress: 10.77.0.200
  tlsNames: [api.example.com]
  authentication: off
  encryption: {enabled: false}
  rebalancing: {after: 600s}
  snapshots: {every: off, keep: 3}
  drills: true
  rebootWindow: off
  imageRetention: {keepPulled: forever, rule: {keep: 5, unusedFor: 30d}}
  backups: {repository: /srv/backups, node: host2, every: off, maxPause: 1500ms, credentials: {password: {file: password}}}
  notifications:
    receivers: [{name: chat, format: slack, severity: critical, webhook: {url: {env: HOOK}}}]
    heartbeat: {every: 1h, webhook: {url: {env: HOOK}, token: {file: password}}}
";

#[test]
fn bare_machines_become_a_cluster_from_one_file() {
    let world = &World::without_agents(4, "cluster-file");
    let servers = hosts::prepare(world);
    write(world, LAPTOP, "cluster.yaml", CLUSTER);

    run_in_order(cases![
        an_unknown_host_key_stops_everything(world),
        a_second_apply_is_refused_and_a_killed_one_is_resumed(world),
        a_second_apply_changes_nothing(world),
        an_export_applies_without_ssh_or_secrets(world),
        changes_are_previewed_and_a_lockout_needs_its_flag(world),
        a_removed_machine_needs_its_flag(world),
        a_machine_of_another_cluster_is_refused(world),
        unreachable_members_cause_no_second_cluster(world, &servers[0]),
    ]);
}

fn reset(world: &World, index: usize) {
    let host = world.host(index);
    host.stop_agent(Signal::SIGTERM).unwrap();

    let line = format!("rm /run/started; skein node reset --yes --cgroup-parent {}", host.cgroup_parent());
    expect_success(world, index, &line);
    await_systemctl(world, index);
}

fn an_unknown_host_key_stops_everything(world: &World) {
    let keys = hosts::host_keys(world);
    write(world, LAPTOP, "known_hosts", &keys[..2].concat());
    expect(world, &format!("{APPLY} --package skein.tar.gz"), 1, "host3: Host key verification failed");

    write(world, LAPTOP, "known_hosts", &keys.concat());
    expect(world, DIFF, 1, "+# creates the cluster");
    expect(world, APPLY, 1, "host1: skein 0.4.0 or newer is not installed");
}

fn a_second_apply_is_refused_and_a_killed_one_is_resumed(world: &World) {
    sh(world, 0, "touch /srv/hold");
    let line = format!("{SESSION}; exec {APPLY} --package skein.tar.gz --recovery-key recovery-key");
    let first = world.host(LAPTOP).spawn(["sh", "-c", &line]).unwrap();

    // It reads this file before it saves the key, and so blocks with the only copy in its memory.
    world.until("it installs", || first.stdout().contains("host1: installing"));
    sh(world, LAPTOP, "mkfifo /srv/recovery-key");
    sh(world, 0, "rm /srv/hold");
    world.until("the cluster exists", || first.stdout().contains("host1: created cluster"));
    expect(world, APPLY, 1, "another 'skein cluster apply'");

    first.signal(Signal::SIGKILL).unwrap();
    first.wait(Duration::from_secs(30)).unwrap();
    sh(world, 0, "skein token rm --all");

    let output = expect(world, APPLY, 0, "replacing the recovery key");
    assert!(output.contains("host3: ready"), "{output}");

    write(world, 0, "recovery-key", &sh(world, LAPTOP, "cat /srv/kube/skein-*.recovery-key"));
    sh(world, 0, "skein cluster unlock --recovery-key /srv/recovery-key");
    assert_eq!(sh(world, 0, "skein token ls -o json").trim(), "[]");

    let commands = srv_file(world, 2, "sudo.log");
    assert!(commands.contains("dial-stdio"), "{commands}");
    assert_no_secret(&commands);
}

fn a_second_apply_changes_nothing(world: &World) {
    let local_files = || sh(world, LAPTOP, "cat /srv/kube/*");
    let before = local_files();
    assert!(before.contains("https://10.77.0.200:6443"));

    expect(world, &format!("{APPLY} --package skein.tar.gz"), 0, "No changes.");
    expect(world, DIFF, 0, "");
    assert_eq!(local_files(), before);
}

fn an_export_applies_without_ssh_or_secrets(world: &World) {
    let export = expect(world, "skein --kubeconfig kube/config cluster export | tee export.yaml", 0, "id: ");
    for text in ["10.52.0.0/16", "noVoter: true", "after: 10m", "maxPause: 1500ms", "format: slack"] {
        assert!(export.contains(text), "{text}: {export}");
    }

    let apply = "skein --kubeconfig kube/config cluster apply -f -";
    assert_eq!(expect(world, &format!("{apply} <export.yaml"), 0, ""), "No changes.\n");
    expect(
        world,
        &format!("sed 's/^id: .*/id: other/' export.yaml | {apply} --no-ssh"),
        1,
        "is connected to",
    );
}

fn changes_are_previewed_and_a_lockout_needs_its_flag(world: &World) {
    expect(world, &format!("HOOK=$HOOK/new {DIFF}"), 1, "+# new secrets (hidden)");

    let changed = CLUSTER.replace("api.example.com", "").replace("0.210", "0.220").replace("1500ms", "off");
    write(world, LAPTOP, "cluster.yaml", &changed);
    expect(world, APPLY, 1, "line 13: settings.tlsNames: this may lock out");
    expect(world, DIFF, 1, "+- 10.77.0.200-10.77.0.220");

    expect(world, &format!("{APPLY} --allow-lockout"), 0, "tlsNames configured");
    expect(world, DIFF, 0, "");
}

fn a_removed_machine_needs_its_flag(world: &World) {
    sh(world, 0, "skein node rm host3 --force");
    expect(world, &format!("{APPLY} --rejoin host3"), 1, "run 'skein node reset' on it");

    reset(world, 2);
    expect(world, APPLY, 1, "host3: it was removed from the cluster");
    expect(world, &format!("{APPLY} --rejoin host3"), 0, "host3: ready");
}

fn a_machine_of_another_cluster_is_refused(world: &World) {
    reset(world, 2);
    let other = "{apiVersion: skein.dev/v1, kind: Cluster, name: other, machines: [{name: host3}]}";
    write(world, LAPTOP, "other.yaml", other);

    expect(world, &APPLY.replace("cluster.yaml", "other.yaml"), 0, "Saved the recovery key");
    assert_eq!(sh(world, 2, "skein token ls -o json").trim(), "[]");
    expect(world, APPLY, 1, "host3: it belongs to another cluster");
}

fn unreachable_members_cause_no_second_cluster(world: &World, first_sshd: &Process) {
    reset(world, 2);
    // A host that is powered off would make each ssh wait for its timeout.
    first_sshd.signal(Signal::SIGKILL).unwrap();
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    expect(world, APPLY, 1, "host2: its cluster has no quorum");

    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    expect(world, &format!("{APPLY} --kubeconfig empty"), 1, "host2: it has a member's data");
    assert!(!world.host(2).data_path().join("member").exists());
}
