//! Data of workloads survives a power cut, and is private to root.

use std::fs::File;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::shell::{expect_exit, expect_success, try_sh, until_prints};
use crate::support::volumes::{pod_with_claim, start_pod, storage_class, volume_path};
use crate::support::world::World;

const AS_NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

/// A node whose data directory is the mount point of its own disk.
fn node_with_disk(name: &str) -> World {
    let world = World::without_agents(1, name);
    let host = world.host(0);

    host.kill(testbed::KillMode::Silent).unwrap();
    File::create(host.disk_path()).unwrap().set_len(1 << 30).unwrap();
    let mkfs_status = Command::new("/sbin/mkfs.ext4")
        .args(["-q", "-E", "lazy_journal_init=1"])
        .arg(host.disk_path())
        .status();
    assert!(mkfs_status.unwrap().success());

    boot_with_loop_devices(&world);
    host.start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.form_cluster();
    world
}

/// Boots the node with the device files for a second disk. A loop device is released with its mount.
fn boot_with_loop_devices(world: &World) {
    world.host(0).boot().unwrap();
    expect_success(
        world,
        0,
        "mknod /dev/loop-control c 10 237; for i in $(seq 0 255); do mknod /dev/loop$i b 7 $i; done",
    );
}

/// Runs a line on what the second disk would hold after a power cut: a copy of its image lacks all that is only cached.
fn on_second_disk_after_cut(world: &World, line: &str) -> String {
    let mount = "rm -f /srv/cut.img; cp /srv/ssd.img /srv/cut.img; mount -o loop /srv/cut.img /srv/cut";
    expect_success(world, 0, &format!("set -e; {mount}; (cd /srv/cut; {line}); umount /srv/cut"))
}

#[test]
fn workload_data_survives_a_power_cut() {
    let world = &node_with_disk("durable");
    expect_success(
        world,
        0,
        "mkdir /srv/ssd /srv/cut; mkfs.ext4 -q /srv/ssd.img 32M; mount -o loop,commit=600 /srv/ssd.img /srv/ssd",
    );

    each_step_on_a_second_disk_is_durable(world);

    // More files than are synced one by one. Each later step syncs only its own files, and so hides no other's fault.
    let dockerfile =
        "FROM small:1\nRUN busybox mkdir /many; for i in $(busybox seq 100); do echo $i >/many/$i; done\n";
    std::fs::create_dir(world.host(0).srv_path().join("app")).unwrap();
    std::fs::write(world.host(0).srv_path().join("app/Dockerfile"), dockerfile).unwrap();
    expect_success(world, 0, "skein build -t app:1 /srv/app");
    expect_success(world, 0, "skein run -d --name large --restart always -v many:/many app:1 sleep 9999");
    expect_success(world, 0, "skein run -d --name kept --restart always -v page:/www small:1 sleep 9999");
    expect_success(world, 0, "skein create --name unstarted small:1 cat /file");
    expect_success(world, 0, "skein cp /srv/file kept:/file && skein cp /srv/file unstarted:/file");
    expect_exit(world, 0, "skein run --name ended small:1 sh -c 'exit 3'", 3, "");
    start_pod(world, &pod_with_claim(world, "last", "ssd"));

    // Cut the power. The copy stands for what the second disk holds at that moment.
    expect_success(world, 0, "cp /srv/ssd.img /srv/after.img");
    let host = world.host(0);
    host.cut_power().unwrap();
    host.wait_for_disk_release().unwrap();
    boot_with_loop_devices(world);
    assert_eq!(expect_success(world, 0, "find /var/lib/skein/pods -name '*.json' -empty"), "");
    expect_success(world, 0, "mount -o loop /srv/after.img /srv/ssd");
    host.start_agent().unwrap();

    until_prints(world, "skein exec last -- sh -c 'touch /v/file && echo writable'", "writable");
    until_prints(world, "skein exec large cat /many/1 /many/50 /many/100", "1\n50\n100\n");
    until_prints(world, "skein exec kept sh -c 'cat /file /www/*.html'", "copied\nhello");
    expect_exit(world, 0, "skein start -a unstarted", 0, "copied");
    expect_exit(world, 0, "skein ps -a", 0, "Exited (3)");
}

