//! Decides how long a request waits for the store.
//!
//! A leader without a quorum steps down within a second. So if a request is late although there is a leader,
//! it is waiting for a slow disk, and gets more time.

use std::time::Duration;

use agent_cores::timing;

use super::Store;
use crate::clock;

/// The end of a request's normal time, in milliseconds of the clock.
#[derive(Clone, Copy)]
pub(super) struct Deadline(u64);

impl Deadline {
    pub(super) fn from_now() -> Deadline {
        Deadline(clock::millis() + timing::REQUEST_DEADLINE.get().as_millis() as u64)
    }

    /// When the request ends at the latest.
    pub(super) fn extended_millis(self) -> u64 {
        self.0 + timing::SLOW_DISK_GRACE.as_millis() as u64
    }

    pub(super) fn has_passed(self, may_extend: bool) -> bool {
        clock::millis() >= if may_extend { self.extended_millis() } else { self.0 }
    }
}

impl Store {
    /// Whether a late request can still be expected to succeed. Waiting does not help with a full or hanging disk.
    pub(super) fn is_worth_waiting(&self) -> bool {
        self.leader().is_some() && self.full_disks().is_empty() && self.own_disk_fault().is_none()
    }

    /// The result of `work`, or `None` on timeout.
    pub(super) async fn with_deadline<T>(
        &self,
        deadline: Deadline,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let timeout = async {
            tokio::time::sleep(Duration::from_millis(deadline.0.saturating_sub(clock::millis()))).await;
            while !deadline.has_passed(self.is_worth_waiting()) {
                tokio::time::sleep(timing::RETRY_PAUSE).await;
            }
        };

        tokio::select! {
            biased;
            result = work => Some(result),
            () = timeout => None,
        }
    }
}
