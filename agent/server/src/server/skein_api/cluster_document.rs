//! API handlers for what `skein cluster apply` cannot learn from the routes of the settings. They change nothing.

use std::collections::BTreeSet;

use agent_cluster::cluster::Cluster;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_members::members::former_members;
use agent_objects::objects::no_leader;
use agent_operations::monitor::history;
use agent_operations::notifications::settings::{self, HEARTBEAT_KEY, Heartbeat, Receiver};
use agent_storage::backups::settings::Settings;
use api::errors::ApiError;
use api::skein_v1::{SecretComparison, SecretSetting};
use hyper::Request;
use hyper::body::Incoming;
use serde::Serialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::server::http::{self, Reply};

/// Secrets that are missing, or can no longer be decrypted, differ from any.
pub async fn compare_secrets(keys: &KeyAccess, request: Request<Incoming>) -> Reply {
    let setting: SecretSetting = super::read_json(request).await?;
    let view = keys.cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    let data_keys = keys.data_keys().await.map_err(|error| ApiError::Unavailable(error.to_string()))?;

    let is_same = match setting {
        SecretSetting::Receiver { name, target } => {
            let open =
                |receiver: Receiver| settings::open(&receiver.sealed, &Receiver::key(&name), &data_keys);
            equals(Receiver::get(&view, &name).and_then(open), &target)
        }
        SecretSetting::Heartbeat(target) => {
            let open = |heartbeat: Heartbeat| settings::open(&heartbeat.sealed, HEARTBEAT_KEY, &data_keys);
            equals(Heartbeat::get(&view).and_then(open), &target)
        }
        SecretSetting::Backups(credentials) => {
            let repository =
                Settings::from_view(&view).and_then(|stored| stored.decrypt_repository(&data_keys));
            equals(repository.ok().map(|repository| repository.credentials), &credentials)
        }
    };

    http::reply(200, &SecretComparison { is_same })
}

/// Compares hashes, so that the time does not reveal a common prefix.
fn equals<T: Serialize>(stored: Option<T>, given: &T) -> bool {
    let hash = |secret: &T| Sha256::digest(json!(secret).to_string());
    stored.is_some_and(|stored| hash(&stored) == hash(given))
}

/// The history adds the removals by a recovery, and those before cluster version 7.
pub async fn removed_nodes(cluster: &Cluster) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    let removals = history::entries(&view).into_iter().filter(|entry| entry.event == "NodeRemoved");

    let names: BTreeSet<String> =
        removals.map(|entry| entry.node).chain(former_members::names(&view)).collect();
    http::reply(200, &names)
}
