//! The phase in which a quorum and the links within it are healed, while every other node stays broken in its
//! own way.

use rand::RngExt;

use crate::faults::{NODES, crash_and_restart};
use crate::world::{Event, World};

/// The healed quorum must make progress within this time.
const CORE_MS: u64 = 15_000;
/// The average time between crashes of a `CrashLooping` node.
const CRASH_INTERVAL_MS: u64 = 3_000;
/// After this time, a `CrashLooping` leader always crashes. By chance alone, one in 150 would outlast `CORE_MS`.
const OUTSIDER_LEADS_MS: u64 = CORE_MS / 2;
const STEP_MS: u64 = 100;
/// The probability that a `CrashLooping` node crashes in one step.
const CRASH_PROBABILITY: f64 = STEP_MS as f64 / CRASH_INTERVAL_MS as f64;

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

    makes_progress(world, core, &crash_looping, CRASH_PROBABILITY)
}

fn makes_progress(world: &mut World, core: &[u64], crash_looping: &[u64], crash_probability: f64) -> bool {
    let acked_before = world.clients.acked();
    let end = world.now + CORE_MS;
    let outsider_deadline = world.now + OUTSIDER_LEADS_MS;
    let mut has_led = false;
    while world.now < end && !(has_led && world.clients.acked() > acked_before + 3) {
        has_led |= world.leader().is_some_and(|leader| core.contains(&leader));
        for id in crash_looping {
            if !world.is_running(*id) {
                continue;
            }

            let is_due = world.rng.random_bool(crash_probability);
            let has_led_too_long = world.now >= outsider_deadline && world.leader() == Some(*id);
            if is_due || has_led_too_long {
                crash_and_restart(world, *id);
            }
        }

        world.run_for(STEP_MS);
    }

    has_led && world.clients.acked() > acked_before + 3
}

/// Regression test for seed 684699597: a `CrashLooping` leader happened never to crash, so no node of the core could
/// take over.
#[test]
fn core_takes_over_from_a_leader_that_chance_never_crashes() {
    let mut world = World::new(42, NODES);
    assert!(world.run_until(2_000, |w| w.leader().is_some()));
    world.grow(&[2, 3], &[]);
    world.schedule(world.now, Event::Client);

    let leader = world.leader().unwrap();
    let core: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let started_at = world.now;

    assert!(makes_progress(&mut world, &core, &[leader], 0.0));
    assert!(world.now >= started_at + OUTSIDER_LEADS_MS, "the leader stays until it is crashed");
}
