//! Encrypted datagrams between members that need no connection (docs/formats/mesh-packets.md).
//!
//! Gossip reaches every node in turn, so it would keep a connection open between each pair. The keys come from
//! the two members' sealing keys on the member list. This module does no I/O.

use std::collections::HashMap;

use raft_store::NodeId;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use zeroize::Zeroizing;

use crate::identity::roster::Member;

/// The start of every packet. In QUIC it would be a connection ID that the mesh never issues.
pub const PACKET_MARKER: [u8; 2] = [0, 0];
const SALT: &[u8] = b"skein packet 1";

/// Computes the secret that this node shares with a member. `None` if the member has no valid sealing key.
pub type Agreement = Box<dyn Fn(&Member) -> Option<Zeroizing<[u8; 32]>> + Send + Sync>;

/// The numbers of the latest packets received: the highest, and a bit for it and each of the 63 before it.
#[derive(Default)]
struct ReplayWindow {
    highest: u64,
    seen: u64,
}

impl ReplayWindow {
    /// Records a number. False if it was seen before, or is too old to tell.
    fn admit(&mut self, number: u64) -> bool {
        let shift = |by: u64| u32::try_from(by).unwrap_or(u32::MAX);
        if number > self.highest {
            self.seen = self.seen.checked_shl(shift(number - self.highest)).unwrap_or(0);
            self.highest = number;
        }

        let bit = 1u64.checked_shl(shift(self.highest - number)).unwrap_or(0);
        let is_new = bit & !self.seen != 0;
        self.seen |= bit;

        is_new
    }
}

struct Peer {
    /// The member's sealing key, from which the other two were derived.
    seal_key: String,
    sending_key: LessSafeKey,
    receiving_key: LessSafeKey,
    replay_window: ReplayWindow,
    last_sent_number: u64,
    is_heard: bool,
}

/// This node's keys and counters for each member.
pub struct Packets {
    me: NodeId,
    agreement: Agreement,
    first_number: u64,
    peers: HashMap<NodeId, Peer>,
}

/// The member that a packet claims to come from.
pub fn sender(packet: &[u8]) -> Option<NodeId> {
    Some(NodeId(u64::from_be_bytes(*packet.strip_prefix(&PACKET_MARKER)?.first_chunk()?)))
}

impl Packets {
    /// `first_number` should exceed the numbers that this node used before it restarted.
    pub fn new(me: NodeId, agreement: Agreement, first_number: u64) -> Packets {
        Packets { me, agreement, first_number, peers: HashMap::new() }
    }

    fn peer_or_insert(&mut self, member: &Member) -> Option<&mut Peer> {
        let id = member.node_id();
        if self.peers.get(&id).is_none_or(|peer| peer.seal_key != member.seal_key) {
            let secret = Salt::new(HKDF_SHA256, SALT).extract(&*(self.agreement)(member)?);
            let key = |from: NodeId, to: NodeId| {
                let info = [&from.0.to_be_bytes()[..], &to.0.to_be_bytes()[..]];
                Some(LessSafeKey::new(UnboundKey::from(secret.expand(&info, &CHACHA20_POLY1305).ok()?)))
            };

            let peer = Peer {
                seal_key: member.seal_key.clone(),
                sending_key: key(self.me, id)?,
                receiving_key: key(id, self.me)?,
                replay_window: ReplayWindow::default(),
                last_sent_number: self.first_number,
                is_heard: false,
            };

            self.peers.insert(id, peer);
        }

        self.peers.get_mut(&id)
    }

    /// Encrypts a message. The nonce must be random, because keys outlive the process and disks can be cloned.
    pub fn seal(&mut self, to: &Member, nonce: [u8; NONCE_LEN], message: &[u8]) -> Option<Vec<u8>> {
        let me = self.me;
        let peer = self.peer_or_insert(to)?;
        peer.last_sent_number += 1;

        let mut body = [&peer.last_sent_number.to_be_bytes(), message].concat();
        let unique = Nonce::assume_unique_for_key(nonce);
        peer.sending_key.seal_in_place_append_tag(unique, Aad::empty(), &mut body).ok()?;

        Some([&PACKET_MARKER[..], &me.0.to_be_bytes(), &nonce, &body].concat())
    }

