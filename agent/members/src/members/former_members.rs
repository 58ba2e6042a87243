//! Remembers the names of removed nodes, so that `skein cluster apply` does not join their machines again.

use agent_cluster::store::TransactionBuilder;
use control::features;
use raft_store::View;

/// A node's name follows.
const PREFIX: &str = "removed/";
const MAX_NAMES: usize = 1000;

/// Adds a name to the transaction that removes its node, in place of the oldest.
pub(super) fn record(mut transaction: TransactionBuilder, view: &View, name: &str) -> TransactionBuilder {
    if view.version() < features::RELEASE_0_4 {
        return transaction;
    }

    let others = names(view).into_iter().filter(|other| other != name);
    for forgotten in others.rev().skip(MAX_NAMES - 1) {
        transaction = transaction.delete(&format!("{PREFIX}{forgotten}"));
    }

    transaction.put(&format!("{PREFIX}{name}"), "{}")
}

/// Oldest first. Some may have joined again.
pub fn names(view: &View) -> Vec<String> {
    let mut entries: Vec<_> = view.prefix(PREFIX.as_bytes(), None).collect();
    entries.sort_by_key(|entry| entry.mod_revision().0);

    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key()[PREFIX.len()..]).into_owned()).collect()
}
