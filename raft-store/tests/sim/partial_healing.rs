//! The phase in which a quorum and the links within it are healed, while every other node stays broken in its
//! own way.

use rand::Rng;

use crate::faults::crash_and_restart;
use crate::world::World;

/// The healed quorum must make progress within this time.
const CORE_MS: u64 = 15_000;
/// The average time between crashes of a `CrashLooping` node.
const CRASH_INTERVAL_MS: u64 = 3_000;
/// After this time, a `CrashLooping` leader always crashes. By chance alone, one in 150 would outlast `CORE_MS`.
const OUTSIDER_LEADS_MS: u64 = CORE_MS / 2;
const STEP_MS: u64 = 100;

#[derive(Clone, Copy, Debug)]
enum Impairment {
    CutOff,
    /// The node can send but not receive.
    SendOnly,
    /// The node can receive but not send.
    ReceiveOnly,
    /// The node's links stay unreliable, and it crashes and restarts repeatedly.
    CrashLooping,
}

const IMPAIRMENTS: [Impairment; 4] =
    [Impairment::CutOff, Impairment::SendOnly, Impairment::ReceiveOnly, Impairment::CrashLooping];

/// Whether a node of the core becomes leader in time, and some writes are acknowledged. A `CrashLooping` node may
/// also be the leader, until it crashes.
pub fn core_makes_progress(world: &mut World, core: &[u64]) -> bool {
    world.core = core.iter().copied().collect();
    world.cut_links.retain(|(from, to)| !core.contains(from) || !core.contains(to));
    world.muted.retain(|id| !core.contains(id));

    let ids: Vec<u64> = world.nodes.keys().copied().collect();
    let mut crash_looping = Vec::new();
    for id in ids.iter().copied().filter(|id| !core.contains(id)) {
        let impairment = IMPAIRMENTS[world.rng.random_range(0..IMPAIRMENTS.len())];
        world.count(&format!("outsider: {impairment:?}"));

        let others = ids.iter().copied().filter(|other| *other != id);
        match impairment {
            Impairment::CutOff => world.isolate(id),
            Impairment::SendOnly => world.cut_links.extend(others.map(|other| (other, id))),
            Impairment::ReceiveOnly => world.cut_links.extend(others.map(|other| (id, other))),
            Impairment::CrashLooping => crash_looping.push(id),
        }
    }

    for id in core {
        world.revive(*id);
    }

    let acked_before = world.clients.acked();
    let end = world.now + CORE_MS;
    let outsider_deadline = world.now + OUTSIDER_LEADS_MS;
    let mut has_led = false;
    while world.now < end && !(has_led && world.clients.acked() > acked_before + 3) {
        has_led |= world.leader().is_some_and(|leader| core.contains(&leader));
        for id in &crash_looping {
            if !world.is_running(*id) {
                continue;
            }

            let is_due = world.rng.random_bool(STEP_MS as f64 / CRASH_INTERVAL_MS as f64);
            let has_led_too_long = world.now >= outsider_deadline && world.leader() == Some(*id);
            if is_due || has_led_too_long {
                crash_and_restart(world, *id);
            }
        }

        world.run_for(STEP_MS);
    }

    has_led && world.clients.acked() > acked_before + 3
}
