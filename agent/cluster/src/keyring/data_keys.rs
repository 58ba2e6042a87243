//! Obtains the data keys that encrypt Secrets: from the keyring if it is sealed to this node, otherwise from
//! a node that can open it.
//!
//! The keys are held only in memory, and wiped when their last user drops them (docs/decisions/0206).

use std::collections::BTreeSet;
use std::sync::Arc;

use api::keys;
use api::kinds::Kind;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::features;
use raft_store::{Entry, NodeId, View};

use super::seal::SealKey;
use super::secrets::generation_of;
use super::{OpenError, Ring, Secrets};
use crate::cluster::Cluster;
use crate::mesh::wire::{Request, Response};
use crate::store::read_json;

/// The keys that encrypt Secrets. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DataKeys(Arc<Secrets>);

impl std::ops::Deref for DataKeys {
    type Target = Secrets;

    fn deref(&self) -> &Secrets {
        &self.0
    }
}

impl DataKeys {
    pub fn new(secrets: &Secrets) -> DataKeys {
        DataKeys(Arc::new(secrets.only_data_keys()))
    }

    /// Whether the keyring has a newer generation.
    pub fn are_outdated(&self, view: &View) -> bool {
        Ring::from_view(view).is_some_and(|ring| ring.generation > self.generation())
    }
}

/// The data keys are unavailable.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    #[error("the cluster's keyring cannot be opened: {0}; see 'skein cluster status'")]
    Keyring(#[from] OpenError),
    #[error("Secrets are unavailable until every node is upgraded to this release")]
    ClusterTooOld,
    #[error("no node that can open the cluster's keyring is reachable; see 'skein cluster status'")]
    Unreachable,
}

/// This node's access to the keyring. Cheap to clone.
#[derive(Clone)]
pub struct KeyAccess {
    pub cluster: Arc<Cluster>,
    /// Opens this node's copy of the keyring's secrets.
    pub seal_key: SealKey,
}

impl KeyAccess {
    /// Opens the keyring, if it is sealed to this node.
    pub fn open(&self, ring: &Ring) -> Result<Secrets, OpenError> {
        ring.open(&self.cluster.identity.cluster, self.cluster.me(), &self.seal_key)
    }

    pub async fn data_keys(&self) -> Result<DataKeys, DataKeyError> {
        let view = self.cluster.store.view();
        if view.version() < features::SECRETS {
            return Err(DataKeyError::ClusterTooOld);
        }

        let ring = Ring::from_view(&view).ok_or(OpenError::Absent)?;
        match self.local_data_keys(&ring) {
            Err(OpenError::NotAHolder) => self.fetch(&ring).await,
            keys => Ok(keys?),
        }
    }

    fn local_data_keys(&self, ring: &Ring) -> Result<DataKeys, OpenError> {
        Ok(DataKeys::new(&self.open(ring)?))
    }

    /// Requests the keys from their holders, starting with the leader, which is known to be alive.
    async fn fetch(&self, ring: &Ring) -> Result<DataKeys, DataKeyError> {
        let leader = self.cluster.store.leadership().borrow().leader;
        let mut holders: Vec<NodeId> = ring.holders().into_keys().collect();
        holders.sort_by_key(|holder| Some(*holder) != leader);

        for holder in holders {
            if let Ok(Response::DataKeys(bytes)) = self.cluster.mesh.request(holder, Request::DataKeys).await
                && let Ok(secrets) = serde_json::from_slice::<Secrets>(&bytes)
            {
                return Ok(DataKeys::new(&secrets));
            }
        }

        Err(DataKeyError::Unreachable)
    }

    /// Handles another member's request for the data keys.
    pub fn handle_request(&self, from: NodeId) -> Response {
        // Both come from one state, so a node never gets a key that is newer than its removal.
        let view = self.cluster.store.view();
        let is_listed = self.cluster.roster.get(from).is_some_and(|member| member.is_listed_in(&view));
        if !is_listed {
            return Response::Refused("the node is not a cluster member".into());
        }

        let ring = Ring::from_view(&view).ok_or(OpenError::Absent);
        match ring.and_then(|ring| self.local_data_keys(&ring)) {
            Ok(keys) => Response::DataKeys(serde_json::to_vec(&*keys.0).unwrap_or_default()),
            Err(error) => Response::Refused(error.to_string()),
        }
    }
}

/// The field of a stored object that holds its encrypted part, in base64.
pub const SEALED_FIELD: &str = "sealed";

/// The key of the backup settings, whose credentials are encrypted like a Secret.
pub const BACKUP_SETTINGS_KEY: &str = "s/backup-repository";
/// Exists while somebody else may know the password in the backup settings.
pub const EXPOSED_BACKUP_KEY: &str = "s/backup-exposed";
/// The prefix of the receivers of notifications and of the heartbeat, whose URLs are encrypted like a Secret.
const NOTIFICATION_SETTINGS_PREFIX: &str = "s/notifications/";

/// Whether objects of this kind are stored encrypted.
pub fn is_encrypted(kind: &Kind) -> bool {
    kind == api::typed::Secret::KIND
}

/// The entries that have a [`SEALED_FIELD`].
pub fn encrypted_entries(view: &View) -> Vec<Entry> {
    let mut entries = Vec::from_iter(view.get(BACKUP_SETTINGS_KEY.as_bytes()).cloned());
    entries.extend(view.prefix(NOTIFICATION_SETTINGS_PREFIX.as_bytes(), None).cloned());

    for kind in api::KINDS.iter().filter(|kind| is_encrypted(kind)) {
        entries.extend(view.prefix(keys::prefix(kind, None).as_bytes(), None).cloned());
    }

    entries
}

/// The generations of the data keys that stored objects are encrypted with.
pub fn generations_in_use(view: &View) -> BTreeSet<u64> {
    let generation =
        |value: serde_json::Value| generation_of(&STANDARD.decode(value[SEALED_FIELD].as_str()?).ok()?);
    encrypted_entries(view).iter().filter_map(read_json).filter_map(generation).collect()
}
