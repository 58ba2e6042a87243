//! Gives a rescheduled container new anonymous volumes, because the old ones are on its previous node.
//!
//! The old volumes keep their data until they are pruned.

use api::typed::{PersistentVolumeClaim, Pod};
use api::{Object, containers};

use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::template;

/// The pod with a new claim for each of its anonymous volumes; `step` creates the claims.
pub fn with_new_claims(cx: &Context<'_>, mut pod: Object, step: &mut Step) -> Object {
    let namespace = pod.namespace().to_string();
    for mut volume in Pod::edit(&mut pod).spec().volumes().items() {
        let Some(old) = containers::anonymous_claim(volume.view().json()) else { continue };
        let old = cx.cached(&ObjectKey::new(PersistentVolumeClaim::KIND, &namespace, old));
        let name = containers::anonymous_name(|| cx.random.next());
        let mut claim = containers::claim(&name, containers::ANONYMOUS);
        claim.edit_meta().labels().set_if_present(old.map(|old| old.object().meta().labels()));

        let new = template::complete(cx, PersistentVolumeClaim::KIND, &namespace, claim);
        step.read_namespace(&namespace);
        step.put(new.key, new.kind, new.object);
        volume.persistent_volume_claim().claim_name().set(&name);
    }

    pod
}
