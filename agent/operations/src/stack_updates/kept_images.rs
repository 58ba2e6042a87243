//! Remembers the images that a stack runs in place of the cluster's tags, so that no later deploy replaces them unasked.

use std::collections::BTreeMap;

use agent_objects::objects::image_pins;
use api::Object;
use api::skein_v1::KeptImage;
use api::stacks::{image_digests, updates};
use api::typed::PersistentVolumeClaim;
use control::revision_images::pin_key;
use control::stack_updates::objects_of;
use control::stack_updates::revision::{self, Revision};
use control::stack_updates::schedule::StackState;
use docker_compat::image::registry_digest;
use raft_store::View;

use super::StackId;

type KeptImages = BTreeMap<String, KeptImage>;

/// `state` must have the end of the update.
pub fn after_update(view: &View, stack: StackId<'_>, state: &StackState) -> KeptImages {
    let mut kept = in_effect(view, stack, state);
    let workloads = stack.workloads(view);
    let pins = Revision::of(view, &workloads).pins;

    for workload in &workloads {
        for image in revision::images(workload) {
            let Some(record) = image_pins::record_of(view, image) else { continue };
            let tag = registry_digest(&record.0).to_owned();
            let updated = updates::updated_digest(workload, image, &tag);
            let is_tag_rejected = updated.is_none() && state.rejected.contains(&tag);

            let running = if is_tag_rejected {
                let key = pin_key(stack.namespace, revision::template_of(workload), image);
                key.and_then(|key| pins.get(&key)).cloned()
            } else {
                updated
            };

            if let Some(running) = running.filter(|running| *running != tag) {
                kept.insert(image.into(), KeptImage { tag, running, is_tag_rejected });
            }
        }
    }

    kept
}

/// An entry ends when a service gets another image of that name. It outlasts the removal of the service.
pub fn in_effect(view: &View, stack: StackId<'_>, state: &StackState) -> KeptImages {
    let mut kept = state.kept_images.clone();
    if kept.is_empty() {
        return kept;
    }

    let workloads = stack.workloads(view);
    kept.retain(|image, KeptImage { running, .. }| {
        let has_name = |workload: &&Object| revision::images(workload).any(|name| name == image);
        let mut users = workloads.iter().filter(has_name);

        users.all(|workload| image_digests(revision::template_of(workload)).any(|digest| digest == running))
    });
    kept
}

/// Whether a removed stack has left data that the images of the tags may be unable to read.
pub fn are_needed(view: &View, stack: StackId<'_>, state: &StackState) -> bool {
    !state.kept_images.is_empty()
        && !objects_of(view, PersistentVolumeClaim::KIND, stack.namespace, stack.name).is_empty()
}
