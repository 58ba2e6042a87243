//! Applies a feed's batch to a state without Raft. The result must equal that of `replica::apply`, which the
//! feeder's state hash confirms.

use raft::RawNode;
use raft::eraftpb::{ConfChangeV2, Entry};
use raft::storage::MemStorage;

use crate::config::Config;
use crate::effect::Fatal;
use crate::feed::Batch;
use crate::members::Members;
use crate::raft_log_drain;
use crate::replica::apply::Content;
use crate::replica::open;
use crate::state::State;

/// What a batch means for a state.
pub(super) enum Continuation {
    /// The state after the batch.
    Advanced(Box<State>),
    /// The batch has no new entry.
    Known,
    /// Entries between the state and the batch are missing.
    Gap,
    /// The feeder's state differs at this index.
    Diverged(u64),
    /// This binary cannot apply one of the entries.
    Unsupported(Fatal),
}

/// Applies the entries of a valid batch that follow `state`: all of them, or none.
pub(super) fn continue_with(state: &State, batch: &Batch, config: &Config) -> Continuation {
    let (anchor_index, anchor_term) = batch.after;
    if batch.is_status_only() {
        return Continuation::Known;
    }
    if anchor_index > state.applied_index {
        return Continuation::Gap;
    }
    if batch.end() <= state.applied_index {
        return Continuation::Known;
    }

    let (known_entries, new_entries) = batch.entries.split_at((state.applied_index - anchor_index) as usize);
    if known_entries.last().map_or(anchor_term, |entry| entry.term) != state.applied_term {
        return Continuation::Diverged(state.applied_index);
    }

    let mut state = state.clone();
    for entry in new_entries {
        let entry = entry.clone().into_entry(state.applied_index + 1);
        if let Err(error) = apply_entry(&mut state, &entry, config) {
            return Continuation::Unsupported(error);
        }
    }

    if batch.hash.is_some_and(|hash| hash != state.hash) {
        return Continuation::Diverged(state.applied_index);
    }
    Continuation::Advanced(Box::new(state))
}

fn apply_entry(state: &mut State, entry: &Entry, config: &Config) -> Result<(), Fatal> {
    match Content::decode(entry, config.supported.newest)? {
        Content::Empty => state.mark_applied(entry.index, entry.term, &entry.data),
        Content::Command(command) => {
            state.apply(entry.index, entry.term, command, &entry.data);
        }
        Content::Members(change) => {
            if let Some(members) = changed_members(&state.members, &change, config)? {
                state.set_members(members);
            }
            state.mark_applied(entry.index, entry.term, &entry.data);
        }
    }

    Ok(())
}

/// The members after a change, or `None` if every replica ignores it as invalid. raft-rs computes them only in
/// a node, so this creates one that never runs.
fn changed_members(
    members: &Members,
    change: &ConfChangeV2,
    config: &Config,
) -> Result<Option<Members>, Fatal> {
    let storage = MemStorage::new_with_conf_state(members.to_raft());
    let mut node = RawNode::new(&open::raft_config(config, 0), storage, &raft_log_drain::logger())
        .map_err(|error| Fatal::Consensus(error.to_string()))?;

    Ok(node.apply_conf_change(change).ok().map(|conf| Members::from_raft(&conf)))
}