fn each_step_on_a_second_disk_is_durable(world: &World) {
    world.apply(0, &storage_class("ssd", "/srv/ssd"));
    let mut pod = pod_with_claim(world, "fresh", "ssd");
    start_pod(world, &pod);
    assert_eq!(on_second_disk_after_cut(world, "stat -c %a skein-volumes skein-volumes/*"), "700\n777\n");

    expect_success(world, 0, "skein exec fresh -- touch /v/file");
    pod["metadata"]["name"] = json!("grouped");
    pod["spec"]["securityContext"]["fsGroup"] = json!(2000);
    start_pod(world, &pod);
    assert_eq!(on_second_disk_after_cut(world, "cd skein-volumes/*; stat -c %g . file"), "2000\n2000\n");

    pod["metadata"]["name"] = json!("nested");
    pod["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = json!("a/b");
    start_pod(world, &pod);
    assert_eq!(on_second_disk_after_cut(world, "stat -c %a:%g skein-volumes/*/a/b"), "2777:2000\n");

    expect_success(world, 0, "skein run -d --name bound -v /srv/ssd/new/path:/v small:1 sleep 9999");
    assert_eq!(on_second_disk_after_cut(world, "ls new"), "path\n");

    expect_success(world, 0, "echo copied >/srv/file; skein cp /srv/file bound:/v/");
    assert_eq!(on_second_disk_after_cut(world, "cat new/path/file"), "copied\n");

    expect_success(world, 0, "skein delete pod fresh grouped nested && skein delete pvc fresh");
    world.until("the volume is deleted", || world.get_list(0, "pv").is_empty());
    assert_eq!(on_second_disk_after_cut(world, "ls skein-volumes"), "");
}

#[test]
fn data_is_private_to_root() {
    let world = &World::cluster(1, "private");
    let readable_files = || {
        try_sh(
            world,
            0,
            &format!("{AS_NOBODY} find -L /var/lib/skein /srv/disk -type f -readable 2>/dev/null"),
        )
        .1
    };
    expect_success(world, 0, "mkdir /srv/disk; chmod 755 /srv /srv/disk /var/lib/skein");

    // With the opt-out, volumes have the layout of earlier releases.
    let mut open_class = storage_class("open", "/srv/disk");
    open_class["metadata"]["annotations"] = json!({"skein.dev/private": "false"});
    world.apply(0, &open_class);
    world.apply(0, &storage_class("disk", "/srv/disk"));
    for (name, class) in [("old", "open"), ("new", "disk"), ("default", "local-path")] {
        start_pod(world, &pod_with_claim(world, name, class));
        expect_success(world, 0, &format!("skein exec {name} -- sh -c 'echo one >/v/orders'"));
    }
    let old_path = volume_path(world, "old");
    assert_eq!(readable_files(), format!("{old_path}/orders\n"));

    // An existing volume is protected under its running pod, and keeps its path.
    expect_success(world, 0, "skein annotate storageclass open skein.dev/private-");
    world.until("the old volume is private", || readable_files().is_empty());
    expect_success(world, 0, "skein exec old -- sh -c 'echo two >>/v/orders'");
    assert_eq!(expect_success(world, 0, &format!("cat {old_path}/orders")), "one\ntwo\n");
    expect_success(world, 0, "skein delete pod old");
    start_pod(world, &pod_with_claim(world, "old", "open"));
    assert_eq!(expect_success(world, 0, "skein exec old -- cat /v/orders"), "one\ntwo\n");

    expect_success(world, 0, "chmod 755 /var/lib/skein/volumes /var/lib/skein/layers");
    let report = expect_exit(world, 0, "skein doctor", 1, "can reach the volumes in /var/lib/skein/volumes");
    assert!(report.contains("can reach the files in /var/lib/skein/layers"), "{report}");

    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.until("the next agent has closed its directories", || readable_files().is_empty());
    assert_eq!(expect_success(world, 0, "stat -c %a /srv/disk /var/lib/skein"), "755\n755\n");

    until_prints(world, "skein delete pod old && skein delete pvc old", "persistentvolumeclaim");
    world.until("its files and link are removed", || {
        expect_success(world, 0, "find /srv/disk -name '*_old'").is_empty()
    });
}
