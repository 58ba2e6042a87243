//! Tests of the simulator: it finds each planted bug within a budget of seeds, and finds nothing in the same
//! runs without one.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use raft_store::NodeId;
use raft_store::consistency::compare;
use raft_store::planted::{Bug, plant};

use crate::chaos::run;
use crate::world::World;
use crate::{diverged, power, quorum, scenarios, ttl, volatile, voters};

/// Seeds tried before a bug counts as not found, and the length of each run.
const SEEDS: u64 = 100;
const CHAOS_MS: u64 = 20_000;

/// The number of seeds that are run without a bug. Nearly all bugs are found in fewer.
const CONTROL_SEEDS: u64 = 30;

/// Scenarios for bugs that need a long chain of coincidences, or a fault that no replica has to survive. They
/// are tried first, because random seeds could search for a minute without success.
const SCENARIOS: [(&str, fn()); 13] = [
    ("rolled back", scenarios::rolled_back_disk_stops_its_replica),
    ("rotten bit", scenarios::flipped_bit_is_not_treated_as_a_torn_write),
    ("members and a power cut", power::applied_membership_survives_a_power_cut),
    ("a failed sync", power::data_of_a_failed_sync_is_made_durable_at_start),
    ("a leader alone", quorum::isolated_leader_steps_down_and_serves_nothing),
    ("a snapshot lost", power::snapshot_is_resent_after_its_receiver_crashes),
    ("a death among three", voters::three_voters_do_not_shrink_when_one_dies),
    ("written again", ttl::rewrite_wins_over_a_concurrent_expiry),
    ("two changes at once", voters::concurrent_membership_change_is_rejected),
    ("a return", scenarios::returning_node_does_not_depose_the_leader),
    ("a blocked disk", volatile::blocked_replica_serves_readers_but_confirms_nothing_durable),
    ("a replaced voter", volatile::replaced_voter_follows_the_next_leader_but_keeps_its_stored_membership),
    ("a diverged observer", || drop(diverged::with_detected_divergence())),
];

enum Run {
    Scenario(fn()),
    Seed(u64),
}

/// The scenario or first seed that finds the bug, and its failure message.
fn find(bug: Bug) -> Option<(String, String)> {
    plant(Some(bug));
    let scenarios = SCENARIOS.into_iter().map(|(name, scenario)| (name.to_owned(), Run::Scenario(scenario)));
    let seeds = (0..SEEDS).map(|seed| (format!("seed {seed}"), Run::Seed(seed)));
    let detection = scenarios.chain(seeds).find_map(|(name, scenario)| {
        let scenario = || match scenario {
            Run::Scenario(scenario) => scenario(),
            Run::Seed(seed) => drop(run(seed, CHAOS_MS)),
        };
        let payload = catch_unwind(AssertUnwindSafe(scenario)).err()?;
        let text = payload.downcast_ref::<String>().cloned();
        let text = text.or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned()));

        Some((name, text.unwrap_or_default().lines().next().unwrap_or_default().chars().take(140).collect()))
    });

    plant(None);
    detection
}

thread_local! {
    static EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Suppresses panic messages on this thread from now on, because panics are the expected result.
fn expect_failures() {
    static ONCE: Once = Once::new();

    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !EXPECTED.get() {
                previous_hook(info);
            }
        }));
    });

    EXPECTED.set(true);
}

fn assert_finds_all(bugs: &[Bug]) {
    expect_failures();

    // To test a single bug, set for example `SKEIN_PLANTED=StaleFeedWithGap`.
    let selected_bug = std::env::var("SKEIN_PLANTED").ok();
    let selected_bugs =
        bugs.iter().filter(|bug| selected_bug.as_ref().is_none_or(|name| *name == format!("{bug:?}")));
    let found: Vec<(Bug, Option<(String, String)>)> = selected_bugs.map(|bug| (*bug, find(*bug))).collect();
    EXPECTED.set(false);

    for (bug, found) in &found {
        match found {
            Some((name, text)) => println!("{bug:?}: {name}: {text}"),
            None => println!("{bug:?}: NOT FOUND"),
        }
    }

    let missed: Vec<Bug> = found.iter().filter(|(_, found)| found.is_none()).map(|(bug, _)| *bug).collect();
    assert!(missed.is_empty(), "not found in {SEEDS} seeds: {missed:?}");
}

/// Tests every fourth bug, so that each quarter takes about the same time.
fn assert_finds_quarter(first: usize) {
    let bugs: Vec<Bug> = Bug::ALL.iter().copied().skip(first).step_by(4).collect();
    assert_finds_all(&bugs);
}

#[test]
fn diverged_replicas_are_detected_by_their_hashes() {
    let mut world = crate::scenarios::three_voters_after_a_write(1);
    let diverged_nodes = |world: &World| {
        let marks = (1..=3).filter_map(|id| Some((NodeId(id), world.status(id)?.marks)));
        let found = compare(&marks.collect());
        found.iter().map(|found| found.node).collect::<Vec<_>>()
    };
    assert_eq!(diverged_nodes(&world), [], "they are the same");

    let leader = NodeId(world.leader().unwrap());
    // Only the leader increments its revision, every five seconds. The simulator's own divergence check would
    // fail the run.
    plant(Some(Bug::RevisionByRole));
    world.expects_divergence = true;

    world.run_for(6_000);
    plant(None);
    crate::scenarios::write_and_settle(&mut world, 2);
    assert_eq!(diverged_nodes(&world), [leader]);
}

#[test]
fn runs_pass_without_a_planted_bug() {
    plant(None);
    for (_, scenario) in SCENARIOS {
        scenario();
    }

    for seed in 0..CONTROL_SEEDS {
        drop(run(seed, CHAOS_MS));
    }
}

#[test]
fn the_simulator_finds_every_planted_bug_first_quarter() {
    assert_finds_quarter(0);
}

#[test]
fn the_simulator_finds_every_planted_bug_second_quarter() {
    assert_finds_quarter(1);
}

#[test]
fn the_simulator_finds_every_planted_bug_third_quarter() {
    assert_finds_quarter(2);
}

#[test]
fn the_simulator_finds_every_planted_bug_fourth_quarter() {
    assert_finds_quarter(3);
}
