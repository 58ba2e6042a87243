//! Backups of volumes that are being written: the warning, and the copy of one instant.

mod faults;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::SharedPage;

use crate::support::backup_steps::{self, Step, copies, hold, until_clean, until_ended};
use crate::support::cheap_key;
use crate::support::shell::{expect_exit, expect_success, sh, try_sh};
use crate::support::workloads::{last_beat, workload};
use crate::support::world::World;

/// Logs to two volumes in turn, and keeps a large file changed, so that a pause lasts long enough to be caught.
const WRITER: &str = "busybox dd if=/dev/zero of=/b/large bs=1M count=64
while :; do echo >>/a/log; echo >>/b/log; echo >>/b/large; read now _ </proc/uptime; echo $now >>/srv/db; sleep 0.01; done";

/// A StatefulSet with the claims `a-db-0` and `b-db-0`.
fn writer(node: &str) -> Value {
    let mut set = workload("StatefulSet", "db", node, WRITER);
    let mounts = set["spec"]["template"]["spec"]["containers"][0]["volumeMounts"].as_array_mut().unwrap();
    mounts.extend(["a", "b"].map(|name| json!({"name": name, "mountPath": format!("/{name}")})));

    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["spec"]["volumeClaimTemplates"] =
        json!(["a", "b"].map(|name| json!({"metadata": {"name": name}, "spec": storage})));
    set
}

fn set_max_pause(world: &World, value: &str) {
    sh(world, 0, &format!("skein annotate --overwrite pvc a-db-0 skein.dev/backup-max-pause={value}"));
}

#[test]
fn changing_volumes_are_named_until_they_are_copied_at_one_instant() {
    let world = World::cluster(1, "backup-pause");
    world.apply(0, &writer("host1"));
    world.until("the pod writes", || last_beat(&world, 0, "db") > 0.0);
    backup_steps::configure(&world, "");
    cheap_key::install(world.host(0), "/srv/repository", "secret");

    let output = expect_exit(&world, 0, "skein backup create", 0, "skein.dev/backup-max-pause=10s");
    assert!(output.contains("default/a-db-0") && output.contains("default/b-db-0"), "{output}");
    assert!(try_sh(&world, 0, "skein why -A").1.contains("a-db-0"));
    assert!(!sh(&world, 0, "skein get events").contains("PausedForBackup"));

    let directories = sh(&world, 0, "cd /var/lib/skein/volumes; echo *_a-db-0 *_b-db-0");
    let directories: Vec<&str> = directories.split_whitespace().collect();
    let mapped = world.host(0).data_path().join("volumes").join(directories[0]).join("mapped");
    std::fs::write(&mapped, "0").unwrap();
    let mut page = SharedPage::map(&mapped).unwrap();
    set_max_pause(&world, "1m");

    // The second write goes to a page that was dirty when the backup began. If it comes after the last pass has
    // started, the backup must notice that instead.
    let back_up_around_write = |_| {
        page.write(b'1');
        let held = hold(&world, 0, Step::Pause);
        page.write(b'2');
        held.resume();

        let warnings = until_ended(&world, &held.id)["warnings"].to_string();
        (!warnings.contains("changed although the pods were paused")).then_some(held.id)
    };
    let copies = copies(&world, &(0..5).find_map(back_up_around_write).unwrap());

    assert!(copies.iter().all(|copy| copy["consistency"] == "instant"), "{copies:?}");
    let read = |volume: usize, file: &str| {
        let snapshot = copies[volume]["snapshot"].as_str().unwrap();
        let restic = "restic -q -r /srv/repository -p /srv/password --no-cache";
        sh(&world, 0, &format!("{restic} dump {snapshot} /{}/{file}", directories[volume]))
    };
    assert_eq!(read(0, "mapped"), "2");

    let [first, second] = [0, 1].map(|volume| read(volume, "log").len());
    assert!(second > 0 && (second..=second + 1).contains(&first), "{first} and {second} lines");

    assert!(!try_sh(&world, 0, "skein why -A").1.contains("a-db-0"));
    expect_success(&world, 0, "skein get events | grep PausedForBackup");
    expect_exit(&world, 0, "skein volume restore a-db-0", 1, "b-db-0 was saved at the same instant");
    until_clean(&world, 0);

    reset_removes_the_copies_of_a_killed_agent(&world);
}

fn reset_removes_the_copies_of_a_killed_agent(world: &World) {
    let list_volumes = || sh(world, 0, "ls -A /var/lib/skein/volumes");
    let volumes = list_volumes();

    hold(world, 0, Step::Pause);
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    backup_steps::release(world, 0);
    assert!(list_volumes().contains(".backup-"));

    sh(world, 0, &format!("skein node reset --yes --cgroup-parent {}", world.host(0).cgroup_parent()));
    assert_eq!(list_volumes(), volumes);
}
