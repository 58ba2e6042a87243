//! Tests of the log on a simulated disk: torn writes, corruption and, in `crashes`, power loss.

mod crashes;

use super::recover::{OpenError, recover};
use super::*;
use crate::ids::{ClusterId, NodeId};
use crate::sim_disk::MemDisk;
use proptest::prelude::*;

const IDENTITY: Identity = Identity { cluster: ClusterId([1; 16]), node: NodeId(9) };
const SEGMENT_BYTES: u64 = 2 << 10;

fn entry(index: u64, term: u64, size: usize) -> Entry {
    Entry { index, term, data: vec![index as u8; size], ..Entry::default() }
}

fn batch(commit: u64, entries: Vec<Entry>) -> Batch {
    Batch { hard_state: HardState { term: 2, vote: 9, commit }, entries }
}

/// The log of a cluster's first node, with entries 2 to `last` in one batch each.
fn log_up_to(disk: &MemDisk, last: u64) -> Log<MemDisk> {
    let mut log =
        Log::create(disk.clone(), IDENTITY, SEGMENT_BYTES, 5, Some(&State::first(NodeId(9)))).unwrap();
    for index in 2..=last {
        log.append(batch(index - 1, vec![entry(index, 2, 40)])).unwrap();
    }
    log
}

fn reopen(disk: &MemDisk) -> Result<recover::RecoveredLog, OpenError> {
    recover(&mut disk.clone(), &IDENTITY)
}

fn indexes(recovered: &recover::RecoveredLog) -> Vec<u64> {
    recovered.entries.from(0).map(|entry| entry.index).collect()
}

fn newest_segment(disk: &MemDisk) -> String {
    disk.list().unwrap().into_iter().filter(|name| segment::ordinal(name).is_some()).max().unwrap()
}

#[test]
fn persisted_entries_are_recovered() {
    let disk = MemDisk::new();
    drop(log_up_to(&disk, 60));
    disk.crash(1);

    let recovered = reopen(&disk).unwrap();
    assert_eq!(indexes(&recovered), (2..=60).collect::<Vec<_>>());
    assert_eq!(recovered.hard_state, HardState { term: 2, vote: 9, commit: 59 });
    assert!(recovered.segments.len() > 2, "several segments");
    assert_eq!(recovered.torn_write, None);
}

#[test]
fn replaced_tail_is_recovered() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 10);
    log.append(batch(9, vec![entry(10, 3, 10), entry(11, 3, 10)])).unwrap();
    drop(log);

    let recovered = reopen(&disk).unwrap();
    assert_eq!(recovered.last, (11, 3));
    assert_eq!(recovered.entries.from(0).find(|entry| entry.index == 10).map(|entry| entry.term), Some(3));
}

#[test]
fn torn_last_batch_is_discarded() {
    for seed in 0..300 {
        let disk = MemDisk::new();
        let mut log = log_up_to(&disk, 5);
        disk.fail_sync(Some(0));
        assert!(log.append(batch(5, vec![entry(6, 2, 1_200)])).is_err());

        disk.fail_sync(None);
        disk.crash(seed);
        let recovered = reopen(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(recovered.last == (5, 2) || recovered.last == (6, 2), "seed {seed}: {:?}", recovered.last);

        // The truncated log can be continued.
        let mut log = Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).unwrap();
        let next_index = log.last_entry.0 + 1;
        log.append(batch(5, vec![entry(next_index, 2, 10)])).unwrap();
        drop(log);
        assert_eq!(reopen(&disk).unwrap().last, (next_index, 2), "seed {seed}");
    }
}

#[test]
fn forged_batch_in_a_value_is_ignored() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 5);

    // The best forgery that a client can make: a batch that is valid except for the salt.
    let (forged_batch, _) = batch(5, vec![entry(7, 2, 10)]).encode(99, &log.chain, 0);
    let data: Vec<u8> = forged_batch.iter().copied().cycle().take(forged_batch.len() * 8).collect();
    let (bytes, _) = batch(5, vec![Entry { data, ..entry(6, 2, 0) }]).encode(
        log.next_sequence,
        &log.chain,
        log.current_segment().salt,
    );

    let name = newest_segment(&disk);
    // Only the later part of the write reached the disk.
    let mut torn_bytes = bytes;
    torn_bytes[..64].fill(0);
    log.disk.write_at(&name, log.write_offset, &torn_bytes).unwrap();
    drop(log);
    assert_eq!(reopen(&disk).unwrap().last, (5, 2));
}

