//! Performs the long steps of an update on the leader. Each may be repeated by the next leader.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::store::{TransactionBuilder, get_shared, list_shared};
use agent_disks::disks::pinned::digest_reference;
use agent_disks::images::pulls::PullRequest;
use agent_objects::objects::image_pins::Pin;
use agent_objects::objects::{Target, WriteOptions, holds};
use api::Object;
use api::reference::Reference;
use api::replication;
use api::skein_v1::{
    BackupPurpose, MovePhase, NewerImage, StackUpdate, UpdatePhase, VolumeMove, VolumeRestore,
};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim, ReclaimPolicy};
use control::health::Health;
use control::moves;
use control::revision_images::short_id;
use control::stack_updates::facts::node_of_claim;
use control::stack_updates::planner::{Done, Task};
use control::stack_updates::{self, Plan, revision};
use raft_store::{Epoch, View};
use tracing::warn;

use super::{StackId, Updater, digests, protection};

pub struct Work<'a> {
    pub updater: &'a Updater,
    pub epoch: Epoch,
    pub update: StackUpdate,
    pub plan: Plan,
}

pub fn workloads_of(plan: &Plan) -> Vec<Object> {
    [plan.current.workloads(), plan.target.workloads()].concat()
}

/// One move restores the volumes of one node.
pub fn claims_by_node(
    view: &View,
    namespace: &str,
    claims: &BTreeSet<String>,
) -> BTreeMap<String, Vec<String>> {
    let mut groups = BTreeMap::<String, Vec<String>>::new();
    for claim in claims {
        groups
            .entry(node_of_claim(view, namespace, claim).unwrap_or_default())
            .or_default()
            .push(claim.clone());
    }

    groups
}

fn is_member(view: &View, node: &str) -> bool {
    get_shared(view, Node::KIND, "", node).is_some()
}

/// A local volume stays on its node for as long as that is a member. A replicated one need not wait for a failed node,
/// even if its pods cannot follow its other copy, because a restore needs neither copy.
fn must_restore_elsewhere(view: &View, node: &str, namespace: &str, claims: &[String]) -> bool {
    let Some(node) = get_shared(view, Node::KIND, "", node) else { return true };

    let volume_of = |claim: &str| {
        let claim = get_shared(view, PersistentVolumeClaim::KIND, namespace, claim)?;
        get_shared(view, PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name())
    };
    let is_replicated =
        |claim: &String| volume_of(claim).is_some_and(|volume| replication::is_replicated(&volume));

    Health::of(&node) != Health::Healthy && claims.iter().all(is_replicated)
}

