//! Checks whether any key under some prefixes has changed, so that a driver can skip irrelevant store
//! updates.
//!
//! If the history does not reach back far enough, it reports a change.

use raft_store::{Revision, View};

/// One driver's position in the history.
#[derive(Debug, Clone)]
pub struct PrefixChanges {
    prefixes: Vec<String>,
    last_revision: Option<Revision>,
}

impl PrefixChanges {
    pub fn watching<const N: usize>(prefixes: [&str; N]) -> PrefixChanges {
        PrefixChanges {
            prefixes: prefixes.iter().map(|prefix| (*prefix).to_string()).collect(),
            last_revision: None,
        }
    }

    /// True on the first call, and whenever a key with one of the prefixes has changed since the last call.
    pub fn poll_changed(&mut self, view: &View) -> bool {
        let is_watched = |key: &[u8]| self.prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        let has_changed = match self.last_revision {
            Some(seen) if seen == view.revision() => false,
            Some(seen) => {
                view.changes(seen).map_or(true, |mut changes| changes.any(|change| is_watched(change.key())))
            }
            None => true,
        };

        self.last_revision = Some(view.revision());
        has_changed
    }
}
