//! Lends the log to one disk job at a time, so that the replica keeps running while a sync blocks.

use raft::eraftpb::{Entry, HardState};

use super::{Log, LogError};
use crate::disk::Disk;
use crate::state::State;

/// Disk operations that a replica needs. They block, and may run on any thread.
#[must_use = "the replica writes nothing more until this job has finished"]
pub struct DiskJob<D> {
    log: Box<Log<D>>,
    work: Work,
}

/// The result of a [`DiskJob`], for `Replica::finish_job`.
#[must_use = "the replica writes nothing more until it gets this back"]
pub struct FinishedJob<D> {
    log: Box<Log<D>>,
    result: Result<(), LogError>,
}

pub(crate) enum Work {
    /// Writes and syncs one batch.
    Append {
        hard_state: HardState,
        entries: Vec<Entry>,
    },
    Maintain(Maintenance),
}

/// Work that no peer waits for, in the order in which it is done.
pub(crate) struct Maintenance {
    /// A commit index to store, whose entries are durable.
    pub(crate) commit: Option<u64>,
    /// Whether to check if a full disk has space again.
    pub(crate) restores_reserve: bool,
    /// A state to start a snapshot of.
    pub(crate) snapshot: Option<Box<State>>,
    pub(crate) step: Option<SnapshotStep>,
}

/// The arguments of [`Log::continue_snapshot`].
pub(crate) struct SnapshotStep {
    pub(crate) bytes: usize,
    pub(crate) may_be_long: bool,
}

impl<D: Disk> DiskJob<D> {
    /// Performs the operations, and returns once they are durable or have failed.
    pub fn run(self) -> FinishedJob<D> {
        let DiskJob { mut log, work } = self;
        let result = match work {
            Work::Append { hard_state, entries } => log.persist(hard_state, entries),
            Work::Maintain(maintenance) => maintenance.run(&mut log),
        };

        FinishedJob { log, result }
    }
}

impl Maintenance {
    fn run<D: Disk>(self, log: &mut Log<D>) -> Result<(), LogError> {
        if let Some(commit) = self.commit {
            log.persist_commit(commit)?;
        }
        if self.restores_reserve {
            log.restore_reserve()?;
        }

        if let Some(state) = self.snapshot
            && !log.is_disk_full()
        {
            log.begin_snapshot(&state, state.applied_index)?;
        }

        if let Some(step) = self.step {
            log.continue_snapshot(step.bytes, step.may_be_long)?;
        }

        Ok(())
    }
}

/// The log, or what was known about it when a job took it.
pub(crate) enum LogSlot<D> {
    Idle(Box<Log<D>>),
    Lent { hard_state: HardState, is_disk_full: bool, snapshot_bytes: u64 },
}

impl<D: Disk> LogSlot<D> {
    /// The log, unless a job has it.
    pub(crate) fn if_idle(&self) -> Option<&Log<D>> {
        match self {
            LogSlot::Idle(log) => Some(log),
            LogSlot::Lent { .. } => None,
        }
    }

    /// The log, for an operation that blocks the replica. The caller has checked that no job is running.
    pub(crate) fn expect_idle(&mut self) -> &mut Log<D> {
        match self {
            LogSlot::Idle(log) => log,
            LogSlot::Lent { .. } => unreachable!("inputs that need the log are deferred while a job has it"),
        }
    }

    /// Returns `None` if a job has the log already.
    pub(crate) fn lend(&mut self, work: Work) -> Option<DiskJob<D>> {
        let placeholder = LogSlot::Lent {
            hard_state: self.hard_state().clone(),
            is_disk_full: self.is_disk_full(),
            snapshot_bytes: self.snapshot_bytes(),
        };

        match std::mem::replace(self, placeholder) {
            LogSlot::Idle(log) => Some(DiskJob { log, work }),
            LogSlot::Lent { .. } => None,
        }
    }

    /// Takes the log back, and returns the job's result.
    pub(crate) fn take_back(&mut self, finished: FinishedJob<D>) -> Result<(), LogError> {
        *self = LogSlot::Idle(finished.log);
        finished.result
    }

    /// The durable term, vote and commit index.
    pub(crate) fn hard_state(&self) -> &HardState {
        match self {
            LogSlot::Idle(log) => log.hard_state(),
            LogSlot::Lent { hard_state, .. } => hard_state,
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            LogSlot::Idle(log) => log.is_disk_full(),
            LogSlot::Lent { is_disk_full, .. } => *is_disk_full,
        }
    }

    /// The size of the latest snapshot on disk.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        match self {
            LogSlot::Idle(log) => log.snapshot_bytes(),
            LogSlot::Lent { snapshot_bytes, .. } => *snapshot_bytes,
        }
    }
}
