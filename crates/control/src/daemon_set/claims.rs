//! Gives the pods of a stack's global service a volume on each node, in place of the claim that their template names.
//!
//! The new claims have no owner, so they outlive the DaemonSet as other named volumes do.

use api::containers::{self, NAME, NAMED, names};
use api::stacks::PER_NODE_CLAIMS;
use api::typed::{ClaimPhase, PersistentVolume, PersistentVolumeClaim, PodTemplateSpec};
use api::{Object, bind, nfs};
use jiff::SignedDuration;
use serde_json::Value;

use crate::cache::Cached;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::volumes::directory::volume_node;
use crate::{admission, template};

/// No change of a claim queues a DaemonSet, so one that waits for a claim polls.
const RETRY_DELAY: SignedDuration = SignedDuration::from_secs(5);

/// Makes a pod's template name the claims of its node, and creates the missing ones. Returns false if the pod must wait.
pub fn assign(cx: &Context<'_>, set: &Cached, node: &str, pod_template: &mut Value, step: &mut Step) -> bool {
    let annotations = PodTemplateSpec::new(pod_template).metadata().annotations();
    let Some(listed_claims) = annotations.get(PER_NODE_CLAIMS).map(String::from) else { return true };

    for original in listed_claims.split(',').filter(|name| !name.is_empty()) {
        let Some(name) = claim_for_node(cx, set, original, node, step) else {
            if let Ok(retry_at) = cx.now.wall.checked_add(RETRY_DELAY) {
                step.wake_at(retry_at);
            }
            return false;
        };

        let mut edit = PodTemplateSpec::edit_json(pod_template);
        for mut volume in edit.spec().volumes().items() {
            if volume.view().persistent_volume_claim().claim_name() == original {
                volume.persistent_volume_claim().claim_name().set(name.as_str());
            }
        }
    }

    true
}

/// `None` if a claim is missing, is being deleted or is not admitted.
fn claim_for_node(
    cx: &Context<'_>,
    set: &Cached,
    original: &str,
    node: &str,
    step: &mut Step,
) -> Option<String> {
    let kind = PersistentVolumeClaim::KIND;
    let namespace = set.namespace();
    let stored = |name: &str| cx.cached(&ObjectKey::new(kind, namespace, name)).map(|cached| cached.object());

    let Some(original_claim) = stored(original) else {
        let text = format!("persistentvolumeclaim \"{original}\" not found: deploy the stack again");
        step.warn((set.kind, set.object()), "FailedCreate", text);
        return None;
    };

    let volume_name = format!("{}_{node}", names::display_name(&original_claim.0));
    let name = names::of_object(&volume_name).ok()?;
    if let Some(claim) = stored(&name) {
        return (!claim.is_deleting()).then_some(name);
    }

    if serves_node(cx, original_claim, node) {
        return Some(original.into());
    }

    let new = template::complete(cx, kind, namespace, copy(original_claim, &name, &volume_name));
    let new = admission::admit(cx, set, new, step)?;
    step.put(new.key, kind, new.object);

    Some(name)
}

/// Whether the original claim has data on this node, as it does after Compose has used it there, or names a place that
/// a copy would not have.
fn serves_node(cx: &Context<'_>, claim: &Object, node: &str) -> bool {
    if nfs::options_of(&claim.0).is_some() || bind::options_of(&claim.0).is_some() {
        return true;
    }

    let volume_name = PersistentVolumeClaim::of(claim).spec().volume_name();
    let volume = cx.cached(&ObjectKey::new(PersistentVolume::KIND, "", volume_name));
    volume.is_some_and(|volume| volume_node(volume.object()) == Some(node))
}

fn copy(original: &Object, name: &str, volume_name: &str) -> Object {
    let mut claim = containers::claim(name, NAMED);
    claim.set_annotation(NAME, volume_name);
    claim.edit_meta().labels().set_if_present(original.meta().labels());
    PersistentVolumeClaim::edit(&mut claim).status().phase().set(ClaimPhase::Pending);

    if let Some(class) = PersistentVolumeClaim::of(original).spec().storage_class_name() {
        PersistentVolumeClaim::edit(&mut claim).spec().storage_class_name().set(class);
    }

    claim
}