#[test]
fn damage_before_a_valid_batch_is_corruption() {
    let disk = MemDisk::new();
    drop(log_up_to(&disk, 8));

    let name = newest_segment(&disk);
    let original_bytes = disk.read(&name).unwrap();
    let first_batch = segment::HEADER_BYTES;
    for offset in [
        first_batch,
        first_batch + 5,
        first_batch + 20,
        first_batch + 30,
        first_batch + 70,
        first_batch + 100,
    ] {
        disk.flip(&name, offset, 0x40);
        let error = reopen(&disk).err().unwrap();
        assert!(matches!(&error, OpenError::Corrupt { file, .. } if *file == name), "{offset}: {error}");
        assert!(error.to_string().contains("skein node reset"), "{error}");

        disk.flip(&name, offset, 0x40);
        assert_eq!(disk.read(&name).unwrap(), original_bytes);
    }
}

#[test]
fn missing_segment_is_corruption() {
    let disk = MemDisk::new();
    drop(log_up_to(&disk, 100));

    let mut names: Vec<String> =
        disk.list().unwrap().into_iter().filter(|name| segment::ordinal(name).is_some()).collect();
    names.sort();

    for name in &names[..names.len() - 1] {
        let image = disk.image();
        image.clone().remove(name).unwrap();
        assert!(matches!(reopen(&image), Err(OpenError::Corrupt { .. })), "without {name}");
    }
}

fn save_snapshot(log: &mut Log<MemDisk>, state: &State, commit: u64) -> Result<(), LogError> {
    log.begin_snapshot(state, commit)?;
    while log.is_writing_snapshot() {
        log.continue_snapshot(100, true)?;
    }
    Ok(())
}

#[test]
fn corrupted_snapshot_is_never_used() {
    let disk = MemDisk::new();
    drop(log_up_to(&disk, 5));

    let name = snapfile::name(1);
    for offset in 0..disk.read(&name).unwrap().len() {
        disk.flip(&name, offset, 4);
        assert!(reopen(&disk).is_err(), "flipped at {offset}");
        disk.flip(&name, offset, 4);
    }

    assert!(reopen(&disk).is_ok());
}

fn is_read_back_error(result: &Result<(), LogError>, name: &str) -> bool {
    matches!(result, Err(LogError::ReadBack { file }) if file == name)
}

#[test]
fn snapshot_that_fails_verification_is_not_used() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 5);
    let state = State { applied_index: 5, applied_term: 2, ..State::first(NodeId(9)) };
    log.begin_snapshot(&state, 5).unwrap();
    assert!(disk.flip(snapfile::TEMPORARY, snapfile::HEADER_BYTES - 3, 4));

    let result = log.continue_snapshot(16, true);
    assert!(is_read_back_error(&result, snapfile::TEMPORARY), "{result:?}");
    assert_eq!(reopen(&disk).unwrap().snapshot_index, 1, "the one before it is still there");
}

#[test]
fn feed_snapshot_is_verified() {
    for verifies_chunks in [false, true] {
        let disk = MemDisk::new();
        let mut log = log_up_to(&disk, 5);
        let step = if verifies_chunks { 100 } else { u64::MAX };
        assert!(log.begin_feed_snapshot(9).unwrap());
        assert!(log.write_feed_snapshot(&[7; 90], u64::MAX).unwrap());
        assert!(disk.flip(feed_snapshot::TEMPORARY, snapfile::HEADER_BYTES + 3, 4));

        let result = log.write_feed_snapshot(&[7; 90], step).map(drop);
        assert_eq!(is_read_back_error(&result, feed_snapshot::TEMPORARY), verifies_chunks);

        if !verifies_chunks {
            let result = log.finish_feed_snapshot();
            assert!(is_read_back_error(&result, feed_snapshot::TEMPORARY), "{result:?}");
        }
    }
}

