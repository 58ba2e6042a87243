//! The fuzz target for the encrypted packets that carry gossip.

use std::net::SocketAddr;

use raft_store::NodeId;
use zeroize::Zeroizing;

use crate::identity::roster::Member;
use crate::mesh::packets::{self, Nonce, Packets};

const SENDER: u64 = 1;
const RECEIVER: u64 = 2;
const NONCE: Nonce = [1; 12];
const MESSAGE: &[u8] = b"gossip";

fn member(id: u64) -> Member {
    Member {
        name: String::new(),
        id,
        key: String::new(),
        address: SocketAddr::from(([192, 0, 2, 1], 7443)),
        api_port: 0,
        block: 0,
        no_voter: false,
        witness: false,
        seal_key: String::new(),
        versions: None,
    }
}

/// One end of a pair that shares a static key and an exported one.
fn keys(me: u64, peer: u64) -> Packets {
    let mut keys = Packets::new(NodeId(me));
    keys.use_static_keys(Box::new(|_: &Member| Some(Zeroizing::new([2; 32]))), 0);
    keys.add_key(NodeId(peer), &Zeroizing::new([3; 40]), NONCE);
    keys
}

/// A packet under each of the two keys.
fn seal(message: &[u8]) -> Vec<Vec<u8>> {
    let mut sender = keys(SENDER, RECEIVER);
    let mut sealed = sender.seal(&member(RECEIVER), NONCE, message).packets;

    sender.retire_static_keys();
    sealed.extend(sender.seal(&member(RECEIVER), NONCE, message).packets);
    sealed
}

pub fn seeds() -> Vec<Vec<u8>> {
    seal(MESSAGE)
}

/// As a message, the input survives a round trip and is delivered once. As a packet, it opens only if it is a seed.
pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let from = member(SENDER);

    let mut receiver = keys(RECEIVER, SENDER);
    for packet in seal(bytes) {
        if receiver.open(&from, &packet, NONCE).is_none_or(|opened| opened.message != bytes) {
            return Err("a message changed in a seal and open round trip".into());
        }
        if receiver.open(&from, &packet, NONCE).is_some() {
            return Err("a duplicate packet was accepted".into());
        }
    }

    let opened = keys(RECEIVER, SENDER).open(&from, bytes, NONCE);
    let is_accepted = packets::sender(bytes) == Some(NodeId(SENDER)) && opened.is_some();
    if is_accepted && !seeds().contains(&bytes.to_vec()) {
        return Err("an altered packet was accepted".into());
    }

    Ok(is_accepted)
}
