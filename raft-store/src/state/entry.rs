//! Entries and changes: their memory layout and their encoding in snapshots and responses
//! (docs/formats/raft-store.md). A key, its value and its revisions use one allocation, shared by the
//! objects, the history and all views.

use bincode::de::{BorrowDecoder, Decoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Decode, Encode};

use super::sys::Shared;
use crate::codec;
use crate::ids::Revision;

/// The size of the short header: the key's length in two bytes, then both revisions in six bytes each. The size is the
/// same whether or not the revisions are equal, so a key's first update fits in a slot of the same size.
const SHORT_HEADER_BYTES: usize = 14;
/// The size of the long header, used if the key has 65,535 bytes or more, or a revision is 2^48 or more: the
/// marker `LONG_MARKER`, the key's length in four bytes, then both revisions in eight bytes each.
const LONG_HEADER_BYTES: usize = 22;
const LONG_MARKER: u16 = u16::MAX;

/// A key with its value and revisions. Cloning copies a pointer.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry(Shared);

impl Entry {
    /// An entry that was created at revision `create` and last changed at `modified`.
    pub fn new(key: &[u8], value: &[u8], create: Revision, modified: Revision) -> Entry {
        let key_length = u32::try_from(key.len()).expect("a key is far shorter than 4 GiB");
        let short_length = u16::try_from(key_length)
            .ok()
            .filter(|short_length| *short_length < LONG_MARKER && (create.0 | modified.0) >> 48 == 0);
        let mut header = [0; LONG_HEADER_BYTES];
        header[..2].copy_from_slice(&short_length.unwrap_or(LONG_MARKER).to_le_bytes());

        let header = if short_length.is_some() {
            header[2..8].copy_from_slice(&create.0.to_le_bytes()[..6]);
            header[8..SHORT_HEADER_BYTES].copy_from_slice(&modified.0.to_le_bytes()[..6]);
            &header[..SHORT_HEADER_BYTES]
        } else {
            header[2..6].copy_from_slice(&key_length.to_le_bytes());
            header[6..14].copy_from_slice(&create.0.to_le_bytes());
            header[14..].copy_from_slice(&modified.0.to_le_bytes());
            &header[..]
        };

        Entry(Shared::concat([header, key, value]))
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        let (header_length, key_length) = self.lengths();
        &self.0[header_length..header_length + key_length]
    }

    /// The value.
    pub fn value(&self) -> &[u8] {
        let (header_length, key_length) = self.lengths();
        &self.0[header_length + key_length..]
    }

    /// The revision that created the key, or recreated it after a deletion.
    pub fn create_revision(&self) -> Revision {
        Revision(if self.is_long() { self.read_number::<8>(6) } else { self.read_number::<6>(2) })
    }

    /// The revision that changed it last.
    pub fn mod_revision(&self) -> Revision {
        Revision(if self.is_long() { self.read_number::<8>(14) } else { self.read_number::<6>(8) })
    }

    /// The lengths of the header and the key.
    fn lengths(&self) -> (usize, usize) {
        match self.read_number::<2>(0) {
            long if long == u64::from(LONG_MARKER) => (LONG_HEADER_BYTES, self.read_number::<4>(2) as usize),
            short => (SHORT_HEADER_BYTES, short as usize),
        }
    }

    fn is_long(&self) -> bool {
        self.read_number::<2>(0) == u64::from(LONG_MARKER)
    }

    /// Reads a little-endian number of `BYTES` bytes at offset `at`.
    fn read_number<const BYTES: usize>(&self, at: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes[..BYTES].copy_from_slice(&self.0[at..at + BYTES]);
        u64::from_le_bytes(bytes)
    }

    #[cfg(test)]
    pub(crate) fn owners(&self) -> u32 {
        self.0.owners()
    }
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entry")
            .field("key", &String::from_utf8_lossy(self.key()))
            .field("value", &String::from_utf8_lossy(self.value()))
            .field("create_revision", &self.create_revision())
            .field("mod_revision", &self.mod_revision())
            .finish()
    }
}

/// The snapshot encoding of an object: its key, then its value and revisions.
impl Encode for Entry {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.key().encode(encoder)?;
        KeylessEntry(self).encode(encoder)
    }
}

