//! Encrypted datagrams between members that need no connection (docs/formats/mesh-packets.md).
//!
//! Gossip reaches every node in turn, so it would keep a connection open between each pair. Instead, each control
//! connection exports a key that outlives it. Agents from before cluster version 6 know only the static key, which
//! comes from the two members' sealing keys. This module does no I/O.

mod cipher;

use std::collections::HashMap;

use raft_store::NodeId;
use ring::aead::NONCE_LEN;
use zeroize::Zeroizing;

use crate::identity::roster::Member;
use cipher::Cipher;

/// The start of every packet. In QUIC it would be a connection ID that the mesh never issues.
pub const PACKET_MARKER: [u8; 2] = [0, 0];
/// The label for the TLS exporter (RFC 8446, section 7.5).
pub const EXPORTER_LABEL: &[u8] = b"EXPORTER-skein-packet";
const EXPORTED_SALT: &[u8] = b"skein packet 2";
const STATIC_SALT: &[u8] = b"skein packet 1";
const KEY_ID_BYTES: usize = 8;
/// The exported keys that are kept for each member. Two members that dial each other at once disagree on the newest.
const MAX_KEYS: usize = 4;
/// The minimum time between two dials that a member's unreadable packets cause, since anyone can send those.
const DIAL_INTERVAL_MS: u64 = 1_000;

/// Computes the secret that this node shares with a member. `None` if the member has no valid sealing key.
pub type Agreement = Box<dyn Fn(&Member) -> Option<Zeroizing<[u8; 32]>> + Send + Sync>;
/// What both ends export from a connection: a key ID, and a secret.
pub type KeyMaterial = Zeroizing<[u8; KEY_ID_BYTES + 32]>;
pub type Nonce = [u8; NONCE_LEN];

struct ExportedKey {
    id: [u8; KEY_ID_BYTES],
    cipher: Cipher,
}

impl ExportedKey {
    /// Until the peer has used the key, each packet asks it to do so.
    fn seal(&mut self, me: NodeId, nonce: Nonce, message: &[u8]) -> Option<Vec<u8>> {
        let wants_confirmation = u8::from(!self.cipher.is_confirmed());
        let body = self.cipher.seal(nonce, &[&[wants_confirmation], message].concat())?;

        Some([&PACKET_MARKER[..], &me.0.to_be_bytes(), &self.id, &body].concat())
    }
}

struct StaticKey {
    /// The member's sealing key, from which it was derived.
    seal_key: String,
    cipher: Cipher,
}

#[derive(Default)]
struct Peer {
    /// Oldest first.
    exported_keys: Vec<ExportedKey>,
    static_key: Option<StaticKey>,
    next_dial_ms: u64,
}

/// The packets that carry one message.
#[derive(Default)]
pub struct Sealed {
    pub packets: Vec<Vec<u8>>,
    /// Whether the member is known to read them. If not, the message also needs a connection.
    pub is_readable: bool,
}

/// The content of a valid packet.
#[derive(Debug, PartialEq, Eq)]
pub struct Opened {
    /// Empty in a packet that only announces or confirms a key.
    pub message: Vec<u8>,
    /// The packet to send back, if the sender does not know yet that this node has the key.
    pub confirmation: Option<Vec<u8>>,
}

/// This node's keys and counters for each member.
pub struct Packets {
    me: NodeId,
    /// Present while static keys are in use.
    agreement: Option<Agreement>,
    first_static_number: u64,
    peers: HashMap<NodeId, Peer>,
}

/// The member that a packet claims to come from.
pub fn sender(packet: &[u8]) -> Option<NodeId> {
    Some(NodeId(u64::from_be_bytes(*packet.strip_prefix(&PACKET_MARKER)?.first_chunk()?)))
}

impl Packets {
    pub fn new(me: NodeId) -> Packets {
        Packets { me, agreement: None, first_static_number: 0, peers: HashMap::new() }
    }

    /// `first_number` should exceed the numbers that this node used before it restarted.
    pub fn use_static_keys(&mut self, agreement: Agreement, first_number: u64) {
        self.agreement = Some(agreement);
        self.first_static_number = first_number;
    }

    /// Neither sends nor accepts packets with a static key from now on.
    pub fn retire_static_keys(&mut self) {
        self.agreement = None;
        for peer in self.peers.values_mut() {
            peer.static_key = None;
        }
    }

