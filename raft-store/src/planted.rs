//! Deliberate bugs that test the simulator, which must find each of them (`make sim-planted`).
//!
//! The active bug is set per thread. The module exists only with the feature `planted-bugs`, which must never
//! be enabled in a release. Without it, `planted!` is the constant `false`.

use std::cell::Cell;

/// A single bug, of a kind that real stores have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A vote is sent before it is durable.
    VoteBeforeSync,
    /// A follower acknowledges entries before they are durable.
    AppendAckBeforeSync,
    /// A change of term and vote without entries is not written.
    VoteNotWritten,
    /// A batch counts as durable without a sync.
    BatchNotSynced,
    /// A batch counts as durable though its sync failed.
    SyncErrorIgnored,
    /// Startup assumes that everything it can read is durable.
    ReadCountsAsDurable,
    /// A new segment's name is not made durable.
    SegmentNameNotSynced,
    /// A snapshot is renamed into place before its bytes are durable.
    SnapshotNotSynced,
    /// Log segments are deleted before the snapshot that covers them exists.
    SegmentsDroppedEarly,
    /// A corrupted batch is treated as a torn write, and discarded with everything after it.
    CorruptionTreatedAsTornWrite,
    /// A leader's proof that this disk was rolled back is ignored.
    RollbackUnnoticed,
    /// The commit index is not persisted before a membership change is applied.
    CommitNotPersisted,
    /// An empty membership entry is skipped like any empty entry.
    EmptyMembersSkipped,
    /// A joint configuration is never ended, even one that an earlier leader started.
    JointNeverLeft,
    /// A membership change is accepted while another one is uncommitted.
    ConcurrentMemberChange,
    /// The autopilot lets failures shrink three voters to one.
    SingleVoterShrink,
    /// A leader can remove itself and remain the leader.
    LeaderRemovesItself,
    /// Entries that a new leader replaced stay in memory.
    ReplacedTailKept,
    /// A repeated request is applied again.
    AppliedTwice,
    /// A session drops a result too early, and treats the retry as a new request.
    ResultDroppedEarly,
    /// A command's epoch is not checked.
    EpochUnchecked,
    /// Compares always hold.
    ComparesIgnored,
    /// Each write of a transaction gets its own revision.
    TransactionSplit,
    /// The leader sometimes increments its revision without a change, so replicas differ.
    RevisionByRole,
    /// The history is shortened by each replica's own clock.
    HistoryByLocalClock,
    /// A delete is not recorded in the history.
    DeleteNotWatched,
    /// A recreated key keeps the create revision from before its deletion.
    CreateRevisionKept,
    /// A key expires even though it was rewritten after its expiry was proposed.
    ExpireUnchecked,
    /// Rewriting a key does not restart its TTL.
    TtlNotRestarted,
    /// A new leader tracks only the TTLs of keys written during its own term.
    InheritedTtlsIgnored,
    /// A session stays open after it is closed.
    ClosedSessionStaysOpen,
    /// A read's context is used again for the next attempt.
    ReadContextReused,
    /// A leader serves reads without confirming its leadership with a quorum.
    ReadByLease,
    /// A read is served before its read index has been applied.
    ReadBeforeApply,
    /// After a restart, local reads are served before the previous applied index is reached.
    ServedBeforeCaughtUp,
    /// A snapshot carries no sessions.
    SnapshotWithoutSessions,
    /// A snapshot carries no times to live.
    SnapshotWithoutTtls,
    /// A snapshot carries no history.
    SnapshotWithoutHistory,
    /// The old membership is kept after a snapshot is installed.
    SnapshotKeepsMembers,
    /// A snapshot for the newest index, in one message or over a feed, contains data from an older state.
    SnapshotFromOldBytes,
    /// The result of a snapshot transfer is never reported to Raft.
    SnapshotNeverReported,
    /// Results are matched to proposals by index only, ignoring the term.
    ResultMatchedByIndex,
    /// Proposals that were pending when leadership was lost are reported as successful.
    LostReportedAsApplied,
    /// Proposals are accepted from any peer that sends a message.
    ForeignProposals,
    /// A feeder sends uncommitted entries.
    StaleFeedUncommitted,
    /// A feed batch is appended even though it leaves a gap in the log.
    StaleFeedWithGap,
    /// Entries that were only applied in memory satisfy a read of the durable state.
    VolatileCountsAsDurable,
    /// The membership of the volatile state replaces the durable one.
    VolatileMembersUsed,
    /// State hashes are not compared with the feeder's.
    FeedsNotCompared,
    /// A leader that has lost contact with a quorum does not step down.
    NoCheckQuorum,
    /// A node starts an election without a pre-vote.
    NoPreVote,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Bug; 51] = [
        Bug::VoteBeforeSync,
        Bug::AppendAckBeforeSync,
        Bug::VoteNotWritten,
        Bug::BatchNotSynced,
        Bug::SyncErrorIgnored,
        Bug::ReadCountsAsDurable,
        Bug::SegmentNameNotSynced,
        Bug::SnapshotNotSynced,
        Bug::SegmentsDroppedEarly,
        Bug::CorruptionTreatedAsTornWrite,
        Bug::RollbackUnnoticed,
        Bug::CommitNotPersisted,
        Bug::EmptyMembersSkipped,
        Bug::JointNeverLeft,
        Bug::ConcurrentMemberChange,
        Bug::SingleVoterShrink,
        Bug::LeaderRemovesItself,
        Bug::ReplacedTailKept,
        Bug::AppliedTwice,
        Bug::ResultDroppedEarly,
        Bug::EpochUnchecked,
        Bug::ComparesIgnored,
        Bug::TransactionSplit,
        Bug::RevisionByRole,
        Bug::HistoryByLocalClock,
        Bug::DeleteNotWatched,
        Bug::CreateRevisionKept,
        Bug::ExpireUnchecked,
        Bug::TtlNotRestarted,
        Bug::InheritedTtlsIgnored,
        Bug::ClosedSessionStaysOpen,
        Bug::ReadContextReused,
        Bug::ReadByLease,
        Bug::ReadBeforeApply,
        Bug::ServedBeforeCaughtUp,
        Bug::SnapshotWithoutSessions,
        Bug::SnapshotWithoutTtls,
        Bug::SnapshotWithoutHistory,
        Bug::SnapshotKeepsMembers,
        Bug::SnapshotFromOldBytes,
        Bug::SnapshotNeverReported,
        Bug::ResultMatchedByIndex,
        Bug::LostReportedAsApplied,
        Bug::ForeignProposals,
        Bug::StaleFeedUncommitted,
        Bug::StaleFeedWithGap,
        Bug::VolatileCountsAsDurable,
        Bug::VolatileMembersUsed,
        Bug::FeedsNotCompared,
        Bug::NoCheckQuorum,
        Bug::NoPreVote,
    ];
}

thread_local! {
    static ENABLED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Enables a bug for every replica on this thread. `None` disables it.
pub fn plant(bug: Option<Bug>) {
    ENABLED.set(bug);
}

pub(crate) fn is_enabled(bug: Bug) -> bool {
    ENABLED.get() == Some(bug)
}