#[test]
fn batches_lost_before_a_snapshot_are_corruption() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 5);
    let early_image = disk.image();
    let state = State { applied_index: 5, applied_term: 2, ..State::first(NodeId(9)) };
    log.append(batch(5, vec![entry(6, 2, 40)])).unwrap();
    save_snapshot(&mut log, &state, 5).unwrap();

    let newer_snapshot = disk.read(&snapfile::name(5)).unwrap();
    let mut mixed_disk = early_image.clone();
    mixed_disk.create(&snapfile::name(5), 0).unwrap();
    mixed_disk.write_at(&snapfile::name(5), 0, &newer_snapshot).unwrap();
    assert!(matches!(reopen(&mixed_disk), Err(OpenError::Corrupt { .. })));
}

#[test]
fn obsolete_snapshot_is_deleted_incrementally() {
    const BIG: u64 = 5 * snapfile::DELETE_STEP_BYTES / 2;

    let disk = MemDisk::new();
    drop(log_up_to(&disk, 5));

    // Leftovers of an earlier run, and of a crash while writing a snapshot.
    for name in ["snap-0000000000000000", snapfile::TEMPORARY] {
        disk.clone().create(name, BIG).unwrap();
    }

    let recovered = reopen(&disk).unwrap();
    assert!(!disk.list().unwrap().iter().any(|name| name == snapfile::TEMPORARY), "its name is free");

    let mut log = Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).unwrap();
    let snapshot_count = || disk.list().unwrap().into_iter().filter(|name| name.starts_with("snap")).count();
    assert_eq!(snapshot_count(), 3);

    let mut used_bytes = disk.used();
    for expected_count in [3, 3, 2, 2, 2, 1] {
        log.continue_snapshot(100, true).unwrap();
        assert!(used_bytes - disk.used() <= snapfile::DELETE_STEP_BYTES, "no more than that at once");
        used_bytes = disk.used();
        assert_eq!(snapshot_count(), expected_count);
    }

    let state = State { applied_index: 5, applied_term: 2, ..State::first(NodeId(9)) };
    save_snapshot(&mut log, &state, 5).unwrap();
    log.continue_snapshot(100, true).unwrap();
    assert_eq!((snapshot_count(), reopen(&disk).unwrap().snapshot_index), (1, 5));
}

#[test]
fn snapshot_steps_grow_with_the_log() {
    let mut disk = MemDisk::new();
    let identity = Identity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let state = State::first(NodeId(1));
    let mut writer = snapfile::SnapshotWriter::begin(&mut disk, &identity, &state, 0, 1_000).unwrap();
    assert_eq!(writer.next_step_bytes(100, 1_000), 100, "it progresses while the log is idle");
    assert_eq!(writer.next_step_bytes(100, 1_005), 100);
    assert_eq!(writer.next_step_bytes(100, 1_055), 800);
    assert_eq!(writer.next_step_bytes(100, 9_000), 1_600, "a step's size is limited");
}

/// A state that is large enough to be read on several threads.
fn large_state(applied_index: u64) -> State {
    let entries = (0..500u64).map(|n| {
        let revision = crate::ids::Revision(n);
        let key = format!("k{n:03}");
        crate::state::Entry::new(key.as_bytes(), &[7; 100], revision, revision)
    });
    State { applied_index, applied_term: 2, objects: entries.collect(), ..State::first(NodeId(9)) }
}

#[test]
fn read_error_is_not_corruption() {
    // With a small state all reads are sequential. With a large one, the log is read concurrently.
    let mut files = std::collections::BTreeSet::new();
    for state in [State { applied_index: 30, applied_term: 2, ..State::first(NodeId(9)) }, large_state(30)] {
        let disk = MemDisk::new();
        let mut log = log_up_to(&disk, 40);
        save_snapshot(&mut log, &state, 40).unwrap();
        drop(log);

        let original_image = disk.image();
        let is_unchanged = |name: &String| disk.read(name).unwrap() == original_image.read(name).unwrap();
        for reads in 0.. {
            disk.fail_read(Some(reads));
            let recovered = reopen(&disk);
            let has_failed = disk.failed_at().is_some();
            disk.fail_read(None);

            if !has_failed {
                assert_eq!(recovered.unwrap().last, (40, 2), "no read failed, so all are tried");
                break;
            }

            match recovered {
                Err(OpenError::Disk(error)) => files.insert(error.file),
                other => panic!("read {reads}: {:?}", other.err()),
            };
            assert!(disk.list().unwrap().iter().all(is_unchanged), "nothing was changed");
        }
    }

    assert!(files.iter().any(|file| file.starts_with("snap-")), "{files:?}");
    assert!(files.iter().any(|file| segment::ordinal(file).is_some()), "{files:?}");
}

