//! Tests that simulate a power loss at every sync and every step.

use super::*;

#[test]
fn crash_during_a_snapshot_loses_nothing() {
    for seed in 0..100 {
        for syncs in 0..8 {
            let disk = MemDisk::new();
            let mut log = log_up_to(&disk, 40);
            let state = State { applied_index: 30, applied_term: 2, ..State::first(NodeId(9)) };

            disk.fail_sync(Some(syncs));
            let _ = save_snapshot(&mut log, &state, 40);
            disk.fail_sync(None);
            drop(log);
            disk.crash(seed);

            let recovered =
                reopen(&disk).unwrap_or_else(|error| panic!("seed {seed}, {syncs} syncs: {error}"));
            assert_eq!(recovered.last, (40, 2));
            assert_eq!((recovered.hard_state.term, recovered.hard_state.vote), (2, 9));
        }
    }
}

#[test]
fn creation_is_atomic() {
    for seed in 0..100 {
        for syncs in 0..7 {
            let disk = MemDisk::new();

            disk.fail_sync(Some(syncs));
            let is_created =
                Log::create(disk.clone(), IDENTITY, SEGMENT_BYTES, 5, Some(&State::first(NodeId(9)))).is_ok();
            disk.fail_sync(None);
            disk.crash(seed);

            match reopen(&disk) {
                Ok(recovered) => assert_eq!(recovered.last, (1, 1)),
                Err(OpenError::Empty) => {
                    assert!(!is_created, "seed {seed}: a created store is gone");
                    recover::expect_empty(&disk).unwrap();
                }
                Err(error) => panic!("seed {seed}, {syncs} syncs: {error}"),
            }
        }
    }
}

/// A process that exits between a write and its sync, or after a failed sync, leaves a batch that is readable
/// but not durable.
#[test]
fn recovered_entries_are_durable_after_start() {
    for failed in [false, true] {
        // The larger batch fills its segment, so there is no tail to truncate either.
        for size in [40, 3 * SEGMENT_BYTES as usize] {
            let disk = MemDisk::new();
            let mut log = log_up_to(&disk, 5);
            let last_batch = batch(5, vec![entry(6, 2, size)]);
            if failed {
                // A larger batch first starts a new segment, which takes three syncs.
                disk.fail_sync(Some(if log.fits(&last_batch) { 0 } else { 3 }));
                log.append(last_batch).unwrap_err();
                disk.fail_sync(None);
            } else {
                let (bytes, _) = last_batch.encode(log.next_sequence, &log.chain, log.current_segment().salt);
                let name = log.current_segment().name();
                log.disk.write_at(&name, log.write_offset, &bytes).unwrap();
            }

            drop(log);

            let recovered = reopen(&disk).unwrap();
            assert_eq!(recovered.last, (6, 2), "it is read, {size} bytes");

            drop(Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).unwrap());
            disk.crash(1);
            assert_eq!(reopen(&disk).unwrap().last, (6, 2), "and stays, {size} bytes, failed: {failed}");
        }
    }
}

#[test]
fn crash_during_start_loses_nothing() {
    for seed in 0..30 {
        for step in 0..20 {
            let disk = MemDisk::new();
            let mut log = log_up_to(&disk, 20);
            disk.fail_sync(Some(0));
            log.append(batch(20, vec![entry(21, 2, 40)])).unwrap_err();
            disk.fail_sync(None);
            drop(log);

            disk.fail_step(Some(step));
            let start_result = reopen(&disk)
                .map(|recovered| Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).map(drop));
            disk.fail_step(None);
            disk.crash(seed);

            let recovered = reopen(&disk).unwrap_or_else(|error| panic!("seed {seed}, step {step}: {error}"));
            let expected = if matches!(start_result, Ok(Ok(()))) { 21..=21 } else { 20..=21 };
            assert!(expected.contains(&recovered.last.0), "seed {seed}, step {step}: {:?}", recovered.last);
        }
    }
}

/// A full disk without a reserve. The last batch, with entry 21, is only in the page cache.
fn killed_before_a_sync() -> MemDisk {
    let disk = MemDisk::new();
    let mut log = log_up_to(&disk, 20);
    disk.fail_sync(Some(0));
    log.append(batch(20, vec![entry(21, 2, 40)])).unwrap_err();
    disk.fail_sync(None);
    drop(log);
    disk.clone().remove(RESERVE_FILE).unwrap();
    disk.clone().sync_dir().unwrap();

    // Enough space for a short segment, but not for a copy of the last one.
    disk.set_capacity(Some(disk.used() + SEGMENT_BYTES / 2));
    disk
}

#[test]
fn crash_during_start_on_a_full_disk_loses_nothing() {
    for seed in 0..30 {
        for step in 0..20 {
            let disk = killed_before_a_sync();

            disk.fail_step(Some(step));
            let start_result = reopen(&disk)
                .map(|recovered| Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).map(drop));
            disk.fail_step(None);
            disk.crash(seed);

            let recovered = reopen(&disk).unwrap_or_else(|error| panic!("seed {seed}, step {step}: {error}"));
            let expected = if matches!(start_result, Ok(Ok(()))) { 21..=21 } else { 20..=21 };
            assert!(expected.contains(&recovered.last.0), "seed {seed}, step {step}: {:?}", recovered.last);
            assert!(
                step < 19 || matches!(start_result, Ok(Ok(()))),
                "a start takes fewer steps: {start_result:?}"
            );
        }
    }
}

#[test]
fn unreadable_segment_is_rewritten_on_a_full_disk() {
    let disk = killed_before_a_sync();
    let recovered = reopen(&disk).unwrap();
    disk.fail_read(Some(0));
    drop(Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, recovered).unwrap());
    assert!(disk.failed_at().is_some(), "nothing was read back");

    disk.fail_read(None);
    disk.crash(1);
    assert_eq!(reopen(&disk).unwrap().last.0, 21);
}

#[test]
fn truncated_reserve_is_recreated() {
    let disk = MemDisk::new();
    drop(log_up_to(&disk, 5));
    disk.clone().truncate(RESERVE_FILE, 100).unwrap();
    drop(Log::start(disk.clone(), IDENTITY, SEGMENT_BYTES, 6, reopen(&disk).unwrap()).unwrap());
    disk.crash(1);
    assert_eq!(disk.length(RESERVE_FILE).unwrap(), SEGMENT_BYTES);
}
