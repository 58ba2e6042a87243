//! The layout of a segment's header sector.

use super::batch::Chain;
use super::identity::{FileKind, Identity, PREFIX_BYTES, to_array};
use crate::disk::SECTOR;

/// Bytes before the first batch: one sector.
pub(crate) const HEADER_BYTES: usize = SECTOR;
pub(crate) const KIND: FileKind = FileKind { magic: b"skeinlog", version: 3 };
/// The temporary name under which the previous run's last segment is rewritten.
pub(crate) const TEMPORARY: &str = "log.new";
/// The identity prefix, six numbers and the chain.
const FIELDS_BYTES: usize = PREFIX_BYTES + 6 * 8 + 32;

/// One log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The segment's serial number on this disk, which is also in its file name.
    pub(crate) ordinal: u64,
    /// The sequence number of its first batch.
    pub(crate) first_sequence: u64,
    /// The log's start count when the segment was created.
    pub(crate) boot: u64,
    /// Index and term of the last entry before it.
    pub(crate) base: (u64, u64),
    /// The chain before its first batch.
    pub(crate) chain: Chain,
    /// Mixed into every batch checksum, so that no stored value can be mistaken for a batch.
    pub(crate) salt: u32,
    /// The file's length.
    pub(crate) length: u64,
}

pub(crate) fn name(ordinal: u64) -> String {
    format!("log-{ordinal:016x}")
}

/// The ordinal in a segment's file name.
pub(crate) fn ordinal(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix("log-")?, 16).ok()
}

/// Corrects the checksum of a segment's header, for `crate::fuzzing`.
pub(crate) fn fix_checksum(bytes: &mut [u8]) {
    if bytes.len() >= HEADER_BYTES {
        let checksum = crc32c::crc32c(&bytes[..FIELDS_BYTES]);
        bytes[FIELDS_BYTES..FIELDS_BYTES + 4].copy_from_slice(&checksum.to_le_bytes());
    }
}

impl Segment {
    pub(crate) fn name(&self) -> String {
        name(self.ordinal)
    }

    /// Whether a snapshot at this index covers all segments before this one.
    pub(crate) fn begins_within(&self, snapshot_index: u64) -> bool {
        self.base.0 <= snapshot_index
    }

    pub(crate) fn encode_header(&self, identity: &Identity) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        identity.write_prefix(KIND, &mut bytes);

        let numbers =
            [self.ordinal, self.first_sequence, self.boot, self.base.0, self.base.1, u64::from(self.salt)];
        for number in numbers {
            bytes.extend_from_slice(&number.to_le_bytes());
        }

        bytes.extend_from_slice(&self.chain.0);
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.resize(HEADER_BYTES, 0);

        bytes
    }

    /// Decodes a segment's header. `None` if it is truncated or invalid. The caller checks the cluster and node IDs.
    pub(crate) fn decode_header(bytes: &[u8]) -> Option<Segment> {
        let header = bytes.get(..HEADER_BYTES)?;
        let (fields, rest) = header.split_at(FIELDS_BYTES);
        let (checksum, padding) = rest.split_at(4);

        if crc32c::crc32c(fields) != u32::from_le_bytes(to_array(checksum))
            || padding.iter().any(|byte| *byte != 0)
        {
            return None;
        }

        let nth_u64 = |n: usize| u64::from_le_bytes(to_array(&fields[PREFIX_BYTES + 8 * n..]));
        Some(Segment {
            ordinal: nth_u64(0),
            first_sequence: nth_u64(1),
            boot: nth_u64(2),
            base: (nth_u64(3), nth_u64(4)),
            salt: nth_u64(5) as u32,
            chain: Chain(to_array(&fields[PREFIX_BYTES + 48..])),
            length: bytes.len() as u64,
        })
    }
}
