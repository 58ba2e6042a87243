//! Tests which keys two members use, across lost packets, restarts and upgrades.

use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

use super::*;

const NONCE: Nonce = [1; NONCE_LEN];

struct Node {
    member: Member,
    packets: Packets,
}

impl Node {
    /// A node in a cluster of version 6.
    fn new(id: u8) -> Node {
        let record = serde_json::json!({
            "name": "", "id": id, "key": "", "address": "192.0.2.1:7443", "api_port": 0, "block": 0,
            "seal_key": id.to_string(),
        });
        Node { member: serde_json::from_value(record).unwrap(), packets: Packets::new(NodeId(id.into())) }
    }

    /// A node in an older cluster. Unless it is given exported keys, it behaves like an older agent.
    fn with_static_keys(id: u8, first_number: u64) -> Node {
        let agreement = move |member: &Member| {
            let public = x25519([member.seal_key.parse().ok()?; 32], X25519_BASEPOINT_BYTES);
            Some(x25519([id; 32], public).into())
        };

        let mut node = Node::new(id);
        node.packets.use_static_keys(Box::new(agreement), first_number);
        node
    }

    /// Completes this end of a connection, and returns the announcement of its key.
    fn add_key(&mut self, peer: &Node, connection: u8) -> Vec<u8> {
        // Inverted, so that no key ID equals the start of `NONCE`, which a static packet has in its place.
        self.packets.add_key(peer.member.node_id(), &[!connection; 40].into(), NONCE).unwrap()
    }

    fn seal(&mut self, to: &Node) -> Sealed {
        self.packets.seal(&to.member, NONCE, b"message")
    }

    fn open(&mut self, from: &Node, packet: &[u8]) -> Option<Opened> {
        self.packets.open(&from.member, packet, NONCE)
    }
}

/// Delivers a packet and its confirmation. Returns whether it was valid.
fn deliver(from: &mut Node, to: &mut Node, packet: &[u8]) -> bool {
    let Some(opened) = to.open(from, packet) else { return false };
    if let Some(confirmation) = opened.confirmation {
        assert_eq!(from.open(to, &confirmation), Some(Opened { message: Vec::new(), confirmation: None }));
    }

    true
}

/// Sends a message, and returns for each of its packets whether it was valid.
fn send(from: &mut Node, to: &mut Node) -> Vec<bool> {
    from.seal(to).packets.iter().map(|packet| deliver(from, to, packet)).collect()
}

fn connect(dialler: &mut Node, acceptor: &mut Node, connection: u8) {
    // The dialler completes the handshake first, so its own announcement arrives too early.
    dialler.add_key(acceptor, connection);
    let announcement = acceptor.add_key(dialler, connection);
    assert!(deliver(acceptor, dialler, &announcement));
}

#[test]
fn packet_opens_once_unchanged_for_its_recipient() {
    for is_exported in [false, true] {
        let [mut a, mut b, mut c] = [1, 2, 3].map(|id| Node::with_static_keys(id, 0));
        if is_exported {
            connect(&mut a, &mut b, 1);
        }

        let packet = a.seal(&b).packets.remove(0);
        assert_eq!(sender(&packet), Some(a.member.node_id()));
        assert_eq!(c.open(&a, &packet), None);
        assert_eq!(b.open(&c, &packet), None);
        assert_eq!(a.open(&b, &packet), None, "reflected");

        for index in 0..packet.len() {
            let mut damaged = packet.clone();
            damaged[index] ^= 1;
            assert!(sender(&damaged) != Some(a.member.node_id()) || b.open(&a, &damaged).is_none());
            assert_eq!(b.open(&a, &packet[..index]), None);
        }

        assert_eq!(b.seal(&a).is_readable, is_exported);
        assert_eq!(b.open(&a, &packet).unwrap().message, b"message");
        assert!(b.seal(&a).is_readable);
        assert_eq!(b.open(&a, &packet), None);
    }
}

#[test]
fn recorded_packet_is_rejected_after_a_restart_or_reconnect() {
    let [mut a, mut b] = [1, 2].map(Node::new);
    connect(&mut a, &mut b, 1);
    let packet = a.seal(&b).packets.remove(0);
    assert!(deliver(&mut a, &mut b, &packet));

    connect(&mut a, &mut b, 2);
    b.packets.reset_static_replay_window(a.member.node_id());
    assert_eq!(b.open(&a, &packet), None);

    let mut restarted = Node::new(2);
    connect(&mut restarted, &mut a, 3);
    assert_eq!(restarted.open(&a, &packet), None);
    assert_eq!(send(&mut a, &mut restarted), [true]);
}

