//! The store's commands and their results. `state::apply` executes commands and `replica::proposals` proposes
//! them.
//!
//! These types are persisted in the log: add variants only at the end, and never change existing ones.

use std::sync::Arc;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};

use crate::codec;
use crate::ids::{Epoch, NodeId, Revision, SessionId};
use crate::limits;
use crate::state::objects::{Objects, weight};
use crate::version::{Supported, Version};

/// A key: a byte string, ordered bytewise.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode)]
pub struct Key(pub Arc<[u8]>);

/// A value: an opaque byte string.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode)]
pub struct Value(pub Arc<[u8]>);

impl<C> Decode<C> for Key {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Key, DecodeError> {
        codec::shared_bytes(decoder).map(Key)
    }
}

impl<C> Decode<C> for Value {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Value, DecodeError> {
        codec::shared_bytes(decoder).map(Value)
    }
}

bincode::impl_borrow_decode!(Key);
bincode::impl_borrow_decode!(Value);

impl<T: AsRef<[u8]>> From<T> for Key {
    fn from(bytes: T) -> Key {
        Key(Arc::from(bytes.as_ref()))
    }
}

impl<T: AsRef<[u8]>> From<T> for Value {
    fn from(bytes: T) -> Value {
        Value(Arc::from(bytes.as_ref()))
    }
}

impl std::borrow::Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

/// A command in the log. A replica that finds an unknown variant stops with an error.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// A leader's first entry: the epoch becomes `term`. Proposed by the replica itself, never by the driver.
    Epoch {
        /// The leader's term.
        term: u64,
    },
    /// Opens a session. Does nothing if it is already open.
    OpenSession {
        /// A new ID for each start of an agent.
        session: SessionId,
    },
    /// Closes a session and discards its stored results.
    CloseSession {
        /// The session to end.
        session: SessionId,
    },
    /// Compares, then writes, exactly once for each (session, sequence).
    Transact {
        /// The session, which must be open.
        session: SessionId,
        /// The request's sequence number within its session.
        sequence: u64,
        /// The command is rejected unless this is the current epoch. `None` for commands that are not a
        /// leader's decision.
        epoch: Option<Epoch>,
        /// The compares and writes.
        transaction: Transaction,
    },
    /// Discards the history at and below `floor`. The floor never exceeds the current revision or moves backwards.
    Compact {
        /// Watches may resume after this revision and later ones.
        floor: Revision,
        /// The command is rejected unless this is the current epoch.
        epoch: Epoch,
    },
    /// Removes keys whose TTL has expired, except those that have changed in the meantime.
    Expire {
        /// The keys, and the revisions at which they were last changed.
        keys: Vec<(Key, Revision)>,
        /// The command is rejected unless this is the current epoch.
        epoch: Epoch,
    },
    /// Raises the cluster version; it is never lowered. Introduced in cluster version 2, and also used to
    /// reach that version. Proposed only once every node supports the new version.
    SetVersion {
        /// The new version.
        version: Version,
        /// The command is rejected unless this is the current epoch.
        epoch: Epoch,
    },
}

/// If all compares hold, all operations take effect at one new revision; otherwise none does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Transaction {
    /// Conditions that must all hold.
    pub compares: Vec<Compare>,
    /// The writes, in order. If several affect one key, the last one wins. Writes that change nothing create
    /// no revision.
    pub ops: Vec<Op>,
}

/// One condition on one key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Compare {
    /// The key to check.
    pub key: Key,
    /// The key's expected state.
    pub expect: Expect,
}

/// The condition of a compare.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Expect {
    /// The key has no entry.
    Absent,
    /// The key has an entry.
    Present,
    /// The entry was last changed at exactly this revision.
    ModRevision(Revision),
    /// The entry was created at exactly this revision (and not deleted since).
    CreateRevision(Revision),
}

/// One write.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Op {
    /// Sets the key. Writing the same value again is not a change.
    Put {
        /// The key.
        key: Key,
        /// Its new value.
        value: Value,
    },
    /// Removes the key. Does nothing if it is absent.
    Delete {
        /// The key.
        key: Key,
    },
    /// Sets the key with a TTL. The leader removes the key `seconds` after it applied this write or was elected,
    /// whichever is later. Repeating the write restarts the TTL, even with the same value. A `Put` clears the TTL.
    PutFor {
        /// The key.
        key: Key,
        /// Its new value.
        value: Value,
        /// The TTL.
        seconds: u32,
    },
}

impl Op {
    /// The key it writes.
    pub fn key(&self) -> &Key {
        match self {
            Op::Put { key, .. } | Op::Delete { key } | Op::PutFor { key, .. } => key,
        }
    }
}

/// The result of a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// Done. `revision` is the new one, or the current one if nothing changed.
    Applied {
        /// The store's revision afterwards.
        revision: Revision,
        /// Whether a new revision was created.
        changed: bool,
    },
    /// A compare did not hold; nothing was written.
    CompareFailed {
        /// The zero-based index of the failed compare.
        index: u32,
        /// Its key.
        key: Key,
        /// The key's mod revision, `None` if it has no entry.
        actual: Option<Revision>,
    },
    /// The command's epoch is not the current one; nothing was written.
    StaleEpoch {
        /// The current epoch.
        current: Epoch,
    },
    /// The session is not open, or no longer open. Whether an earlier attempt took effect is unknown.
    UnknownSession,
    /// The sequence number is older than the session's window. Whether the request took effect is unknown.
    SequenceBelowWindow,
    /// This replica is not the leader; nothing was proposed.
    NotLeader {
        /// The leader, if this replica knows it.
        leader: Option<NodeId>,
    },
    /// Leadership was lost before the commit was seen. Whether the command took or will take effect is
    /// unknown: retry it with the same session and sequence number.
    Lost,
    /// The membership change is complete.
    MembersChanged {
        /// The voters now.
        voters: Vec<NodeId>,
        /// The learners now.
        learners: Vec<NodeId>,
    },
    /// Nothing was proposed.
    Refused(Refusal),
}

