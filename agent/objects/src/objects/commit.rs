//! The last steps of a write, which a dry run shares: the size limit and the transaction's conditions.

use agent_cluster::store::TransactError;
use api::errors::ApiError;
use api::{Object, managed};
use raft_store::limits::VALUE_BYTES;
use raft_store::{Compare, Expect, Transaction, View};

use super::sealed::Cipher;
use super::{Freshness, Objects, WriteOptions};

/// The stored form of an object. One that fits only without its managed fields loses them, unless it is applied.
pub(super) fn encode(cipher: &Cipher, object: &Object, options: WriteOptions) -> Result<Vec<u8>, ApiError> {
    let mut bytes = cipher.seal(object);
    if bytes.len() > VALUE_BYTES && !options.is_apply {
        let mut untracked_object = object.clone();
        managed::replace(&mut untracked_object.0, None);
        bytes = cipher.seal(&untracked_object);
    }

    if bytes.len() > VALUE_BYTES { Err(ApiError::TooLarge { limit: VALUE_BYTES }) } else { Ok(bytes) }
}

impl Objects {
    /// The view on which to plan a write: the local one at first, and the newest one for each retry.
    pub(super) async fn view_for_attempt(&self, attempt: usize) -> Result<View, ApiError> {
        if attempt == 0 { Ok(self.store.view()) } else { self.view(Freshness::Linearizable).await }
    }

    /// For a dry run: checks a transaction's conditions against the newest state.
    pub(super) async fn check_conditions(&self, transaction: Transaction) -> Result<(), TransactError> {
        let view = self.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
        for (index, Compare { key, expect }) in (0..).zip(transaction.compares) {
            let entry = view.get(&key.0);
            let actual = entry.map(|entry| entry.mod_revision());
            let is_satisfied = match expect {
                Expect::Absent => entry.is_none(),
                Expect::Present => entry.is_some(),
                Expect::ModRevision(revision) => actual == Some(revision),
                Expect::CreateRevision(revision) => {
                    entry.is_some_and(|entry| entry.create_revision() == revision)
                }
            };

            if !is_satisfied {
                return Err(TransactError::CompareFailed { index, key, actual });
            }
        }

        Ok(())
    }
}
