//! The fuzz target for the messages that copy a volume.

use agent_cluster::fuzzing::check;
use agent_cluster::mesh::wire;
use api::manifest::fuzzing::Target;

use crate::volume_moves::tree::{Message, Meta};

impl wire::Fuzzed for Message {}

pub const TARGETS: &[Target] = &[("mesh-volume-copy", volume_copies, check::<Message>)];

fn volume_copies() -> Vec<Vec<u8>> {
    let samples = [
        Message::Hashes(vec![0, 1 << 100]),
        Message::File { name: b"a".into(), size: 1 << 33, is_delta: true },
        Message::Special { name: b"b".into(), target: b"a".into(), device: 0, meta: Meta::default() },
        Message::Link { name: b"c".into(), first: b"d\0a".into() },
    ];

    samples.iter().map(wire::encode).collect()
}
