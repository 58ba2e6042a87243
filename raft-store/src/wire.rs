//! The envelope of messages between replicas: version, cluster ID, and then either an `eraftpb::Message` in
//! protobuf or a feed's stream and message. Decoding is size-limited and never panics. `gate` and `feed`
//! validate the contents.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::effect::Effect;
use crate::feed::{self, FeedMessage};
use crate::ids::{ClusterId, NodeId};
use crate::limits;
use crate::log::identity::to_array;
use crate::log::outbound::Cleared;

const RAFT_VERSION: u8 = 1;
const FEED_VERSION: u8 = 2;
const HEADER_BYTES: usize = 1 + 16;
const STREAM_BYTES: usize = 8;
/// The capacity reserved for a message's numeric fields, and below for each entry's. Both are generous, so
/// that the buffer rarely has to grow.
const NUMBERS_BYTES: usize = 64;
const ENTRY_BYTES: usize = 32;

/// The contents of an envelope.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Payload {
    /// A Raft message.
    Raft(Message),
    /// A stream ID and a feed message.
    Feed(u64, FeedMessage),
}

/// Why an envelope was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The envelope is shorter than its header, or its message cannot be decoded.
    #[error("cannot decode the message")]
    Malformed,
    /// The envelope's version is unsupported.
    #[error("the message has unsupported version {0}")]
    Version(u8),
    /// The envelope is from another cluster.
    #[error("the message belongs to cluster {0}")]
    OtherCluster(ClusterId),
    /// The message exceeds the size limit.
    #[error("the message is too long")]
    TooLong,
}

/// The effect that sends a message.
pub(crate) fn send(cluster: &ClusterId, cleared: Cleared) -> Effect {
    let message = cleared.into_message();
    let bytes = envelope(cluster, &message);
    let bulk = message.msg_type == MessageType::MsgSnapshot as i32;
    Effect::Send { to: NodeId(message.to), bytes, bulk }
}

/// Wraps a message in an envelope. This is private so that Raft messages can only be sent as `Cleared`.
fn envelope(cluster: &ClusterId, message: &Message) -> Vec<u8> {
    let entries_bytes: usize = message.entries.iter().map(|entry| entry.data.len() + ENTRY_BYTES).sum();
    let snapshot_bytes = message.snapshot.as_ref().map_or(0, |snapshot_bytes| snapshot_bytes.data.len());
    let mut bytes = header(RAFT_VERSION, cluster, NUMBERS_BYTES + entries_bytes + snapshot_bytes);
    message.encode(&mut bytes).expect("a vector grows to fit the message");
    bytes
}

/// The effect that sends a feed's encoded message.
pub(crate) fn send_feed(cluster: &ClusterId, (to, stream): (NodeId, u64), body: &[u8]) -> Effect {
    Effect::Send { to, bytes: feed_envelope(cluster, stream, body), bulk: false }
}

/// A feed's encoded message in its envelope.
pub(crate) fn feed_envelope(cluster: &ClusterId, stream: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = header(FEED_VERSION, cluster, STREAM_BYTES + body.len());
    bytes.extend_from_slice(&stream.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes
}

fn header(version: u8, cluster: &ClusterId, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + length);
    bytes.push(version);
    bytes.extend_from_slice(&cluster.0);
    bytes
}

/// Decodes an envelope.
pub(crate) fn decode(cluster: &ClusterId, bytes: &[u8]) -> Result<Payload, WireError> {
    if bytes.len() > limits::MESSAGE_BYTES {
        return Err(WireError::TooLong);
    }
    if bytes.len() < HEADER_BYTES {
        return Err(WireError::Malformed);
    }

    let (prefix, body) = bytes.split_at(HEADER_BYTES);
    let sender_cluster = ClusterId(to_array(&prefix[1..]));
    match prefix[0] {
        RAFT_VERSION | FEED_VERSION if sender_cluster != *cluster => {
            Err(WireError::OtherCluster(sender_cluster))
        }
        RAFT_VERSION => Message::decode(body).map(Payload::Raft).map_err(|_| WireError::Malformed),
        FEED_VERSION if body.len() < STREAM_BYTES => Err(WireError::Malformed),
        FEED_VERSION => {
            let (stream, body) = body.split_at(STREAM_BYTES);
            let feed = feed::decode(body).map_err(|_| WireError::Malformed)?;
            Ok(Payload::Feed(u64::from_le_bytes(to_array(stream)), feed))
        }
        version => Err(WireError::Version(version)),
    }
}
