//! A short, seeded chaos run of the store on real agents that are killed, paused and partitioned. `make chaos-store` runs longer.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

#[path = "cluster/support/run_directory.rs"]
mod run_directory;

use testbed::chaos::{ChaosConfig, run};

use run_directory::KeptOnFailure;

#[test]
fn store_history_is_consistent_under_faults() {
    let directory = KeptOnFailure(run_directory::create("chaos-store"));

    // Three voters and one observer.
    let config =
        ChaosConfig { directory: directory.to_path_buf(), hosts: 4, voters: None, seconds: 30, seed: 7 };
    let report = match run(&config) {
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
