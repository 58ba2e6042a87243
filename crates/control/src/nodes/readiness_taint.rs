//! Taints the nodes that respond but must get no new pods, because other schedulers read taints and no conditions.
//!
//! The leader writes the taint, since an unfit node may be unable to. skein's own scheduler ignores it, and so never waits
//! for its removal.

use api::typed::{Node, Taint, TaintEffect};
use serde_json::json;

use crate::features;
use crate::node::NodeSummary;
use crate::step::{Context, Step};

const KEY: &str = "node.kubernetes.io/not-ready";
/// Distinguishes the taint from one that a user has set.
const VALUE: &str = "skein";

pub fn is_own(taint: Taint<'_>) -> bool {
    has_key_and_effect(taint) && taint.value() == VALUE
}

fn has_key_and_effect(taint: Taint<'_>) -> bool {
    taint.key() == KEY && taint.effect() == TaintEffect::NoSchedule
}

/// Adds the step that sets or removes the taint to the node's other steps.
pub fn update(cx: &Context<'_>, name: &str, steps: &mut Vec<Step>) {
    let key = super::key(name);
    let Some(cached) = cx.cached(&key) else { return };
    let Some(summary) = cached.node else { return };

    // A node that is down has the `unreachable` taints.
    if cx.version < features::OTHER_SCHEDULERS || cx.is_simulation || summary.health.is_down() {
        return;
    }

    // One pass must not write the node twice. That change queues the node again.
    if steps.iter().flat_map(|step| &step.writes).any(|(written, _)| *written == key) {
        return;
    }

    let is_needed = is_needed(cx, &summary);
    let existing = Node::of(cached.object()).spec().taints().find(|taint| has_key_and_effect(*taint));
    if existing.is_some() == is_needed || existing.is_some_and(|taint| !is_own(taint)) {
        return;
    }

    let mut node = cached.object().clone();
    if is_needed {
        Node::edit(&mut node)
            .spec()
            .taints()
            .push(json!({"key": KEY, "value": VALUE, "effect": "NoSchedule"}));
    } else {
        Node::edit(&mut node).spec().taints().retain(|taint| !is_own(taint)).omit_if_empty();
    }

    let mut step = Step::default();
    step.put_changed(&key, cached, node);
    steps.push(step);
}

fn is_needed(cx: &Context<'_>, node: &NodeSummary) -> bool {
    if !node.ready {
        // A joining node has no capacity yet, which keeps pods away without two more writes.
        return node.max_pods > 0;
    }

    // If no node can start pods, their test may be at fault.
    let mut nodes = cx.cache.of_kind(Node::KIND).filter_map(|(_, other)| other.node);
    node.cannot_start_pods && nodes.any(|other| other.takes_pods())
}
