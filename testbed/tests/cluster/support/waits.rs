//! Waits for states that a test must not sample only once, because they follow the event that seems to imply them.

use std::time::Duration;

use testbed::clock;

use crate::support::world::World;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until exactly one process of a host has a command line that starts with this text, and returns its PID
/// there. A container is reported as running before its process has loaded the program.
pub fn until_program_is_loaded(world: &World, host: usize, command_line: &str) -> u32 {
    let pattern = format!("^{command_line}");
    let mut pid = None;

    world.until(&format!("one process runs '{command_line}'"), || {
        let output = world.host(host).run(["pgrep", "-f", &pattern]).unwrap();
        pid = output.stdout.trim().parse().ok();
        pid.is_some()
    });

    pid.unwrap()
}

/// Waits until a host has applied every revision that was acknowledged before the call. A node can acknowledge a
/// write before its own copy of the store has it.
pub fn until_caught_up(world: &World, host: usize) {
    // A linearizable read waits for the local copy.
    world.until("the node has caught up", || world.api(host).get("/api/v1/namespaces/default").is_ok());
}

/// Whether a condition is true at every sample of a period, which is not stretched on a slow machine.
#[must_use]
pub fn holds_throughout(period: Duration, mut condition: impl FnMut() -> bool) -> bool {
    clock::observe(period, SAMPLE_INTERVAL, || (!condition()).then_some(())).is_none()
}
