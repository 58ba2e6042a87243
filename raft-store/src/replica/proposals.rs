//! Admits proposals to the log and gives each exactly one response. A new leader's first proposal is always
//! its epoch. Other nodes reject proposals; they do not forward them.

use std::collections::BTreeMap;

use raft::eraftpb::{Entry, Message, MessageType};

use super::Replica;
use crate::codec;
use crate::command::{Command, Outcome, Refusal};
use crate::disk::Disk;
use crate::effect::Effect;
use crate::ids::ProposalId;
use crate::limits;

/// Queued and pending proposals.
#[derive(Default)]
pub(super) struct Proposals {
    /// Encoded commands that Raft has not seen yet. Internal ones have no ID.
    queue: Vec<(Option<ProposalId>, Vec<u8>)>,
    /// The term and ID of each proposal in the log, by index.
    pending: BTreeMap<u64, (u64, ProposalId)>,
    /// The last term for which this replica proposed an epoch.
    epoch_term: u64,
    /// The last log index after the replica last proposed an internal command.
    last_internal_index: u64,
}

impl Proposals {
    /// Removes and returns the proposal for an applied entry. `None` if an entry from another term replaced it.
    pub(super) fn take_applied(&mut self, index: u64, term: u64) -> Option<ProposalId> {
        match self.pending.get(&index) {
            Some((proposed_term, id)) if *proposed_term == term || planted!(ResultMatchedByIndex) => {
                let id = *id;
                self.pending.remove(&index);
                Some(id)
            }
            _ => None,
        }
    }

    /// Removes and returns all proposals from terms other than `leader_term`.
    fn take_lost(&mut self, leader_term: Option<u64>) -> Vec<ProposalId> {
        let is_lost = |_: &u64, proposal: &mut (u64, ProposalId)| {
            Some(proposal.0) != leader_term && !planted!(ResultMatchedByIndex)
        };
        self.pending.extract_if(.., is_lost).map(|(_, (_, id))| id).collect()
    }
}

impl<D: Disk> Replica<D> {
    pub(super) fn handle_proposal(&mut self, id: ProposalId, command: Command) {
        let refusal = match &command {
            _ if !self.is_leader() => Some(Outcome::NotLeader { leader: self.leader() }),
            Command::Epoch { .. } => Some(Outcome::Refused(Refusal::NotForDrivers)),
            _ if self.log.is_disk_full() => Some(Outcome::Refused(Refusal::DiskFull)),
            command if !command.is_allowed_at(self.state.version, &self.config.supported) => {
                Some(Outcome::Refused(Refusal::Version))
            }
            command if !command.within_limits() => Some(Outcome::Refused(Refusal::TooLarge)),
            command if !command.fits_state_limit(&self.state.objects, self.config.state_bytes) => {
                Some(Outcome::Refused(Refusal::Full))
            }
            _ => None,
        };

        if let Some(outcome) = refusal {
            return self.effects.push(Effect::Answer { id, outcome });
        }

        self.commit_notice.record_proposal(self.now, self.config.stream_ms);
        let data = codec::encode_command(&command);
        if data.len() <= limits::COMMAND_BYTES {
            self.proposals.queue.push((Some(id), data))
        } else {
            self.respond(Some(id), Outcome::Refused(Refusal::TooLarge))
        }
    }

    /// Proposes an internal command, which gets no response.
    pub(super) fn propose_internal(&mut self, command: &Command) {
        self.proposals.queue.push((None, codec::encode_command(command)));
    }

    /// Appends all queued proposals to the log in one Raft step.
    pub(super) fn flush_proposals(&mut self) {
        let term = self.node.raft.term;
        if self.is_leader() && self.proposals.epoch_term != term {
            self.proposals.epoch_term = term;
            self.proposals.queue.insert(0, (None, codec::encode_command(&Command::Epoch { term })));
        }

        if self.proposals.queue.is_empty() {
            return;
        }

        let queue = std::mem::take(&mut self.proposals.queue);
        if self.is_leader() {
            self.propose_within_budget(queue)
        } else {
            let outcome = Outcome::NotLeader { leader: self.leader() };
            for (id, _) in queue {
                self.respond(id, outcome.clone());
            }
        }
    }

    fn propose_within_budget(&mut self, queue: Vec<(Option<ProposalId>, Vec<u8>)>) {
        let mut used_bytes = self.node.raft.uncommitted_size() as u64;
        let mut accepted = Vec::with_capacity(queue.len());
        for (id, data) in queue {
            let size = data.len() as u64;
            // Raft accepts any size when nothing is uncommitted. Otherwise it rejects the whole message if
            // that exceeds the limit.
            if used_bytes == 0 || used_bytes + size <= limits::UNCOMMITTED_BYTES || id.is_none() {
                used_bytes += size;
                accepted.push((id, data));
            } else {
                self.respond(id, Outcome::Refused(Refusal::Busy));
            }
        }

        let (ids, entries): (Vec<_>, Vec<_>) =
            accepted.into_iter().map(|(id, data)| (id, Entry { data, ..Entry::default() })).unzip();
        let has_internal = ids.contains(&None);
        self.propose_entries(ids, entries);

        if has_internal {
            self.proposals.last_internal_index = self.node.raft.raft_log.last_index();
        }
    }

    /// Whether the last internal command is still uncommitted. Without this check, a leader that cannot
    /// commit would add another every second or minute, until a disk is full.
    pub(super) fn has_uncommitted_internal(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.committed < self.proposals.last_internal_index.min(log.last_index())
    }

    fn propose_entries(&mut self, ids: Vec<Option<ProposalId>>, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }

        let from = self.node.raft.id;
        let last_index = self.node.raft.raft_log.last_index();

        let kind = MessageType::MsgPropose as i32;
        let message = Message { msg_type: kind, from, entries, ..Message::default() };
        if self.node.raft.step(message).is_err() {
            let refusal = match self.node.raft.lead_transferee {
                Some(_) => Refusal::HandingOver,
                None => Refusal::Busy,
            };
            for id in ids {
                self.respond(id, Outcome::Refused(refusal));
            }
            return;
        }

        // The appends carry the commit index.
        self.commit_notice.sent(self.node.raft.raft_log.committed);

        let term = self.node.raft.term;
        let first_index = last_index + 1;
        let pending =
            ids.into_iter().zip(first_index..).filter_map(|(id, index)| id.map(|id| (index, (term, id))));
        self.proposals.pending.extend(pending);
    }

    /// Reports `Lost` for requests that were pending when leadership was lost.
    pub(super) fn fail_lost_requests(&mut self) {
        let leader_term = self.is_leader().then_some(self.node.raft.term);
        for id in self.proposals.take_lost(leader_term) {
            let success = Outcome::Applied { revision: self.state.revision, changed: true };
            self.respond(Some(id), if planted!(LostReportedAsApplied) { success } else { Outcome::Lost });
        }

        if let Some(id) = self.membership.take_lost(leader_term) {
            self.respond(Some(id), Outcome::Lost);
        }
    }

    pub(super) fn respond(&mut self, id: Option<ProposalId>, outcome: Outcome) {
        if let Some(id) = id {
            self.effects.push(Effect::Answer { id, outcome });
        }
    }
}
