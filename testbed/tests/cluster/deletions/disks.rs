//! Small disks under a steady stream of new images.

use serde_json::{Value, json};
use testbed::formation::Formation;
use testbed::soak::{DiskSize, replace_disk};

use super::{build, deployment_of, roll_out, wait_for_rollout};
use crate::support::shell::{expect_exit, expect_success, sh, try_sh, until_prints};
use crate::support::waits::until_program_is_loaded;
use crate::support::world::World;

/// Its tenth, 200 MiB, is the reserve.
const DISK: DiskSize = DiskSize { mebibytes: 2_048, inodes: 100_000 };

fn cluster(hosts: usize, name: &str) -> World {
    let world = World::without_agents(hosts, name);
    for host in world.testbed.hosts() {
        replace_disk(host, DISK).unwrap();
    }

    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();
    world
}

fn leave_free(world: &World, host: usize, mebibytes: u64) {
    let surplus = format!("$(($(stat -f -c %a /var/lib/skein) * 4096 - ({mebibytes} << 20)))");
    sh(world, host, &format!("fallocate -l {surplus} $(mktemp /var/lib/skein/filler.XXXXXX)"));
}

/// Builds an image with a new layer of 30 MB, and rolls it out.
fn deploy(world: &World, version: u32, replicas: usize) {
    let image = format!("app:{version}");
    build(
        world,
        &image,
        &format!("head -c 30000000 /dev/urandom >/ballast; echo version-{version} >/version"),
    );

    let mut deployment = deployment_of("app", &image);
    deployment["spec"]["replicas"] = json!(replicas);
    deployment["spec"]["revisionHistoryLimit"] = json!(4);
    roll_out(world, &deployment);
}

fn expect_rollback(world: &World, flags: &str, version: u32) {
    sh(world, 0, &format!("skein rollout undo deployment/app {flags}"));
    wait_for_rollout(world, "app");
    until_prints(world, "skein exec deployment/app -- cat /version", &format!("version-{version}\n"));
}

#[test]
fn warning_comes_first_and_its_remedy_ends_the_pressure() {
    let world = &cluster(1, "remedies");
    for version in 1..=5 {
        deploy(world, version, 1);
    }
    for name in ["unused:1", "unused:2", "unused:3"] {
        build(world, name, &format!("head -c 30000000 /dev/urandom >/ballast; echo {name}"));
    }

    leave_free(world, 0, 300);
    until_prints(world, "skein why node/host1", "MB of images of earlier revisions");
    expect_exit(world, 0, "skein why node/host1", 3, "DiskFilling");
    expect_exit(world, 0, "skein system df", 0, "an earlier revision of deployment app");
    assert_eq!(sh(world, 0, "skein run --rm small:1 echo scheduled"), "scheduled\n");

    // The node first drops the unpacked layers that it does not use.
    leave_free(world, 0, 170);
    until_prints(world, "echo $(ls /var/lib/skein/layers/*/ballast | wc -l) unpacked", "1 unpacked");
    leave_free(world, 0, 170);
    until_prints(world, "skein describe node host1", "disk-pressure");

    let diagnosis: Value = serde_json::from_str(&try_sh(world, 0, "skein why node/host1 -o json").1).unwrap();
    let remedy = diagnosis["causes"][0]["remedy"].as_str().unwrap();
    let commands: Vec<&str> = remedy.split('\'').filter(|text| text.starts_with("skein ")).collect();
    assert_eq!(commands.len(), 3, "{remedy}");

    for command in commands {
        let force = if command.contains("prune") { "-f" } else { "" };
        expect_success(world, 0, &format!("{command} {force}"));
    }

    world.until("the pressure ends", || !sh(world, 0, "skein describe node host1").contains("disk-pressure"));
    expect_rollback(world, "", 4);
}

#[test]
fn low_disk_is_relieved_between_consecutive_builds() {
    let world = &cluster(1, "consecutive");
    let large_blobs = || sh(world, 0, "find /var/lib/skein/blobs -size +25M").lines().count();
    build(world, "removed:1", "head -c 30000000 /dev/urandom >/ballast");

    // Each build lasts until its step is killed.
    let builds = "for seconds in 7001 7002; do \
        printf 'FROM small:1\\nRUN exec sleep %s\\n' $seconds | skein build -f - /srv/empty; done";
    let _builds = world.host(0).command(["sh", "-c", builds]).spawn().unwrap();
    let first_step = until_program_is_loaded(world, 0, "sleep 7001");

    sh(world, 0, "skein rmi removed:1");
    leave_free(world, 0, 300);
    until_prints(world, "skein why node/host1", "DiskFilling");
    assert_eq!(large_blobs(), 1, "nothing is deleted during a build");

    sh(world, 0, &format!("kill -KILL {first_step}"));
    until_program_is_loaded(world, 0, "sleep 7002");
    assert_eq!(large_blobs(), 0, "the second build has begun with the removed image's data on the disk");
}

#[test]
fn hundred_versions_fit_on_nearly_full_nodes() {
    let world = &cluster(3, "versions");
    for host in 0..3 {
        leave_free(world, host, 1_100);
    }
    sh(world, 0, "skein cluster image-retention --keep 5 --unused-for 10s");

    for version in 1..=100 {
        deploy(world, version, 3);
    }

    expect_rollback(world, "--to-revision 96", 96);
}
