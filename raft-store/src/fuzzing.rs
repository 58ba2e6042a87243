//! Fuzz targets and seed inputs for this crate's decoders: no input may cause a panic, and accepted input
//! must survive a round trip.
//!
//! Where a checksum would reject almost every mutation, the input is tested twice: unchanged, and with
//! corrected checksums.

use prost::Message as _;
use raft::eraftpb::{Entry as LogEntry, EntryType, HardState, Message, MessageType};

use crate::codec;
use crate::command::{Command, Compare, Expect, Op, Transaction};
use crate::disk::Disk;
use crate::feed::follow::{self, BatchCheck};
use crate::feed::partial_snapshot::PartialSnapshot;
use crate::feed::{
    self, Batch as FedBatch, ChunkResponse, FeedEntry, FeedMessage, FeederStatus, LogPosition, RejectReason,
    Scope, SnapshotChunk, WholeSnapshot,
};
use crate::ids::{ClusterId, Epoch, NodeId, Revision, SessionId};
use crate::log::batch::{self, Batch, Chain};
use crate::log::identity::Identity;
use crate::log::recover;
use crate::log::segment::{self, Segment};
use crate::log::snapfile;
use crate::replica::reads::ReadContext;
use crate::rescue::{self, Rescued};
use crate::sim_disk::MemDisk;
use crate::snapshot;
use crate::state::State;
use crate::storage::MemoryStorage;
use crate::view::View;
use crate::wire::{self, Payload};

