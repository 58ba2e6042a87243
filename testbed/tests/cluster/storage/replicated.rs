//! Replicated volumes on nodes that cannot hold copies. `testbed/vm/replicated` tests the rest on virtual machines.

use api::replication::{CAPACITY_ANNOTATION, Capacity, DirectoryCapacity};
use serde_json::json;
use testbed::formation::Formation;

use super::volumes::{claim, pod_using};
use crate::support::shell::{expect_exit, sh};
use crate::support::world::World;

/// The nodes share this machine's programs, but what they delete is gone only from their own root. Call this before
/// the agents start, because they stop checking once they have found DRBD.
pub fn hide_drbd_utils(world: &World) {
    for index in 0..world.testbed.hosts().len() {
        sh(world, index, "rm -f /sbin/drbdadm /usr/sbin/drbdadm /bin/drbdadm /usr/bin/drbdadm");
    }
}

/// Creates a claim of the replicated class, and a pod of the same name that mounts it. Needs [`hide_drbd_utils`].
fn create_claim_and_pod(world: &World, name: &str) {
    let mut replicated_claim = claim(name);
    replicated_claim["spec"]["storageClassName"] = json!("replicated");
    world.apply(0, &replicated_claim);
    world.apply(0, &pod_using(name, name, "sleep 999"));
}

pub fn claim_waits_for_nodes_with_drbd_utils(world: &World) {
    let name = "unreplicated";
    create_claim_and_pod(world, name);

    world.until("the pod's status names the missing package", || {
        world.get(0, "pod", name)["status"].to_string().contains("drbd-utils")
    });
    assert_eq!(world.pod_phase(0, name), "Pending");
    assert_eq!(world.get(0, "pvc", name)["status"]["phase"], "Pending");

    let volumes = world.get_list(0, "pv");
    assert!(volumes.iter().all(|volume| volume["spec"]["claimRef"]["name"] != name), "{volumes:?}");

    world.run(0, &["skein", "delete", "pod", name]);
    world.run(0, &["skein", "delete", "pvc", name]);
}

/// Provisions the volume `db` on two nodes that can never attach their copies.
fn cluster_with_unusable_volume() -> World {
    // Replicated volumes need three voters.
    let world = World::without_agents(3, "promotion");
    hide_drbd_utils(&world);
    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();

    for index in 0..2 {
        // The nodes share this machine's kernel, and must not load a module into it.
        sh(&world, index, "if program=$(command -v modprobe); then mount --bind /bin/false $program; fi");
    }
    create_claim_and_pod(&world, "db");

    // The nodes replace this report with their own from time to time.
    let directories = [(String::new(), DirectoryCapacity::Available(1 << 30))].into();
    let capacity = json!(Capacity { problem: None, directories });
    world.until("the volume has a record", || {
        sh(
            &world,
            0,
            &format!("skein annotate --overwrite node host1 host2 '{CAPACITY_ANNOTATION}={capacity}'"),
        );
        world.api(0).get("/skein/v1/replicated-volumes").unwrap()[0]["claim"]["name"] == "db"
    });

    world
}

#[test]
fn pending_promotion_is_cancelled() {
    let world = &cluster_with_unusable_volume();
    let request =
        || world.api(0).get("/skein/v1/replicated-volumes").unwrap()[0]["record"]["request"].clone();
    let cancel = "skein volume promote --cancel db";
    expect_exit(world, 0, cancel, 1, "has no pending promotion");

    testbed::clock::threads(|scope| {
        let promote = "skein volume promote db host2 --accept-data-loss";
        scope.spawn(move || expect_exit(world, 0, promote, 1, "was not promoted"));
        world.until("the request is stored", || request() == json!({"promote": "host2"}));

        expect_exit(world, 1, cancel, 0, "Cancelled the promotion");
        assert!(request().is_null());
    });
}
