//! Decides about volumes that have a directory before their first pod, because Docker's clients expect one.
//!
//! Such a claim is bound on the node that its annotation names. If its first pod cannot run there and the directory is
//! still empty, that node unbinds it, so it follows the pod like any new claim.

use api::Object;
use api::containers::TENTATIVE_NODE;
use api::typed::{PersistentVolumeClaim, Pod, StorageClass};
use serde_json::json;

use super::class;
use super::directory::{self, DIRECTORY_FINALIZER, PROVISIONERS, RESTORE_ANNOTATION};
use crate::conditions;

/// What the tentative node does about a bound claim.
#[derive(Debug, PartialEq, Eq)]
pub enum Action<'a> {
    Wait,
    CreateDirectory(&'a str),
    /// Remove the annotation: the volume stays where it is.
    Confirm,
    /// Unbind the claim if this directory is empty, and otherwise confirm it.
    Release(&'a str),
}

pub fn node(claim: &Object) -> Option<&str> {
    claim.annotation(TENTATIVE_NODE)
}

/// Whether a claim is unbound, and its class provides directories. `classes` are all StorageClasses.
pub fn is_eligible(claim: &Object, classes: &[&Object]) -> bool {
    let name = class::name_of(claim).or_else(|| class::default_of(classes.iter().copied()));
    let class = classes.iter().find(|class| Some(class.name()) == name);

    PersistentVolumeClaim::of(claim).spec().volume_name().is_empty()
        && !claim.is_deleting()
        && class.is_some_and(|class| PROVISIONERS.contains(&StorageClass::of(class).provisioner()))
}

/// `pods` are those that mount the volume's claim.
pub fn plan<'a>(node: &str, volume: &'a Object, pods: &[&Object]) -> Action<'a> {
    let Some(path) = directory::provisioned_path(volume) else { return Action::Confirm };
    let is_untouched = directory::volume_node(volume) == Some(node)
        && !directory::is_moving(volume)
        && volume.annotation(RESTORE_ANNOTATION).is_none();

    if !is_untouched || pods.iter().any(|pod| Pod::of(pod).spec().node_name() == node) {
        Action::Confirm
    } else if !volume.finalizers().contains(&DIRECTORY_FINALIZER) {
        Action::CreateDirectory(path)
    } else if pods.iter().any(|pod| !Pod::of(pod).spec().node_name().is_empty() || is_unschedulable(pod)) {
        Action::Release(path)
    } else {
        Action::Wait
    }
}

fn is_unschedulable(pod: &Object) -> bool {
    conditions::get(pod, "PodScheduled").is_some_and(|condition| condition.reason() == "Unschedulable")
}

pub fn confirmed(claim: &Object) -> Object {
    let mut claim = claim.clone();
    claim.edit_meta().annotations().key(TENTATIVE_NODE).remove();
    claim
}

/// The claim as it was before it was bound.
pub fn released(claim: &Object) -> Object {
    let mut claim = confirmed(claim);
    super::other_schedulers::clear_selection(&mut claim);
    PersistentVolumeClaim::edit(&mut claim).spec().volume_name().remove();
    PersistentVolumeClaim::edit(&mut claim).status().set_json(json!({"phase": "Pending"}));
    claim
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::binding::affinity;

    const PATH: &str = "/volumes/pvc-1_default_data";

    fn volume(finalizers: &[&str]) -> Object {
        let annotations = json!({directory::PROVISIONED_BY: PROVISIONERS[0]});
        Object(json!({
            "metadata": {"name": "pvc-1", "annotations": annotations, "finalizers": finalizers},
            "spec": {"local": {"path": PATH}, "nodeAffinity": affinity("a")},
        }))
    }

    #[test]
    fn a_volume_is_released_only_if_no_pod_uses_it_on_its_node() {
        let [here, elsewhere, new] = ["a", "b", ""].map(|node| Object(json!({"spec": {"nodeName": node}})));
        let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
        let unschedulable = Object(json!({"status": {"conditions": [condition]}}));
        let mut ready = volume(&[DIRECTORY_FINALIZER]);

        assert_eq!(plan("a", &volume(&[]), &[]), Action::CreateDirectory(PATH));
        assert_eq!(plan("a", &ready, &[]), Action::Wait);
        assert_eq!(plan("a", &ready, &[&new]), Action::Wait);
        assert_eq!(plan("a", &ready, &[&elsewhere]), Action::Release(PATH));
        assert_eq!(plan("a", &ready, &[&unschedulable]), Action::Release(PATH));
        assert_eq!(plan("a", &ready, &[&elsewhere, &here]), Action::Confirm);
        assert_eq!(plan("c", &ready, &[&elsewhere]), Action::Confirm);

        ready.set_annotation(directory::MOVING_TO, "b");
        assert_eq!(plan("a", &ready, &[&elsewhere]), Action::Confirm);
    }
}