/// A name, the seed inputs, and the check, which returns whether the input was accepted or describes a failure.
pub type Target = (&'static str, fn() -> Vec<Vec<u8>>, fn(&[u8]) -> Result<bool, String>);

/// All decoders of this crate.
pub const TARGETS: &[Target] = &[
    ("command", command_seeds, check_command),
    ("batch", batch_seeds, check_batch),
    ("segment", segment_seeds, check_segment),
    ("snapshot", snapshot_seeds, check_snapshot),
    ("backup", backup_seeds, check_backup),
    ("raft-message", message_seeds, check_message),
    ("feed-message", feed_seeds, check_feed),
    ("read-context", context_seeds, check_context),
];

const OWNER: Identity = Identity { cluster: ClusterId([7; 16]), node: NodeId(3) };
const SALT: u32 = 0x5a17_0001;

fn sample_commands() -> Vec<Command> {
    let session = SessionId(5);
    let ops = vec![
        Op::Put { key: "o/a".into(), value: "1".repeat(40).into() },
        Op::Delete { key: "o/b".into() },
        Op::PutFor { key: "s/c".into(), value: "x".into(), seconds: 90 },
    ];

    let compares = [Expect::Absent, Expect::Present, Expect::ModRevision(Revision(300))];
    let compares = compares.into_iter().map(|expect| Compare { key: "o/a".into(), expect }).collect();
    let transaction = Transaction { compares, ops };
    let unconditional_transaction = Transaction { compares: vec![], ops: transaction.ops.clone() };
    vec![
        Command::Epoch { term: 2 },
        Command::OpenSession { session },
        Command::Transact { session, sequence: 1, epoch: None, transaction: unconditional_transaction },
        Command::Transact { session, sequence: 2, epoch: Some(Epoch(2)), transaction },
        Command::Compact { floor: Revision(1), epoch: Epoch(2) },
        Command::CloseSession { session },
    ]
}

fn command_seeds() -> Vec<Vec<u8>> {
    sample_commands().iter().map(codec::encode_command).collect()
}

fn check_command(bytes: &[u8]) -> Result<bool, String> {
    let Ok(command) = codec::decode_command(bytes) else { return Ok(false) };
    let round_trip = codec::decode_command(&codec::encode_command(&command));
    check_round_trip(round_trip.as_ref() == Ok(&command), "a command")
}

fn context_seeds() -> Vec<Vec<u8>> {
    vec![ReadContext { requester: NodeId(2), boot: 7, counter: 70_000 }.encode()]
}

fn check_context(bytes: &[u8]) -> Result<bool, String> {
    let Some(context) = ReadContext::decode(bytes) else { return Ok(false) };
    check_round_trip(context.encode() == bytes, "a read's context")
}

fn check_round_trip(is_equal: bool, what: &str) -> Result<bool, String> {
    if is_equal { Ok(true) } else { Err(format!("{what} changed in an encode/decode round trip")) }
}

fn log_entries() -> Vec<LogEntry> {
    let commands = sample_commands();
    let data = commands.iter().map(codec::encode_command);
    let entry = |(n, data): (usize, Vec<u8>)| LogEntry {
        entry_type: EntryType::EntryNormal as i32,
        term: 2,
        index: n as u64 + 2,
        data,
        ..LogEntry::default()
    };

    data.enumerate().map(entry).collect()
}

fn sample_batches() -> Vec<Batch> {
    let entries = log_entries();
    let hard_state = |commit| HardState { term: 2, vote: 3, commit };
    vec![
        Batch { hard_state: hard_state(1), entries: vec![] },
        Batch { hard_state: hard_state(1), entries: entries[..2].to_vec() },
        Batch { hard_state: hard_state(3), entries: entries[2..].to_vec() },
        Batch { hard_state: hard_state(6), entries: vec![] },
    ]
}

fn batch_seeds() -> Vec<Vec<u8>> {
    sample_batches().iter().map(|batch| batch.encode(1, &Chain::default(), SALT).0).collect()
}

fn check_batch(bytes: &[u8]) -> Result<bool, String> {
    let fixed_bytes = batch::with_valid_checksums(bytes, SALT);
    Ok(check_whole_batch(bytes)? | check_whole_batch(&fixed_bytes)?)
}

fn check_whole_batch(bytes: &[u8]) -> Result<bool, String> {
    let Some(header) = batch::decode_header(bytes, SALT) else { return Ok(false) };
    let Some((original, chain)) = batch::decode(&header, bytes, SALT) else { return Ok(false) };

    let (new_bytes, new_chain) = original.encode(header.sequence, &header.chain_before, SALT);
    let round_trip =
        batch::decode_header(&new_bytes, SALT).and_then(|header| batch::decode(&header, &new_bytes, SALT));

    // Protobuf has several encodings of one entry, and the chain hashes the bytes, so only our own encoding
    // must give the same chain.
    let is_canonical = new_bytes == bytes;
    check_round_trip(
        round_trip == Some((original, new_chain)) && (!is_canonical || chain == new_chain),
        "a batch",
    )
}

/// A whole log file.
fn segment_seeds() -> Vec<Vec<u8>> {
    let header = |base| Segment {
        ordinal: 1,
        first_sequence: 1,
        boot: 1,
        base,
        chain: Chain::default(),
        salt: SALT,
        length: 0,
    };

    let mut file = header((1, 1)).encode_header(&OWNER);
    let mut chain = Chain::default();
    for (sequence, batch) in (1..).zip(sample_batches()) {
        let (bytes, next_chain) = batch.encode(sequence, &chain, SALT);
        file.extend_from_slice(&bytes);
        chain = next_chain;
    }

    let mut zero_padded_file = file.clone();
    zero_padded_file.resize(file.len() + 256, 0);
    vec![header((1, 1)).encode_header(&OWNER), file, zero_padded_file]
}

fn check_segment(bytes: &[u8]) -> Result<bool, String> {
    let mut fixed_bytes = bytes.to_vec();
    segment::fix_checksum(&mut fixed_bytes);

    let header = Segment::decode_header(&fixed_bytes);
    let salt = header.map_or(SALT, |header| header.salt);

    let mut offset = segment::HEADER_BYTES;
    let mut chain = Chain::default();
    let mut sequence = 1;
    while offset + batch::HEADER_BYTES <= fixed_bytes.len() {
        let batch = batch::with_valid_chain(&fixed_bytes[offset..], sequence, &chain, salt);
        let Some(header) = batch::decode_header(&batch, salt) else { break };

        let span = header.span().min(fixed_bytes.len() - offset);
        fixed_bytes[offset..offset + span].copy_from_slice(&batch[..span]);

        let Some((_, next_chain)) = batch::decode(&header, &fixed_bytes[offset..], salt) else { break };
        offset += span;
        chain = next_chain;
        sequence += 1;
    }

    Ok(check_log(bytes)? | check_log(&fixed_bytes)?)
}

/// A log that opens once must open again with the same contents.
fn check_log(bytes: &[u8]) -> Result<bool, String> {
    let mut disk = MemDisk::new();
    let name = segment::name(1);
    let to_message = |error: crate::disk::DiskError| error.to_string();
    disk.create(&name, bytes.len() as u64).map_err(to_message)?;
    disk.write_at(&name, 0, bytes).map_err(to_message)?;

    // The snapshot that the log continues.
    let state = snapfile::encode(&OWNER, &State::first(OWNER.node), 0);
    disk.create(&snapfile::name(1), 0).map_err(to_message)?;
    disk.write_at(&snapfile::name(1), 0, &state).map_err(to_message)?;

    let Ok(first) = recover::recover(&mut disk, &OWNER) else { return Ok(false) };
    let second =
        recover::recover(&mut disk, &OWNER).map_err(|error| format!("cannot be reopened: {error}"))?;
    let summary = |log: &recover::RecoveredLog| (log.last, log.base, log.next_sequence, log.chain);

    check_round_trip(summary(&first) == summary(&second) && first.entries == second.entries, "a log")
}

fn sample_states() -> Vec<State> {
    let mut state = State::first(NodeId(3));
    let first = state.clone();

    for (index, command) in (2..).zip(sample_commands()) {
        state.apply(index, 2, command, b"x");
    }

    vec![State::default(), first, state]
}

fn snapshot_seeds() -> Vec<Vec<u8>> {
    sample_states().iter().map(snapshot::encode).collect()
}

fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    [content, &crc32c::crc32c(content).to_le_bytes()].concat()
}

