//! An order-independent checksum of all keys, values and revisions.
//!
//! A write removes the old entry's hash and adds the new one's, so a replica with a wrong value is detected
//! when that key is next written. The checksum is recomputed at startup, which detects misread data
//! immediately. It detects accidental corruption, not tampering.

use twox_hash::{XxHash3_64, XxHash3_128};

use super::Entry;

/// The wrapping sum of all entries' hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContentChecksum(u128);

impl ContentChecksum {
    /// The checksum of these entries.
    #[cfg(test)]
    pub(crate) fn of<'a>(objects: impl IntoIterator<Item = &'a Entry>) -> ContentChecksum {
        let mut content = ContentChecksum::default();
        for entry in objects {
            content.insert(entry);
        }
        content
    }

    pub(crate) fn insert(&mut self, entry: &Entry) {
        self.0 = self.0.wrapping_add(entry_hash(entry));
    }

    pub(crate) fn remove(&mut self, entry: &Entry) {
        self.0 = self.0.wrapping_sub(entry_hash(entry));
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0.to_le_bytes()
    }
}

fn entry_hash(entry: &Entry) -> u128 {
    let mut revisions = [0; 16];
    revisions[..8].copy_from_slice(&entry.create_revision().0.to_le_bytes());
    revisions[8..].copy_from_slice(&entry.mod_revision().0.to_le_bytes());
    let seed = XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(entry.key()), &revisions);
    XxHash3_128::oneshot_with_seed(seed, entry.value())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Revision;

    fn entry(key: &str, value: &str, revision: u64) -> Entry {
        Entry::new(key.as_bytes(), value.as_bytes(), Revision(1), Revision(revision))
    }

    #[test]
    fn checksum_depends_on_contents_but_not_order() {
        let one = entry("a", "one", 2);
        let two = entry("b", "two", 3);
        let both = ContentChecksum::of([&one, &two]);
        assert_eq!(ContentChecksum::of([&two, &one]), both);
        assert_ne!(
            ContentChecksum::of([&entry("a", "two", 3), &entry("b", "one", 2)]),
            both,
            "whose value it is"
        );
        assert_ne!(ContentChecksum::of([&entry("a", "one", 3), &two]), both, "revisions");
        assert_ne!(ContentChecksum::of([&entry("a", "onf", 2), &two]), both, "one bit of a value");

        let mut changed = both;
        changed.insert(&two);
        changed.remove(&two);
        assert_eq!(changed, both);
    }

    #[test]
    fn content_checksum_is_stable() {
        let content = ContentChecksum::of([&entry("key", "value", 7)]);
        assert_eq!(content.to_bytes(), [75, 212, 66, 188, 33, 98, 109, 84, 75, 63, 41, 11, 125, 6, 160, 134]);
    }
}
