//! The checksum that chains log batches and compares replicas. It detects accidental corruption, not
//! tampering.
//!
//! Whoever can write to a voter's disk can recompute any hash, and each entry is hashed twice: XXH3 takes
//! 0.15 µs for 382 bytes, and SHA-256 6.2 µs on a CPU without SHA extensions. What an attacker could forge
//! uses SHA-256. `twox-hash` uses AVX2 only with its feature `std`.
//!
//! The hash that replicas compare covers all keys, values and revisions, so it also detects an entry that was
//! applied differently. A bit flip in memory is noticed only when that key is written or the replica
//! restarts.

use twox_hash::XxHash3_128;

/// A checksum. The last 16 bytes are zero.
pub(crate) type Checksum = [u8; 32];

/// The XXH3-128 of a few fixed `fields`, followed by the XXH3-128 of `body`. `fields` is reused as the buffer.
pub(crate) fn compute(mut fields: Vec<u8>, body: &[u8]) -> Checksum {
    fields.extend_from_slice(&XxHash3_128::oneshot(body).to_le_bytes());
    let mut bytes = [0; 32];
    bytes[..16].copy_from_slice(&XxHash3_128::oneshot(&fields).to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_is_stable() {
        assert_eq!(compute(b"marks".to_vec(), b"body")[..4], [211, 236, 48, 23]);
    }

    #[test]
    fn checksum_separates_fields_from_body() {
        let sum = |fields: &str, body: &str| compute(fields.into(), body.as_bytes());
        assert_ne!(sum("ab", "c"), sum("a", "bc"));
        assert_ne!(sum("a", "b"), sum("a", "c"));
        assert_ne!(sum("a", "c"), sum("b", "c"));
        assert_eq!(sum("a", "b")[16..], [0; 16]);
    }
}
