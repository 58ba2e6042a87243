//! Isolates and destroys nodes, and waits for the cluster to notice.

use scenario::fault::OFFSET_LINK;
use testbed::KillMode;

use crate::support::world::World;

/// Cuts one host off from all others.
pub fn isolate(world: &World, index: usize) {
    let name = world.host(index).name();
    let others: Vec<&str> =
        world.testbed.hosts().iter().map(|host| host.name()).filter(|other| *other != name).collect();
    world.testbed.partition(&[&[name], &others]).unwrap();
}

/// Waits until the first host reports host `index` in this state.
pub fn until_member_state(world: &World, index: usize, state: &str) {
    let name = world.host(index).name();
    world.until(&format!("{name} is {state}"), || {
        let status = world.status(0).unwrap_or_default();
        let mut members = status["members"].as_array().into_iter().flatten();
        members.any(|member| member["name"] == name && member["state"] == state)
    });
}

/// Destroys these nodes and their disks, and starts them again with agents that are in no cluster.
pub fn destroy(world: &World, hosts: std::ops::Range<usize>) {
    for index in hosts.clone().filter(|index| world.host(*index).is_up()) {
        world.host(index).kill(KillMode::Silent).unwrap();
    }

    for index in hosts {
        let host = world.host(index);
        std::fs::remove_dir_all(host.data_path()).unwrap();
        std::fs::create_dir(host.data_path()).unwrap();
        host.boot().unwrap();
        host.start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }
}

/// Offsets the wall time of a host's skein processes. Only those that start after the first call follow it.
pub fn set_clock(world: &World, index: usize, offset_s: i64) {
    world.run(index, &["ln", "-sfn", "--", &offset_s.to_string(), &OFFSET_LINK.to_string_lossy()]);
}
