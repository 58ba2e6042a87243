//! Finds the objects to reconcile when a claim, volume or StorageClass changes.

use api::typed::{Node, PersistentVolume, PersistentVolumeClaim, Pod, StorageClass, VolumePhase};

use super::{Queue, Work};
use crate::cache::{Cache, Cached};
use crate::key::ObjectKey;

pub fn on_version(cache: &Cache, key: &ObjectKey, cached: &Cached, queue: &mut Queue) {
    let object = &cached.object;
    match cached.kind.id() {
        Pod::ID => queue.extend(cached.pod.iter().flat_map(|pod| &pod.claims).cloned().map(Work::Claim)),
        PersistentVolumeClaim::ID => {
            queue.insert(Work::Claim(key.clone()));
            let volume = PersistentVolumeClaim::of(object).spec().volume_name();
            if !volume.is_empty() {
                queue.insert(Work::Volume(ObjectKey::new(PersistentVolume::KIND, "", volume)));
            }
            if cache.pods_claiming(key).any(|(_, _, pod)| pod.scheduling_class.is_some()) {
                queue.insert(Work::Schedule);
            }
        }
        PersistentVolume::ID => {
            queue.insert(Work::Volume(key.clone()));
            let claim = PersistentVolume::of(object).spec().claim_ref();
            if !claim.name().is_empty() {
                let key = ObjectKey::new(PersistentVolumeClaim::KIND, claim.namespace(), claim.name());
                // The end of a move releases the pods that wait for the volume.
                if cache.pods_claiming(&key).any(|(_, _, pod)| pod.scheduling_class.is_some()) {
                    queue.insert(Work::Schedule);
                }
                queue.insert(Work::Claim(key));
            }

            if PersistentVolume::of(object).status().phase() != VolumePhase::Bound {
                queue_unbound_claims(cache, queue);
            }
        }
        StorageClass::ID => {
            queue.insert(Work::Classes);
            queue_unbound_claims(cache, queue);
        }
        Node::ID => queue_unbound_claims(cache, queue),
        _ => {}
    }
}

/// Queues the unbound claims, and the scheduler for the pods that wait for them.
fn queue_unbound_claims(cache: &Cache, queue: &mut Queue) {
    let claims = cache.of_kind(PersistentVolumeClaim::KIND);
    let unbound_claims =
        claims.filter(|(_, claim)| PersistentVolumeClaim::of(&claim.object).spec().volume_name().is_empty());
    queue.extend(unbound_claims.map(|(key, _)| Work::Claim(key.clone())));

    if cache.has_unscheduled() {
        queue.insert(Work::Schedule);
    }
}

/// Volumes that are being deleted, which may be waiting for a node that has left the cluster.
pub fn terminating_volumes(cache: &Cache) -> impl Iterator<Item = Work> {
    let volumes = cache.of_kind(PersistentVolume::KIND).filter(|(_, volume)| volume.object.is_deleting());
    volumes.map(|(key, _)| Work::Volume(key.clone()))
}
