//! Turns Raft's output into disk jobs, and tells Raft what they have made durable.
//!
//! Raft keeps running during a job, so heartbeats, elections and reads do not wait for the disk. Only the
//! installation of another node's snapshot blocks the replica (docs/decisions/0129).

use raft::Ready;
use raft::eraftpb::{Entry, HardState};

use super::Replica;
use crate::consistency::Marks;
use crate::disk::Disk;
use crate::effect::Fatal;
use crate::ids::Millis;
use crate::log::job::{DiskJob, FinishedJob, Work};
use crate::log::outbound::Durable;
use crate::state::State;
use crate::{snapshot, timing};

/// What is waiting for the disk, and what the disk is doing.
#[derive(Default)]
pub(super) struct Writes {
    /// The term and vote that were last queued, or found on disk.
    ballot: (u64, u64),
    queued: Option<QueuedBatch>,
    running: Option<RunningJob>,
    /// Whether the last job was an append. Maintenance then goes first, so that writes cannot starve it.
    has_appended: bool,
    /// When the last append ended, and how long it took.
    appended_at: Millis,
    append_ms: u64,
}

/// The next batch: the data of one or more `Ready`s.
#[derive(Default)]
struct QueuedBatch {
    /// The number of the last of them.
    ready: u64,
    hard_state: HardState,
    entries: Vec<Entry>,
}

struct RunningJob {
    started_at: Millis,
    /// The last `Ready` that the job makes durable. `None` for maintenance.
    ready: Option<u64>,
}

fn ballot(hard_state: &HardState) -> (u64, u64) {
    (hard_state.term, hard_state.vote)
}

impl Writes {
    pub(super) fn new(durable: &HardState) -> Writes {
        Writes { ballot: ballot(durable), ..Writes::default() }
    }

    /// For how long the current job has run, or zero.
    pub(super) fn running_ms(&self, now: Millis) -> u64 {
        self.running.as_ref().map_or(0, |running| now.since(running.started_at))
    }

    pub(super) fn is_slow(&self) -> bool {
        self.append_ms >= timing::SLOW_SYNC_MS
    }

    /// When the commit index gets a sync of its own. A slow disk waits longer, because that sync would delay the next write.
    pub(super) fn commit_due(&self) -> Millis {
        let pause_ms = (4 * self.append_ms).clamp(timing::COMMIT_PAUSE_MS, timing::COMMIT_DELAY_MS);
        Millis(self.appended_at.0 + pause_ms)
    }

    fn is_all_durable(&self) -> bool {
        self.queued.is_none() && self.running.as_ref().is_none_or(|running| running.ready.is_none())
    }

    fn queue(&mut self, ready: u64, hard_state: HardState, entries: Vec<Entry>) {
        if self.queued.is_none() && entries.is_empty() && ballot(&hard_state) == self.ballot {
            return;
        }
        self.ballot = ballot(&hard_state);

        let queued = self.queued.get_or_insert_default();
        if let Some(first) = entries.first() {
            queued.entries.retain(|entry| entry.index < first.index);
        }
        queued.entries.extend(entries);
        queued.hard_state = hard_state;
        queued.ready = ready;
    }
}

impl<D: Disk> Replica<D> {
    /// The next disk job, unless one is running. Call this after `outbox` and after `poll`, run the job on
    /// another thread, and pass its result to `finish_job`.
    pub fn take_job(&mut self) -> Option<DiskJob<D>> {
        if !self.may_continue() || self.writes.running.is_some() {
            return None;
        }

        // An election must not wait for maintenance.
        let may_maintain =
            self.writes.queued.is_none() || (self.writes.has_appended && self.is_ballot_durable());
        if may_maintain && let Some(maintenance) = self.plan_maintenance(self.writes.queued.is_some()) {
            self.writes.running = Some(RunningJob { started_at: self.now, ready: None });
            return self.log.lend(Work::Maintain(maintenance));
        }

        let QueuedBatch { ready, hard_state, entries } = self.writes.queued.take()?;
        self.writes.running = Some(RunningJob { started_at: self.now, ready: Some(ready) });
        self.log.lend(Work::Append { hard_state, entries })
    }

