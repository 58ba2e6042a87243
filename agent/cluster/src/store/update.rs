//! The retry policy for writes that conflict with others, and the read-modify-write of a single key.
//!
//! Only failed compares are retried here. [`Store::transact`] deals with lost leaders and responses.

use std::time::Duration;

use raft_store::{Entry, Epoch, Revision, View};

use super::{Store, TransactError, TransactionBuilder};
use crate::clock;

/// The default number of attempts. Error messages spell it out.
const MAX_ATTEMPTS: usize = 8;
/// The longest delay before the third attempt. It doubles with each further one.
const FIRST_BACKOFF: Duration = Duration::from_millis(32);
const MAX_BACKOFF: Duration = Duration::from_millis(1024);

/// Counts the attempts at a write, and spreads out competing writers with a random back-off.
///
/// After a conflict, the caller must plan on a newer view, normally [`Store::linearizable_view`].
#[derive(Debug)]
pub struct Attempts {
    next: usize,
    limit: usize,
    max_backoff: Duration,
}

impl Default for Attempts {
    fn default() -> Attempts {
        Attempts::up_to(MAX_ATTEMPTS)
    }
}

impl Attempts {
    /// For keys with more writers than usual.
    pub fn up_to(limit: usize) -> Attempts {
        Attempts { next: 0, limit, max_backoff: MAX_BACKOFF }
    }

    /// Skips the attempts before this one.
    pub fn starting_at(self, next: usize) -> Attempts {
        Attempts { next, ..self }
    }

    /// For a writer that holds a lock while it waits.
    pub fn with_max_backoff(self, max_backoff: Duration) -> Attempts {
        Attempts { max_backoff, ..self }
    }

    pub fn has_next(&self) -> bool {
        self.next < self.limit
    }

    /// Waits until the next attempt is due, and returns its number, counted from zero. `None` after the last.
    pub async fn next(&mut self) -> Option<usize> {
        if !self.has_next() {
            return None;
        }

        let attempt = self.next;
        self.next += 1;

        let delay = self.backoff(attempt, clock::random_u64());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }

        Some(attempt)
    }

    /// The first retry is immediate, because its usual cause is a stale view and not a competing writer.
    fn backoff(&self, attempt: usize, random: u64) -> Duration {
        let Some(doublings) = attempt.checked_sub(2) else { return Duration::ZERO };
        let max_delay = (FIRST_BACKOFF * (1 << doublings.min(16))).min(self.max_backoff);
        max_delay.mul_f64((random % 1000) as f64 / 1000.0)
    }
}

impl Store {
    /// Replaces the value of a key with what `change` makes of its entry, and starts over if the key was written
    /// in the meantime. If `change` returns `None`, nothing is written and the result is `None`.
    ///
    /// The first attempt reads the local view, which may lag. A conflict is returned only after the last attempt.
    pub async fn update(
        &self,
        key: &str,
        epoch: Option<Epoch>,
        change: impl FnMut(Option<&Entry>) -> Option<Vec<u8>>,
    ) -> Result<Option<Revision>, TransactError> {
        self.update_with(key, epoch, change, |write, _| write).await
    }

    /// Like [`Store::update`]. `extend` adds other keys to each attempt's transaction.
    pub async fn update_with(
        &self,
        key: &str,
        epoch: Option<Epoch>,
        mut change: impl FnMut(Option<&Entry>) -> Option<Vec<u8>>,
        extend: impl Fn(TransactionBuilder, &View) -> TransactionBuilder,
    ) -> Result<Option<Revision>, TransactError> {
        let mut attempts = Attempts::default();
        loop {
            attempts.next().await;

            let view = self.view();
            let entry = view.get(key.as_bytes());
            let Some(value) = change(entry) else { return Ok(None) };
            let write = TransactionBuilder::new().expect_unchanged(key, entry).put(key, value);

            match self.transact(extend(write, &view).build(), epoch).await {
                Err(TransactError::CompareFailed { actual, .. }) if attempts.has_next() => {
                    self.catch_up(actual).await;
                }
                result => return result.map(Some),
            }
        }
    }

    /// Waits until the local view has the write that won a conflict. A timeout merely wastes an attempt.
    async fn catch_up(&self, winner: Option<Revision>) {
        match winner {
            Some(revision) => self.view_at_least(revision).await,
            // The key was deleted, at an unknown revision.
            None => self.linearizable_view().await,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing;

    const KEY: &str = "c/key";

    /// Writes the key from within a `change` closure.
    fn interfere(store: &Store, write: TransactionBuilder) {
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(store.transact(write.build(), None))).unwrap();
    }

    async fn stored_value(store: &Store) -> Option<Vec<u8>> {
        store.linearizable_view().await.unwrap().get(KEY.as_bytes()).map(|entry| entry.value().to_vec())
    }

    #[test]
    fn backoff_doubles_from_the_third_attempt() {
        let longest = |attempts: Attempts| [0, 1, 2, 3, 7, 40].map(|n| attempts.backoff(n, 999).as_millis());

        assert_eq!(longest(Attempts::default()), [0, 0, 31, 63, 1022, 1022]);
        assert_eq!(longest(Attempts::default().with_max_backoff(FIRST_BACKOFF)), [0, 0, 31, 31, 31, 31]);
        assert_eq!(Attempts::default().backoff(7, 0), Duration::ZERO);
    }

    #[tokio::test]
    async fn attempts_end_at_their_limit() {
        let mut attempts = Attempts::up_to(3).starting_at(1);

        assert_eq!(attempts.next().await, Some(1));
        assert_eq!(attempts.next().await, Some(2));
        assert_eq!(attempts.next().await, None);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn update_builds_on_a_concurrent_write() {
        let fixture = testing::single_node_store("update-conflict").await;
        let store = &fixture.store;

        let append = |entry: Option<&Entry>| {
            let Some(entry) = entry else {
                interfere(store, TransactionBuilder::new().put(KEY, "a"));
                return Some(b"b".to_vec());
            };
            Some([entry.value(), b"b"].concat())
        };

        assert!(store.update(KEY, None, append).await.unwrap().is_some());
        assert_eq!(stored_value(store).await.unwrap(), b"ab");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn update_gives_up_after_the_last_attempt() {
        let fixture = testing::single_node_store("update-contended").await;
        let store = &fixture.store;

        let mut calls = 0;
        let lose = |_: Option<&Entry>| {
            calls += 1;
            interfere(store, TransactionBuilder::new().put(KEY, calls.to_string()));
            Some(b"lost".to_vec())
        };

        assert!(matches!(store.update(KEY, None, lose).await, Err(TransactError::CompareFailed { .. })));
        assert_eq!(calls, MAX_ATTEMPTS);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn update_needs_a_change_and_the_current_epoch() {
        let fixture = testing::single_node_store("update-epoch").await;
        let store = &fixture.store;

        assert_eq!(store.update(KEY, None, |_| None).await, Ok(None));

        let result = store.update(KEY, Some(Epoch(u64::MAX)), |_| Some(b"a".to_vec())).await;
        assert!(matches!(result, Err(TransactError::StaleEpoch(_))));
        assert_eq!(stored_value(store).await, None);
    }
}
