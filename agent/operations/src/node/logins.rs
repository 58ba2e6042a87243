//! Reports invalid registry logins in this node's files, before a pod needs them.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_disks::images::Images;
use api::Object;
use control::features;
use tokio::sync::watch;

use super::{has_condition, set_condition};

const CONDITION: &str = "RegistryLoginsInvalid";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Publishes the first error, until the process ends.
pub fn watch(cluster: Arc<Cluster>, images: Arc<Images>) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);

    clock::spawn(async move {
        loop {
            // After a rollback, an older agent would never clear the condition.
            if cluster.store.view().version() >= features::RELEASE_0_4 {
                let error = images.logins.first_file_error().await;
                sender.send_if_modified(|known| std::mem::replace(known, error.clone()) != error);
            }

            clock::tick(CHECK_INTERVAL).await;
        }
    });

    receiver
}

pub fn report(node: &mut Object, error: Option<&str>) {
    if let Some(error) = error {
        set_condition(node, CONDITION, "True", "InvalidFile", error);
    } else if has_condition(node, CONDITION) {
        set_condition(node, CONDITION, "False", "FilesValid", "all files of registry logins are valid");
    }
}
