//! Watch checker (properties A4 and A5): the events that watchers received must be ordered, complete, the
//! same for every watcher, and consistent with list results.

use std::collections::BTreeMap;
use std::fmt::Debug;

/// The state that one watcher has built from a list and the events after it.
#[derive(Clone, Debug)]
pub struct WatcherState<K, V> {
    pub at: u64,
    pub entries: BTreeMap<K, V>,
}

impl<K: Ord, V> Default for WatcherState<K, V> {
    fn default() -> WatcherState<K, V> {
        WatcherState { at: 0, entries: BTreeMap::new() }
    }
}

impl<K: Ord + Debug, V> WatcherState<K, V> {
    /// Applies one change and returns the previous value. Several changes may share a revision.
    pub fn apply(&mut self, revision: u64, key: K, after: Option<V>) -> Result<Option<V>, String> {
        if revision < self.at {
            return Err(format!(
                "A4: {key:?} changed at {revision}, delivered after {}: out of order",
                self.at
            ));
        }

        self.at = revision;
        Ok(match after {
            Some(value) => self.entries.insert(key, value),
            None => self.entries.remove(&key),
        })
    }
}

/// Every change that any watcher received: the canonical history that all watchers must agree with.
#[derive(Clone, Debug)]
pub struct ReferenceHistory<K, V> {
    changes: BTreeMap<(u64, K), Option<V>>,
}

impl<K: Ord, V> Default for ReferenceHistory<K, V> {
    fn default() -> ReferenceHistory<K, V> {
        ReferenceHistory { changes: BTreeMap::new() }
    }
}

impl<K: Ord + Clone + Debug, V: PartialEq + Clone + Debug> ReferenceHistory<K, V> {
    /// Records a change that a watcher received. Fails if another watcher received a different value for it.
    pub fn record(&mut self, revision: u64, key: &K, after: &Option<V>) -> Result<(), String> {
        let recorded_value = self.changes.entry((revision, key.clone())).or_insert_with(|| after.clone());
        if recorded_value == after {
            return Ok(());
        }
        Err(format!(
            "A4: {key:?} at {revision} is {recorded_value:?} for one watcher and {after:?} for another"
        ))
    }

    /// The key's new value, if it changed at this revision.
    pub fn at(&self, revision: u64, key: &K) -> Option<&Option<V>> {
        self.changes.get(&(revision, key.clone()))
    }

    /// All changes, in order.
    pub fn changes(&self) -> impl Iterator<Item = (u64, &K, &Option<V>)> {
        self.changes.iter().map(|((revision, key), after)| (*revision, key, after))
    }

    /// Checks one watch that started after revision `from`, received the `events`, and had a bookmark at
    /// `until`. Each change must arrive once and in order, with none at or before `from` and none missing.
    pub fn check_watch(
        &self,
        from: u64,
        events: &[(u64, K, Option<V>)],
        until: Option<u64>,
    ) -> Result<(), String> {
        let mut last_revision = from;
        for (revision, key, after) in events {
            if *revision <= from {
                return Err(format!("A4: a watch from {from} received {key:?} at {revision}"));
            }

            if *revision <= last_revision {
                return Err(format!(
                    "A4: {key:?} at {revision} was delivered after {last_revision}: out of order or twice"
                ));
            }

            last_revision = *revision;
            if self.at(*revision, key) != Some(after) {
                return Err(format!("A4: a watch received {after:?} for {key:?} at {revision}"));
            }
        }

        if until.is_some_and(|until| until < last_revision) {
            return Err(format!("A4: a bookmark at {until:?} after a change at {last_revision}"));
        }

        let until = until.unwrap_or(last_revision).max(from);
        let mut received = events.iter().map(|(revision, key, _)| (*revision, key)).peekable();
        for ((revision, key), after) in self.changes.iter().filter(|((at, _), _)| *at > from && *at <= until)
        {
            if received.next_if_eq(&(*revision, key)).is_none() {
                return Err(format!(
                    "A4: a watch from {from} reached {until} but missed {key:?} = {after:?} at {revision}"
                ));
            }
        }

        Ok(())
    }

    /// The expected result of a list at this revision: each key's value and the revision that last changed it.
    pub fn state_at(&self, revision: u64) -> BTreeMap<K, (u64, V)> {
        let mut state = BTreeMap::new();
        for ((at, key), after) in self.changes.iter().take_while(|((at, _), _)| *at <= revision) {
            match after {
                Some(value) => state.insert(key.clone(), (*at, value.clone())),
                None => state.remove(key),
            };
        }

        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference_history() -> ReferenceHistory<u8, u8> {
        let mut history = ReferenceHistory::default();
        for (revision, key, after) in [(3, 1, Some(10)), (5, 2, Some(20)), (6, 1, None), (9, 1, Some(11))] {
            assert_eq!(history.record(revision, &key, &after), Ok(()));
        }
        history
    }

    #[test]
    fn complete_ordered_watch_passes() {
        let history = reference_history();
        assert_eq!(history.check_watch(3, &[(5, 2, Some(20)), (6, 1, None)], None), Ok(()));
        assert_eq!(history.check_watch(3, &[(5, 2, Some(20)), (6, 1, None)], Some(8)), Ok(()));
        assert_eq!(history.check_watch(200, &[], Some(200)), Ok(()), "a future revision has no events");
        assert_eq!(history.state_at(6), BTreeMap::from([(2, (5, 20))]));
    }

    #[test]
    fn gaps_duplicates_and_false_bookmarks_fail() {
        let history = reference_history();
        assert!(history.check_watch(3, &[(6, 1, None)], None).unwrap_err().contains("but missed 2"));
        assert!(history.check_watch(3, &[(5, 2, Some(20))], Some(9)).unwrap_err().contains("reached 9"));
        assert!(history.check_watch(3, &[(5, 2, Some(20)), (5, 2, Some(20))], None).is_err());
        assert!(history.check_watch(5, &[(5, 2, Some(20))], None).unwrap_err().contains("from 5"));
        assert!(history.check_watch(3, &[(5, 2, Some(21))], None).is_err());
        assert!(history.clone().record(9, &1, &Some(12)).is_err());
    }

    #[test]
    fn watcher_state_rejects_out_of_order_changes() {
        let mut state = WatcherState::default();
        assert_eq!(state.apply(4, "a", Some(1)), Ok(None));
        assert_eq!(state.apply(4, "b", Some(2)), Ok(None));
        assert_eq!(state.apply(6, "a", None), Ok(Some(1)));
        assert!(state.apply(5, "b", None).is_err());
    }
}
