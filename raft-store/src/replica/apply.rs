//! Applies committed entries. The entry's type is checked before its length, because an empty membership
//! entry ends a joint configuration. No entry is skipped: each one advances the applied index, the membership
//! and the hash.

use prost::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeV2, Entry, EntryType};

use super::Replica;
use crate::codec::{self, CodecError};
use crate::command::Command;
use crate::disk::Disk;
use crate::effect::{Effect, Fatal};
use crate::ids::Epoch;
use crate::members::Members;
use crate::version::Version;

/// What a committed entry asks for.
pub(super) enum Content {
    /// A new leader's first entry.
    Empty,
    Command(Command),
    Members(ConfChangeV2),
}

impl Content {
    /// Fails if the entry needs a binary that supports a cluster version above `newest`.
    pub(super) fn decode(entry: &Entry, newest: Version) -> Result<Content, Fatal> {
        let index = entry.index;
        let data = entry.data.as_slice();

        let change = match EntryType::from_i32(entry.entry_type) {
            Some(EntryType::EntryConfChange) => ConfChange::decode(data).map(as_v2),
            Some(EntryType::EntryConfChangeV2) => ConfChangeV2::decode(data),
            Some(EntryType::EntryNormal) if data.is_empty() => return Ok(Content::Empty),
            Some(EntryType::EntryNormal) => return decode_command(entry, newest).map(Content::Command),
            None => return Err(Fatal::Consensus(format!("entry {index} has an unknown type"))),
        };

        change.map(Content::Members).map_err(|error| Fatal::Consensus(format!("entry {index}: {error}")))
    }
}

fn decode_command(entry: &Entry, newest: Version) -> Result<Command, Fatal> {
    let index = entry.index;
    let command =
        codec::decode_command_for(&entry.data, newest).map_err(|source| Fatal::Command { index, source })?;

    match command {
        Command::SetVersion { version: needed, .. } if needed > newest => {
            Err(Fatal::Command { index, source: CodecError::ClusterVersion { needed, newest } })
        }
        command => Ok(command),
    }
}

impl<D: Disk> Replica<D> {
    /// Applies the committed entries, as far as they may be.
    pub(super) fn apply_committed(&mut self) -> Result<(), Fatal> {
        let first_blocked = self.unapplied.iter().position(|entry| self.awaits_stored_commit(entry));
        let count = first_blocked.unwrap_or(self.unapplied.len());
        if count == 0 {
            return Ok(());
        }

        let blocked_entries = self.unapplied.split_off(count);
        let entries = std::mem::replace(&mut self.unapplied, blocked_entries);

        // Drop our own view first, so that the state is copied on write only if another view still shares it.
        self.node.mut_store().release_state();
        let result = entries.iter().try_for_each(|entry| self.apply_one(entry));
        self.share_state();

        self.node.advance_apply_to(self.state.applied_index);
        result
    }

    /// Whether the entry is a membership change that the commit index on disk does not cover. raft-rs computes
    /// quorums from the *applied* membership, so a power loss must not revert a replica to an older one.
    pub(super) fn awaits_stored_commit(&self, entry: &Entry) -> bool {
        entry.entry_type != EntryType::EntryNormal as i32 && entry.index > self.log.hard_state().commit
    }

    fn share_state(&mut self) {
        let state = self.state.clone();
        self.node.mut_store().set_state(state);
    }

    fn apply_one(&mut self, entry: &Entry) -> Result<(), Fatal> {
        if planted!(EmptyMembersSkipped) && entry.data.is_empty() {
            self.state.mark_applied(entry.index, entry.term, &entry.data);
            return Ok(());
        }

        self.apply_by_type(entry)?;
        self.marks.record(self.state.applied_index, self.state.hash);
        self.compare_with_feeder();

        Ok(())
    }

    fn apply_by_type(&mut self, entry: &Entry) -> Result<(), Fatal> {
        match Content::decode(entry, self.config.supported.newest)? {
            Content::Empty => {
                self.state.mark_applied(entry.index, entry.term, &entry.data);
                self.fail_superseded_change(entry.index, entry.term);
            }
            Content::Command(command) => self.apply_command(entry, command),
            Content::Members(change) => self.apply_members(entry, &change),
        }

        Ok(())
    }

    fn apply_command(&mut self, entry: &Entry, command: Command) {
        let index = entry.index;
        let term = entry.term;

        let begins_epoch =
            matches!(command, Command::Epoch { term: epoch_term } if epoch_term == self.node.raft.term);
        let outcome = self.state.apply(index, term, command, &entry.data);

        if begins_epoch {
            // A new leader drops read requests until it has committed an entry.
            self.reads.leader_changed();
        }

        if begins_epoch && self.is_established() {
            self.effects.push(Effect::EpochBegan { epoch: Epoch(term) });
        }
        if let Some(id) = self.proposals.take_applied(index, term) {
            self.effects.push(Effect::Answer { id, outcome });
        }
    }

    fn apply_members(&mut self, entry: &Entry, change: &ConfChangeV2) {
        // Raft may immediately request a snapshot for a lagging peer.
        self.share_state();

        match self.node.apply_conf_change(change) {
            Ok(conf) => self.state.set_members(Members::from_raft(&conf)),
            // The change is invalid for the current membership. Every replica ignores it in the same way.
            Err(error) => tracing::warn!(index = entry.index, %error, "Raft rejected a membership entry"),
        }

        self.node.mut_store().release_state();
        self.state.mark_applied(entry.index, entry.term, &entry.data);
        self.on_members_applied(entry.index, entry.term);
    }
}

/// Converts the older form of a membership entry, which we never produce but Raft allows.
fn as_v2(change: ConfChange) -> ConfChangeV2 {
    let single = ConfChangeSingle { change_type: change.change_type, node_id: change.node_id };
    ConfChangeV2 { changes: vec![single], context: change.context, ..ConfChangeV2::default() }
}
