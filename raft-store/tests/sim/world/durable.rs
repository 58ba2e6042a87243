//! Checks properties C3 and C5 whenever an acknowledgement or response is sent: it must hold even if all
//! nodes lost power at that moment. The check opens copies of the disks after a worst-case power loss.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;

/// Only one in this many responses to proposals is checked, because each check opens every voter's store.
const OUTCOME_SAMPLE_RATE: u64 = 40;
/// An unused node ID, for the sender of queries to a disk's copy.
const PROBE_ID: u64 = u64::MAX / 2;

impl World {
    /// C5: checks that everything a node acknowledges would survive the worst power loss at this moment.
    pub(super) fn assert_message_is_durable(&self, from: u64, message: &Message, checks_acks: bool) {
        match MessageType::from_i32(message.msg_type) {
            _ if message.reject => {}
            Some(MessageType::MsgRequestVoteResponse) => self.assert_durable(from, message.term, 0),
            Some(MessageType::MsgAppendResponse) if checks_acks => {
                self.assert_durable(from, message.term, message.index);
            }
            _ => {}
        }
    }

    fn assert_durable(&self, id: u64, term: u64, index: u64) {
        let survivor = match self.reopen_after_power_cut(id) {
            Ok(replica) => replica,
            Err(error) => {
                panic!("C5: node {id} promises term {term} and entry {index}, and its disk: {error}")
            }
        };

        let disk_term = survivor.status().term;
        let disk_index = survivor.status().last_index;
        assert!(disk_term >= term, "C5: node {id} promises term {term}, and its disk has {disk_term}");
        assert!(
            disk_index >= index,
            "C5: node {id} promises entry {index}, and its disk ends at {disk_index}"
        );

        // An outdated log tail may have the same length, so check the entry's term too.
        let status_at_index = self.status(id).filter(|status| status.last_index == index && index > 0);
        if let Some(entry_term) = status_at_index.map(|status| status.last_term) {
            let is_stored = has_entry(survivor, index, entry_term);
            assert!(
                is_stored,
                "C5: node {id} promises entry {index} of term {entry_term}, and its disk has another"
            );
        }
    }

    /// C3: checks that a write acknowledged to a client is on the disks of a majority of the voters that committed it.
    pub(super) fn assert_on_a_majority(&self, leader: u64, proposal: ProposalId, outcome: &Outcome) {
        let is_due =
            proposal.0.is_multiple_of(OUTCOME_SAMPLE_RATE) && matches!(outcome, Outcome::Applied { .. });
        if !is_due || self.skips_checks || self.expects_divergence {
            return;
        }

        let view = self.view(leader);
        // If the membership changed in the same round, it is unknown which voters committed the write.
        if self.checks.members_of(NodeId(leader)) != Some(view.members()) {
            return;
        }

        let (index, term) = view.applied();
        // A disk that has been lost since may have had the entry, so it counts.
        let stores_entry = |id: &&NodeId| {
            self.nodes.get(&id.0).is_none_or(|node| node.broken)
                || self.reopen_after_power_cut(id.0).is_ok_and(|replica| has_entry(replica, index, term))
        };

        for set in [&view.members().voters, &view.members().voters_outgoing] {
            let copies = set.iter().filter(stores_entry).count();
            assert!(
                set.is_empty() || copies * 2 > set.len(),
                "C3: {leader} answers {proposal:?}, and of {set:?} only {copies} have entry {index} of term {term} on disk"
            );
        }
    }

    fn reopen_after_power_cut(&self, id: u64) -> Result<Replica<MemDisk>, OpenError> {
        let image = self.nodes[&id].disk.image();
        image.lose_unsynced();
        Replica::open(image, self.config(id, 9_997))
    }
}

/// Whether a replica's log has this entry, tested as a leader would, with an empty append that follows it. (A
/// replica accepts that for any committed index.)
fn has_entry(mut replica: Replica<MemDisk>, index: u64, term: u64) -> bool {
    let Status { id, term: current_term, last_index, .. } = replica.status();
    if last_index < index {
        return false;
    }

    let kind = MessageType::MsgAppend as i32;
    let probe = Message {
        msg_type: kind,
        from: PROBE_ID,
        to: id.0,
        term: current_term.max(term) + 1,
        index,
        log_term: term,
        ..Message::default()
    };
    let mut bytes = [&[1], CLUSTER.0.as_slice()].concat();
    probe.encode(&mut bytes).unwrap();
    replica.handle(Millis(0), Input::Message { from: NodeId(PROBE_ID), bytes });

    let effects = replica.advance(Millis(0)).unwrap();
    effects.iter().any(|effect| match effect {
        Effect::Send { to: NodeId(PROBE_ID), bytes, .. } => {
            let response = Message::decode(&bytes[ENVELOPE_BYTES..]).unwrap();
            response.msg_type == MessageType::MsgAppendResponse as i32
                && !response.reject
                && response.index >= index
        }
        _ => false,
    })
}
