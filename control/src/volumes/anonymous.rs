//! Gives a rescheduled container new anonymous volumes, because the old ones are on its previous node.
//!
//! The old volumes keep their data until they are pruned.

use api::{Object, containers};
use serde_json::json;

use crate::key::{ObjectKey, row};
use crate::step::{Context, Step};
use crate::template;

/// The pod with a new claim for each of its anonymous volumes; `step` creates the claims.
pub fn renewed(cx: &Context<'_>, mut pod: Object, step: &mut Step) -> Object {
    let namespace = pod.namespace().to_string();
    let volumes = pod.0.pointer_mut("/spec/volumes").and_then(|volumes| volumes.as_array_mut());
    for volume in volumes.into_iter().flatten() {
        let Some(old) = containers::anonymous_claim(volume) else { continue };
        let old = cx.known(&ObjectKey::of("PersistentVolumeClaim", &namespace, old));
        let name = containers::anonymous_name(|| cx.random.next());
        let mut claim = containers::claim(&name, containers::ANONYMOUS);
        if let Some(labels) = old.and_then(|old| old.object.labels()) {
            claim.set(&["metadata", "labels"], json!(labels));
        }
        let made = template::complete(cx, row("PersistentVolumeClaim"), &namespace, claim);
        step.read_namespace(&namespace);
        step.put(made.key, made.kind, made.object);
        volume["persistentVolumeClaim"]["claimName"] = json!(name);
    }
    pod
}
