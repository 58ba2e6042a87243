//! Slows down a worker that gets nowhere, and decides when that is a problem to report.

use std::io;
use std::time::Duration;

use agent_cluster::clock;
use control::replication::Device;
use control::replication::roles::Action;

const FIRST_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(3);
/// Fewer failures are normal: commands race with the peer and with processes that are exiting.
const FAILURES_TO_REPORT: u32 = 5;
/// How often a copy is attached at once, before it has been in sync again.
const QUICK_ATTACHMENTS: u32 = 3;
const FIRST_ATTACHMENT_DELAY_MS: u64 = 15_000;
/// With this many, the delay exceeds the time after which the leader replaces the copy.
const MAX_ATTACHMENT_DOUBLINGS: u32 = 6;

#[derive(Default)]
pub struct Retries {
    /// Since the planner last had nothing to do.
    failures: u32,
    last_error: String,
    /// Since the device was last connected.
    connects: u32,
    /// Since the volume was last redundant.
    attachments: u32,
    next_attachment_ms: u64,
    was_waiting_for_exits: bool,
}

fn delay(attempts: u32) -> Duration {
    (FIRST_DELAY * (1 << attempts.min(8))).min(MAX_DELAY)
}

impl Retries {
    /// Returns how long to wait.
    pub fn record_failure(&mut self, error: &io::Error) -> Duration {
        self.failures += 1;
        self.last_error = error.to_string();
        delay(self.failures - 1)
    }

    pub fn settle(&mut self) {
        self.failures = 0;
    }

    pub fn observe(&mut self, device: Option<Device>, is_redundant: bool) {
        if device.is_some_and(|device| device.peer().is_some()) {
            self.connects = 0;
        }
        if is_redundant {
            self.attachments = 0;
            self.next_attachment_ms = 0;
        }
    }

    /// Waits until an action may be repeated, or fails if that is not soon.
    pub async fn admit(&self, action: &Action) -> io::Result<()> {
        match action {
            Action::Attach if clock::millis() < self.next_attachment_ms => {
                return Err(io::Error::other("its disk keeps failing: see the kernel's log on that node"));
            }
            Action::Connect | Action::ConnectDiscarding if self.connects > 0 => {
                tokio::time::sleep(delay(self.connects)).await;
            }
            Action::KillUsers if self.was_waiting_for_exits => tokio::time::sleep(delay(2)).await,
            _ => {}
        }

        Ok(())
    }

    pub fn record_success(&mut self, action: &Action, now_ms: u64) {
        self.was_waiting_for_exits = *action == Action::KillUsers;

        match action {
            Action::Connect | Action::ConnectDiscarding => self.connects += 1,
            Action::Disconnect => self.connects = 0,
            Action::Attach => {
                self.attachments += 1;
                if let Some(doublings) = self.attachments.checked_sub(QUICK_ATTACHMENTS) {
                    self.next_attachment_ms =
                        now_ms + (FIRST_ATTACHMENT_DELAY_MS << doublings.min(MAX_ATTACHMENT_DOUBLINGS));
                }
            }
            _ => {}
        }
    }

    pub fn problem(&self) -> Option<String> {
        if self.failures >= FAILURES_TO_REPORT {
            Some(self.last_error.clone())
        } else if self.connects >= FAILURES_TO_REPORT {
            Some("DRBD refuses the connection between the copies: see the kernel's log on that node".into())
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_failures_are_reported() {
        let mut retries = Retries::default();
        let error = io::Error::other("busy");

        for _ in 1..FAILURES_TO_REPORT {
            retries.record_failure(&error);
        }
        assert_eq!(retries.problem(), None);

        retries.record_failure(&error);
        assert_eq!(retries.problem().as_deref(), Some("busy"));

        retries.settle();
        assert_eq!(retries.problem(), None);
    }

    #[tokio::test]
    async fn failing_disk_is_not_attached_again_and_again() {
        let mut retries = Retries::default();
        for _ in 0..QUICK_ATTACHMENTS {
            retries.admit(&Action::Attach).await.unwrap();
            retries.record_success(&Action::Attach, clock::millis());
        }
        assert!(retries.admit(&Action::Attach).await.is_err());

        retries.observe(None, true);
        retries.admit(&Action::Attach).await.unwrap();
    }
}
