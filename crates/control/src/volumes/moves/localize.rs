//! Turns a replicated volume into an [interim one](super::interim), for a restored cluster in which it has no copies.

use std::collections::BTreeSet;

use api::Object;
use api::replication::{self, FINALIZER, RECORD_ANNOTATION};
use api::typed::{PersistentVolume, Pod, Workload};
use raft_store::View;

use super::interim::Interim;
use super::request::{bound_claim, claims_of, mounted_together, pods_with_claims};
use crate::fencing::policy;
use crate::volumes::binding;
use crate::volumes::directory::{self, DIRECTORY_FINALIZER, PROVISIONED_BY, PROVISIONERS};

/// The node that a volume's pods cannot leave: they name it, or also mount a local volume there.
pub fn required_node(view: &View, volume: &Object) -> Option<String> {
    let reference = PersistentVolume::of(volume).spec().claim_ref();
    let namespace = reference.namespace();

    let mut group = BTreeSet::from([reference.name().to_string()]);
    let mut sets = mounted_together(view, namespace);
    while let Some(index) = sets.iter().position(|set| !set.is_disjoint(&group)) {
        group.extend(sets.swap_remove(index));
    }

    for (_, sibling) in group.iter().filter_map(|name| bound_claim(view, namespace, name).ok()) {
        if !replication::is_replicated(&sibling)
            && let Some(node) = directory::volume_node(&sibling)
        {
            return Some(node.into());
        }
    }

    let mut pods = pods_with_claims(view, namespace);
    pods.retain(|pod| claims_of(pod).any(|name| group.contains(&name)));
    pods.iter().find_map(|pod| named_node(view, pod))
}

/// The node of a pod that no controller would recreate elsewhere.
fn named_node(view: &View, pod: &Object) -> Option<String> {
    let node = match policy::owner(view, pod) {
        Some(owner) => Workload::of(&owner).spec().template().spec().node_name().to_string(),
        None => Pod::of(pod).spec().node_name().to_string(),
    };

    (!node.is_empty()).then_some(node)
}

/// Makes it an interim volume of the same class, whose data is missing. The caller gives it a path.
pub fn localize(volume: &mut Object, node: &str) {
    directory::clear_move(volume);
    volume.edit_meta().annotations().key(RECORD_ANNOTATION).remove();
    volume.set_annotation(PROVISIONED_BY, PROVISIONERS[0]);
    Interim::default().write(volume);

    volume.edit_meta().finalizers().retain(|name| name != FINALIZER);
    binding::add_finalizer(volume, DIRECTORY_FINALIZER);

    let mut edit = PersistentVolume::edit(volume);
    edit.spec().csi().remove();
    edit.spec().node_affinity().set_json(binding::affinity(node));
}
