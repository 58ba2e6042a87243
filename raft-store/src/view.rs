//! An immutable view of the state at one applied index, cheap to clone and share. `replica::reads` determines
//! whether a view is recent enough for a linearizable read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use crate::ids::{Epoch, Revision, SessionId};
use crate::members::Members;
pub use crate::state::history::Compacted;
use crate::state::{Change, Entry, State};
use crate::version::Version;

/// An immutable view of the store. Cloning copies a pointer. It can be read from any thread and kept indefinitely,
/// but it keeps its state and that state's whole history in memory.
#[derive(Clone)]
pub struct View(Arc<State>);

/// Tells whether a [`View`] is still in use, without keeping its contents in memory.
#[derive(Debug, Clone)]
pub struct WeakView(Weak<State>);

impl WeakView {
    /// Whether any clone of the view remains.
    pub fn is_held(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl From<State> for View {
    fn from(state: State) -> View {
        View(Arc::new(state))
    }
}

impl View {
    pub(crate) fn new(state: &State) -> View {
        state.clone().into()
    }

    pub(crate) fn state(&self) -> &State {
        &self.0
    }

    /// A handle that outlives this view and its clones.
    pub fn downgrade(&self) -> WeakView {
        WeakView(Arc::downgrade(&self.0))
    }

    /// The newest revision in it.
    pub fn revision(&self) -> Revision {
        self.0.revision
    }

    /// The entry for `key`.
    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.0.get(key)
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.0.objects.len()
    }

    /// An upper bound on the size of all objects in a snapshot. The limit is `limits::STATE_BYTES`.
    pub fn bytes(&self) -> u64 {
        self.0.objects.bytes()
    }

    /// Whether it holds no key.
    pub fn is_empty(&self) -> bool {
        self.0.objects.is_empty()
    }

    /// The entries with `start <= key < end`, in key order. To page, begin again at the last key followed by a
    /// zero byte, on this same view.
    pub fn range<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a Entry> + 'a {
        self.0.objects.from(start).take_while(move |entry| entry.key() < end)
    }

    /// The entries whose key begins with `prefix`, from `from` on if that is later, in key order.
    pub fn prefix<'a>(
        &'a self,
        prefix: &'a [u8],
        from: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a Entry> + 'a {
        let start = from.map_or(prefix, |from| from.max(prefix));
        self.0.objects.from(start).take_while(move |entry| entry.key().starts_with(prefix))
    }

    /// Like `prefix`, but at an earlier revision, which must be within the history. The cost grows with the
    /// number of changes since then.
    pub fn prefix_at<'a>(
        &'a self,
        prefix: &'a [u8],
        from: Option<&'a [u8]>,
        revision: Revision,
    ) -> Result<impl Iterator<Item = &'a Entry> + 'a, Compacted> {
        let start = from.map_or(prefix, |from| from.max(prefix));
        let is_in_range = |key: &[u8]| key.starts_with(prefix) && key >= start;
        let mut old_entries: BTreeMap<&[u8], Option<&Entry>> = BTreeMap::new();
        for change in self.changes(revision)?.filter(|change| is_in_range(change.key())) {
            old_entries.entry(change.key()).or_insert(change.before.as_ref());
        }

        let changed_keys: BTreeSet<&[u8]> = old_entries.keys().copied().collect();
        let mut unchanged_entries =
            self.prefix(prefix, from).filter(move |entry| !changed_keys.contains(entry.key())).peekable();
        let mut restored_entries = old_entries.into_values().flatten().peekable();

        // Merge the two sorted sequences.
        Ok(std::iter::from_fn(move || match (unchanged_entries.peek(), restored_entries.peek()) {
            (Some(current), Some(old_entries)) if current.key() < old_entries.key() => {
                unchanged_entries.next()
            }
            (_, Some(_)) => restored_entries.next(),
            _ => unchanged_entries.next(),
        }))
    }

    /// All changes after revision `after`, in order. Finding the first takes logarithmic time. Empty for the
    /// current or a future revision, and `Compacted` if the history does not reach back that far.
    pub fn changes(&self, after: Revision) -> Result<impl Iterator<Item = &Change>, Compacted> {
        self.0.history.after(after)
    }

    /// Watches may resume after this revision and later ones.
    pub fn floor(&self) -> Revision {
        self.0.history.floor()
    }

    /// Index and term of the last applied log entry.
    pub fn applied(&self) -> (u64, u64) {
        (self.0.applied_index, self.0.applied_term)
    }

    /// The current epoch.
    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    /// The cluster version, which determines the features that may be used.
    pub fn version(&self) -> Version {
        self.0.version
    }

    /// The running hash over all that was applied: equal on all replicas at equal applied index.
    pub fn hash(&self) -> [u8; 32] {
        self.0.hash
    }

    /// The members at this point.
    pub fn members(&self) -> &Members {
        &self.0.members
    }

    /// The open sessions.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.0.sessions.keys().copied()
    }

    /// Whether a session is open.
    pub fn has_session(&self, session: SessionId) -> bool {
        self.0.sessions.contains_key(&session)
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "View(revision {}, applied {:?})", self.revision(), self.applied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Key, Op, Transaction};
    use crate::ids::NodeId;
    use crate::state::State;
    use proptest::prelude::*;

    proptest! {
        /// Later writes do not affect a read at an earlier revision, from any start key.
        #[test]
        fn prefix_at_matches_earlier_views(ops in proptest::collection::vec((0..6u8, 0..2u8, any::<u8>()), 1..60), from in 0..6u8) {
            let mut state = State::first(NodeId(1));
            let mut views = vec![View::new(&state)];
            for (key, kind, value) in ops {
                let key = Key::from([b'k', key]);
                let op = match kind {
                    0 => Op::Put { key, value: [value].into() },
                    _ => Op::Delete { key },
                };
                state.transact(&Transaction { compares: vec![], ops: vec![op] });
                views.push(View::new(&state));
            }
            let latest_view = View::new(&state);
            let start = [b'k', from];
            for old_view in &views {
                let expected = old_view.prefix(b"k", Some(&start)).cloned().collect::<Vec<_>>();
                let reconstructed = latest_view.prefix_at(b"k", Some(&start), old_view.revision()).unwrap().cloned().collect::<Vec<_>>();
                prop_assert_eq!(expected, reconstructed);
            }
        }
    }
}
