//! Collects this node's [`api::node_warnings`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_cluster::clock;
use agent_storage::backups::readiness::{self, ResticCheck};
use api::Object;
use api::node_warnings::{
    self, BACKUP_REPOSITORY_MISSING, CONNECTION_TABLE_FULL, HANDOVER_FAILED, LARGE_PACKETS_DROPPED,
    RESTIC_MISSING,
};
use tokio::sync::watch;

use super::connection_table::TableCheck;
use super::{StatusSources, has_condition, set_condition};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The messages, by the type of their condition.
pub type Warnings = BTreeMap<&'static str, String>;

/// Publishes all but the warning of the disk, until the process ends.
pub fn watch(sources: &StatusSources) -> watch::Receiver<Warnings> {
    let (sender, receiver) = watch::channel(Warnings::new());

    let cluster = sources.cluster.clone();
    let handover_failure = sources.fabric.handover_failure.clone();
    let narrow_paths = sources.paths.narrow_paths.clone();
    let own_sender = sender.clone();
    clock::spawn(async move {
        let mut restic = ResticCheck::default();
        let mut connection_table = TableCheck::default();

        loop {
            publish(&own_sender, CONNECTION_TABLE_FULL, connection_table.problem().await);
            publish(&own_sender, RESTIC_MISSING, restic.problem(&cluster).await);
            publish(&own_sender, HANDOVER_FAILED, handover_failure.borrow().clone());
            publish(&own_sender, LARGE_PACKETS_DROPPED, describe_narrow_paths(&narrow_paths.borrow()));
            clock::tick(CHECK_INTERVAL).await;
        }
    });

    // The repository's disk may hang.
    let cluster = sources.cluster.clone();
    clock::spawn(async move {
        loop {
            publish(&sender, BACKUP_REPOSITORY_MISSING, readiness::repository_problem(&cluster).await);
            clock::tick(CHECK_INTERVAL).await;
        }
    });

    receiver
}

fn publish(sender: &watch::Sender<Warnings>, condition: &'static str, message: Option<String>) {
    sender.send_if_modified(|warnings| {
        let previous = match message.clone() {
            Some(message) => warnings.insert(condition, message),
            None => warnings.remove(condition),
        };
        previous != message
    });
}

fn describe_narrow_paths(peers: &BTreeSet<String>) -> Option<String> {
    let names = Vec::from_iter(peers.iter().map(String::as_str)).join(", ");

    (!peers.is_empty())
        .then(|| format!("pod traffic to or from {names} is dropped if its packets have the full size, so large responses hang"))
}

pub fn report(node: &mut Object, warnings: &Warnings) {
    for condition in node_warnings::ALL {
        if let Some(message) = warnings.get(condition) {
            set_condition(node, condition, "True", condition, message);
        } else if has_condition(node, condition) {
            set_condition(node, condition, "False", "Resolved", "the fault has ended");
        }
    }
}