fn check_snapshot(bytes: &[u8]) -> Result<bool, String> {
    let accepted = snapshot::decode(bytes).is_ok();
    let Ok(state) = snapshot::decode(&with_checksum(bytes)) else { return Ok(accepted) };
    let new_bytes = snapshot::encode(&state);
    let round_trip = snapshot::decode(&new_bytes).map_err(|error| error.to_string())?;
    check_round_trip(snapshot::encode(&round_trip) == new_bytes, "a snapshot")
}

fn backup_seeds() -> Vec<Vec<u8>> {
    sample_states().iter().map(|state| rescue::backup(&View::new(state), OWNER.cluster)).collect()
}

fn check_backup(bytes: &[u8]) -> Result<bool, String> {
    let mut fixed_bytes = bytes.to_vec();
    rescue::fix_checksums(&mut fixed_bytes);

    let mut accepted = false;
    for bytes in [bytes, &fixed_bytes] {
        let Ok((rescued, cluster)) = Rescued::from_backup(bytes) else { continue };
        let new_bytes = rescue::backup(&rescued.view(), cluster);
        let (round_trip, owner) = Rescued::from_backup(&new_bytes).map_err(|error| error.to_string())?;
        accepted = check_round_trip(
            owner == cluster && rescue::backup(&round_trip.view(), owner) == new_bytes,
            "a backup",
        )?;
    }

    Ok(accepted)
}

fn message_seeds() -> Vec<Vec<u8>> {
    let kinds = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgHeartbeat,
        MessageType::MsgReadIndex,
    ];

    let message = |kind: MessageType| Message {
        msg_type: kind as i32,
        to: 3,
        from: 4,
        term: 9,
        index: 4,
        entries: log_entries(),
        context: b"context".to_vec(),
        ..Message::default()
    };

    kinds.into_iter().map(|kind| envelope(&message(kind))).collect()
}

/// Wraps a message in the envelope described in docs/formats/raft-store.md.
fn envelope(message: &Message) -> Vec<u8> {
    [&[1][..], &OWNER.cluster.0, &message.encode_to_vec()].concat()
}

fn check_message(bytes: &[u8]) -> Result<bool, String> {
    let Ok(Payload::Raft(message)) = wire::decode(&OWNER.cluster, bytes) else { return Ok(false) };
    let round_trip = wire::decode(&OWNER.cluster, &envelope(&message));
    let is_bounded = message.encoded_len() <= 2 * bytes.len() + 64;
    check_round_trip(round_trip.as_ref() == Ok(&Payload::Raft(message)) && is_bounded, "a message")
}

