//! Nodes report how much data their local volumes hold.

use std::time::Duration;

use nix::sys::signal::Signal;

use crate::support::shell::{expect_success, until_prints};
use crate::support::world::World;

#[test]
fn local_volume_shows_its_usage() {
    let world = &World::cluster(1, "usage");
    let host = world.host(0);
    expect_success(world, 0, "skein run --rm -v data:/data small:1 true");

    // Holes, second links and the targets of symbolic links take no space in the volume.
    let fill = "head -c 5000000 /dev/urandom >file; ln file link; truncate -s 1G hole; ln -s /usr outside";
    let directory = expect_success(world, 0, "skein volume inspect -f '{{.Mountpoint}}' data");
    expect_success(world, 0, &format!("set -e; cd '{}'; {fill}", directory.trim()));

    // A new agent measures sooner than one that has just done so.
    let agent = host.agent_pid().unwrap();
    host.kill_agent(Signal::SIGKILL).unwrap();
    host.wait_for_new_agent(agent, Duration::from_secs(90)).unwrap();

    until_prints(world, "skein volume ls", &api::tables::bytes(5_000_000));
}
