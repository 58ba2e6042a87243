//! The warning before the store reaches its size limit. An unoptimized agent needs over ten minutes for these writes.

use serde_json::Value;

use crate::support::disks::{CONFIG_MAPS_PATH, write_large_map};
use crate::support::shell::try_sh;
use crate::support::world::World;

/// Together 81% of the limit.
const MAPS: u64 = raft_store::limits::STATE_BYTES * 81 / 100 / 700_000;

/// The reasons that the list of problems gives for the store, if the agent responds.
fn listed_reasons(world: &World) -> Option<Vec<Value>> {
    let (_, output) = try_sh(world, 0, "skein why -A -o json");
    let list: Value = output.parse().ok()?;

    let is_store =
        |entry: &&Value| entry["object"]["kind"] == "Cluster" && entry["object"]["name"] == "store";
    let entries = list["problems"].as_array()?.iter().filter(is_store);
    let causes = entries.flat_map(|entry| entry["causes"].as_array().unwrap());

    Some(causes.map(|cause| cause["reason"].clone()).collect())
}

#[test]
fn store_is_listed_before_it_reaches_its_limit() {
    let world = &World::cluster(1, "store-size");

    for number in 0..MAPS {
        write_large_map(world, 0, &format!("m{number}")).unwrap();
    }
    world.until("the store is listed", || {
        listed_reasons(world).is_some_and(|reasons| reasons == ["StoreNearlyFull"])
    });

    for number in 0..MAPS / 20 {
        world.api(0).delete(&format!("{CONFIG_MAPS_PATH}/m{number}")).unwrap();
    }
    world.until("it is no longer listed", || listed_reasons(world).is_some_and(|reasons| reasons.is_empty()));
}