    /// Decrypts a packet of this member. `None` if it is forged, damaged or a duplicate.
    pub fn open(&mut self, from: &Member, packet: &[u8]) -> Option<Vec<u8>> {
        // Skips the marker and the sender's ID.
        let (nonce, body) = packet.get(PACKET_MARKER.len() + size_of::<u64>()..)?.split_first_chunk()?;
        let peer = self.peer_or_insert(from)?;
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plaintext = peer.receiving_key.open_in_place(nonce, Aad::empty(), &mut body).ok()?;
        let (number, message) = plaintext.split_first_chunk()?;
        peer.is_heard = true;

        peer.replay_window.admit(u64::from_be_bytes(*number)).then(|| message.to_vec())
    }

    /// Whether this member has sent a valid packet, which proves that it can also read this node's.
    pub fn is_heard(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_heard)
    }

    /// Accepts lower numbers again, from a member that may have restarted with an earlier clock.
    pub fn reset_replay_window(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.replay_window = ReplayWindow::default();
        }
    }

    pub fn retain(&mut self, is_listed: impl Fn(NodeId) -> bool) {
        self.peers.retain(|id, _| is_listed(*id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

    fn node(id: u8, first_number: u64) -> (Member, Packets) {
        let record = serde_json::json!({
            "name": "", "id": id, "key": "", "address": "192.0.2.1:7443", "api_port": 0, "block": 0,
            "seal_key": id.to_string(),
        });
        let agreement = move |member: &Member| {
            let public = x25519([member.seal_key.parse().ok()?; 32], X25519_BASEPOINT_BYTES);
            Some(x25519([id; 32], public).into())
        };
        let packets = Packets::new(NodeId(id.into()), Box::new(agreement), first_number);

        (serde_json::from_value(record).unwrap(), packets)
    }

    #[test]
    fn packet_opens_once_unchanged_for_its_recipient() {
        let (a, mut at_a) = node(1, 0);
        let (b, mut at_b) = node(2, 0);
        let (c, mut at_c) = node(3, 0);
        let packet = at_a.seal(&b, [1; NONCE_LEN], b"message").unwrap();
        assert_eq!(sender(&packet), Some(a.node_id()));
        assert_eq!(at_c.open(&a, &packet), None);
        assert_eq!(at_b.open(&c, &packet), None);
        assert_eq!(at_a.open(&b, &packet), None, "reflected");

        for index in 0..packet.len() {
            let mut damaged = packet.clone();
            damaged[index] ^= 1;
            assert!(sender(&damaged) != Some(a.node_id()) || at_b.open(&a, &damaged).is_none());
            assert_eq!(at_b.open(&a, &packet[..index]), None);
        }

        assert!(!at_b.is_heard(a.node_id()));
        assert_eq!(at_b.open(&a, &packet).unwrap(), b"message");
        assert!(at_b.is_heard(a.node_id()));
        assert_eq!(at_b.open(&a, &packet), None);
        assert_eq!(at_a.seal(&Member { seal_key: String::new(), ..c }, [1; NONCE_LEN], b""), None);
    }

    #[test]
    fn reconnect_resets_the_replay_window() {
        let (a, mut before) = node(1, 9_000);
        let (_, mut after) = node(1, 5);
        let (b, mut at_b) = node(2, 0);
        assert!(at_b.open(&a, &before.seal(&b, [1; NONCE_LEN], b"").unwrap()).is_some());
        assert!(at_b.open(&a, &after.seal(&b, [2; NONCE_LEN], b"").unwrap()).is_none());

        at_b.reset_replay_window(a.node_id());
        assert!(at_b.open(&a, &after.seal(&b, [3; NONCE_LEN], b"").unwrap()).is_some());
    }

    #[test]
    fn reordered_packets_are_admitted_within_the_window() {
        let mut window = ReplayWindow::default();
        let admitted =
            [100, 98, 98, 100, 37, 36, 101, 98, 99, u64::MAX, 101].map(|number| window.admit(number));
        assert_eq!(admitted, [true, true, false, false, true, false, true, false, true, true, false]);
    }
}
