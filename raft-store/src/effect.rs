//! The inputs that a replica accepts and the effects that it returns.

use crate::command::{Command, Outcome};
use crate::consistency::Marks;
use crate::ids::{Epoch, NodeId, ProposalId, ReadId, Revision};
use crate::version::{Supported, Version};
use crate::view::View;

/// An input from the driver to a replica.
#[derive(Clone, Debug)]
pub enum Input {
    /// `timing::TICK_MS` have passed. After a pause, one tick is enough: time spent paused does not count
    /// towards an election timeout.
    Tick,
    /// A message from a peer that its connection authenticates as `from`, a node of this cluster.
    Message {
        /// The authenticated sender.
        from: NodeId,
        /// One envelope, as produced by an `Effect::Send`.
        bytes: Vec<u8>,
    },
    /// Proposes a command. The response is an `Effect::Answer`.
    Propose {
        /// The driver's ID for the proposal.
        id: ProposalId,
        /// The command.
        command: Command,
    },
    /// Requests a linearizable read. The response is `ReadReady` or `ReadFailed`.
    Read {
        /// The driver's ID for the read.
        id: ReadId,
    },
    /// Changes the membership atomically. The response is an `Effect::Answer`, once the change is complete.
    ChangeMembers {
        /// The driver's ID for the change.
        id: ProposalId,
        /// The changes. More than one, such as replacing a voter, go through a joint configuration.
        changes: Vec<MemberChange>,
    },
    /// A message to this peer could not be delivered.
    Unreachable {
        /// The peer.
        peer: NodeId,
    },
    /// Reports whether a bulk message (a snapshot) was fully delivered. Required for each `Effect::Send` with `bulk`.
    SnapshotSent {
        /// The peer.
        peer: NodeId,
        /// Whether the peer received the whole message.
        ok: bool,
    },
    /// Transfers leadership to a voter. Ignored unless this replica is the leader. `RoleChanged` shows the result.
    TransferLeadership {
        /// The voter.
        to: NodeId,
    },
    /// The other nodes that the driver knows, from which an observer may request a feed. Each input replaces
    /// the previous list.
    Peers {
        /// The responsive nodes.
        answering: Vec<NodeId>,
        /// The nodes that seem unresponsive. They are still tried, but last, because the driver may be wrong.
        suspected: Vec<NodeId>,
    },
    /// How long the last `advance` took, so that a leader with a slow disk can transfer leadership. Ignored
    /// if that round wrote nothing. A driver that calls `poll` instead does not send it.
    Synced {
        /// Milliseconds.
        took_ms: u64,
    },
}

/// A membership change for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Makes the node a voter. This does not check that it has caught up: check `Status::peers` first.
    AddVoter(NodeId),
    /// Adds the node as a learner, or demotes a voter.
    AddLearner(NodeId),
    /// Removes the node.
    Remove(NodeId),
}

impl MemberChange {
    /// The affected node.
    pub fn node(&self) -> NodeId {
        match self {
            MemberChange::AddVoter(id) | MemberChange::AddLearner(id) | MemberChange::Remove(id) => *id,
        }
    }
}

/// An action for the driver to perform. Effects must be performed in order.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send one envelope. It may be lost, duplicated or reordered, but must not be altered.
    Send {
        /// The receiver.
        to: NodeId,
        /// The envelope.
        bytes: Vec<u8>,
        /// The message is a snapshot: send it over the bulk connection, and report the result with
        /// `Input::SnapshotSent`.
        bulk: bool,
    },
    /// The response to a proposal or a membership change. Each gets exactly one.
    Answer {
        /// The request's ID.
        id: ProposalId,
        /// The result.
        outcome: Outcome,
    },
    /// The read can be served from the latest view: that of this batch's `Applied`, or else the previous one.
    ReadReady {
        /// The read's ID.
        id: ReadId,
        /// The revision of that view.
        revision: Revision,
    },
    /// The read could not be confirmed.
    ReadFailed {
        /// The read's ID.
        id: ReadId,
        /// Why it failed.
        reason: ReadFailure,
    },
    /// Term, role or known leader changed.
    RoleChanged {
        /// The term.
        term: u64,
        /// This replica's role.
        role: Role,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This replica is the leader and its epoch has been applied. Leader-only tasks may start, and must stop
    /// at the next `RoleChanged`.
    EpochBegan {
        /// The epoch that its commands carry.
        epoch: Epoch,
    },
    /// New entries were applied. At most one per `advance`, and always the last effect.
    Applied {
        /// The newest view.
        view: View,
    },
}

