//! The drills' state in the store: the setting, and one record for each node in a drill.
//!
//! A record exists from before its drill takes effect until its node has returned. It expires if the node never does.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::{
    self, Attempts, Store, TransactError, TransactionBuilder, read_json, read_object,
};
use agent_cores::timing;
use api::keys;
use api::skein_v1::{DRILL_DELAY, Drill};
use api::typed::Node;
use netfabric::drill::StopToken;
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::admission::{self, DrillError};
use crate::monitor::history;

/// Followed by the node's name.
pub const PREFIX: &str = "c/drills/";
const SETTING_KEY: &str = "s/drills";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Setting {
    enabled: bool,
    /// Every drill writes its ID here, so that concurrent requests are admitted one at a time.
    last_drill: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub drill: Drill,
    /// Never sent to clients.
    pub stop_token: StopToken,
}

impl Record {
    /// The drill with its remaining time, by this node's wall clock.
    pub fn current(&self) -> Drill {
        let elapsed =
            Duration::try_from(clock::wall().duration_since(self.drill.started)).unwrap_or_default();
        self.with_remaining(self.duration().saturating_sub(elapsed))
    }

    pub fn is_running(&self) -> bool {
        self.current().remaining_seconds > 0
    }

    pub fn with_remaining(&self, time: Duration) -> Drill {
        let seconds = u64::try_from(time.as_millis().div_ceil(1_000)).unwrap_or(u64::MAX);
        Drill { remaining_seconds: seconds.min(self.drill.seconds), ..self.drill.clone() }
    }

    /// The time from its admission to its end.
    pub fn duration(&self) -> Duration {
        DRILL_DELAY.saturating_add(Duration::from_secs(self.drill.seconds))
    }
}

pub fn key(node: &str) -> String {
    format!("{PREFIX}{node}")
}

pub fn all(view: &View) -> Vec<Record> {
    view.prefix(PREFIX.as_bytes(), None).filter_map(read_json).collect()
}

pub fn of_node(view: &View, node: &str) -> Option<Record> {
    view.get(key(node).as_bytes()).and_then(read_json)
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
