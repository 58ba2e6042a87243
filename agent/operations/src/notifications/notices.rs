//! Tells the receivers of something that has happened, and that is therefore on no list of problems.

use agent_cluster::store::TransactionBuilder;
use jiff::Timestamp;
use raft_store::View;
use serde_json::json;

use super::alert::Change;
use super::queue::{MAX_CHANGES, Queue};
use super::settings::Receiver;

/// Adds changes to each receiver's open group. The transaction then fails if one of those has changed since `view`.
pub fn announce(
    mut transaction: TransactionBuilder,
    view: &View,
    changes: &[Change],
    now: Timestamp,
) -> TransactionBuilder {
    for receiver in Receiver::all(view) {
        let select =
            |change: &Change| Some(Change { alert: receiver.select(&change.alert)?, ..change.clone() });
        let selected: Vec<Change> = changes.iter().filter_map(select).collect();
        if selected.is_empty() || receiver.silenced_until.is_some_and(|end| end > now) {
            continue;
        }

        let queue = Queue::of(view, &receiver.id);
        let group = [queue.group(), selected].concat();
        if group.len() <= MAX_CHANGES {
            let key = queue.group_key();
            transaction = transaction
                .expect_unchanged(&key, view.get(key.as_bytes()))
                .put(&key, json!(group).to_string());
        }
    }

    transaction
}