/// Why a read failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadFailure {
    /// No leader confirmed it in time.
    #[error("no leader confirmed the read within 3 s; try again, or request a stale read")]
    Timeout,
}

/// A replica's role in its current term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one. Learners have this role too.
    Follower,
    /// Requests votes.
    Candidate,
    /// The leader of the current term.
    Leader,
}

/// A replica as an operator or the autopilot sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This replica.
    pub id: NodeId,
    /// Its term.
    pub term: u64,
    /// Its role.
    pub role: Role,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Commit index.
    pub commit: u64,
    /// Applied index.
    pub applied: u64,
    /// Last index of the log.
    pub last_index: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// The voters (the incoming ones in a joint configuration).
    pub voters: Vec<NodeId>,
    /// The learners.
    pub learners: Vec<NodeId>,
    /// Whether the cluster is in a joint configuration.
    pub joint: bool,
    /// Whether everything that was applied before the last shutdown has been applied again. Do not serve
    /// local reads until then, because they could go back in time.
    pub caught_up: bool,
    /// Whether this replica is the leader and its epoch has been applied.
    pub established: bool,
    /// Recent state hashes, for comparison with other replicas.
    pub marks: Marks,
    /// The disk is full: the replica still persists its term, vote and commit index, but rejects client writes.
    pub disk_full: bool,
    /// The number of messages rejected since startup.
    pub refused_messages: u64,
    /// The peers' replication progress. Empty unless this replica is the leader.
    pub peers: Vec<PeerStatus>,
    /// This replica's feed, if it has one.
    pub fed_by: Option<FedBy>,
    /// The number of subscribers that this replica feeds.
    pub feeds: usize,
    /// The last feeder whose data differed from this replica's, and the index of the difference.
    pub diverged: Option<(NodeId, u64)>,
}

/// The feed of a replica that does not vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FedBy {
    /// The feeder.
    pub feeder: NodeId,
    /// The number of feeds between this replica and a voter.
    pub hops: u32,
    /// The feeder's commit index. Its distance from the local applied index shows how stale this replica is.
    pub commit: u64,
    /// Milliseconds since the feeder's last message.
    pub silent_ms: u64,
}

/// A peer as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer.
    pub id: NodeId,
    /// The last index known to be durable on the peer.
    pub matched: u64,
    /// Whether it responded within the last election timeout.
    pub recent_active: bool,
    /// Whether it is receiving a snapshot, either in one message or, if that is too large, over a feed.
    pub in_snapshot: bool,
}

/// The replica has stopped permanently. Exit the process; the store is read and verified again on restart.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The log could not be written: nothing that depended on it was sent.
    #[error("the store's log failed: {0}")]
    Log(#[from] crate::log::LogError),
    /// The log holds a command of a newer version.
    #[error("cannot apply log entry {index}: {source}")]
    Command {
        /// The entry.
        index: u64,
        /// The decoding error.
        source: crate::codec::CodecError,
    },
    /// The leader's snapshot has a cluster version that this binary does not support.
    #[error(
        "the cluster is at version {cluster}, but this binary supports {} to {}; run a binary that supports version {cluster}",
        supported.oldest, supported.newest
    )]
    ClusterVersion {
        /// The cluster's version.
        cluster: Version,
        /// The versions that this binary supports.
        supported: Supported,
    },
    /// This replica acknowledged entries to the leader that are no longer on its disk.
    #[error(
        "this node acknowledged log entries up to {promised}, but its log ends at {last}: the disk was rolled back or replaced. \
         At its next start the agent tries to rejoin under a new identity. If that fails, run `skein node rm` for this node on \
         another node, run `skein node reset` here, and join again. Do not reset this node if it has the newest surviving state"
    )]
    RolledBack {
        /// The last index of the local log.
        last: u64,
        /// The index that the leader relies on.
        promised: u64,
    },
    /// Raft rejected an operation that should always succeed.
    #[error("consensus failed: {0}; this is a bug: keep the data directory and report it")]
    Consensus(String),
    /// The replica has already failed.
    #[error("the replica has stopped after an earlier failure; restart the agent")]
    Stopped,
}
