//! Creates the directories of the volumes that are tentatively on this node, and confirms or releases those volumes as
//! [`control::tentative`] decides.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::{self, Store, TransactionBuilder, list_shared};
use agent_objects::objects::{Freshness, Objects, Target, WriteOptions, references, write_error};
use api::Object;
use api::errors::ApiError;
use api::typed::{PersistentVolume, PersistentVolumeClaim, Pod};
use control::tentative::{self, Action};
use raft_store::View;
use tracing::{debug, info, warn};

use super::jobs::{Prepare, RemoveEmpty};
use super::{record_directory, run_job};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Collects changes of pods, since each pass lists them.
const POD_DELAY: Duration = Duration::from_millis(200);
/// How long a container waits for another node to release or confirm a volume.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
const CLAIM: &api::Kind = PersistentVolumeClaim::KIND;

#[derive(Debug, thiserror::Error)]
enum SettleError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("cannot create its directory: {0}")]
    Directory(#[from] io::Error),
}

/// Runs until the process ends.
pub(super) async fn run(cluster: &Cluster, objects: &Objects) {
    let node = cluster.name();
    let mut changes = cluster.store.subscribe().kinds(&[CLAIM, PersistentVolume::KIND]);

    loop {
        let mut claims = list_shared(&changes.view(), CLAIM, None);
        claims.retain(|claim| tentative::node(claim) == Some(node));
        if claims.is_empty() {
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }

        let mut pod_changes = cluster.store.subscribe().kinds(&[Pod::KIND]);
        let mut has_failed = false;
        for claim in claims {
            if let Err(error) = settle(objects, node, &claim).await {
                warn!(volume = claim.name(), %error, "cannot place a new volume; retrying");
                has_failed = true;
            }
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            Ok(()) = pod_changes.changed() => tokio::time::sleep(POD_DELAY).await,
            () = tokio::time::sleep(RETRY_DELAY), if has_failed => {}
        }
    }
}

/// A claim that is tentatively on this node, with its volume and pods.
struct Placement {
    view: View,
    claim: Object,
    volume: Object,
    pods: Vec<Arc<Object>>,
}

impl Placement {
    fn read(view: View, node: &str, claim: &Object) -> Option<Placement> {
        let claim = store::get(&view, CLAIM, claim.namespace(), claim.name())?;
        if tentative::node(&claim) != Some(node) || claim.is_deleting() {
            return None;
        }

        let volume_name = PersistentVolumeClaim::of(&claim).spec().volume_name();
        let volume = store::get(&view, PersistentVolume::KIND, "", volume_name)?;
        if PersistentVolume::of(&volume).spec().claim_ref().uid() != claim.uid() {
            return None;
        }

        let mut pods = list_shared(&view, Pod::KIND, Some(claim.namespace()));
        pods.retain(|pod| docker_compat::inspect::claims(&pod.0).any(|name| name == claim.name()));
        Some(Placement { view, claim, volume, pods })
    }

    fn plan(&self, node: &str) -> Action<'_> {
        let pods: Vec<&Object> = self.pods.iter().map(Arc::as_ref).collect();
        tentative::plan(node, &self.volume, &pods)
    }

    async fn confirm(&self, objects: &Objects) -> Result<(), SettleError> {
        let target = Target::of(CLAIM, &self.claim);
        objects.change(target, WriteOptions::default(), |claim| Ok(tentative::confirmed(claim))).await?;
        Ok(())
    }

    /// The kernel removes the directory only if it is empty, so a file that is written concurrently is never lost.
    async fn release(&self, objects: &Objects, path: &str) -> Result<(), SettleError> {
        if let Err(error) = run_job(RemoveEmpty(path.into())).await {
            debug!(volume = self.claim.name(), %error, "a new volume stays on this node");
            return self.confirm(objects).await;
        }

        let claim_key = Target::of(CLAIM, &self.claim).key();
        let volume_key = Target::of(PersistentVolume::KIND, &self.volume).key();
        let transaction = TransactionBuilder::new()
            .expect_unchanged(&claim_key, self.view.get(claim_key.as_bytes()))
            .expect_unchanged(&volume_key, self.view.get(volume_key.as_bytes()))
            .put(&claim_key, tentative::released(&self.claim).without_resource_version().to_vec())
            .delete(&volume_key);
        let transaction =
            references::expect_no_new_users(transaction, &self.view, &references::to_claim(&self.claim));

        if let Err(error) = objects.store.transact(transaction.build(), None).await {
            create_directory(path).await?;
            return Err(write_error(error).into());
        }

        info!(volume = self.claim.name(), "released an empty volume, whose first pod runs on another node");
        Ok(())
    }
}

async fn settle(objects: &Objects, node: &str, claim: &Object) -> Result<(), SettleError> {
    let local_placement = Placement::read(objects.store.view(), node, claim);
    if local_placement.is_none_or(|placement| placement.plan(node) == Action::Wait) {
        return Ok(());
    }

    // A replica that is catching up may show a volume as unused that has been in use since.
    let view = objects.view(Freshness::Linearizable).await?;
    let Some(placement) = Placement::read(view, node, claim) else { return Ok(()) };

    match placement.plan(node) {
        Action::Wait => Ok(()),
        Action::CreateDirectory(path) => {
            create_directory(path).await?;
            Ok(record_directory(objects, placement.volume.name(), true).await?)
        }
        Action::Confirm => placement.confirm(objects).await,
        Action::Release(path) => placement.release(objects, path).await,
    }
}

async fn create_directory(path: &str) -> io::Result<()> {
    run_job(Prepare { path: path.into(), is_new: true, group: None }).await
}

/// Waits until none of a pod's claims is tentatively on another node.
pub async fn wait_for_other_nodes(store: &Store, pod: &Object) {
    let node = Pod::of(pod).spec().node_name();
    let is_decided = |view: &View| {
        docker_compat::inspect::claims(&pod.0)
            .filter_map(|name| store::get(view, CLAIM, pod.namespace(), name))
            .all(|claim| tentative::node(&claim).is_none_or(|holder| holder == node))
    };

    // After a timeout, the start fails with the name of the volume's node.
    let mut changes = store.subscribe().kinds(&[CLAIM]);
    let _ = tokio::time::timeout(DECISION_TIMEOUT, changes.wait_for(is_decided)).await;
}
