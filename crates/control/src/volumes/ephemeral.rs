//! Creates the claim for a pod's `ephemeral` volume. The pod owns the claim, so both are deleted together.
//!
//! An existing claim of that name is never adopted.

use api::typed::{PersistentVolumeClaim, Pod};

use super::directory::claim_name;
use crate::admission;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::template::{self, controller_reference};

/// Creates the claim with this key, if a pod needs it.
pub fn create(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let mut pods = cx.cache.pods_claiming(key).filter(|(_, _, pod)| pod.is_active());
    let consumer = pods.find_map(|(pod_key, pod, _)| {
        let ephemeral_volumes =
            Pod::of(pod.object()).spec().volumes().filter(|volume| volume.ephemeral().exists());
        let mut claims =
            ephemeral_volumes.filter_map(|volume| Some((volume, claim_name(pod.object(), volume.json())?)));
        let (volume, name) = claims
            .find(|(_, name)| ObjectKey::new(PersistentVolumeClaim::KIND, pod.namespace(), name) == *key)?;

        Some((pod_key, pod, volume, name))
    });

    let Some((pod_key, pod, volume, name)) = consumer else { return step };
    if !cx.is_namespace_active(pod.namespace()) {
        return step;
    }

    let template = volume.ephemeral().volume_claim_template();
    let mut claim = template::instantiate(&name, template.metadata(), template.spec().json());
    claim.edit_meta().owner_references().push(controller_reference(pod));

    let new = template::complete(cx, PersistentVolumeClaim::KIND, pod.namespace(), claim);
    let Some(new) = admission::admit(cx, pod, new, &mut step) else {
        admission::report_refusal(pod, "FailedBinding", &mut step);
        return step;
    };

    step.read(pod_key.clone());
    step.read_namespace(pod.namespace());
    step.put(new.key, new.kind, new.object);

    step
}
