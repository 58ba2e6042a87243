//! Kubeconfigs of a released build work through an upgrade, until the operator revokes them.

use std::time::Duration;

use super::release::Release;
use super::{HOSTS, cluster_of_release, until_version_is_raised, upgrade};

pub fn kubeconfigs_work_until_revoked(release: Release) {
    let world = cluster_of_release(release);
    let run = |line: &str| world.run(0, &["sh", "-ec", line]);
    let fails = |line: &str| world.fails(0, &["sh", "-ec", line]);
    run("skein kubeconfig >/srv/old");
    upgrade(&world, 0, false);
    run("skein kubeconfig >/srv/mixed");

    for node in world.testbed.hosts() {
        run(&format!("kubectl --kubeconfig /srv/mixed --server https://{}:6443 get nodes", node.address()));
    }

    for line in ["skein kubeconfig --ttl 1h", "skein credential revoke legacy"] {
        assert!(fails(line).contains("need cluster version 5"), "{line}");
    }

    for index in 1..HOSTS {
        upgrade(&world, index, false);
    }

    until_version_is_raised(&world);
    run("skein kubeconfig >/srv/new; skein --kubeconfig /srv/mixed get nodes");
    let listing = run("skein credential ls");
    assert!(listing.contains("legacy") && listing.lines().count() == 3, "{listing}");

    let watch =
        world.host(0).spawn(["skein", "--kubeconfig", "/srv/old", "get", "nodes", "--watch"]).unwrap();
    world.until("the watch runs", || !watch.stdout().is_empty());
    run("skein credential revoke legacy");
    assert!(watch.wait(Duration::from_secs(20)).unwrap().stderr.contains("revoked"));
    assert!(fails("kubectl --kubeconfig /srv/mixed get nodes").contains("logged in"));
    assert!(!run("skein --kubeconfig /srv/new credential ls").contains("legacy"));
}
