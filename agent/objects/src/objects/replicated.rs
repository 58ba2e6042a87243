//! Replicated volumes as the API shows them, and what an update of their PersistentVolume keeps.

use agent_cluster::identity::roster;
use agent_cluster::store::{self, list_shared};
use api::Object;
use api::replication::{self, FINALIZER, NodeState, RECORD_ANNOTATION, Record};
use api::skein_v1::{ClaimName, ReplicatedVolume};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use api::volume_usage::VolumeUsage;
use control::health;
use raft_store::View;

pub fn list(view: &View) -> Vec<ReplicatedVolume> {
    let volumes = list_shared(view, PersistentVolume::KIND, None);
    volumes.iter().filter_map(|volume| describe(view, volume)).collect()
}

/// `None` unless the PersistentVolume is replicated.
pub fn describe(view: &View, volume: &Object) -> Option<ReplicatedVolume> {
    let description =
        ReplicatedVolume::new(volume.name(), Record::of(volume)?, |node| node_state(view, node));
    let mut removed_nodes = description.down_nodes.clone();
    removed_nodes.retain(|node| view.get(roster::key(node).as_bytes()).is_none());

    let claim = bound_claim(view, volume);
    Some(ReplicatedVolume { claim, usage: VolumeUsage::of(volume), removed_nodes, ..description })
}

pub fn node_state(view: &View, name: &str) -> NodeState {
    health::node_state(store::get(view, Node::KIND, "", name).as_ref())
}

/// A released volume still names its claim, and that name may have been reused.
fn bound_claim(view: &View, volume: &Object) -> Option<ClaimName> {
    let reference = PersistentVolume::of(volume).spec().claim_ref();
    let claim = store::get(view, PersistentVolumeClaim::KIND, reference.namespace(), reference.name())?;
    let is_bound = PersistentVolumeClaim::of(&claim).spec().volume_name() == volume.name();

    is_bound.then(|| ClaimName { namespace: claim.namespace().into(), name: claim.name().into() })
}

/// Keeps what skein maintains if an update omits the record or has an outdated one, as a saved manifest does. Any
/// other change of the record is left for the guard to refuse.
pub(super) fn keep_record(old: &Object, new: &mut Object) {
    if !replication::is_replicated(old) {
        return;
    }
    let Some(stored_text) = old.annotation(RECORD_ANNOTATION) else { return };

    let is_outdated = Record::of(new).zip(Record::of(old)).is_some_and(|(new, old)| new.epoch < old.epoch);
    if new.annotation(RECORD_ANNOTATION).is_some() && !is_outdated {
        return;
    }

    let affinity = PersistentVolume::of(old).spec().node_affinity();
    PersistentVolume::edit(new).spec().node_affinity().set_or_omit(affinity);
    new.set_annotation(RECORD_ANNOTATION, stored_text);

    if old.finalizers().contains(&FINALIZER) && !new.finalizers().contains(&FINALIZER) {
        new.edit_meta().finalizers().push(FINALIZER);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn manifest() -> Object {
        Object(json!({"metadata": {"name": "pv"}, "spec": {"csi": {"driver": replication::PROVISIONER}}}))
    }

    fn stored(epoch: u64, primary: &str) -> Object {
        let mut volume = manifest();
        volume.edit_meta().finalizers().push(FINALIZER);
        control::replication::write(&mut volume, &Record { epoch, ..Record::new(0, 1, primary, "c") });
        volume
    }

    #[test]
    fn an_omitted_or_outdated_record_is_replaced_with_the_stored_one() {
        for mut update in [manifest(), stored(4, "b")] {
            keep_record(&stored(5, "a"), &mut update);
            assert_eq!(update, stored(5, "a"));
        }
    }

    #[test]
    fn an_edited_record_is_left_for_the_guard() {
        let mut update = stored(5, "b");
        keep_record(&stored(5, "a"), &mut update);
        assert_eq!(update, stored(5, "b"));
    }
}
