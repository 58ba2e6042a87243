//! Encoding of a log batch: header, checksums, checksum chain and entries. `recover` interprets batches that
//! fail to decode.

use prost::Message as _;
use raft::eraftpb::{Entry, HardState};

use super::identity::to_array;
use crate::checksum;
use crate::disk::SECTOR;

pub(crate) const HEADER_BYTES: usize = 64;
const MAGIC: u32 = u32::from_le_bytes(*b"BAT1");
const HARD_STATE_BYTES: usize = 24;

/// The hash over all batches so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain(pub(crate) checksum::Checksum);

/// The data that one Raft round must persist. It always includes the whole hard state.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Batch {
    pub(crate) hard_state: HardState,
    pub(crate) entries: Vec<Entry>,
}

/// A batch header whose checksum has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) sequence: u64,
    pub(crate) length: usize,
    pub(crate) chain_before: Chain,
    body_checksum: u32,
}

/// The on-disk size of a batch with a body of this length. Batches never share a sector, so a torn write
/// cannot damage earlier ones.
pub(crate) fn span(body_length: usize) -> usize {
    (HEADER_BYTES + body_length).next_multiple_of(SECTOR)
}

impl Header {
    /// The distance in bytes from the start of this batch to the next.
    pub(crate) fn span(&self) -> usize {
        span(self.length)
    }
}

impl Batch {
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        super::last_index_and_term(&self.entries)
    }

    pub(crate) fn encoded_length(&self) -> usize {
        // The entry count and each entry's length take 4 bytes each.
        let entries_length: usize = self.entries.iter().map(|entry| 4 + entry.encoded_len()).sum();
        span(HARD_STATE_BYTES + 4 + entries_length)
    }

    /// The batch's bytes and the chain after it.
    pub(crate) fn encode(&self, sequence: u64, chain_before: &Chain, salt: u32) -> (Vec<u8>, Chain) {
        let mut bytes = Vec::with_capacity(self.encoded_length());
        bytes.resize(HEADER_BYTES, 0);
        self.encode_body(&mut bytes);

        let length = bytes.len() - HEADER_BYTES;
        let body_checksum = checksum(salt, &bytes[HEADER_BYTES..]);
        let chain_after = chain_before.extended(sequence, &bytes[HEADER_BYTES..]);

        // The header: magic, header checksum, sequence number, body length, body checksum and previous chain.
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
        bytes[16..20].copy_from_slice(&(length as u32).to_le_bytes());
        bytes[20..24].copy_from_slice(&body_checksum.to_le_bytes());
        bytes[24..56].copy_from_slice(&chain_before.0);

        let header_checksum = checksum(salt, &bytes[8..HEADER_BYTES]);
        bytes[4..8].copy_from_slice(&header_checksum.to_le_bytes());
        bytes.resize(span(length), 0);

        (bytes, chain_after)
    }

    fn encode_body(&self, bytes: &mut Vec<u8>) {
        let HardState { term, vote, commit } = self.hard_state;
        for number in [term, vote, commit] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }

        bytes.extend_from_slice(&(self.entries.len() as u32).to_le_bytes());
        for entry in &self.entries {
            bytes.extend_from_slice(&(entry.encoded_len() as u32).to_le_bytes());
            entry.encode(bytes).expect("a vector grows to fit the entry");
        }
    }

    fn decode_body(body: &[u8]) -> Option<Batch> {
        let nth_u64 = |n: usize| u64::from_le_bytes(to_array(&body[8 * n..8 * n + 8]));
        let count = u32::from_le_bytes(to_array(body.get(HARD_STATE_BYTES..HARD_STATE_BYTES + 4)?));
        let hard_state = HardState { term: nth_u64(0), vote: nth_u64(1), commit: nth_u64(2) };

        let mut rest = &body[HARD_STATE_BYTES + 4..];
        let mut entries = Vec::new();
        for _ in 0..count {
            let length = u32::from_le_bytes(to_array(rest.get(..4)?)) as usize;
            let end = length.checked_add(4)?;
            entries.push(Entry::decode(rest.get(4..end)?).ok()?);
            rest = &rest[end..];
        }

        rest.is_empty().then_some(Batch { hard_state, entries })
    }
}

impl Chain {
    pub(crate) fn extended(&self, sequence: u64, body: &[u8]) -> Chain {
        let mut fields = Vec::with_capacity(64);
        fields.extend_from_slice(&self.0);
        fields.extend_from_slice(&sequence.to_le_bytes());
        Chain(checksum::compute(fields, body))
    }
}

/// Decodes the header at the start of `bytes`. `None` if it is truncated or invalid.
pub(crate) fn decode_header(bytes: &[u8], salt: u32) -> Option<Header> {
    let header = bytes.get(..HEADER_BYTES)?;
    let u32_at = |at: usize| u32::from_le_bytes(to_array(&header[at..at + 4]));
    if u32_at(0) != MAGIC || u32_at(4) != checksum(salt, &header[8..]) {
        return None;
    }

    Some(Header {
        sequence: u64::from_le_bytes(to_array(&header[8..16])),
        length: u32_at(16) as usize,
        body_checksum: u32_at(20),
        chain_before: Chain(to_array(&header[24..56])),
    })
}

/// Decodes the batch at the start of `bytes`, and returns it with the chain after it. `None` if it is
/// truncated or invalid.
pub(crate) fn decode(header: &Header, bytes: &[u8], salt: u32) -> Option<(Batch, Chain)> {
    let body = bytes.get(HEADER_BYTES..HEADER_BYTES + header.length)?;
    let padding = bytes.get(HEADER_BYTES + header.length..header.span())?;
    if checksum(salt, body) != header.body_checksum || padding.iter().any(|byte| *byte != 0) {
        return None;
    }

    let chain = header.chain_before.extended(header.sequence, body);
    Batch::decode_body(body).map(|batch| (batch, chain))
}

/// A copy of a batch with its magic and checksums corrected, for `crate::fuzzing`.
pub(crate) fn with_valid_checksums(bytes: &[u8], salt: u32) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if bytes.len() < HEADER_BYTES {
        return bytes;
    }

    let length = u32::from_le_bytes(to_array(&bytes[16..20])) as usize;
    if let Some(body) = length.checked_add(HEADER_BYTES).and_then(|end| bytes.get(HEADER_BYTES..end)) {
        let body_checksum = checksum(salt, body);
        bytes[20..24].copy_from_slice(&body_checksum.to_le_bytes());
    }

    bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    let header_checksum = checksum(salt, &bytes[8..HEADER_BYTES]);
    bytes[4..8].copy_from_slice(&header_checksum.to_le_bytes());

    bytes
}

/// Like `with_valid_checksums`, but also sets the sequence number and chain, for `crate::fuzzing`.
pub(crate) fn with_valid_chain(bytes: &[u8], sequence: u64, chain_before: &Chain, salt: u32) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
    bytes[24..56].copy_from_slice(&chain_before.0);
    with_valid_checksums(&bytes, salt)
}

fn checksum(salt: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(salt, bytes)
}
