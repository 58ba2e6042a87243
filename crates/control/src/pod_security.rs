//! Applies a namespace's enforced Pod Security standard to the pods that controllers create.
//!
//! A rejected pod sets no timer: its owner is reconciled again when it, or the namespace's policy, changes.

use api::pod_security::Policy;
use api::typed::PodTemplateSpec;

use super::admission;
use super::step::{Context, namespace_key};
use crate::features;

/// Why a pod may not be created in this namespace. The text has no generated name in it, so it is the same on
/// every attempt.
pub fn rejection(cx: &Context<'_>, namespace: &str, pod: PodTemplateSpec<'_>) -> Option<String> {
    if cx.version < features::ACCESS_CONTROL {
        return None;
    }

    let namespace = cx.cached(&namespace_key(namespace))?;
    let violation = Policy::of(namespace.object()).enforce.violation(pod)?;
    Some(format!("pods is forbidden: violates {violation}"))
}

/// Like [`rejection`], before the pod exists. A pod that a webhook may change is checked later, by [`admission`].
pub fn rejection_of_template(
    cx: &Context<'_>,
    namespace: &str,
    template: PodTemplateSpec<'_>,
) -> Option<String> {
    rejection(cx, namespace, template).filter(|_| !admission::may_mutate(cx, namespace, template))
}
