//! Creates the claim for a pod's `ephemeral` volume. The pod owns the claim, so both are deleted together.
//!
//! An existing claim of that name is never adopted.

use api::Object;
use serde_json::json;

use super::directory::claim_name;
use crate::key::{ObjectKey, row};
use crate::step::{Context, Step};
use crate::template::{self, controller_reference};

/// Makes the claim of this key, if a pod wants one.
pub fn make(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let mut pods = cx.world.pods_claiming(key).filter(|(_, _, pod)| pod.is_active());
    let found = pods.find_map(|(pod_key, pod, _)| {
        let volumes = pod.object.list("/spec/volumes").iter();
        let named = volumes.filter_map(|volume| Some((volume, claim_name(&pod.object, volume)?)));
        let mut own = named.filter(|(volume, _)| volume["ephemeral"].is_object());
        let (volume, name) = own
            .find(|(_, name)| ObjectKey::of("PersistentVolumeClaim", pod.object.namespace(), name) == *key)?;
        Some((pod_key, pod, volume, name))
    });
    let Some((pod_key, pod, volume, name)) = found.filter(|(_, pod, ..)| cx.is_open(pod.object.namespace()))
    else {
        return step;
    };
    let template = &volume["ephemeral"]["volumeClaimTemplate"];
    let mut claim = Object(
        json!({"metadata": {"name": name, "ownerReferences": [controller_reference(pod)]}, "spec": template["spec"]}),
    );
    for field in ["labels", "annotations"] {
        if template["metadata"][field].is_object() {
            claim.set(&["metadata", field], template["metadata"][field].clone());
        }
    }
    let made = template::complete(cx, row("PersistentVolumeClaim"), pod.object.namespace(), claim);
    step.read(pod_key.clone());
    step.read_namespace(pod.object.namespace());
    step.put(made.key, made.kind, made.object);
    step
}
