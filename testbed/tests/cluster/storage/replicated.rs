//! Replicated volumes on nodes that cannot hold copies. `testbed/vm/replicated` tests the rest on virtual machines.

use serde_json::json;

use super::volumes::{claim, pod_using};
use crate::support::world::World;

pub fn claim_waits_for_nodes_with_drbd_utils(world: &World) {
    let name = "unreplicated";
    let tools = world.run(0, &["sh", "-c", "command -v drbdadm || true"]);
    assert_eq!(
        tools.trim(),
        "",
        "the nodes share this machine's programs, which must not include drbd-utils"
    );

    let mut replicated_claim = claim(name);
    replicated_claim["spec"]["storageClassName"] = json!("replicated");
    world.apply(0, &replicated_claim);
    world.apply(0, &pod_using(name, name, "sleep 999"));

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
