//! On the leader: ties a requested credential to the User of its name once there is one, so that removing the user
//! revokes it.

use agent_cluster::keyring::signing::ADMIN;
use agent_cluster::store::{Store, TransactionBuilder};
use agent_cores::timing;
use api::typed;
use raft_store::{Epoch, View};
use tracing::debug;

use super::{PREFIX, Record, key, uid_of};

/// Runs until the store stops.
pub async fn run(store: &Store, epoch: Epoch) {
    let mut changes = store.subscribe().kinds(&[typed::User::KIND]);

    loop {
        let mut has_failed = false;
        for plan in plan(&changes.view()) {
            if let Err(error) = store.transact(plan.build(), Some(epoch)).await {
                debug!(%error, "cannot tie a credential to its user");
                has_failed = true;
            }
        }

        if has_failed {
            let _ = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), changes.changed()).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

fn plan(view: &View) -> Vec<TransactionBuilder> {
    let mut plans = Vec::new();

    for entry in view.prefix(PREFIX.as_bytes(), None) {
        if let Some(record) = Record::of(entry)
            && record.user_uid.is_empty()
            && record.info.user != ADMIN
            && let Some(user_uid) = uid_of(view, &record.info.user)
        {
            // The comparison keeps a credential that was revoked meanwhile from being stored again.
            let key = key(&record.info.id);
            let plan = TransactionBuilder::new().expect_unchanged(&key, Some(entry));
            plans.push(plan.put(&key, serde_json::json!(Record { user_uid, ..record }).to_string()));
        }
    }

    plans
}
