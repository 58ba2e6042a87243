//! Random runs.

use std::ops::Range;
use std::panic::catch_unwind;

use crate::history::Counts;
use crate::run;

/// Runs all seeds, and fails afterwards with those that broke a check.
fn run_seeds(seeds: Range<u64>, nodes: usize) -> Counts {
    let mut total = Counts::default();
    let mut simulated_ms = 0;
    let mut failed_seeds = Vec::new();

    for seed in seeds.clone() {
        match catch_unwind(|| run::chaos(seed, nodes, None)) {
            Ok(Ok(summary)) => {
                simulated_ms += summary.simulated_ms;
                total.elections += summary.counts.elections;
                total.deaths += summary.counts.deaths;
                total.stale_verdicts += summary.counts.stale_verdicts;
                total.frozen_pods_replaced += summary.counts.frozen_pods_replaced;
                total.suspicions += summary.counts.suspicions;
            }
            Ok(Err(violation)) => {
                println!("seed {seed}: {:?}: {}", violation.check, violation.detail);
                failed_seeds.push(seed);
            }
            Err(_) => failed_seeds.push(seed),
        }
    }

    println!("seeds {seeds:?} with {nodes} nodes, {} simulated seconds: {total:?}", simulated_ms / 1_000);
    assert_eq!(
        failed_seeds, [0; 0],
        "repeat one with: SKEIN_SIM_LOG=1 make sim-cluster NODES={nodes} SEEDS=1 FROM=SEED"
    );
    total
}

#[test]
fn five_nodes_pass_every_check() {
    let counts = run_seeds(0..4, 5);

    assert!(counts.elections > 0 && counts.deaths > 0, "{counts:?}");
}

#[test]
fn three_nodes_pass_every_check() {
    run_seeds(100..102, 3);
}

#[test]
fn a_seed_replays_exactly() {
    assert_eq!(run::chaos(7, 3, None).unwrap(), run::chaos(7, 3, None).unwrap());
}

#[test]
#[ignore = "takes minutes: make sim-cluster"]
fn as_many_seeds_as_requested() {
    let setting = |name: &str| -> u64 {
        let text = std::env::var(name).unwrap_or_default();
        text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not '{text}'"))
    };
    let first = setting("SKEIN_SIM_FROM");
    let nodes = setting("SKEIN_SIM_NODES");
    assert!(nodes >= 3, "fenced pods need at least three nodes");

    run_seeds(first..first + setting("SKEIN_SIM_SEEDS"), nodes as usize);
}
