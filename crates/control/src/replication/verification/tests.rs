//! Tests the schedule of verifications, their findings, and the choice of a copy.

use api::replication::{NodeState, ReplicaState, Status};

use super::*;
use crate::replication::changes;

fn day(number: i64) -> Timestamp {
    "2030-01-01T00:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_hours(number * 24)
}

/// A healthy volume whose verification started on this day.
fn volume(primary: &str, secondary: &str, start_day: i64) -> ReplicatedVolume {
    let mut record = Record::new(0, 1, primary, secondary);
    record.file_system_size = 1;
    record.primary.state = ReplicaState::InSync;
    record.secondary.state = ReplicaState::InSync;

    let record = started(record, day(start_day), false);
    ReplicatedVolume::new(&format!("{primary}{secondary}"), record, |_| NodeState::Working)
}

/// The record after another verification, which ended on day 100.
fn verified(record: Record, reading: &[[Checksum; 2]], outcome: VerificationOutcome) -> Record {
    let record = started(record, day(99), true);
    let mut progress = record.verification.clone().unwrap();
    Suspects::of(reading).add_to(&mut progress.differences, &record);
    progress.end = Some(VerificationEnd { time: day(100), outcome });

    with_progress(record, &progress).unwrap()
}

fn mismatched(block: [Checksum; 2]) -> ReplicatedVolume {
    let volume = volume("a", "b", 0);
    ReplicatedVolume { record: verified(volume.record, &[block], VerificationOutcome::Complete), ..volume }
}

#[test]
fn verification_is_due_monthly_and_a_day_after_a_failure() {
    let new = Record::new(0, 1, "a", "b");
    let complete = verified(new.clone(), &[], VerificationOutcome::Complete);
    let failed = verified(new.clone(), &[], VerificationOutcome::Failed("timeout".into()));

    for (record, due_day) in [(&new, 30), (&complete, 130), (&failed, 101)] {
        assert!(!is_due(record, day(0), day(due_day - 1)));
        assert!(is_due(record, day(0), day(due_day)));
    }
    assert!(is_due(&complete, day(0), day(50)), "its end was recorded with a wrong clock");
    assert!(!is_due(&volume("a", "b", 0).record, day(0), day(500)), "one is running");
}

#[test]
fn each_node_reads_one_volume_at_a_time() {
    let running = |volumes: &[ReplicatedVolume]| -> Vec<String> {
        ["a", "b", "c", "d"]
            .iter()
            .filter_map(|node| Some(next_volume(node, volumes)?.volume.clone()))
            .collect()
    };

    let mut volumes = [volume("a", "b", 1), volume("c", "b", 2), volume("d", "e", 3)];
    assert_eq!(running(&volumes), ["ab", "de"]);

    volumes[1].record.verification.as_mut().unwrap().is_requested = true;
    assert_eq!(running(&volumes), ["cb", "de"]);

    volumes[1].down_nodes.push("c".into());
    assert_eq!(running(&volumes), ["ab", "de"], "a paused verification blocks no other");
}

#[test]
fn blocks_that_are_being_written_do_not_count() {
    let reading = |blocks: [[u64; 2]; 4]| blocks.map(|block| block.map(Some));
    let mut suspects = Suspects::of(&reading([[1, 1], [2, 1], [2, 1], [2, 1]]));
    suspects.retain_unchanged(&reading([[2, 1], [2, 2], [4, 3], [2, 1]]));

    assert_eq!(suspects.0, [(3, [Some(2), Some(1)])]);
}

#[test]
fn only_a_complete_verification_or_a_new_copy_ends_a_mismatch() {
    let volume = mismatched([Some(1), Some(2)]);
    assert_eq!(volume.status(), Status::Mismatched);

    let record = volume.record;
    assert!(verified(record.clone(), &[], VerificationOutcome::Cancelled).mismatch.is_some());
    assert!(changes::without_secondary(&changes::switched(&record)).mismatch.is_some());
    assert!(verified(record.clone(), &[], VerificationOutcome::Complete).mismatch.is_none());
    assert!(changes::with_new_secondary(&record, "b").mismatch.is_none());
}

#[test]
fn findings_about_a_replaced_copy_are_dropped() {
    let record = volume("a", "b", 0).record;
    let progress = record.verification.clone().unwrap();

    assert_eq!(with_progress(changes::with_new_secondary(&record, "b"), &progress), None);
}

#[test]
fn choice_does_not_outlast_a_failover_or_a_restore() {
    let mut record = mismatched([Some(1), Some(2)]).record;
    record.mismatch.as_mut().unwrap().keep = Some("a".into());

    assert!(record.is_primary_chosen());
    assert!(!changes::switched(&changes::switched(&record)).is_primary_chosen());
    assert!(!changes::adopted(&record, "other").is_primary_chosen());
}

#[test]
fn only_a_readable_and_current_copy_can_be_chosen() {
    let refusal = |volume: &ReplicatedVolume, node| check_choice("db", volume, node).unwrap_err();
    assert!(refusal(&volume("a", "b", 0), "a").contains("not known to differ"));

    let mut volume = mismatched([None, Some(2)]);
    assert!(refusal(&volume, "a").contains("cannot read"));
    assert!(refusal(&volume, "c").contains("has no copy"));
    assert_eq!(check_choice("db", &volume, "b"), Ok(()));

    volume.record.secondary.state = ReplicaState::Stale;
    assert!(refusal(&volume, "b").contains("lacks writes"));
}
