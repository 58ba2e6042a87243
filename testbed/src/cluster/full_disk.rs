//! Fills a node's disk until its store is full too.
//!
//! The store preallocates its log, and notices a full disk only when it needs the next segment. Real writes use up
//! the current one, so the store gets there as it would in production, by releasing its reserve.

use std::time::Duration;

use scenario::cluster::NodeState;
use scenario::session::json_items;
use serde_json::json;

use super::driver::TIMEOUT;
use super::error::ClusterError;
use super::nodes::Nodes;
use crate::clock;
use crate::host::Host;

const FILLER_PATH: &str = "/var/lib/skein/testbed-filler";
/// Allocates ever smaller chunks until not even one block is left.
const FILL_SCRIPT: &str = r#"touch "$0" && sync -f "$0" && for size in 1G 32M 1M 4K; do
    while fallocate -o "$(stat -c %s "$0")" -l $size "$0" 2>/dev/null; do :; done
done; sync "$0" && [ "$(stat -f -c %a "$0")" -lt 256 ]"#;
/// Without the sync, a power cut would bring the file back.
const FREE_SCRIPT: &str = r#"rm -f "$0" && sync "${0%/*}""#;

/// The ConfigMap that is rewritten to use up the log.
const BALLAST_NAME: &str = "testbed-ballast";
const BALLAST_NAMESPACE: &str = "kube-system";
const BALLAST_BYTES: usize = 800_000;
/// Enough for several segments of the log.
const MAX_BALLAST_WRITES: usize = 40;
/// Less than half a segment.
const WRITES_PER_REFILL: usize = 4;
/// If no write succeeds for this long, the cluster has no quorum.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Emulation slows down computing, but not the timers of an election. No other fault can be injected meanwhile.
const MAX_STALL_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the stores to accept the ballast's deletion.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How far a `fill-disk` got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillOutcome {
    Completely,
    /// The cluster's writes do not reach the node, so its store will be full only after later ones.
    OnlyDisk,
}

impl Nodes {
    pub fn fill_disk(&self, host: &Host) -> Result<FillOutcome, ClusterError> {
        self.with_record(host, |node| node.full_disk = true);
        self.take_free_space(host)?;

        // A stopped agent needs a new segment as soon as it starts.
        if self.is_bare || self.find(host.name())?.1 != NodeState::Running {
            return Ok(FillOutcome::Completely);
        }

        let outcome = self.exhaust_store(host);

        // A full leader yields, so the first attempt may fail. Without a quorum, all would.
        let has_quorum = outcome == FillOutcome::Completely && !self.are_most_disks_full();
        self.delete_ballast(if has_quorum { DELETE_TIMEOUT } else { Duration::ZERO });

        // The store gave back the unused end of its last segment.
        self.take_free_space(host)?;
        Ok(outcome)
    }

    pub fn take_free_space(&self, host: &Host) -> Result<(), ClusterError> {
        self.with_record(host, |node| node.has_filler = true);
        self.driver.run_ok(host, &["sh", "-c", FILL_SCRIPT, FILLER_PATH], &[], self.scaled(TIMEOUT)).map(drop)
    }

    pub fn return_free_space(&self, host: &Host) -> Result<(), ClusterError> {
        self.driver.run_ok(host, &["sh", "-c", FREE_SCRIPT, FILLER_PATH], &[], self.scaled(TIMEOUT))?;
        self.with_record(host, |node| node.has_filler = false);
        Ok(())
    }

    /// Deletes the ballast if there is one and the cluster accepts writes. It does not while most voters are full.
    pub fn delete_leftover_ballast(&self) {
        if *self.has_ballast.lock() {
            self.delete_ballast(DELETE_TIMEOUT);
        }
    }

    fn exhaust_store(&self, host: &Host) -> FillOutcome {
        let stall_timeout = self.scaled(STALL_TIMEOUT).min(MAX_STALL_TIMEOUT);
        let mut attempts = 0;

        for round in 1..=MAX_BALLAST_WRITES {
            let is_full = clock::poll(stall_timeout, self.scaled(RETRY_INTERVAL), || {
                if self.is_store_full(host) {
                    return Some(true);
                }

                // A write that timed out may have been applied, and its repetition would add nothing to the log.
                attempts += 1;
                self.write_ballast(attempts).ok().map(|()| false)
            });

            match is_full {
                Some(true) => return FillOutcome::Completely,
                Some(false) => {}
                // There is no quorum.
                None => break,
            }

            // The node frees space by itself, which would give its store another segment. If this attempt fails
            // because it is still doing so, a later one takes the rest.
            if round.is_multiple_of(WRITES_PER_REFILL) {
                let _ = self.take_free_space(host);
            }
        }

        FillOutcome::OnlyDisk
    }

    fn are_most_disks_full(&self) -> bool {
        let hosts = self.serving_hosts();
        let full_hosts = hosts.iter().filter(|host| self.with_record(host, |node| node.full_disk));

        full_hosts.count() * 2 >= hosts.len()
    }

    fn is_store_full(&self, host: &Host) -> bool {
        let Ok(status) = self.query_json(host, &["cluster", "status"]) else { return false };
        json_items(&status["members"])
            .any(|member| member["name"] == host.name() && member["diskFull"] == true)
    }

    fn write_ballast(&self, attempt: usize) -> Result<(), ClusterError> {
        let ballast = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": BALLAST_NAME, "namespace": BALLAST_NAMESPACE},
            "data": {"attempt": attempt.to_string(), "padding": "x".repeat(BALLAST_BYTES)},
        });
        let writer = *self.serving_hosts().first().ok_or(ClusterError::NoAgent)?;
        let apply = ["skein", "apply", "--server-side", "-f", "-"];

        *self.has_ballast.lock() = true;
        self.driver.run_ok(writer, &apply, ballast.to_string().as_bytes(), self.scaled(TIMEOUT)).map(drop)
    }

    fn delete_ballast(&self, timeout: Duration) {
        let delete =
            ["skein", "delete", "configmap", BALLAST_NAME, "-n", BALLAST_NAMESPACE, "--ignore-not-found"];
        let delete_output =
            clock::poll(self.scaled(timeout), POLL_INTERVAL, || self.run_on_any(&delete).ok());
        *self.has_ballast.lock() = delete_output.is_none();
    }
}
