//! Finds the objects to reconcile when a claim, volume or StorageClass changes.

use super::{Queue, Work};
use crate::index::{Known, World};
use crate::key::ObjectKey;

pub fn concerned(world: &World, key: &ObjectKey, known: &Known, queue: &mut Queue) {
    let object = &known.object;
    match known.kind.kind {
        "Pod" => queue.extend(known.pod.iter().flat_map(|pod| &pod.claims).cloned().map(Work::Claim)),
        "PersistentVolumeClaim" => {
            queue.insert(Work::Claim(key.clone()));
            let volume = object.text("/spec/volumeName");
            if !volume.is_empty() {
                queue.insert(Work::Volume(ObjectKey::of("PersistentVolume", "", volume)));
            }
            if world.pods_claiming(key).any(|(_, _, pod)| pod.likeness.is_some()) {
                queue.insert(Work::Schedule);
            }
        }
        "PersistentVolume" => {
            queue.insert(Work::Volume(key.clone()));
            let claim = |field: &str| object.text(&format!("/spec/claimRef/{field}"));
            if !claim("name").is_empty() {
                let key = ObjectKey::of("PersistentVolumeClaim", claim("namespace"), claim("name"));
                queue.insert(Work::Claim(key));
            }
            if object.text("/status/phase") != "Bound" {
                unbound(world, queue);
            }
        }
        "StorageClass" => {
            queue.insert(Work::Classes);
            unbound(world, queue);
        }
        "Node" => unbound(world, queue),
        _ => {}
    }
}

/// Claims that may get a volume now, and pods that may get a node with it.
fn unbound(world: &World, queue: &mut Queue) {
    let claims = world.of_kind("PersistentVolumeClaim");
    let waiting = claims.filter(|(_, claim)| claim.object.text("/spec/volumeName").is_empty());
    queue.extend(waiting.map(|(key, _)| Work::Claim(key.clone())));
    if world.has_unscheduled() {
        queue.insert(Work::Schedule);
    }
}

/// Volumes on their way out, which may wait for a machine that has left.
pub fn leaving(world: &World) -> impl Iterator<Item = Work> {
    let volumes = world.of_kind("PersistentVolume").filter(|(_, volume)| volume.object.is_deleting());
    volumes.map(|(key, _)| Work::Volume(key.clone()))
}
