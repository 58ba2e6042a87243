//! Finds out whether a pod's replacement would be admitted, while the pod still exists. Creates nothing.

use api::Object;
use api::quantity::Quantity;
use api::quota::Meter;
use api::typed::{Pod, ResourceQuota};

use super::{forbidden, review};
use crate::cache::Cached;
use crate::features;
use crate::quota::{self, Census, Transition};
use crate::step::admission::Obstacle;
use crate::step::{Context, Step};
use crate::template::NewObject;
use crate::volumes::class;

/// When a replacement is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    /// In the transaction that deletes the old pod. An exceeded quota allows that, because its usage does not grow.
    WithDeletion,
    /// After the old pod is gone, when it must fit its quotas like any new pod.
    AfterDeletion,
}

/// Checks `new` as the replacement of `old`. A webhook's approval is kept for the step that creates the pod.
pub fn check(
    cx: &Context<'_>,
    owner: &Cached,
    old: &Object,
    new: NewObject,
    timing: Timing,
    step: &mut Step,
) -> Result<(), Obstacle> {
    // An approval serves one trial, and then one creation.
    let was_stalled = step.admission.is_stalled;
    step.admission.matched.extend(&step.admission.reserved);
    let reviewed = review(cx, owner, new, step);

    let notes = &mut step.admission;
    notes.reserved.extend(reviewed.as_ref().and_then(|reviewed| reviewed.ticket));
    notes.matched.retain(|id| !notes.reserved.contains(id));

    let result = match reviewed.map(|reviewed| quota_refusal(cx, old, &reviewed.new.object, timing)) {
        Some(None) => Ok(()),
        Some(Some(why)) => {
            notes.refuse(old.namespace(), forbidden(Pod::KIND, &why));
            Err(notes.obstacle())
        }
        None => Err(notes.obstacle()),
    };

    // The replacements that have passed their trial must still be created in this step.
    notes.is_stalled = was_stalled;
    result
}

fn quota_refusal(cx: &Context<'_>, old: &Object, new: &Object, timing: Timing) -> Option<String> {
    if cx.version < features::EXTENSIONS {
        return None;
    }

    let meter = Meter { now: cx.now.wall, default_class: class::default(cx.cache).map(String::from) };
    let mut census = Census::new(cx.view, &meter, old.namespace());
    let deletion = Transition { kind: Pod::KIND, old: Some(old), new: None };
    let creation = Transition { kind: Pod::KIND, old: None, new: Some(new) };

    cx.cache.in_namespace(ResourceQuota::KIND, old.namespace()).find_map(|(_, cached)| {
        let quota = cached.object();
        let mut usage_of = |name: &str| {
            let recorded = ResourceQuota::of(quota).status().used().quantity(name);
            recorded.unwrap_or_else(|| census.usage(quota, name))
        };

        let charged = match timing {
            Timing::WithDeletion => {
                quota::charge(&meter, quota, &[deletion, creation], |name, _| usage_of(name))
            }
            Timing::AfterDeletion => quota::charge(&meter, quota, &[creation], |name, _| {
                let is_counted = api::quota::is_in_scope(quota, Pod::KIND, old);
                let freed_amount = if is_counted { meter.usage(name, Pod::KIND, old).0 } else { 0 };
                Quantity(usage_of(name).0.saturating_sub(freed_amount))
            }),
        };
        charged.err()
    })
}