impl Work<'_> {
    pub async fn perform(self, task: Task) -> Result<Done, String> {
        match task {
            Task::Pull => self.pull().await,
            Task::BackUp(purpose) => self.back_up(purpose).await,
            Task::Restore => self.restore().await,
        }
    }

    async fn view(&self) -> Result<View, String> {
        self.updater.view().await.map_err(|error| error.to_string())
    }

    async fn pull(&self) -> Result<Done, String> {
        for image in &self.update.images {
            self.pull_image(image).await?;
        }

        let view = self.view().await?;
        let mut transaction = TransactionBuilder::new();
        let mut written_digests = BTreeSet::new();
        for (key, digest) in
            self.plan.current.pins.iter().chain(&self.plan.target.pins).collect::<BTreeMap<_, _>>()
        {
            if holds::record(&view, digest).is_none() {
                return Err(format!("the cluster no longer has the image {}", short_id(digest)));
            }

            transaction = if written_digests.insert(digest) {
                Pin { key: key.clone(), digest: digest.clone() }.write(transaction, &view)
            } else {
                transaction.put(key, digest)
            };
        }

        if !written_digests.is_empty() {
            let store = &self.updater.cluster().store;
            store.transact(transaction.build(), Some(self.epoch)).await.map_err(|error| error.to_string())?;
        }
        Ok(Done::Pulled)
    }

    /// By its digest, because pulling the tag would move it for the whole cluster.
    async fn pull_image(&self, NewerImage { image, newest, .. }: &NewerImage) -> Result<(), String> {
        let view = self.view().await?;
        if holds::record(&view, newest).is_some() {
            return Ok(());
        }

        let workloads = self.plan.target.workloads();
        let mut keys = Vec::new();
        if let Some(workload) =
            workloads.iter().find(|workload| revision::images(workload).any(|name| name == image))
        {
            keys = digests::pull_credentials(self.updater, &view, workload).await;
        }

        let images = &self.updater.images;
        let namespace = &self.update.namespace;
        let name = Reference::parse(image).map_err(|error| error.to_string())?;
        let node_logins = images.logins.has_any(&name, namespace).await;

        let request = PullRequest {
            reference: digest_reference(image, newest),
            namespace: (node_logins || !keys.is_empty()).then(|| namespace.clone()),
            keys,
            node_logins,
            ..PullRequest::default()
        };
        images.pull(&request).await.map(drop).map_err(|error| error.to_string())
    }

    async fn back_up(&self, purpose: BackupPurpose) -> Result<Done, String> {
        let view = self.view().await?;
        let namespace = &self.update.namespace;
        let mut claims = self.update.claims.clone();

        if purpose == BackupPurpose::FailedUpdate {
            // The data of a removed node is gone, or stays on its disk.
            claims.retain(|claim| {
                node_of_claim(&view, namespace, claim).is_some_and(|node| is_member(&view, &node))
            });
        } else {
            // A volume may have got its first data, or another writer, since the request.
            let protection =
                protection::examine(&view, StackId::of(&self.update), workloads_of(&self.plan)).await;
            claims.extend(protection.map_err(|error| error.to_string())?.claims);
        }
        drop(view);

        if claims.is_empty() {
            return Ok(Done::BackedUp { id: None, claims });
        }
        let id = self.updater.backups.save_for_update(namespace, &claims, purpose).await;
        Ok(Done::BackedUp { id: Some(id.map_err(|error| error.to_string())?), claims })
    }

    async fn restore(&self) -> Result<Done, String> {
        let view = self.view().await?;
        let groups = claims_by_node(&view, &self.update.namespace, &self.update.unrestored);
        let Some((node, claims)) = groups.into_iter().next() else {
            return Ok(Done::Restored(BTreeSet::new()));
        };

        let mut destinations = vec![None];
        if must_restore_elsewhere(&view, &node, &self.update.namespace, &claims) {
            destinations =
                list_shared(&view, Node::KIND, None).iter().map(|node| Some(node.name().into())).collect();
        }

        // The data of a removed node is in no backup of this update.
        let is_saved = is_member(&view, &node);
        drop(view);

        let mut last_error = String::new();
        for destination in destinations {
            match self.start_restore(&claims, destination).await {
                Ok(Some(record)) => {
                    self.wait_for_move(&record.id).await?;

                    if record.abandons_source && is_saved {
                        self.delete_replaced_volumes(&record).await;
                    }
                }
                // A new volume keeps its pods waiting until it has its data.
                Ok(None) => {}
                Err(error) => {
                    last_error = error;
                    continue;
                }
            }

            return Ok(Done::Restored(claims.into_iter().collect()));
        }

        Err(last_error)
    }

    /// A restore keeps the volumes of an unreachable node, because they may be newer than any backup. These are not: the
    /// update has saved them after their writers had stopped.
    async fn delete_replaced_volumes(&self, record: &VolumeMove) {
        let reclaim = |volume: &Object| {
            let mut volume = volume.clone();
            PersistentVolume::edit(&mut volume)
                .spec()
                .persistent_volume_reclaim_policy()
                .set(ReclaimPolicy::Delete);
            Ok(volume)
        };

        for moved in record.volumes.iter().filter(|moved| moved.is_from_replicated()) {
            let target = Target { kind: PersistentVolume::KIND, namespace: "", name: &moved.volume };

            if let Err(error) = self.updater.objects().change(target, WriteOptions::default(), reclaim).await
            {
                warn!(volume = moved.volume, %error, "cannot delete a volume that a restore has replaced");
            }
        }
    }

    async fn start_restore(
        &self,
        claims: &[String],
        node: Option<String>,
    ) -> Result<Option<VolumeMove>, String> {
        let StackUpdate { id, namespace, restored_backup, unrestored, .. } = self.update.clone();
        let backup = restored_backup.ok_or("the update has no backup")?;
        let request = VolumeRestore {
            namespace,
            claims: claims.to_vec(),
            backup: Some(backup),
            node,
            ..VolumeRestore::default()
        };

        // A deposed leader must not restore a volume again that clients are writing to.
        let is_current = move |update: StackUpdate| {
            update.id == id && update.phase == UpdatePhase::Restoring && update.unrestored == unrestored
        };
        let check = move |view: &View| {
            if stack_updates::running(view).is_some_and(&is_current) {
                Ok(())
            } else {
                Err("the update has moved on".into())
            }
        };

        let restoring = self.updater.backups.restore_if(&self.updater.mover, request, check).await;
        restoring.map(|restoring| restoring.replacement).map_err(|error| error.to_string())
    }

    async fn wait_for_move(&self, id: &str) -> Result<(), String> {
        // The local state must have the record.
        self.view().await?;

        let mut changes = self.updater.cluster().store.subscribe().key(moves::key(id));
        let view =
            changes.wait_for(|view| moves::get(view, id).is_none_or(|record| record.phase.has_ended())).await;

        match view.ok().and_then(|view| moves::get(&view, id)) {
            Some(record) if record.phase == MovePhase::Moved => Ok(()),
            Some(record) => Err(format!("the restore has failed: {}", record.reason)),
            None => Err("the restore was interrupted".into()),
        }
    }
}