/// Why nothing was proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// Too many bytes of proposals are waiting to be committed.
    #[error("too many writes are waiting to be synced by a quorum; try again shortly")]
    Busy,
    /// The leader is transferring leadership.
    #[error("the leader is transferring leadership to another node; try again shortly")]
    HandingOver,
    /// A key, a value or the whole request is too large, or a key is empty.
    #[error(
        "invalid request size: a key must be 1 byte to 4 KiB, a value at most 2 MiB, and the whole request at most 4 MiB"
    )]
    TooLarge,
    /// Only the replica itself proposes epochs.
    #[error("only the leader's replica can propose an epoch; omit this command")]
    NotForDrivers,
    /// Another membership change is in progress.
    #[error("another membership change is in progress; wait until it has finished")]
    ChangeInProgress,
    /// The change is empty, contradicts itself, or leaves no voter.
    #[error("invalid membership change: it is empty, lists a node twice, or leaves no voter")]
    BadChange,
    /// A leader does not remove or demote itself.
    #[error("the leader cannot remove or demote itself; transfer leadership first")]
    LeaderWouldLeave,
    /// Raft dropped the change in favour of another one.
    #[error("the membership change was superseded by another one; check the current members and try again")]
    Overtaken,
    /// The leader's disk is full.
    #[error(
        "the leader's disk is full: writes are rejected, but existing data is safe. Free some space on the leader"
    )]
    DiskFull,
    /// The command needs a version that the cluster has not reached, or that this binary does not support.
    #[error(
        "this requires a newer cluster version than the cluster has or this node supports: upgrade skein on all nodes; 'skein \
         cluster status' lists the nodes to upgrade"
    )]
    Version,
    /// The state has reached its size limit.
    #[error(
        "the cluster's objects have reached the storage limit of 1.5 GiB: delete some before creating more. Updates and \
         deletions still work"
    )]
    Full,
}

impl Command {
    /// The cluster version that introduced this command. A replica that does not support that version stops
    /// when it finds the command in the log.
    pub fn required_version(&self) -> Version {
        match self {
            Command::SetVersion { .. } => Version(2),
            Command::Epoch { .. }
            | Command::OpenSession { .. }
            | Command::CloseSession { .. }
            | Command::Transact { .. }
            | Command::Compact { .. }
            | Command::Expire { .. } => Version(1),
        }
    }

    /// Whether this command is allowed at the `current` cluster version. `SetVersion` precedes the version
    /// that it sets, so it only has to be supported by this binary.
    pub(crate) fn is_allowed_at(&self, current: Version, supported: &Supported) -> bool {
        match self {
            Command::SetVersion { version, .. } => supported.contains(*version),
            command => command.required_version() <= current,
        }
    }

    /// Whether the command fits within the limit of `limit` bytes for all objects. A command that does not
    /// increase their size always fits. At the limit no key can be added, but existing keys may grow by
    /// another twelfth of it, because deleting an object takes a few updates. A leader's decisions get a
    /// further twelfth, so that it can mark a node dead and replace its pods.
    pub(crate) fn fits_state_limit(&self, objects: &Objects, limit: u64) -> bool {
        let Command::Transact { epoch, transaction, .. } = self else { return true };
        let used_bytes = objects.bytes();

        let weigh = |key: &Key| objects.get(&key.0).map_or(0, |entry| weight(entry.key(), entry.value()));
        let mut added_bytes = 0;
        let mut removed_bytes = 0;
        let mut adds_key = false;
        for op in &transaction.ops {
            let old_weight = weigh(op.key());
            removed_bytes += old_weight;

            if let Op::Put { key, value } | Op::PutFor { key, value, .. } = op {
                added_bytes += weight(&key.0, &value.0);
                adds_key |= old_weight == 0;
            }
        }

        let reserve = match (epoch, adds_key) {
            (Some(_), _) => limit / 6,
            (None, false) => limit / 12,
            (None, true) => 0,
        };

        used_bytes < limit + reserve || added_bytes <= removed_bytes
    }

    /// Whether keys, values and counts are within the limits. The encoded length is checked separately.
    pub fn within_limits(&self) -> bool {
        match self {
            Command::Transact { transaction, .. } => transaction.within_limits(),
            _ => true,
        }
    }
}

impl Transaction {
    /// The total size of its keys and values, in bytes.
    pub fn weight(&self) -> usize {
        let compares = self.compares.iter().map(|compare| compare.key.0.len());
        compares.chain(self.ops.iter().map(Op::weight)).sum()
    }

    fn within_limits(&self) -> bool {
        let key_fits = |key: &Key| (1..=limits::KEY_BYTES).contains(&key.0.len());
        self.compares.len() + self.ops.len() <= limits::TRANSACTION_PARTS
            && self.compares.iter().all(|compare| key_fits(&compare.key))
            && self.ops.iter().all(|op| key_fits(op.key()) && op.value_fits())
    }
}

impl Op {
    fn weight(&self) -> usize {
        let value = match self {
            Op::Put { value, .. } | Op::PutFor { value, .. } => value.0.len(),
            Op::Delete { .. } => 0,
        };
        self.key().0.len() + value
    }

    fn value_fits(&self) -> bool {
        match self {
            Op::Put { value, .. } | Op::PutFor { value, .. } => value.0.len() <= limits::VALUE_BYTES,
            Op::Delete { .. } => true,
        }
    }
}