fn feed_seeds() -> Vec<Vec<u8>> {
    let status = FeederStatus { term: 9, leader: 3, commit: 900, hops: 1 };
    let position = LogPosition { index: 7, term: 2, hash: [5; 32] };
    let entries: Vec<FeedEntry> = log_entries().into_iter().map(FeedEntry::from_raft).collect();

    let state = snapshot::encode(&State::first(NodeId(3)));
    let checksum = crc32c::crc32c(&state);
    let messages = [
        FeedMessage::Subscribe { scope: Scope::Full, from: position },
        FeedMessage::Subscribe { scope: Scope::Node, from: LogPosition::default() },
        FeedMessage::Batch(FedBatch { status, after: (1, 1), entries, hash: Some([9; 32]) }),
        FeedMessage::Batch(FedBatch { status, after: (0, 0), entries: vec![], hash: None }),
        FeedMessage::Snapshot(WholeSnapshot { status, data: state.clone() }),
        FeedMessage::Ack { index: 300, fits: true },
        FeedMessage::Rejected { reason: RejectReason::Full, others: vec![NodeId(4), NodeId(u64::MAX / 3)] },
        FeedMessage::Leave,
        FeedMessage::ReadIndexRequest { boot: 2, counter: 70_000 },
        FeedMessage::ReadIndexResponse { boot: 2, counter: 70_000, index: 12 },
        FeedMessage::Chunk(SnapshotChunk {
            status,
            last_entry: (1, 1),
            number: 0,
            is_last: true,
            checksum,
            data: state,
        }),
        FeedMessage::ChunkAck { index: 1, chunks: 1, response: ChunkResponse::More },
        FeedMessage::ChunkAck { index: 70_000, chunks: 300, response: ChunkResponse::Missing },
        FeedMessage::ChunkAck { index: 1, chunks: 0, response: ChunkResponse::DiskFull },
        FeedMessage::Flush { index: 70_000 },
        FeedMessage::Idle { index: 70_000, heartbeat_ms: 1_000 },
        FeedMessage::SnapshotNeeded { term: 3, base: 70_000 },
    ];

    messages.iter().map(|feed| wire::feed_envelope(&OWNER.cluster, 77, &feed::encode(feed))).collect()
}

fn check_feed(bytes: &[u8]) -> Result<bool, String> {
    let Ok(Payload::Feed(stream, feed)) = wire::decode(&OWNER.cluster, bytes) else { return Ok(false) };
    if let FeedMessage::Batch(batch) = &feed {
        let first = State::first(OWNER.node);
        let memory = MemoryStorage::new((1, 1), Default::default(), HardState::default(), first);
        let log = raft::RaftLog::new(memory, crate::raft_log_drain::logger());
        if let BatchCheck::Step(message) = follow::check_batch(batch.clone(), OWNER.node.0, 1, &log) {
            let continues_log = message.index == 1 && message.log_term == 1 && message.term > 0;
            check_round_trip(continues_log && batch.is_valid(), "an append")?;
        }
    }

    if let FeedMessage::Chunk(chunk) = &feed {
        check_chunk(chunk)?;
    }

    let new_bytes = wire::feed_envelope(&OWNER.cluster, stream, &feed::encode(&feed));
    let round_trip = wire::decode(&OWNER.cluster, &new_bytes);
    check_round_trip(
        round_trip == Ok(Payload::Feed(stream, feed)) && new_bytes.len() <= bytes.len(),
        "a feed's message",
    )
}

/// Checks a single chunk. It must yield a state if it is both the first and the last chunk, and is a valid snapshot.
fn check_chunk(chunk: &SnapshotChunk) -> Result<(), String> {
    let mut partial = PartialSnapshot::new(OWNER.node, 1, chunk.last_entry, Default::default());
    if !chunk.is_valid() || partial.receive(chunk.clone()).is_some() {
        return check_round_trip(chunk.number > 0 || !chunk.is_valid(), "a chunk").map(drop);
    }

    let data = partial.next_pending().unwrap_or_default();
    partial.push_written(&data);

    let is_complete = partial.is_complete();
    let decoded = snapshot::decode(&data).map(|state| snapshot::encode(&state));
    let reassembled = partial.finish().map(|state| snapshot::encode(&state));

    check_round_trip(is_complete == chunk.is_last && decoded == reassembled, "a single-chunk snapshot")
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_of_earlier_builds_are_accepted() {
        let log = include_bytes!("../../testbed/fuzz/corpus/segment/seed-3-01");
        // Byte 8 is the format version.
        assert_eq!((log[8], check_log(log)), (3, Ok(true)));
    }

    #[test]
    fn seeds_are_accepted() {
        for (name, seeds, check) in TARGETS {
            for (n, seed) in seeds().iter().enumerate() {
                let is_default_state = n == 0 && matches!(*name, "snapshot" | "backup");
                let accepted = check(seed);
                assert!(
                    accepted == Ok(true) || is_default_state && accepted.is_ok(),
                    "{name} {n}: {accepted:?}"
                );
            }
        }
    }
}
