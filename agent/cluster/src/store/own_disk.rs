//! Recognizes that this node's own disk hangs or is full, also if it cannot receive the leader's verdict.

use super::Store;

/// A disk job that takes this long hangs. Starting a log segment takes five syncs.
const HANG_THRESHOLD_MS: u64 = 15_000;

/// Why this node does not store the cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OwnDiskFault {
    #[error(
        "this node's disk hangs, so it stores no changes: check the disk and 'dmesg', or use another node"
    )]
    Hangs,
    #[error("this node's disk is full, so it stores no changes: free some space, or use another node")]
    Full,
}

/// Times the disk jobs, in milliseconds of the clock.
#[derive(Default)]
pub(super) struct JobTimer {
    started: Option<u64>,
    last_duration_ms: u64,
}

impl JobTimer {
    pub(super) fn start(&mut self, now: u64) {
        self.started = Some(now);
    }

    pub(super) fn finish(&mut self, now: u64) {
        self.last_duration_ms = self.started.take().map_or(0, |started| now.saturating_sub(started));
    }

    /// The job after one that hung is expected to hang too.
    pub(super) fn is_hanging(&self, now: u64) -> bool {
        self.started.is_some_and(|started| {
            now.saturating_sub(started).max(self.last_duration_ms) >= HANG_THRESHOLD_MS
        })
    }
}

impl Store {
    pub fn own_disk_fault(&self) -> Option<OwnDiskFault> {
        if *self.0.disk_hangs.borrow() {
            return Some(OwnDiskFault::Hangs);
        }
        self.0.disk_full.borrow().then_some(OwnDiskFault::Full)
    }

    /// Returns once the disk is known to hang, at once if it already is.
    pub async fn until_disk_hangs(&self) {
        if self.0.disk_hangs.clone().wait_for(|hangs| *hangs).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The error message for a failed linearizable read, if a disk explains it.
    pub fn disk_read_error(&self) -> Option<String> {
        // With full disks, even a newly elected leader cannot start its epoch.
        if let Some(error) = self.disk_full_error() {
            return Some(error);
        }

        self.leader().and(self.own_disk_fault()).map(|fault| fault.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_hangs_until_a_job_ends_in_time_or_none_is_left() {
        let mut timer = JobTimer::default();
        timer.start(0);
        assert!(!timer.is_hanging(HANG_THRESHOLD_MS - 1));
        assert!(timer.is_hanging(HANG_THRESHOLD_MS));

        timer.finish(60_000);
        assert!(!timer.is_hanging(60_000));
        timer.start(60_000);
        assert!(timer.is_hanging(60_000));

        timer.finish(60_010);
        timer.start(60_010);
        assert!(!timer.is_hanging(60_020));
    }
}