#[test]
fn snapshot_size_is_known_after_a_restart() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 5);
    let state = large_state(5);
    save_snapshot(&mut log, &state, 5).unwrap();
    let length = log.snapshot_bytes;
    assert!(length > 50_000);

    log.append(batch(5, vec![entry(6, 2, 2_000)])).unwrap();
    assert!(!log.wants_snapshot(1_000, 6), "an eighth of it is more");

    drop(log);
    let recovered = reopen(&disk).unwrap();
    assert_eq!(recovered.snapshot_bytes, length);

    let log = Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).unwrap();
    assert!(!log.wants_snapshot(1_000, 6), "and after a start");
}

#[test]
fn covered_segments_are_skipped_and_deleted_later() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 60);
    let state = State { applied_index: 55, applied_term: 2, ..State::first(NodeId(9)) };
    save_snapshot(&mut log, &state, 60).unwrap();
    let covered_count =
        log.segments.iter().zip(&log.segments[1..]).filter(|(_, next)| next.base.0 <= 55).count();
    assert!(covered_count > 2);

    let names: Vec<String> = log.segments.iter().map(Segment::name).collect();
    drop(log);

    for name in &names[..covered_count] {
        disk.flip(name, segment::HEADER_BYTES + 30, 4);
    }

    let recovered = reopen(&disk).unwrap();
    assert_eq!(indexes(&recovered), (56..=60).collect::<Vec<_>>());
    assert_eq!(recovered.hard_state, HardState { term: 2, vote: 9, commit: 60 });
    assert!(recovered.log_bytes < 3 * SEGMENT_BYTES, "covered segments do not trigger a snapshot");

    let mut log = Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).unwrap();
    assert_eq!(log.segments.len(), names.len() + 1, "they are still known");

    for _ in 0..=covered_count {
        log.continue_snapshot(100, true).unwrap();
    }

    assert!(!disk.list().unwrap().contains(&names[covered_count - 1]));
    assert_eq!(reopen(&disk).unwrap().last, (60, 2));

    // The first segment that is still needed is verified as usual.
    disk.flip(&names[covered_count], segment::HEADER_BYTES + 30, 4);
    assert!(matches!(reopen(&disk), Err(OpenError::Corrupt { .. })));
}

#[test]
fn hard_state_is_recovered_from_covered_segments() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 60);
    let state = State { applied_index: 60, applied_term: 2, ..State::first(NodeId(9)) };
    save_snapshot(&mut log, &state, 60).unwrap();
    drop(log);

    // Two restarts without writes: the newest segments are empty, and the snapshot covers all others.
    for seed in [6, 7] {
        let recovered = reopen(&disk).unwrap();
        assert_eq!((recovered.hard_state.term, recovered.hard_state.vote, recovered.last), (2, 9, (60, 2)));
        drop(Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, seed, recovered).unwrap());
    }

    let recovered = reopen(&disk).unwrap();
    assert_eq!((recovered.hard_state.term, recovered.hard_state.vote, recovered.last), (2, 9, (60, 2)));
    assert!(recovered.entries.is_empty());
}

