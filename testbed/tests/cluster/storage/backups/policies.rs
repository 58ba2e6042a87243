//! Backups of selected volumes, the report of volumes that changed, and checks of the repository.

use serde_json::json;
use testbed::KillMode;

use super::{REPOSITORY_FLAGS, backup_status, backups, until_with_restic};
use crate::support::shell::{expect_exit, expect_success, srv_file};
use crate::support::world::World;

#[test]
fn changed_volumes_and_damage_are_reported() {
    let world = &World::cluster(3, "backups-policies");
    let host = world.follower();
    let flags = "--every off --keep 1 --keep-daily 2 --check-subsets 2";
    let configure = format!("echo horse >/srv/password; skein backup configure {REPOSITORY_FLAGS} {flags}");
    expect_exit(world, host, &configure, 0, "every 7d; each reads 1/2");

    changed_volume_is_a_problem_until_it_is_paused(world, host);
    volume_backup_restores_and_displaces_nothing(world, host);
    damage_is_a_problem_until_it_is_repaired(world, host);
    check_survives_its_leader(world, host);
    expect_exit(world, host, "skein backup disable", 0, "--keep 1 --keep-daily 2");
}

fn changed_volume_is_a_problem_until_it_is_paused(world: &World, host: usize) {
    let writer = "echo first >/quiet/file; while :; do echo >>/busy/log; sleep 0.05; done";
    expect_success(
        world,
        host,
        &format!("skein run -d --name writer -v busy:/busy -v quiet:/quiet small:1 sh -c '{writer}'"),
    );

    let remedy = "skein annotate pvc busy -n default skein.dev/backup-max-pause=10s";
    let output = expect_exit(world, host, "skein backup create", 0, remedy);
    assert!(output.contains("is complete"), "{output}");
    assert_eq!(backup_status(world, host)["changed"], json!(["default/busy"]));
    expect_exit(world, host, "skein cluster status", 0, "Volume busy changed while its last backup read it");

    expect_success(world, host, remedy);
    expect_exit(world, host, "skein backup create --volume busy", 0, "the same pods: default/quiet");
    let problems = || world.api(host).get("/skein/v1/problems").unwrap().to_string();
    assert!(
        problems().contains("ChangedDuringBackup"),
        "a restore of the cluster still uses the changed copy"
    );

    expect_success(world, host, "skein backup create");
    assert!(!problems().contains("ChangedDuringBackup"), "{}", problems());
}

fn volume_backup_restores_and_displaces_nothing(world: &World, host: usize) {
    expect_success(world, host, "skein exec writer sh -c 'echo second >/quiet/file'");
    expect_success(world, host, "skein backup create --volume quiet --volume busy");

    let status = backup_status(world, host);
    let id = status["lastVolumeBackup"]["id"].as_str().unwrap();
    let kept_ids: Vec<_> = backups(world, host).iter().map(|backup| backup["id"].clone()).collect();
    assert_eq!(kept_ids, [status["last"]["id"].clone(), json!(id)]);
    assert_eq!(status["health"]["lastSuccess"], status["last"]["started"]);
    expect_exit(world, host, &format!("skein backup inspect {id}"), 0, "instant");

    expect_success(world, host, "skein volume restore copy --from quiet");
    assert_eq!(
        expect_success(world, host, "skein run --rm -v copy:/data small:1 cat /data/file"),
        "second\n"
    );

    expect_success(world, host, "skein annotate pvc copy skein.dev/backup=false");
    expect_exit(world, host, "skein backup create --volume copy", 1, "it is excluded");
}

fn damage_is_a_problem_until_it_is_repaired(world: &World, host: usize) {
    let largest_pack = expect_success(world, host, "ls -S /srv/repository/data/*/* | head -n 1");
    let pack = largest_pack.trim();
    expect_success(
        world,
        host,
        &format!("cp {pack} /srv/pack && echo damage | dd of={pack} bs=1 seek=50 conv=notrunc"),
    );
    expect_exit(world, host, "skein backup check --all", 3, "all data: damaged");
    assert_eq!(super::lock_count(world, host), 0);

    // A check that cannot run does not hide the damage.
    expect_success(world, host, "mv /srv/repository /srv/unmounted");
    expect_exit(world, host, "skein backup check", 1, "could not be checked");
    let problems = world.api(host).get("/skein/v1/problems").unwrap().to_string();
    assert!(problems.contains("BackupRepositoryDamaged"), "{problems}");

    expect_success(world, host, &format!("mv /srv/unmounted /srv/repository && cp /srv/pack {pack}"));
    expect_exit(world, host, "skein backup check", 0, "all data: passed");
    assert_eq!(backup_status(world, host)["health"]["notes"], json!([]));
}

fn check_survives_its_leader(world: &World, host: usize) {
    let leader = world.leader(host).unwrap();
    let wrapper =
        r#"case "$*" in *subset*) echo started >/srv/check; exec sleep 1000;; esac; exec real-restic "$@""#;
    expect_success(world, leader, "mv /usr/bin/restic /usr/bin/real-restic");
    expect_success(
        world,
        leader,
        &format!("printf '%s\\n' '#!/bin/sh' '{wrapper}' >/usr/bin/restic; chmod +x /usr/bin/restic"),
    );

    let id = expect_success(world, host, "skein backup check -d");
    world.until("the check runs", || srv_file(world, leader, "check") == "started\n");
    world.host(leader).kill(KillMode::Silent).unwrap();

    let last_check = || backup_status(world, host)["check"]["last"].clone();
    until_with_restic(world, host, "the new leader has checked", || last_check()["id"] == id.trim());
    assert_eq!(last_check()["result"], "passed", "{}", last_check());
}
