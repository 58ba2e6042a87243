//! A cluster's life from the laptop: missing programs, a machine that is down, a removal, and the end of the cluster.
//!
//! Upgrades need systemd, so the VM stage `vm-fleet` has them.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;

use super::hosts::{self, SESSION, await_systemctl, expect, write};
use super::{APPLY, DIFF};
use crate::support::cases::{cases, run_in_order};
use crate::support::shell::{expect_exit, sh, try_sh};
use crate::support::volumes::{pod_with_claim, start_pod, volume_path};
use crate::support::world::{World, web_deployment};

const LAPTOP: usize = 4;
const FILES: &str = "-f cluster.yaml --ssh-config ssh_config";

const CLUSTER: &str = "apiVersion: skein.dev/v1
kind: Cluster
machines:
- {name: host1, user: deployer}
- {name: host2, user: root}
- {name: host3, user: deployer, witness: true}
- {name: host4, user: deployer}
settings:
  backups: {repository: /srv/backups, node: host2, every: off, credentials: {password: {file: password}}}
";

/// Moves restic into a package, in a directory that becomes apt's only source. The host's root is a private overlay.
const UNINSTALL_RESTIC: &str = r"set -e; mkdir -p /srv/restic/DEBIAN /srv/restic/usr/bin /srv/packages; cd /srv
mv $(command -v restic) restic/usr/bin
dpkg --purge restic
printf 'Package: restic\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: restic\n' >restic/DEBIAN/control
dpkg-deb -Znone --build restic packages/restic.deb

cd packages
cp ../restic/DEBIAN/control Packages
echo Filename: restic.deb >>Packages
echo Size: $(stat -c %s restic.deb) >>Packages
echo SHA256: $(sha256sum <restic.deb | cut -c -64) >>Packages

rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/*
: >/etc/apt/sources.list";
const ADD_SOURCE: &str = "echo 'deb [trusted=yes] file:/srv/packages ./' >/etc/apt/sources.list";

#[test]
fn machines_are_completed_removed_and_uninstalled() {
    let world = &World::without_agents(5, "cluster-life");
    let _servers = hosts::prepare(world);
    write(world, LAPTOP, "known_hosts", &hosts::host_keys(world).concat());
    write(world, LAPTOP, "cluster.yaml", CLUSTER);

    run_in_order(cases![
        a_missing_program_is_named_until_it_can_be_installed(world),
        a_machine_without_its_agent_is_named_and_not_removed(world),
        a_machine_that_the_file_omits_stays(world),
        another_machine_at_the_address_is_not_touched(world),
        the_backup_directory_needs_its_own_flag(world),
        an_interrupted_removal_resumes_and_loses_nothing(world),
        the_end_of_the_cluster_needs_its_flag_and_resumes(world),
    ]);
}

fn node_count(world: &World) -> usize {
    world.get_list(0, "nodes").len()
}

fn is_member(world: &World, host: usize) -> bool {
    world.host(host).data_path().join("member/identity.json").exists()
}

/// Kills the command while the host's `systemctl` runs for it.
fn interrupt_at(world: &World, host: usize, command: &str) {
    sh(world, host, "rm -f /srv/held; touch /srv/hold");
    let process = world.host(LAPTOP).spawn(["sh", "-c", &format!("{SESSION}; exec {command}")]).unwrap();

    let is_held = || world.host(host).srv_path().join("held").exists().then_some(());
    let outcome = testbed::clock::poll(Duration::from_secs(120), Duration::from_millis(200), is_held);
    assert!(outcome.is_some(), "{}{}", process.stdout(), process.stderr());

    process.signal(Signal::SIGKILL).unwrap();
    process.wait(Duration::from_secs(30)).unwrap();
    sh(world, host, "rm /srv/hold");
}

fn a_missing_program_is_named_until_it_can_be_installed(world: &World) {
    sh(world, 3, UNINSTALL_RESTIC);

    let output = expect(world, &format!("{APPLY} --package skein.tar.gz"), 0, "host4: cannot install restic");
    assert!(output.contains("Incomplete: host4 lacks restic."), "{output}");
    expect(world, DIFF, 1, "machine/host4/packages");
    expect(world, &format!("{APPLY} --strict"), 3, "Incomplete: host4 lacks restic.");

    sh(world, 3, ADD_SOURCE);
    expect(world, &format!("{APPLY} --strict"), 0, "host4: installing restic");
    expect_exit(world, 3, "restic version", 0, "restic");
    expect(world, &format!("{APPLY} --strict"), 0, "No changes.");

    world.wait_for_voters(3);
    expect(world, "skein --kubeconfig kube/config cluster export", 0, "witness: true");
}

fn a_machine_without_its_agent_is_named_and_not_removed(world: &World) {
    world.host(3).stop_agent(Signal::SIGKILL).unwrap();
    world.until("the agent is missed", || world.member_state(0, "host4") == "agent-away");

    let output = expect(world, &format!("{APPLY} 2>/dev/null"), 0, "");
    assert!(output.ends_with("Incomplete: host4 does not respond.\n"), "{output}");
    expect(world, &format!("{APPLY} --strict"), 3, "host4 does not respond");
    expect(world, &format!("skein cluster remove {FILES} host4 --yes"), 1, "its agent does not respond");

    await_systemctl(world, 3);
    world.until("the node is alive", || world.member_state(0, "host4") == "alive");
}

fn a_machine_that_the_file_omits_stays(world: &World) {
    write(world, LAPTOP, "shorter.yaml", &CLUSTER.replace("- {name: host4, user: deployer}\n", ""));
    expect(world, &APPLY.replace("cluster.yaml", "shorter.yaml"), 0, "No changes.");

    let uninstall =
        "skein cluster uninstall -f shorter.yaml --ssh-config ssh_config --yes --accept-data-loss";
    expect(world, &format!("{uninstall} host4"), 2, "the file lists no machine host4");
    expect(world, &format!("{uninstall} --all"), 1, "host4");
    assert_eq!(node_count(world), 4);
}

fn another_machine_at_the_address_is_not_touched(world: &World) {
    let file =
        "{apiVersion: skein.dev/v1, kind: Cluster, machines: [{name: host2}, {name: host4, host: host1}]}";
    write(world, LAPTOP, "wrong.yaml", file);

    expect(world, "skein cluster remove -f wrong.yaml --ssh-config ssh_config host4 --yes", 1, "host1");

    write(world, LAPTOP, "wrong.yaml", &format!("{CLUSTER}id: other"));
    expect(
        world,
        "skein cluster remove -f wrong.yaml --ssh-config ssh_config host4 --yes",
        1,
        "the file's id is other",
    );
    assert!(is_member(world, 0) && node_count(world) == 4);
}

fn the_backup_directory_needs_its_own_flag(world: &World) {
    for command in ["remove", "uninstall"] {
        let output =
            expect(world, &format!("skein cluster {command} {FILES} host2 --yes"), 1, "--accept-data-loss");
        assert!(output.contains("the backup repository /srv/backups"), "{output}");
    }

    expect(world, &format!("skein cluster remove {FILES} host2 --accept-data-loss"), 1, "ACCEPTED AS LOST");
    assert!(is_member(world, 1) && world.get(0, "node", "host2")["spec"]["unschedulable"] != true);
}

fn an_interrupted_removal_resumes_and_loses_nothing(world: &World) {
    world.load_image(3);
    sh(world, 0, "skein cordon host1 host2");
    world.apply(0, &web_deployment("web", 1));

    let mut pod = pod_with_claim(world, "data", "local-path");
    pod["spec"]["securityContext"] = json!({});
    start_pod(world, &pod);
    sh(world, 0, "skein exec data -- sh -c 'echo kept >/v/file'");

    let remove = format!("skein cluster remove {FILES} host4");
    expect(
        world,
        &format!("{remove} --yes --accept-data-loss"),
        1,
        "no other node can take the pods of host4",
    );
    sh(world, 0, "skein uncordon host1");

    expect(world, &format!("{remove} --yes"), 1, "--force");
    sh(world, 0, "skein delete pod data");

    let plan = expect(world, &remove, 1, "nothing was changed. To proceed, add --yes");
    assert!(plan.contains("To be moved: host4 has the only copy of volume default/data"), "{plan}");

    interrupt_at(world, 3, &format!("{remove} --yes"));
    assert!(is_member(world, 3) && node_count(world) == 3);

    expect(world, &format!("{remove} --yes"), 0, "host4 has left the cluster");
    assert!(!is_member(world, 3));
    assert_eq!(sh(world, 0, &format!("cat {}/file", volume_path(world, "data"))), "kept\n");
    world.until("the pod runs elsewhere", || world.running_pod_nodes(0, "web") == ["host1"]);

    expect(world, &format!("skein cluster uninstall {FILES} host4 --yes"), 0, "host4: uninstalling");
    expect(world, &format!("skein cluster uninstall {FILES} host4 --yes"), 0, "No changes.");
    expect(world, APPLY, 1, "host4: it was removed from the cluster");
}

fn the_end_of_the_cluster_needs_its_flag_and_resumes(world: &World) {
    let path = volume_path(world, "data");
    let uninstall = format!("skein cluster uninstall {FILES} --all --yes");
    let refusal = expect(world, &uninstall, 1, "host1 has the only copy of volume default/data");
    assert!(refusal.contains("the backup repository /srv/backups"), "{refusal}");

    // The quorum is gone by then.
    let uninstall = format!("{uninstall} --accept-data-loss");
    interrupt_at(world, 2, &uninstall);
    expect(world, &uninstall, 0, "skein is uninstalled from all machines");

    for host in 0..LAPTOP {
        assert!(!is_member(world, host));
        assert_ne!(try_sh(world, host, "command -v skein || nft list table inet skein").0, 0);
    }
    assert_eq!(sh(world, 0, &format!("cat {path}/file")), "kept\n");
}