impl<C> Decode<C> for Entry {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Entry, DecodeError> {
        let key = codec::shared_bytes(decoder)?;
        decode_keyless(&key, decoder)
    }
}

impl<'de, C> BorrowDecode<'de, C> for Entry {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(decoder: &mut D) -> Result<Entry, DecodeError> {
        let key = <&[u8]>::borrow_decode(decoder)?;
        borrow_keyless(key, decoder)
    }
}

/// Encodes an entry without its key: value, create revision, mod revision.
struct KeylessEntry<'a>(&'a Entry);

impl Encode for KeylessEntry<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.value().encode(encoder)?;
        self.0.create_revision().encode(encoder)?;
        self.0.mod_revision().encode(encoder)
    }
}

fn decode_keyless<D: Decoder>(key: &[u8], decoder: &mut D) -> Result<Entry, DecodeError> {
    let value = codec::shared_bytes(decoder)?;
    Ok(Entry::new(key, &value, Revision::decode(decoder)?, Revision::decode(decoder)?))
}

fn borrow_keyless<'de, D: BorrowDecoder<'de>>(key: &[u8], decoder: &mut D) -> Result<Entry, DecodeError> {
    let value = <&[u8]>::borrow_decode(decoder)?;
    Ok(Entry::new(key, value, Revision::decode(decoder)?, Revision::decode(decoder)?))
}

/// One key's change at one revision, as watchers see it. At least one of `before` and `after` is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The transaction's revision; several changes may share it.
    pub revision: Revision,
    /// The previous entry, or `None` if the key was created.
    pub before: Option<Entry>,
    /// The new entry, or `None` if the key was deleted.
    pub after: Option<Entry>,
}

impl Change {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.after.as_ref().or(self.before.as_ref()).map_or(&[], Entry::key)
    }
}

/// Encodes the revision, the key, and then both entries without their keys.
impl Encode for Change {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.revision.encode(encoder)?;
        self.key().encode(encoder)?;
        self.before.as_ref().map(KeylessEntry).encode(encoder)?;
        self.after.as_ref().map(KeylessEntry).encode(encoder)
    }
}

impl<'de, C> BorrowDecode<'de, C> for Change {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(decoder: &mut D) -> Result<Change, DecodeError> {
        let revision = Revision::decode(decoder)?;
        let key = <&[u8]>::borrow_decode(decoder)?;
        let mut next_entry = || match u8::decode(decoder)? {
            0 => Ok(None),
            1 => borrow_keyless(key, decoder).map(Some),
            _ => Err(DecodeError::Other("invalid option tag")),
        };

        let before = next_entry()?;
        let after = next_entry()?;
        match (&before, &after) {
            (None, None) => Err(DecodeError::Other("a change has neither an old nor a new value")),
            _ => Ok(Change { revision, before, after }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_preserves_and_compares_all_fields() {
        let entry = |key: &str, value: &str, create, modified| {
            Entry::new(key.as_bytes(), value.as_bytes(), Revision(create), Revision(modified))
        };

        let key_of = |length| "k".repeat(length);
        for (key, value, create, modified) in [
            ("k", "value", 3, 3),
            ("key", "", 3, u64::MAX),
            ("", "v", 0, 1 << 40),
            ("k", "v", 1, (1 << 48) - 1),
            ("k", "v", 1, 1 << 48),
            ("k", "v", 1 << 48, 2),
            (&key_of(65_534), "v", 1, 2),
            (&key_of(65_535), "v", 1, 2),
            (&key_of(65_536), "v", 1, 2),
        ] {
            let original = entry(key, value, create, modified);
            assert_eq!((original.key(), original.value()), (key.as_bytes(), value.as_bytes()));
            assert_eq!(
                (original.create_revision(), original.mod_revision()),
                (Revision(create), Revision(modified))
            );
            assert_eq!(original, entry(key, value, create, modified));

            for other in [
                entry("other", value, create, modified),
                entry(key, "other", create, modified),
                entry(key, value, create + 1, modified),
                entry(key, value, create, modified - 1),
            ] {
                assert_ne!(original, other);
            }
        }

        // The boundary between key and value matters, even if their concatenation is equal.
        assert_ne!(entry("ab", "c", 1, 1), entry("a", "bc", 1, 1));
    }
}
