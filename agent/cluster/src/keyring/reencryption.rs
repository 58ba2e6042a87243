//! Encrypts stored Secrets and the backup settings again, with the newest data key.
//!
//! Only the ciphertext changes. What the keyring cannot decrypt, as after a restore without the recovery key, is left
//! alone.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_store::{Entry, Epoch, Transaction};
use serde_json::Value;

use super::Secrets;
use super::data_keys::{SEALED_FIELD, encrypted_entries};
use super::secrets::generation_of;
use crate::clock;
use crate::store::{Store, TransactError, TransactionBuilder, read_json};

/// A transaction ends with the entry that reaches one of these limits.
const BATCH_ENTRIES: usize = 64;
const BATCH_BYTES: usize = 1 << 20;

/// Returns once nothing that `keys` can decrypt has an older generation, apart from concurrent writes.
pub async fn run(store: &Store, epoch: Epoch, keys: &Secrets) -> Result<(), TransactError> {
    let names: Vec<Vec<u8>> =
        encrypted_entries(&store.view()).iter().map(|entry| entry.key().into()).collect();

    let mut remaining = names.as_slice();
    while !remaining.is_empty() {
        let view = store.view();
        let entries = remaining.iter().map(|name| view.get(name));
        let (transaction, count) = next_batch(entries, keys);

        if transaction.ops.is_empty() {
            tokio::task::yield_now().await;
        } else {
            match store.transact(transaction, Some(epoch)).await {
                Ok(_) => {}
                // Somebody has written one of them. The batch is planned again.
                Err(TransactError::CompareFailed { .. }) => {
                    store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
                    continue;
                }
                Err(error) => return Err(error),
            }
        }

        remaining = &remaining[count..];
    }

    Ok(())
}

/// The writes for the first entries, and how many entries they cover. An entry is `None` if it has been deleted.
fn next_batch<'a>(entries: impl Iterator<Item = Option<&'a Entry>>, keys: &Secrets) -> (Transaction, usize) {
    let mut plan = TransactionBuilder::new();
    let mut count = 0;
    let mut bytes = 0;

    for entry in entries.take(BATCH_ENTRIES) {
        count += 1;
        let Some(entry) = entry else { continue };

        let mut nonce = [0; 12];
        clock::fill_random(&mut nonce);
        let Some(value) = reencrypted(entry, keys, nonce) else { continue };

        bytes += value.len();
        let key = String::from_utf8_lossy(entry.key());
        plan = plan.expect_unchanged(&key, Some(entry)).put(&key, value);

        if bytes >= BATCH_BYTES {
            break;
        }
    }

    (plan.build(), count)
}

/// The entry's new value, if it needs one. Every ciphertext is bound to its key in the store.
fn reencrypted(entry: &Entry, keys: &Secrets, nonce: [u8; 12]) -> Option<String> {
    let mut value: Value = read_json(entry)?;
    let old = STANDARD.decode(value[SEALED_FIELD].as_str()?).ok()?;
    if generation_of(&old)? >= keys.generation() {
        return None;
    }

    let plaintext = keys.open_secret(entry.key(), &old).ok()?;
    value[SEALED_FIELD] = STANDARD.encode(keys.seal_secret(nonce, entry.key(), &plaintext)?).into();

    Some(value.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;
    use crate::keyring::data_keys::{BACKUP_SETTINGS_KEY, generations_in_use};
    use crate::store::get_json;

    fn stored(key: &str, keys: &Secrets, plaintext: &[u8]) -> String {
        let sealed = STANDARD.encode(keys.seal_secret([0; 12], key.as_bytes(), plaintext).unwrap());
        json!({"type": "Opaque", SEALED_FIELD: sealed}).to_string()
    }

    fn secret_key(name: impl std::fmt::Display) -> String {
        format!("o/core/secrets/n/{name}")
    }

    fn old_and_new_keys() -> [Secrets; 2] {
        let old = Secrets::new(String::new(), [1; 32]);
        let mut new = old.clone();
        new.rotate([2; 32], &BTreeSet::new());
        [old, new]
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn secrets_and_backup_settings_move_to_the_newest_key_once() {
        let node = crate::store::testing::single_node_store("reencrypt").await;
        let store = &node.store;
        let [old, new] = old_and_new_keys();

        let keys: Vec<String> =
            (0..=BATCH_ENTRIES).map(secret_key).chain([BACKUP_SETTINGS_KEY.into()]).collect();
        let plan = keys
            .iter()
            .fold(TransactionBuilder::new(), |plan, key| plan.put(key, stored(key, &old, b"text")));
        store.transact(plan.build(), None).await.unwrap();
        store.linearizable_view().await.unwrap();

        let epoch = store.leadership().borrow().epoch.unwrap();
        run(store, epoch, &new).await.unwrap();

        let view = store.linearizable_view().await.unwrap();
        assert_eq!(generations_in_use(&view), BTreeSet::from([2]));
        for key in &keys {
            let value: Value = get_json(&view, key).unwrap();
            let sealed = STANDARD.decode(value[SEALED_FIELD].as_str().unwrap()).unwrap();
            assert_eq!(new.open_secret(key.as_bytes(), &sealed).unwrap().as_slice(), b"text");
            assert_eq!(value["type"], "Opaque");
        }

        run(store, epoch, &new).await.unwrap();
        assert_eq!(store.linearizable_view().await.unwrap().revision(), view.revision(), "a second pass");
    }

    #[test]
    fn unreadable_and_deleted_secrets_are_skipped() {
        let [_, new] = old_and_new_keys();
        let key = secret_key("foreign");
        let foreign = stored(&key, &Secrets::new(String::new(), [9; 32]), b"text");
        let view = crate::testing::view(&[(key.clone(), foreign.into())]);

        let (transaction, count) = next_batch([view.get(key.as_bytes()), None].into_iter(), &new);
        assert_eq!((transaction.ops.len(), count), (0, 2));
    }

    #[test]
    fn large_secrets_get_a_transaction_of_their_own() {
        let [old, new] = old_and_new_keys();
        let key = secret_key("large");
        let view =
            crate::testing::view(&[(key.clone(), stored(&key, &old, &vec![0; BATCH_BYTES * 3 / 4]).into())]);

        let (transaction, count) = next_batch([view.get(key.as_bytes()); 2].into_iter(), &new);
        assert_eq!((transaction.compares.len(), transaction.ops.len(), count), (1, 1, 1));
    }
}
