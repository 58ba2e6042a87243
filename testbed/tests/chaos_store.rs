//! A short, seeded chaos run of the store on real agents that are killed, paused and partitioned. `make chaos-store` runs longer.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

use std::path::PathBuf;

use testbed::chaos::{ChaosConfig, run};

#[test]
fn store_history_is_consistent_under_faults() {
    let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("chaos-store");
    // Three voters and one observer.
    let report = match run(&ChaosConfig { directory, hosts: 4, voters: None, seconds: 30, seed: 7 }) {
        Ok(report) => report,
        Err(error) => panic!("{error}"),
    };

    println!("{}", report.text);
    assert!(
        report.voter_changes.drained && report.voter_changes.pinned,
        "the voters were changed: {}",
        report.text
    );
}
