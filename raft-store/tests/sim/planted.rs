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
use crate::{diverged, power, quorum, scenarios, times, voters};

/// Seeds tried before a bug counts as not found, and the length of each run.
const SEEDS: u64 = 100;
const CHAOS_MS: u64 = 20_000;

/// The number of seeds that are run without a bug. Nearly all bugs are found in fewer.
const CONTROL: u64 = 30;

/// Scenarios for bugs that need a long chain of coincidences, or a fault that no replica has to survive. They
/// are tried first, because random seeds could search for a minute without success.
const NAMED: [(&str, fn()); 11] = [
    ("rolled back", scenarios::a_rolled_back_disk_stops_its_replica),
    ("rotten bit", scenarios::a_rotten_bit_in_the_log_is_no_torn_tail),
    ("members and a power cut", power::members_that_applied_are_not_forgotten_by_a_power_cut),
    ("a failed sync", power::what_a_failed_sync_left_is_durable_before_it_counts),
    ("a leader alone", quorum::a_leader_that_nobody_answers_steps_down_and_neither_writes_nor_reads),
    ("a snapshot lost", power::a_snapshot_that_its_receiver_did_not_live_to_take_is_sent_again),
    ("a death among three", voters::three_voters_stay_three_while_one_of_them_is_dead),
    (
        "written again",
        times::a_key_stays_if_it_was_written_again_and_that_had_not_applied_when_its_removal_was_proposed,
    ),
    ("two changes at once", voters::a_second_change_is_refused_until_the_first_is_complete),
    ("a return", scenarios::a_returning_node_does_not_depose_the_leader),
    ("a diverged observer", || drop(diverged::noticed())),
];

enum Story {
    Named(fn()),
    Seed(u64),
}

/// The scenario or first seed that finds the bug, and its failure message.
fn find(bug: Bug) -> Option<(String, String)> {
    plant(Some(bug));
    let named = NAMED.into_iter().map(|(name, scenario)| (name.to_owned(), Story::Named(scenario)));
    let seeds = (0..SEEDS).map(|seed| (format!("seed {seed}"), Story::Seed(seed)));
    let found = named.chain(seeds).find_map(|(name, scenario)| {
        let scenario = || match scenario {
            Story::Named(scenario) => scenario(),
            Story::Seed(seed) => drop(run(seed, CHAOS_MS)),
        };
        let failed = catch_unwind(AssertUnwindSafe(scenario)).err()?;
        let text = failed.downcast_ref::<String>().cloned();
        let text = text.or_else(|| failed.downcast_ref::<&str>().map(|text| (*text).to_owned()));

        Some((name, text.unwrap_or_default().lines().next().unwrap_or_default().chars().take(140).collect()))
    });

    plant(None);
    found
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

fn all_of(bugs: &[Bug]) {
    expect_failures();

    // To test a single bug, set for example `SKEIN_PLANTED=StaleFeedWithGap`.
    let named = std::env::var("SKEIN_PLANTED").ok();
    let wanted = bugs.iter().filter(|bug| named.as_ref().is_none_or(|name| *name == format!("{bug:?}")));
    let found: Vec<(Bug, Option<(String, String)>)> = wanted.map(|bug| (*bug, find(*bug))).collect();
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
fn quarter(first: usize) {
    let bugs: Vec<Bug> = Bug::ALL.iter().copied().skip(first).step_by(4).collect();
    all_of(&bugs);
}

#[test]
fn replicas_that_went_apart_are_told_by_their_marks() {
    let mut world = crate::scenarios::three_that_write(1);
    let diverged = |world: &World| {
        let marks = (1..=3).filter_map(|id| Some((NodeId(id), world.status(id)?.marks)));
        let found = compare(&marks.collect());
        found.iter().map(|found| found.node).collect::<Vec<_>>()
    };
    assert_eq!(diverged(&world), [], "they are the same");

    let leader = NodeId(world.leader().unwrap());
    // Only the leader increments its revision, every five seconds. The simulator's own divergence check would
    // fail the run.
    plant(Some(Bug::RevisionByRole));
    world.apart = true;

    world.run_for(6_000);
    plant(None);
    crate::scenarios::write_on(&mut world, 2);
    assert_eq!(diverged(&world), [leader]);
}

#[test]
fn without_a_bug_the_same_stories_and_seeds_are_silent() {
    plant(None);
    for (_, scenario) in NAMED {
        scenario();
    }

    for seed in 0..CONTROL {
        drop(run(seed, CHAOS_MS));
    }
}

#[test]
fn the_simulator_finds_every_planted_bug_first_quarter() {
    quarter(0);
}

#[test]
fn the_simulator_finds_every_planted_bug_second_quarter() {
    quarter(1);
}

#[test]
fn the_simulator_finds_every_planted_bug_third_quarter() {
    quarter(2);
}

#[test]
fn the_simulator_finds_every_planted_bug_fourth_quarter() {
    quarter(3);
}
