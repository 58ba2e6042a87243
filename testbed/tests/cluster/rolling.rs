//! `skein upgrade` between two files of today's build. From the release, and under systemd, `make vm` does it.

use crate::services::sh;
use crate::world::{World, app};

#[test]
fn a_binary_goes_to_every_machine_and_a_bad_one_to_none() {
    let world = &World::untouched(2, "rolling");
    for (index, host) in world.bed.hosts().iter().enumerate() {
        sh(world, index, "mkdir /srv/bin && strip -o /srv/bin/skein /usr/local/bin/skein");
        let words = ["/srv/bin/skein", "agent", "--cgroup-parent", &host.cgroup_parent()];
        host.start_program_as_agent(words.map(String::from).into(), true).unwrap();
        world.until_told_nothing(index);
    }
    world.unite();
    world.apply(0, &app("web", 2));
    world.until("they run", || world.running(0, "web").len() == 2);
    let containers = || [0, 1].map(|host| sh(world, host, "grep -ls 'h[t]tpd' /proc/[0-9]*/cmdline | sort"));
    let before = containers();
    sh(
        world,
        0,
        r"cd /srv; printf '#!/bin/sh\n[ $1 = version ] && echo skein 9' > bad; { cat bin/skein; echo newer; } > good",
    );
    let upgrade = |words: &str| {
        let line = format!("skein upgrade {words} 2>&1; echo code $?");
        world.host(0).command(["sh", "-c", &line]).limit(std::time::Duration::from_secs(150)).ok().unwrap()
    };
    assert!(upgrade("/srv/small.tar").contains("is no skein binary"));
    let said = upgrade("/srv/bad --timeout 2");
    assert!(
        said.contains("the old one is back\nStopped after 0 of 2") && said.ends_with("code 1\n"),
        "{said}"
    );
    world.until("both are well", || sh(world, 0, "skein node ls").matches("alive").count() == 2);
    let said = upgrade("/srv/good");
    assert!(
        said.ends_with("host2: upgraded\nMachine 2 of 2, host1…\nhost1: upgraded\nAll 2 machines run the new binary.\ncode 0\n"),
        "{said}"
    );
    for host in [0, 1] {
        let agent = "$(dirname $(grep -als 'skein.[a]gent' /proc/[0-9]*/cmdline | head -1))";
        assert_eq!(sh(world, host, &format!("tail -c 6 {agent}/exe; ls /srv/bin")), "newer\nskein\n");
    }
    assert!(containers() == before && !before[1].is_empty());
    assert!(!sh(world, 0, "skein get pods -A; skein images").contains("upgrade"));
}
