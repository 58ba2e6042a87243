//! Applies RuntimeClasses to the pods that controllers create.

use api::Object;
use api::runtime_class::{self, Refusal};
use api::typed::{Pod, RuntimeClass};

use crate::features;
use crate::key::ObjectKey;
use crate::step::Context;

/// Completes a pod from its class. Idempotent, so it can be repeated after a webhook has changed the pod.
pub fn admit(cx: &Context<'_>, pod: &mut Object) -> Result<(), Refusal> {
    if cx.version < features::RUNTIME_CLASSES {
        return Ok(());
    }
    let Some(name) = runtime_class::name(Pod::of(pod).spec()) else { return Ok(()) };

    let class = cx.cached(&ObjectKey::new(RuntimeClass::KIND, "", name));
    runtime_class::admit(pod, class.map(|cached| cached.object()))
}