#[test]
fn foreign_files_are_rejected() {
    let disk = MemDisk::new();
    drop(log_up_to(&disk, 5));

    let open_error_as = |identity| recover(&mut disk.clone(), &identity).err().unwrap();
    let cluster_error = open_error_as(Identity { cluster: ClusterId([2; 16]), ..IDENTITY });
    assert!(matches!(cluster_error, OpenError::OtherCluster { .. }), "{cluster_error}");

    let node_error = open_error_as(Identity { node: NodeId(8), ..IDENTITY });
    assert!(matches!(node_error, OpenError::OtherNode { .. }), "{node_error}");

    let name = newest_segment(&disk);
    let mut header = disk.read(&name).unwrap()[..segment::HEADER_BYTES].to_vec();
    let mut open_error_with_version = |version: u32| {
        header[8..12].copy_from_slice(&version.to_le_bytes());
        segment::fix_checksum(&mut header);
        disk.clone().write_at(&name, 0, &header).unwrap();
        reopen(&disk).err().unwrap()
    };

    for version in [2, 4] {
        let error = open_error_with_version(version);
        assert!(
            matches!(error, OpenError::OtherVersion { version: found, .. } if found == version),
            "{error}"
        );
    }
}

#[test]
fn failed_sync_makes_nothing_durable() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 5);
    disk.fail_sync(Some(0));
    let error = log.append(batch(5, vec![entry(6, 2, 40)])).unwrap_err();
    assert!(matches!(error, LogError::Disk(_)));
    assert_eq!((log.last_entry, log.hard_state.commit), ((5, 2), 4), "nothing counts as durable");
}

#[test]
fn full_disk_error_names_the_remedy() {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 5);
    disk.set_capacity(Some(4 << 10));
    let error = (6..200).find_map(|index| log.append(batch(5, vec![entry(index, 2, 40)])).err()).unwrap();
    assert!(error.to_string().contains("free some space"), "{error}");
}

fn any_batch() -> impl Strategy<Value = Batch> {
    let entry = (any::<u64>(), any::<u64>(), proptest::collection::vec(any::<u8>(), 0..60), 0..3i32);
    let entries = proptest::collection::vec(entry, 0..4);
    (any::<(u64, u64, u64)>(), entries).prop_map(|((term, vote, commit), entries)| Batch {
        hard_state: HardState { term, vote, commit },
        entries: entries
            .into_iter()
            .map(|(index, term, data, entry_type)| Entry {
                index,
                term,
                data,
                entry_type,
                ..Entry::default()
            })
            .collect(),
    })
}

fn read_batch(bytes: &[u8], salt: u32) -> Option<(Batch, Chain)> {
    batch::decode(&batch::decode_header(bytes, salt)?, bytes, salt)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn batch_round_trips(batch in any_batch(), sequence: u64, salt: u32) {
        let before = Chain([3; 32]);
        let (bytes, after) = batch.encode(sequence, &before, salt);
        prop_assert_eq!(bytes.len(), batch.encoded_length());
        prop_assert_eq!(read_batch(&bytes, salt), Some((batch, after)));
    }

    #[test]
    fn damaged_batch_is_rejected(batch in any_batch(), salt: u32, mask in 1..=255u8) {
        let (bytes, _) = batch.encode(4, &Chain::default(), salt);
        for length in 0..bytes.len() {
            prop_assert_eq!(read_batch(&bytes[..length], salt), None);
        }
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= mask;
            prop_assert_eq!(read_batch(&flipped, salt), None, "flipped at {}", at);
        }
    }

    #[test]
    fn damaged_segment_never_yields_wrong_entries(at in 0usize..3_000, mask in 1..=255u8, cut in 0usize..3_000) {
        let disk = MemDisk::new();
        drop(log_up_to(&disk, 25));
        let names: Vec<String> = disk.list().unwrap();
        for name in names.iter().filter(|name| segment::ordinal(name).is_some()) {
            let image = disk.image();
            image.flip(name, at, mask);
            check_prefix(&image);
            let image = disk.image();
            let length = image.read(name).unwrap().len();
            image.clone().truncate(name, cut.min(length) as u64).unwrap();
            check_prefix(&image);
        }
    }
}

/// Checks that the log is either rejected or a prefix of what was written.
fn check_prefix(disk: &MemDisk) {
    if let Ok(recovered) = reopen(disk) {
        let expected = (2..).take(recovered.entries.len()).map(|index| entry(index, 2, 40));
        assert!(recovered.entries.from(0).eq(expected));
    }
}