    /// Adds the key of a new connection. Returns a packet that asks the member to confirm it.
    pub fn add_key(&mut self, id: NodeId, material: &KeyMaterial, nonce: Nonce) -> Option<Vec<u8>> {
        let (key_id, secret) = material.split_first_chunk()?;
        let cipher = Cipher::derive(EXPORTED_SALT, secret, self.me, id, 0)?;
        let keys = &mut self.peers.entry(id).or_default().exported_keys;

        // Connections that the member never completed must not displace the key that works.
        if keys.len() >= MAX_KEYS {
            let newest_confirmed = keys.iter().rposition(|key| key.cipher.is_confirmed());
            keys.remove(usize::from(newest_confirmed == Some(0)));
        }

        keys.push(ExportedKey { id: *key_id, cipher });
        keys.last_mut()?.seal(self.me, nonce, &[])
    }

    fn static_cipher(&mut self, member: &Member) -> Option<&mut Cipher> {
        let agreement = self.agreement.as_ref()?;
        let id = member.node_id();
        let slot = &mut self.peers.entry(id).or_default().static_key;

        if slot.as_ref().is_none_or(|key| key.seal_key != member.seal_key) {
            let secret = agreement(member)?;
            let cipher = Cipher::derive(STATIC_SALT, &*secret, self.me, id, self.first_static_number)?;
            *slot = Some(StaticKey { seal_key: member.seal_key.clone(), cipher });
        }

        slot.as_mut().map(|key| &mut key.cipher)
    }

    /// Encrypts a message with the newest key. Until the member confirms that one, it also gets the message with the
    /// key that it confirmed last.
    ///
    /// The nonce must be random, because a machine can be cloned with its keys and counters.
    pub fn seal(&mut self, to: &Member, nonce: Nonce, message: &[u8]) -> Sealed {
        let me = self.me;
        let uses_static_keys = self.agreement.is_some();
        let keys = &mut self.peers.entry(to.node_id()).or_default().exported_keys;
        let mut sealed = Sealed::default();

        if let Some(index) = keys.iter().rposition(|key| key.cipher.is_confirmed()) {
            sealed.packets.extend(keys[index].seal(me, nonce, message));
            sealed.is_readable = index + 1 == keys.len();
        }

        if sealed.is_readable {
            return sealed;
        }

        if !uses_static_keys {
            sealed.packets.extend(keys.last_mut().and_then(|key| key.seal(me, nonce, message)));
        } else if let Some(cipher) = self.static_cipher(to)
            && let Some(body) = cipher.seal(nonce, message)
        {
            // The member may be an older agent, which never confirms an exported key.
            sealed.packets.push([&PACKET_MARKER[..], &me.0.to_be_bytes(), &body].concat());
            sealed.is_readable = cipher.is_confirmed();
        }

        sealed
    }

    /// Decrypts a packet of this member. `None` if it is forged, damaged or a duplicate, or if its key is unknown.
    /// The nonce is for the confirmation.
    pub fn open(&mut self, from: &Member, packet: &[u8], nonce: Nonce) -> Option<Opened> {
        // Skips the marker and the sender's ID.
        let rest = packet.get(PACKET_MARKER.len() + size_of::<u64>()..)?;
        let (key_id, body) = rest.split_first_chunk::<KEY_ID_BYTES>()?;

        let keys = &mut self.peers.entry(from.node_id()).or_default().exported_keys;
        let Some(key) = keys.iter_mut().find(|key| key.id == *key_id) else {
            let message = self.static_cipher(from)?.open(rest)?;
            return Some(Opened { message, confirmation: None });
        };

        let plaintext = key.cipher.open(body)?;
        let (wants_confirmation, message) = plaintext.split_first()?;
        let confirmation = if *wants_confirmation == 1 { key.seal(self.me, nonce, &[]) } else { None };

        Some(Opened { message: message.to_vec(), confirmation })
    }

    /// Whether to dial a member whose packet was unreadable. It may still use a key from before this node restarted.
    pub fn should_dial(&mut self, id: NodeId, now_ms: u64) -> bool {
        let peer = self.peers.entry(id).or_default();
        if !peer.exported_keys.is_empty() || now_ms < peer.next_dial_ms {
            return false;
        }

        peer.next_dial_ms = now_ms + DIAL_INTERVAL_MS;
        true
    }

    /// Accepts lower numbers with the static key again, from a member that may have restarted with an earlier clock.
    pub fn reset_static_replay_window(&mut self, id: NodeId) {
        if let Some(key) = self.peers.get_mut(&id).and_then(|peer| peer.static_key.as_mut()) {
            key.cipher.reset_replay_window();
        }
    }

    pub fn retain(&mut self, is_listed: impl Fn(NodeId) -> bool) {
        self.peers.retain(|id, _| is_listed(*id));
    }
}

#[cfg(test)]
mod tests;
