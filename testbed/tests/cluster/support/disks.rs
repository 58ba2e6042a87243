//! Small store disks that can be filled, and the writes that fill them.

use serde_json::{Value, json};

use crate::support::world::World;

pub const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

pub const STORE_DIRECTORY: &str = "/var/lib/skein/store";

/// A cluster in which each host has its store on a small, separate disk.
pub fn with_small_disks(hosts: usize, name: &str) -> World {
    let world = World::without_agents(hosts, name);
    for index in 0..hosts {
        world.run(index, &["mkdir", "-p", STORE_DIRECTORY]);
        world.run(index, &["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "small", STORE_DIRECTORY]);
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    for index in 1..hosts {
        world.join(0, index);
    }

    let voters = raft_store::autopilot::wanted_voters(hosts, None);
    world.until("every host knows the voters and a leader", || {
        (0..hosts).all(|index| {
            world.status(index).is_some_and(|status| {
                status["voters"].as_array().map_or(0, Vec::len) == voters && status["leader"].is_string()
            })
        })
    });

    world
}

pub fn fill_store_disk(world: &World, index: usize) {
    let line = format!("cat /dev/zero > {STORE_DIRECTORY}/filler 2>/dev/null; true");
    world.run(index, &["sh", "-c", &line]);
}

pub fn free_store_disk(world: &World, index: usize) {
    world.run(index, &["rm", &format!("{STORE_DIRECTORY}/filler")]);
}

/// Creates a large ConfigMap. Returns the error message if that is refused.
pub fn write_large_map(world: &World, index: usize, name: &str) -> Result<(), String> {
    let body = json!({"metadata": {"name": name}, "data": {"v": "x".repeat(700_000), "name": name}});
    world.api(index).post(CONFIG_MAPS_PATH, &body).map(drop).map_err(|error| error.to_string())
}

pub fn has_map(world: &World, index: usize, name: &str) -> bool {
    let map = world.api(index).get(&format!("{CONFIG_MAPS_PATH}/{name}")).unwrap_or(Value::Null);
    map["data"]["name"] == name
}

/// CRC32C, bit by bit.
pub fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0u32, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg()))
    })
}

/// Three nodes whose syncs can be delayed.
pub fn cluster_with_delayable_syncs(name: &str) -> World {
    let world = World::without_agents(3, name);

    for (index, host) in world.testbed.hosts().iter().enumerate() {
        let agent = format!("skein agent --cgroup-parent {}", host.cgroup_parent());
        let command = format!("/usr/local/bin/testbed delay-syncs /srv/sync-ms {agent}");
        host.start_program_as_agent(command.split(' ').map(String::from).collect(), false).unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.form_cluster();
    world
}

pub fn delay_syncs(world: &World, index: usize, milliseconds: u64) {
    std::fs::write(world.host(index).srv_path().join("sync-ms"), milliseconds.to_string()).unwrap();
}
