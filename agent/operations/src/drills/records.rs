//! Changes the drills' state in the store: the setting, and the [records](crate::drill_record).

use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::{self, Attempts, Store, TransactError, TransactionBuilder, read_object};
use agent_cores::timing;
use api::keys;
use api::skein_v1::Drill;
use api::typed::Node;
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::admission::{self, DrillError};
use crate::drill_record::{Record, key, of_node};
use crate::monitor::history;

const SETTING_KEY: &str = "s/drills";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Setting {
    enabled: bool,
    /// Every drill writes its ID here, so that concurrent requests are admitted one at a time.
    last_drill: String,
}

pub fn is_enabled(view: &View) -> bool {
    let setting = store::get_json(view, SETTING_KEY);
    setting.is_some_and(|setting: Setting| setting.enabled)
}

fn change_setting(view: &View, setting: &Setting) -> TransactionBuilder {
    let transaction =
        TransactionBuilder::new().expect_unchanged(SETTING_KEY, view.get(SETTING_KEY.as_bytes()));
    transaction.put(SETTING_KEY, json!(setting).to_string())
}

pub async fn set_enabled(store: &Store, enabled: bool, user: &str) -> Result<(), DrillError> {
    let mut attempts = Attempts::default();
    loop {
        attempts.next().await;

        let view = store.linearizable_view().await.ok_or_else(DrillError::no_leader)?;
        if is_enabled(&view) == enabled {
            return Ok(());
        }

        admission::check_version(&view)?;
        let transaction = change_setting(&view, &Setting { enabled, ..Setting::default() });
        let event = if enabled { "DrillsEnabled" } else { "DrillsDisabled" };
        let transaction = history::append(transaction, &view, event, "", &format!("by {user}"));
        match store.transact(transaction.build(), None).await {
            Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

/// Stores a drill, unless another one has started or the setting has changed since `view`.
pub async fn create(cluster: &Cluster, view: &View, record: &Record) -> Result<(), TransactError> {
    let Drill { id, kind, node, user, seconds, forced, .. } = &record.drill;
    let force = if *forced { ", forced to lose the quorum" } else { "" };
    let detail = format!("{kind} for {seconds}s, by {user}{force}");
    let transaction = change_setting(view, &Setting { enabled: true, last_drill: id.clone() });
    let transaction = transaction.put_with_ttl(
        &key(node),
        json!(record).to_string(),
        record.duration() + timing::DRILL_RECORD_GRACE,
    );
    cluster
        .store
        .transact(history::append(transaction, view, "DrillStarted", node, &detail).build(), None)
        .await?;
    report(cluster, node, Report::warning, "DrillStarted", &detail).await;

    Ok(())
}

/// Deletes the record of a drill that has ended, if the store accepts writes.
pub async fn finish(cluster: &Cluster, drill: &Drill) {
    let key = key(&drill.node);
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let Some(view) = cluster.store.linearizable_view().await else { return };
        let Some(record) = of_node(&view, &drill.node).filter(|record| record.drill.id == drill.id) else {
            return;
        };

        let when = if record.is_running() { "early" } else { "on time" };
        let detail = format!("{} ended {when}", drill.kind);
        let transaction =
            TransactionBuilder::new().expect_unchanged(&key, view.get(key.as_bytes())).delete(&key);
        let transaction = history::append(transaction, &view, "DrillEnded", &drill.node, &detail);
        match cluster.store.transact(transaction.build(), None).await {
            Ok(_) => return report(cluster, &drill.node, Report::normal, "DrillEnded", &detail).await,
            Err(TransactError::CompareFailed { .. }) => {}
            Err(_) => return,
        }
    }
}

type NewReport = fn(&api::kinds::Kind, &api::Object, &str, &str) -> Report;

async fn report(cluster: &Cluster, node: &str, new_report: NewReport, reason: &str, detail: &str) {
    let key = keys::object(Node::KIND, "", node);
    let object = cluster.store.view().get(key.as_bytes()).and_then(read_object);
    if let Some(object) = object {
        new_report(Node::KIND, &object, reason, &format!("{node}: {detail}")).send(cluster).await;
    }
}
