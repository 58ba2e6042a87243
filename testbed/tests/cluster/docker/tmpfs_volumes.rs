//! Volumes of the driver `local` with `type=tmpfs`.

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::shell::{expect_exit, expect_success, sh, try_sh};
use crate::support::world::World;

const CREATE: &str = "volume create --opt type=tmpfs --opt device=tmpfs";

/// The mounts of tmpfs volumes on a host, and their directories.
fn traces(world: &World, host: usize) -> String {
    try_sh(world, host, "grep /run/skein/tmpfs /proc/mounts; ls /run/skein/tmpfs 2>/dev/null").1
}

pub fn tmpfs_volume_lasts_while_its_containers_run(world: &World) {
    world.create_namespace("memory");
    let skein = |line: &str| expect_success(world, 1, &format!("skein -n memory {line}"));
    let refused = |line: &str, why: &str| {
        let (code, output) = try_sh(world, 1, &format!("skein -n memory {line}"));
        assert!(code != 0 && output.contains(why), "{line}: exit code {code}: {output}");
    };

    skein(&format!("{CREATE} --opt o=size=1m,uid=5,gid=6,mode=750,noexec site"));
    skein("run -d --name holder -v site:/www small:1 sleep 999");
    assert_eq!(skein("exec holder busybox stat -c '%u %g %a' /www"), "5 6 750\n");
    assert!(skein("exec holder busybox grep /www /proc/mounts").contains("noexec"));

    skein("run --rm -v site:/data small:1 sh -c 'echo more >> /data/index.html'");
    assert_eq!(skein("exec holder cat /www/index.html"), "hello\nmore\n");
    refused("exec holder busybox dd if=/dev/zero of=/www/large bs=1M count=2", "No space left");

    // The only container stops in between, so the volume is populated again.
    skein("restart -t 0 holder");
    assert_eq!(skein("exec holder sh -c 'ls /www/large 2>/dev/null; cat /www/index.html'"), "hello\n");

    skein("stop -t 0 holder");
    skein("cp holder:/etc /srv/memory-etc");
    skein("create --name unstarted -v site:/www small:1 true");
    world.until("the volume is unmounted", || traces(world, 1).is_empty());

    refused("volume move site host1", "is a tmpfs");
    refused("volume convert site --class replicated --size 1G", "is a tmpfs");
    refused("volume create --opt type=cifs --opt device=//nas/share share", "o=bind");

    sh(world, 1, "skein label namespace memory pod-security.kubernetes.io/enforce=baseline");
    skein("run --rm -v site:/www small:1 true");
    refused("run --rm --memory 64m -v site:/www small:1 true", "use --tmpfs");

    skein("rm holder unstarted");
    skein("volume prune -af");
    world.until("the volume is removed", || !sh(world, 1, "skein get pv").contains("memory/"));

    services_share_a_tmpfs_volume(world);
}

fn services_share_a_tmpfs_volume(world: &World) {
    let service = json!({
        "image": "small:1", "command": ["sleep", "999"], "stop_grace_period": "1s", "networks": {"default": null},
        "volumes": [{"type": "volume", "source": "site", "target": "/www"}],
    });
    let project = json!({
        "name": "pair",
        "services": {"reader": service, "writer": service},
        "networks": {"default": {"name": "pair_default"}},
        "volumes": {"site": {"name": "pair_site", "driver_opts": {"type": "tmpfs", "device": "tmpfs"}}},
    });

    // A stand-in for Compose prints the project.
    let stand_in = r"printf '#!/bin/sh\ncat /srv/pair/project.json\n' > docker; chmod +x docker";
    sh(world, 1, &format!("mkdir /srv/pair; cd /srv/pair; {stand_in}; echo '{project}' > project.json"));

    let deploy = "PATH=/srv/pair:$PATH skein -n memory stack deploy --wait pair";
    expect_exit(world, 1, deploy, 0, "survive the loss of a node: reader, writer.");

    let exec = |service: &str, line: &str| {
        expect_success(world, 1, &format!("skein -n memory exec deployment/pair-{service} -- {line}"))
    };
    exec("writer", "sh -c 'echo more >> /www/index.html'");
    assert_eq!(exec("reader", "cat /www/index.html"), "hello\nmore\n");

    expect_success(world, 1, "skein -n memory stack rm pair && skein -n memory volume rm pair_site");
}

#[test]
fn tmpfs_volume_survives_its_agent_but_not_a_reset() {
    let world = &World::cluster(1, "tmpfs");
    let skein = |line: &str| expect_success(world, 0, &format!("skein {line}"));

    skein(&format!("{CREATE} kept"));
    skein("run -d --name holder -v kept:/data small:1 sh -c 'mkdir -p /data/part; sleep 999'");
    skein("run -d --name part --mount src=kept,dst=/part,volume-subpath=part small:1 sleep 999");
    skein("exec part sh -c 'echo old > /part/file'");

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the container is adopted", || try_sh(world, 0, "skein exec holder true").0 == 0);
    assert_eq!(skein("run --rm -v kept:/data small:1 cat /data/part/file"), "old\n");

    skein("stop -t 0 holder part");
    world.until("the volume and its subpath are unmounted", || traces(world, 0).is_empty());

    skein("start holder");
    assert_ne!(traces(world, 0), "");

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    skein(&format!("node reset --yes --cgroup-parent {}", world.host(0).cgroup_parent()));
    assert_eq!(traces(world, 0), "");
}
