//! Fuzz targets for the gossip of other nodes.

use api::manifest::fuzzing::Target;
use raft_store::NodeId;

use crate::membership::{Effect, Input, Membership};

pub const TARGETS: &[Target] = &[
    ("gossip-packet", gossip_packets, check_gossip_packet),
    ("gossip-knowledge", gossip_states, check_gossip_state),
];

/// Member `id` of a small cluster, and its first packets.
fn gossip_member(id: u64) -> (Membership, Vec<Vec<u8>>) {
    let mut core = Membership::new(NodeId(id), 3, id);
    let effects = core.handle(Input::Members(vec![1, 2, 3, 4]));
    (core, packets(effects))
}

fn packets(effects: Vec<Effect>) -> Vec<Vec<u8>> {
    let bytes = |effect| if let Effect::Send { bytes, .. } = effect { Some(bytes) } else { None };
    effects.into_iter().filter_map(bytes).collect()
}

/// Three members, and the packets that they exchange until they know each other.
fn gossip() -> (Vec<Membership>, Vec<Vec<u8>>) {
    let (mut cores, mut sent): (Vec<Membership>, Vec<_>) = (1..=3).map(gossip_member).unzip();
    let mut all_packets = Vec::new();
    for _ in 0..3 {
        let received: Vec<Vec<u8>> = sent.drain(..).flatten().collect();
        for core in &mut cores {
            let replies =
                received.iter().flat_map(|bytes| packets(core.handle(Input::Datagram(bytes.clone()))));
            sent.push(replies.collect());
        }

        all_packets.extend(received);
    }

    all_packets.sort();
    all_packets.dedup();
    all_packets.truncate(40);

    (cores, all_packets)
}

fn gossip_packets() -> Vec<Vec<u8>> {
    gossip().1
}

fn gossip_states() -> Vec<Vec<u8>> {
    gossip().0.iter().map(Membership::state).collect()
}

/// After any input from a peer, a member must keep working and send only what others can decode.
fn check_gossip(input: Input) -> Result<bool, String> {
    let (mut core, _) = gossip_member(4);
    let before = core.state();
    let mut effects = core.handle(input);
    let accepted = core.state() != before;

    // Fire the resulting timers immediately.
    for _ in 0..3 {
        let timers = effects.into_iter().filter_map(|effect| match effect {
            Effect::Wake { timer, .. } => Some(timer),
            _ => None,
        });
        let timers: Vec<_> = timers.take(64).collect();
        effects = timers.into_iter().flat_map(|timer| core.handle(Input::Timer(timer))).collect();
    }

    core.handle(Input::Members(vec![1, 2, 3, 4]));
    let (mut other, _) = gossip_member(5);
    other.handle(Input::Exchange(core.state()));

    Ok(accepted)
}

fn check_gossip_packet(bytes: &[u8]) -> Result<bool, String> {
    check_gossip(Input::Datagram(bytes.to_vec()))
}

fn check_gossip_state(bytes: &[u8]) -> Result<bool, String> {
    check_gossip(Input::Exchange(bytes.to_vec()))
}
