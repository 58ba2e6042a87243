//! The replicated state: objects, watch history, sessions, epoch, membership, and a running hash that is
//! equal on all replicas at the same applied index.
//!
//! Cloning is cheap; a `View` is such a clone. The state changes only by applying log entries (`apply`) or
//! installing a snapshot.

pub(crate) mod apply;
pub(crate) mod content;
mod entry;
pub(crate) mod history;
pub(crate) mod objects;
pub(crate) mod sessions;
mod sys;

use std::sync::Arc;

use imbl::OrdMap;

use crate::checksum;
use crate::command::Key;
use crate::ids::{Epoch, NodeId, Revision, SessionId};
use crate::members::Members;
use crate::version::{Supported, Version};
use content::ContentChecksum;
pub use entry::{Change, Entry};
use history::History;
use objects::Objects;
use sessions::Session;

/// The whole replicated state at one applied entry.
#[derive(Clone, Default)]
pub(crate) struct State {
    pub(crate) objects: Objects,
    pub(crate) history: History,
    pub(crate) sessions: OrdMap<SessionId, Session>,
    /// The keys that expire, with their TTLs in seconds.
    pub(crate) ttls: OrdMap<Key, u32>,
    pub(crate) members: Arc<Members>,
    /// The cluster version, which determines the features that may be used.
    pub(crate) version: Version,
    /// The checksum of `objects`.
    pub(crate) content_checksum: ContentChecksum,
    pub(crate) revision: Revision,
    pub(crate) epoch: Epoch,
    pub(crate) applied_index: u64,
    pub(crate) applied_term: u64,
    pub(crate) hash: checksum::Checksum,
}

impl State {
    /// The state every cluster begins with: one voter, as if by an entry at index 1 of term 1. Joining replicas get
    /// it by snapshot, because no log ever holds entry 1.
    pub(crate) fn first(id: NodeId) -> State {
        let members = Arc::new(Members::only(id));
        let version = Supported::OURS.newest;
        State { members, version, applied_index: 1, applied_term: 1, ..State::default() }
    }

    /// The approximate size of the state in a snapshot.
    pub(crate) fn bytes(&self) -> u64 {
        self.objects.bytes() + self.history.bytes() + self.sessions.len() as u64 * sessions::RECORD_BYTES
    }

    /// The entry for a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.objects.get(key)
    }

    /// Records the members that result from a membership entry.
    pub(crate) fn set_members(&mut self, members: Members) {
        self.members = Arc::new(members);
    }

    /// Marks an entry as applied, and adds it and the resulting state to the running hash.
    pub(crate) fn mark_applied(&mut self, index: u64, term: u64, data: &[u8]) {
        self.applied_index = index;
        self.applied_term = term;

        let numbers = [
            index,
            term,
            self.revision.0,
            self.history.floor().0,
            self.history.len() as u64,
            self.epoch.0,
            self.objects.len() as u64,
            self.sessions.len() as u64,
            self.ttls.len() as u64,
            data.len() as u64,
        ];

        let members = self.members.voters.iter().chain(&self.members.learners).map(|id| id.0);
        let mut fields = Vec::with_capacity(256);
        fields.extend_from_slice(&self.hash);
        for number in numbers.into_iter().chain(members) {
            fields.extend_from_slice(&number.to_le_bytes());
        }

        fields.extend_from_slice(&self.version.0.to_le_bytes());
        fields.extend_from_slice(&self.content_checksum.to_bytes());
        self.hash = checksum::compute(fields, data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_hash_is_stable() {
        let mut state = State { version: Version(3), ..State::first(NodeId(1)) };
        state.mark_applied(2, 2, b"data");
        assert_eq!(state.hash[..4], [15, 113, 82, 174]);
    }
}
