//! Each check finds a planted bug: in a short scenario, and in random runs.

use raft_store::NodeId;

use crate::bug::Bug;
use crate::faults::Fault;
use crate::history::{Check, Violation};
use crate::run::{self, Run};
use crate::user;

const MINUTE_MS: u64 = 60_000;
const MAX_SEEDS: u64 = 200;
const NODE: NodeId = NodeId(3);

/// The scenario must pass without the bug.
fn assert_found(bug: Bug, check: Check, scenario: fn(&mut Run) -> Result<(), Violation>) {
    let play = |bug| scenario(&mut Run::form(1, 3, bug)?);

    assert_eq!(play(None), Ok(()));
    assert_eq!(play(Some(bug)).unwrap_err().check, check);
}

#[test]
fn lease_without_a_read_lets_a_fenced_pod_run_twice() {
    assert_found(Bug::LeaseWithoutRead, Check::Fencing, |run| {
        run.inject(Fault::Partition([NODE].into()), MINUTE_MS);
        run.advance(20_000)
    });
}

#[test]
fn blind_status_write_counts_a_completion_twice() {
    assert_found(Bug::BlindStatusWrite, Check::JobCounts, |run| {
        run.inject(Fault::SlowDisk { node: NODE, sync_ms: 2_000 }, MINUTE_MS);
        for _ in 0..4 {
            user::create_job(&run.world);
            run.advance(1_000)?;
        }

        run.advance(40_000)
    });
}

#[test]
fn skipped_probe_declares_a_working_node_dead() {
    assert_found(Bug::SkippedProbe, Check::FalseDeath, |run| {
        run.advance(MINUTE_MS)?;
        run.inject(Fault::SlowCpu { nodes: vec![NODE], percent: 2, period_ms: 1_500 }, MINUTE_MS);
        run.advance(10_000)
    });
}

#[test]
fn lost_pod_deletion_keeps_replicas_from_converging() {
    assert_found(Bug::LostPodDeletion, Check::Replicas, |run| {
        user::drain(&run.world, NODE);
        run.advance(1_000)?;
        run.heal_and_converge(MINUTE_MS)
    });
}

#[test]
fn lost_update_keeps_endpoints_from_converging() {
    assert_found(Bug::LostEndpointUpdate, Check::Endpoints, |_| Ok(()));
}

#[test]
fn heartbeat_keeps_a_healed_cluster_writing() {
    assert_found(Bug::Heartbeat, Check::Quiet, |run| run.require_quiet(MINUTE_MS));
}

#[test]
#[ignore = "takes minutes: .ci/run long seeds-cluster"]
fn random_runs_find_every_bug() {
    for (bug, check) in [
        (Bug::LeaseWithoutRead, Check::Fencing),
        (Bug::BlindStatusWrite, Check::JobCounts),
        (Bug::SkippedProbe, Check::FalseDeath),
        (Bug::LostPodDeletion, Check::Replicas),
        (Bug::LostEndpointUpdate, Check::Endpoints),
        (Bug::Heartbeat, Check::Quiet),
    ] {
        // A bug may also break other checks.
        let is_found = |seed: &u64| run::chaos(*seed, 3, Some(bug)).is_err_and(|found| found.check == check);
        let seed = (0..MAX_SEEDS).find(is_found).unwrap_or_else(|| panic!("{check:?} did not find {bug:?}"));

        println!("seed {seed} finds {bug:?}");
    }
}
