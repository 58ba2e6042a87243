//! Hosts whose agents have shortened housekeeping timers.

use testbed::short_timers::{self, Divisor};

use crate::support::world::World;

/// Call it before the agents start.
pub fn shorten_timers(world: &World, divisor: Divisor) {
    for host in world.testbed.hosts() {
        short_timers::enable(host, divisor).unwrap();
    }
}
