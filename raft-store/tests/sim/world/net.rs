//! The simulated network, which drops, duplicates, delays and corrupts messages. It inspects them only to
//! check properties C4 and C5.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;

/// Only one in this many acknowledgements is checked when it is sent, because each check opens a store.
const ACKS_LOOKED_AT: u64 = 200;

impl World {
    pub fn reaches(&self, from: u64, to: u64) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// The faults that apply between two nodes, or to one node given twice. Healed nodes have none.
    pub(super) fn faults_of(&self, ids: [u64; 2]) -> Faults {
        let healed = ids.iter().all(|id| self.core.contains(id));
        if healed { CALM } else { self.faults }
    }

    pub(super) fn delay(&mut self, faults: &Faults) -> u64 {
        if faults.clog > 0.0 && self.rng.random_bool(faults.clog) {
            self.count("message: delayed for up to 5 s");
            return self.rng.random_range(1..=5_000);
        }
        self.rng.random_range(1..=faults.max_delay_ms.max(1))
    }

    pub(super) fn send(&mut self, from: u64, to: u64, bytes: Vec<u8>, bulk: bool) {
        self.bulk_sent += u64::from(bulk);
        if let Some(message) = self.said(&bytes) {
            self.appends += u64::from(message.msg_type == MessageType::MsgAppend as i32);
            self.look_at_promises(from, to, &message, hash(&bytes).is_multiple_of(ACKS_LOOKED_AT));
        }

        let faults = self.faults_of([from, to]);
        let is_feed = bytes[0] == FEED;
        if is_feed {
            let kind = FEED_KINDS.get(bytes[ENVELOPE + 8] as usize).unwrap_or(&"?");
            *self.fed.entry(kind).or_default() += 1;
        }

        if let Some(reason) = self.is_lost(&faults, from, to, is_feed, bulk) {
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

        self.spoil(&faults, from, to, &bytes, bulk);
        if bulk {
            return self.send_bulk(&faults, from, to, bytes);
        }

        if self.rng.random_bool(faults.duplicate) {
            self.count("message: duplicated");
            let time = self.now + self.delay(&faults) * 3;
            self.at(time, Event::Deliver { from, to, bytes: bytes.clone(), bulk });
        }

        let time = self.now + self.delay(&faults);
        self.at(time, Event::Deliver { from, to, bytes, bulk });
    }

    fn is_lost(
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
        let time = self.now + self.delay(faults);
        let peer = to;
        let breaks = faults.broken > 0.0 && self.rng.random_bool(faults.broken);
        let fate = if breaks { self.rng.random_range(0..3) } else { 3 };
        match fate {
            0 => {
                self.count("snapshot lost");
                self.at(time, Event::Reported { peer, to: from, ok: false });
            }
            1 => {
                self.count("snapshot delivered but reported lost");
                self.at(time, Event::Deliver { from, to, bytes, bulk: false });
                let reported_at = time + self.delay(faults);
                self.at(reported_at, Event::Reported { peer, to: from, ok: false });
            }
            2 => {
                self.count("snapshot duplicated");
                let duplicate_at = time + self.delay(faults) * 3;
                self.at(duplicate_at, Event::Deliver { from, to, bytes: bytes.clone(), bulk: false });
                self.at(time, Event::Deliver { from, to, bytes, bulk: true });
            }
            _ => self.at(time, Event::Deliver { from, to, bytes, bulk: true }),
        }
    }

    /// Decodes a Raft message for checking. Long messages and feed messages are skipped.
    fn said(&self, bytes: &[u8]) -> Option<Message> {
        let skipped = self.blind || bytes.len() > 200 || bytes[0] == FEED;
        if skipped { None } else { Message::decode(&bytes[ENVELOPE..]).ok() }
    }

    /// C5: checks that messages sent before the sync acknowledge nothing that is not already durable.
    pub(super) fn leaves_early(&self, from: u64, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Send { bytes, .. } = effect
                && let Some(message) = self.said(bytes)
            {
                self.promises(from, &message, true);
            }
        }
    }

    /// C4: a node sends only one vote per term. C5: the vote is durable when it is sent, as are acknowledged entries.
    fn look_at_promises(&mut self, from: u64, to: u64, message: &Message, checks_acks: bool) {
        if message.msg_type == MessageType::MsgRequestVoteResponse as i32 && !message.reject {
            self.checks.voted(NodeId(from), message.term, NodeId(to));
        }
        self.promises(from, message, checks_acks);
    }

    /// Sends a corrupted or forged copy in addition to the real message.
    fn spoil(&mut self, faults: &Faults, from: u64, to: u64, bytes: &[u8], bulk: bool) {
        if faults.garble > 0.0 && !bulk && self.rng.random_bool(faults.garble) {
            let mut altered = bytes.to_vec();
            let at = self.rng.random_range(0..altered.len());

            // Corrupt the envelope or replace the whole body. A message that is still valid would be a
            // Byzantine fault, which Raft does not tolerate.
            if self.rng.random_bool(0.5) {
                altered[at % ENVELOPE] ^= 1 << self.rng.random_range(0..8);
            } else {
                altered.truncate(ENVELOPE);
                altered.extend((0..at).map(|_| self.rng.random::<u8>() | 0x80));
            }

            self.count("message altered");
            self.at(self.now + 1, Event::Deliver { from, to, bytes: altered, bulk: false });
        }

        if faults.forge > 0.0 && self.rng.random_bool(faults.forge) {
            let term = self.status(to).map_or(1, |status| status.term);
            let forged = crate::harm::forged_proposal(&bytes[..ENVELOPE], from, to, term);
            self.count("proposal forged");
            self.at(self.now + 1, Event::Deliver { from, to, bytes: forged, bulk: false });
        }
    }
}