#[test]
fn lost_announcements_cost_one_extra_packet() {
    let [mut a, mut b] = [1, 2].map(Node::new);
    connect(&mut a, &mut b, 1);

    let mut restarted = Node::new(2);
    restarted.add_key(&a, 2);
    a.add_key(&restarted, 2);

    assert_eq!(send(&mut a, &mut restarted), [false, true]);
    assert_eq!(send(&mut a, &mut restarted), [true]);
    assert_eq!(send(&mut restarted, &mut a), [true]);
}

#[test]
fn half_open_connections_do_not_displace_the_working_key() {
    let [mut a, mut b] = [1, 2].map(Node::new);
    connect(&mut a, &mut b, 1);
    for connection in 2..20 {
        a.add_key(&b, connection);
    }

    assert!(!a.seal(&b).is_readable, "so a connection is dialled");
    assert_eq!(send(&mut a, &mut b), [true, false]);
    assert_eq!(send(&mut b, &mut a), [true]);
    assert_eq!(a.packets.peers[&b.member.node_id()].exported_keys.len(), MAX_KEYS);
}

#[test]
fn simultaneous_dials_may_disagree_on_the_newest_key() {
    let [mut a, mut b] = [1, 2].map(Node::new);
    for (at_a, at_b) in [(1, 2), (2, 1)] {
        a.add_key(&b, at_a);
        b.add_key(&a, at_b);
    }

    assert_eq!(send(&mut a, &mut b), [true]);
    assert_eq!(send(&mut b, &mut a), [true, true]);
    assert!(a.seal(&b).is_readable && b.seal(&a).is_readable);
}

#[test]
fn unreadable_packets_cause_a_dial_only_rarely_and_without_a_key() {
    let [mut a, b] = [1, 2].map(Node::new);
    let id = b.member.node_id();
    assert_eq!([0, 999, 1_000].map(|now_ms| a.packets.should_dial(id, now_ms)), [true, false, true]);

    a.add_key(&b, 1);
    assert!(!a.packets.should_dial(id, 9_000));
}

#[test]
fn older_agent_gets_the_static_key_also_after_a_rollback() {
    let [mut a, mut upgraded] = [1, 2].map(|id| Node::with_static_keys(id, 0));
    connect(&mut a, &mut upgraded, 1);

    let mut rolled_back = Node::with_static_keys(2, 0);
    let announcement = a.add_key(&rolled_back, 2);
    assert!(!deliver(&mut a, &mut rolled_back, &announcement));

    assert_eq!(send(&mut a, &mut rolled_back), [false, true]);
    assert_eq!(send(&mut rolled_back, &mut a), [true]);
    assert!(a.seal(&rolled_back).is_readable);
}

#[test]
fn retired_static_keys_are_refused_and_a_lagging_node_is_still_heard() {
    let [mut a, mut lagging] = [1, 2].map(|id| Node::with_static_keys(id, 0));
    assert_eq!(send(&mut lagging, &mut a), [true]);

    a.packets.retire_static_keys();
    assert_eq!(send(&mut lagging, &mut a), [false]);
    assert!(a.seal(&lagging).packets.is_empty());

    connect(&mut a, &mut lagging, 1);
    assert_eq!(send(&mut lagging, &mut a), [true]);
    assert_eq!(send(&mut a, &mut lagging), [true]);
}

#[test]
fn static_packet_keeps_the_format_of_cluster_version_5() {
    let packet = Node::with_static_keys(1, 0).seal(&Node::new(2)).packets.remove(0);
    let (header, body) = packet.split_at(22);
    assert_eq!(hex::encode(header), "00000000000000000001010101010101010101010101");
    assert_eq!(hex::encode(body), "250474411df1bf8783bd5c509f784c979a989e2a8a3714b8bf54bcce713bdf");

    let mut without_seal_key = Node::new(3);
    without_seal_key.member.seal_key.clear();
    assert!(Node::with_static_keys(1, 0).seal(&without_seal_key).packets.is_empty());
}

#[test]
fn reconnect_resets_the_static_replay_window() {
    let mut before = Node::with_static_keys(1, 9_000);
    let mut after = Node::with_static_keys(1, 5);
    let mut b = Node::with_static_keys(2, 0);
    assert_eq!(send(&mut before, &mut b), [true]);
    assert_eq!(send(&mut after, &mut b), [false]);

    b.packets.reset_static_replay_window(after.member.node_id());
    assert_eq!(send(&mut after, &mut b), [true]);
}