    /// Takes the result of the running job. Start a round afterwards. It fails like `poll`.
    pub fn finish_job(&mut self, now: Millis, finished: FinishedJob<D>) -> Result<(), Fatal> {
        self.now = self.now.max(now);
        let ballot_before = ballot(self.log.hard_state());
        if let Err(error) = self.log.take_back(finished) {
            self.is_stopped = true;
            return Err(error.into());
        }

        let took_ms = self.writes.running_ms(self.now);
        let ready = self.writes.running.take().and_then(|running| running.ready);
        self.writes.has_appended = ready.is_some();
        let Some(ready) = ready else { return Ok(()) };

        self.node.on_persist_ready(ready);
        self.writes.appended_at = self.now;
        self.writes.append_ms = took_ms;
        if self.writes.is_slow() && ballot(self.log.hard_state()) != ballot_before {
            self.elections.wait_for_other_disks(self.now, took_ms);
        }
        Ok(())
    }

    /// Runs the next job on this thread, and returns whether there was one.
    pub(super) fn run_job(&mut self) -> Result<bool, Fatal> {
        let Some(job) = self.take_job() else { return Ok(false) };
        self.finish_job(self.now, job.run())?;
        Ok(true)
    }

    /// Whether the log is here, and nothing is queued for it.
    pub(super) fn is_disk_idle(&self) -> bool {
        self.writes.running.is_none() && self.writes.queued.is_none() && self.is_ballot_durable()
    }

    /// Whether the current term and vote are on disk.
    pub(super) fn is_ballot_durable(&self) -> bool {
        ballot(self.log.hard_state()) == (self.node.raft.term, self.node.raft.vote)
    }

    pub(super) fn has_unsynced_entries(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted < log.last_index()
    }

    /// The last committed index whose entry is on disk.
    pub(super) fn durable_commit(&self) -> u64 {
        let log = &self.node.raft.raft_log;
        log.committed.min(log.persisted)
    }

    /// Takes Raft's output, which must not contain a snapshot, and queues its data for the disk.
    pub(super) fn take_ready(&mut self) {
        let mut ready = self.node.ready();
        let entries = ready.take_entries();

        self.node.mut_store().append(&entries);
        self.writes.queue(ready.number(), self.node.raft.hard_state(), entries);
        self.finish_ready(ready);
    }

    /// Takes Raft's output with a leader's snapshot, and blocks until it is durable.
    pub(super) fn install_leaders_snapshot(&mut self) -> Result<(), Fatal> {
        let mut ready = self.node.ready();
        let mut state = self.state_of_snapshot(&ready)?;
        let entries = ready.take_entries();
        self.log.expect_idle().install(&state, self.node.raft.hard_state(), entries.clone())?;

        if planted!(SnapshotKeepsMembers) {
            state.members = self.state.members.clone();
        }
        self.node.mut_store().restart(state.clone());
        self.node.mut_store().append(&entries);
        self.replace_state(state);

        self.finish_ready(ready);
        self.node.advance_apply_to(self.state.applied_index);
        Ok(())
    }

    /// Continues from a snapshot that has just been made durable.
    pub(super) fn replace_state(&mut self, state: State) {
        self.state = state;
        self.unapplied.clear();
        self.record_installed_snapshot();
        self.writes = Writes::new(self.log.hard_state());

        self.marks = Marks::default();
        self.marks.record(self.state.applied_index, self.state.hash);
        self.compare_with_feeder();
    }

    /// Sends the messages that claim nothing beyond what is on disk.
    pub(super) fn send_cleared(&mut self) {
        let raft = &self.node.raft;
        let durable = Durable { hard_state: self.log.hard_state(), index: raft.raft_log.persisted };

        let messages = self.outbound.release(raft.term, &durable);
        self.send(messages);
    }

    fn finish_ready(&mut self, mut ready: Ready) {
        self.outbound.take_from(&mut ready);
        self.unapplied.extend(ready.take_committed_entries());
        for (context, index) in self.reads.handle_read_states(ready.take_read_states()) {
            self.send_read_index(context, index);
        }

        let number = ready.number();
        self.node.advance_append_async(ready);
        if self.writes.is_all_durable() {
            self.node.on_persist_ready(number);
        }
    }

    fn state_of_snapshot(&mut self, ready: &Ready) -> Result<State, Fatal> {
        let index = ready.snapshot().get_metadata().index;
        let state = match self.incoming_state.take() {
            Some(state) if state.applied_index == index => *state,
            _ => snapshot::decode(&ready.snapshot().data)
                .map_err(|error| Fatal::Consensus(error.to_string()))?,
        };

        let supported = self.config.supported;
        if !supported.contains(state.version) {
            return Err(Fatal::ClusterVersion { cluster: state.version, supported });
        }
        Ok(state)
    }
}
