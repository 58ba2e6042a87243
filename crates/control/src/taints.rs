//! Evicts pods that do not tolerate a `NoExecute` taint of their node, immediately or after
//! `tolerationSeconds`.
//!
//! The taint of an unreachable node is handled in [`super::nodes`].

use api::Object;
use api::typed::ConditionStatus::True;
use api::typed::{Node, Pod, Taint, TaintEffect};
use jiff::SignedDuration;

use super::cache::Cached;
use super::conditions::{self, Condition};
use super::explanation::DeletionCause;
use super::key::ObjectKey;
use super::pod::Tolerance;
use super::removal;
use super::scheduler::filter::tolerates;
use super::step::{Context, Step};

/// The reason of the `DisruptionTarget` condition of a pod that its node's taint has evicted.
pub const TAINT_EVICTION_REASON: &str = "DeletionByTaintManager";

fn is_no_execute(taint: Taint<'_>) -> bool {
    taint.effect() == TaintEffect::NoExecute
}

/// The first matching toleration applies.
pub fn toleration(pod: &Object, taint: Taint<'_>) -> Tolerance {
    Pod::of(pod).spec().tolerations().find(|toleration| tolerates(*toleration, taint)).into()
}

/// Evicts the pods whose toleration has ended. A taint without `timeAdded` gets one if a toleration depends on it.
pub fn evict(cx: &Context<'_>, key: &ObjectKey, node: &Cached) -> Vec<Step> {
    let taints: Vec<_> =
        Node::of(node.object()).spec().taints().filter(|taint| is_no_execute(*taint)).collect();
    let mut steps = Vec::new();
    let mut needs_time_added = false;
    if taints.is_empty() {
        return steps;
    }

    let pods = cx.cache.pods_on(node.name());
    for (pod_key, pod, _) in pods.filter(|(_, _, pod)| pod.is_active()) {
        let deadlines = taints.iter().filter_map(|taint| match toleration(pod.object(), *taint) {
            Tolerance::None => Some((cx.now.wall, *taint)),
            Tolerance::Forever => None,
            Tolerance::Seconds(seconds) => {
                let added_at = taint.time_added().timestamp();
                needs_time_added |= added_at.is_none();
                let since = added_at
                    .unwrap_or(cx.now.wall)
                    .max(pod.object().meta().creation_timestamp().timestamp()?);
                Some((since.checked_add(SignedDuration::from_secs(seconds)).ok()?, *taint))
            }
        });

        let Some((deadline, taint)) = deadlines.min_by_key(|(deadline, _)| *deadline) else { continue };
        let mut step = Step::default();
        if deadline > cx.now.wall {
            step.wake_at(deadline);
        } else {
            removal::remove_because(cx, pod_key, &disrupted(cx, pod), DeletionCause::Taint, &mut step);
            step.read(key.clone());

            let name = taint.key();
            let text = format!(
                "Node {} has the taint {name}, which the pod does not tolerate or no longer tolerates",
                node.name()
            );
            step.warn((pod.kind, pod.object()), "TaintManagerEviction", text);
        }

        steps.push(step);
    }

    if needs_time_added {
        steps.push(set_time_added(cx, key, node));
    }

    steps
}

fn set_time_added(cx: &Context<'_>, key: &ObjectKey, node: &Cached) -> Step {
    let mut object = node.object().clone();
    for mut taint in Node::edit(&mut object).spec().taints().items() {
        if is_no_execute(taint.view()) && !taint.view().time_added().exists() {
            taint.time_added().set(&cx.time());
        }
    }

    let mut step = Step::default();
    step.put_changed(key, node, object);
    step
}

/// The pod with the condition by which Jobs distinguish a disruption from a failure.
pub fn disrupted(cx: &Context<'_>, pod: &Cached) -> Cached {
    let mut object = pod.object().clone();
    let message = "Taint manager: deleting due to NoExecute taint";
    let condition =
        Condition { name: "DisruptionTarget", status: True, reason: TAINT_EVICTION_REASON, message };
    conditions::set(&mut object, &condition, &cx.time());
    pod.with_object(object)
}
