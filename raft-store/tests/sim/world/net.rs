//! The simulated network, which drops, duplicates, delays and corrupts messages. It inspects them only to
//! check properties C4 and C5.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;

/// Only one in this many acknowledgements is checked when it is sent, because each check opens a store.
const ACK_SAMPLE_RATE: u64 = 200;

impl World {
    pub fn reaches(&self, from: u64, to: u64) -> bool {
        !self.cut_links.contains(&(from, to))
    }

    /// The faults that apply between two nodes, or to one node given twice. Healed nodes have none.
    pub(super) fn faults_of(&self, ids: [u64; 2]) -> Faults {
        let are_healed = ids.iter().all(|id| self.core.contains(id));
        if are_healed { NO_FAULTS } else { self.faults }
    }

    pub(super) fn random_delay(&mut self, faults: &Faults) -> u64 {
        if faults.long_delay > 0.0 && self.rng.random_bool(faults.long_delay) {
            self.count("message: delayed for up to 5 s");
            return self.rng.random_range(1..=5_000);
        }
        self.rng.random_range(1..=faults.max_delay_ms.max(1))
    }

    pub(super) fn send(&mut self, from: u64, to: u64, bytes: Vec<u8>, bulk: bool) {
        self.snapshots_sent += u64::from(bulk);
        if let Some(message) = self.decode_for_checks(&bytes) {
            self.appends += u64::from(message.msg_type == MessageType::MsgAppend as i32);
            self.check_message(from, to, &message, hash(&bytes).is_multiple_of(ACK_SAMPLE_RATE));
        }

        let faults = self.faults_of([from, to]);
        let is_feed = bytes[0] == FEED_VERSION;
        if is_feed {
            // The variant number follows the 8 bytes of the stream ID.
            let kind = FEED_KINDS.get(bytes[ENVELOPE_BYTES + 8] as usize).unwrap_or(&"?");
            *self.feed_messages.entry(kind).or_default() += 1;
        }

        if let Some(reason) = self.loss_reason(&faults, from, to, is_feed, bulk) {
            self.count(reason);
            let peer = NodeId(to);
            let report =
                if bulk { Input::SnapshotSent { peer, ok: false } } else { Input::Unreachable { peer } };
            let now = self.clock(from);
            if (bulk || self.rng.random_bool(0.1))
                && let Some(replica) = &mut self.nodes.get_mut(&from).unwrap().replica
            {
                replica.handle(now, report);
            }

            return;
        }

        self.inject_bad_copies(&faults, from, to, &bytes, bulk);
        if bulk {
            return self.send_bulk(&faults, from, to, bytes);
        }

        if self.rng.random_bool(faults.duplicate) {
            self.count("message: duplicated");
            let time = self.now + self.random_delay(&faults) * 3;
            self.schedule(time, Event::Deliver { from, to, bytes: bytes.clone(), bulk });
        }

        let time = self.now + self.random_delay(&faults);
        self.schedule(time, Event::Deliver { from, to, bytes, bulk });
    }

    fn loss_reason(
        &mut self,
        faults: &Faults,
        from: u64,
        to: u64,
        is_feed: bool,
        bulk: bool,
    ) -> Option<&'static str> {
        if self.nodes.get(&to).is_none() {
            Some("message: to nobody")
        } else if is_feed && self.muted.contains(&from) {
            Some("message: a feed's, lost")
        } else if !self.reaches(from, to) && self.reaches(to, from) {
            Some("message: lost where only the other way is open")
        } else if !self.reaches(from, to) {
            Some("message: lost where both ways are cut")
        } else if !bulk && self.rng.random_bool(faults.loss) {
            Some("message: lost by chance")
        } else {
            None
        }
    }

    /// A snapshot has its own connection, and arrives either whole or not at all. Its sender may miss the
    /// confirmation and send it again.
    fn send_bulk(&mut self, faults: &Faults, from: u64, to: u64, bytes: Vec<u8>) {
        let time = self.now + self.random_delay(faults);
        let peer = to;
        let breaks = faults.snapshot_failure > 0.0 && self.rng.random_bool(faults.snapshot_failure);
        let fate = if breaks { self.rng.random_range(0..3) } else { 3 };
        match fate {
            0 => {
                self.count("snapshot lost");
                self.schedule(time, Event::SnapshotReport { peer, to: from, ok: false });
            }
            1 => {
                self.count("snapshot delivered but reported lost");
                self.schedule(time, Event::Deliver { from, to, bytes, bulk: false });
                let reported_at = time + self.random_delay(faults);
                self.schedule(reported_at, Event::SnapshotReport { peer, to: from, ok: false });
            }
            2 => {
                self.count("snapshot duplicated");
                let duplicate_at = time + self.random_delay(faults) * 3;
                self.schedule(duplicate_at, Event::Deliver { from, to, bytes: bytes.clone(), bulk: false });
                self.schedule(time, Event::Deliver { from, to, bytes, bulk: true });
            }
            _ => self.schedule(time, Event::Deliver { from, to, bytes, bulk: true }),
        }
    }

    /// Decodes a Raft message for checking. Long messages and feed messages are skipped.
    fn decode_for_checks(&self, bytes: &[u8]) -> Option<Message> {
        let is_skipped = self.skips_checks || bytes.len() > 200 || bytes[0] == FEED_VERSION;
        if is_skipped { None } else { Message::decode(&bytes[ENVELOPE_BYTES..]).ok() }
    }

    /// C5: checks that messages sent before the sync acknowledge nothing that is not already durable.
    pub(super) fn check_early_messages(&self, from: u64, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Send { bytes, .. } = effect
                && let Some(message) = self.decode_for_checks(bytes)
            {
                self.assert_message_is_durable(from, &message, true);
            }
        }
    }

    /// C4: a node sends only one vote per term. C5: the vote is durable when it is sent, as are acknowledged entries.
    fn check_message(&mut self, from: u64, to: u64, message: &Message, checks_acks: bool) {
        if message.msg_type == MessageType::MsgRequestVoteResponse as i32 && !message.reject {
            self.checks.check_vote(NodeId(from), message.term, NodeId(to));
        }
        self.assert_message_is_durable(from, message, checks_acks);
    }

    /// Sends a corrupted or forged copy in addition to the real message.
    fn inject_bad_copies(&mut self, faults: &Faults, from: u64, to: u64, bytes: &[u8], bulk: bool) {
        if faults.corruption > 0.0 && !bulk && self.rng.random_bool(faults.corruption) {
            let mut altered = bytes.to_vec();
            let at = self.rng.random_range(0..altered.len());

            // Corrupt the envelope or replace the whole body. A message that is still valid would be a
            // Byzantine fault, which Raft does not tolerate.
            if self.rng.random_bool(0.5) {
                altered[at % ENVELOPE_BYTES] ^= 1 << self.rng.random_range(0..8);
            } else {
                altered.truncate(ENVELOPE_BYTES);
                altered.extend((0..at).map(|_| self.rng.random::<u8>() | 0x80));
            }

            self.count("message altered");
            self.schedule(self.now + 1, Event::Deliver { from, to, bytes: altered, bulk: false });
        }

        if faults.forge > 0.0 && self.rng.random_bool(faults.forge) {
            let term = self.status(to).map_or(1, |status| status.term);
            let forged = crate::faults::forged_proposal(&bytes[..ENVELOPE_BYTES], from, to, term);
            self.count("proposal forged");
            self.schedule(self.now + 1, Event::Deliver { from, to, bytes: forged, bulk: false });
        }
    }
}
