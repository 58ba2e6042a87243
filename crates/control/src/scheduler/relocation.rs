//! Decides whether a running pod would be better placed on another node, and whether pods can follow their volumes.

use std::collections::BTreeMap;

use super::affinity::PodRules;
use super::filter::NodeInfo;
use super::{FeasibleNode, Pass, addresses, score};
use crate::cache::PodRef;
use crate::key::ObjectKey;
use crate::step::Context;

/// The one of `targets` that the scheduler would choose for a replacement of this pod, unless it prefers the pod's own node.
/// The replacement must fit there both while the pod still runs and afterwards. The pod must have no claims.
pub fn better_node<'a>(cx: &'a Context<'a>, pod: PodRef<'a>, targets: &[&str]) -> Option<&'a str> {
    best_node(Pass::new(cx), pod, targets, true)
}

/// Like [`better_node`]. The pod's own node competes only if the pod `may_stay`.
pub(super) fn best_node<'a>(
    mut pass: Pass<'a>,
    (_, cached, pod): PodRef<'a>,
    targets: &[&str],
    may_stay: bool,
) -> Option<&'a str> {
    let cx = pass.cx;
    let object = cached.object();
    pass.assume_nominees();

    let source = *pass.index_by_name.get(pod.node.as_str())?;
    let rules_during_move = PodRules::read(&pass, object, pod);
    pass.loads[source].subtract(pod);
    if let Some(rules) = pod.affinity_rules.as_deref().and_then(|text| pass.placed_rules.get_mut(text)) {
        rules.remove(&pod.node);
    }

    let mut rules_after_move = PodRules::read(&pass, object, pod);
    rules_after_move.remove(&pass.nodes[source]);

    let count_without_pod = |(node, count): (&str, crate::cache::Count)| {
        (node.to_string(), count.active - i64::from(node == pod.node))
    };
    let spread: BTreeMap<String, i64> = cx.cache.counts(&pod.group).map(count_without_pod).collect();
    let is_allowed = |node: &NodeInfo<'_>| {
        node.rejection_reason(object).is_none()
            && rules_during_move.rejection_reason(node).is_none()
            && !pass
                .placed_rules
                .values()
                .any(|rules| rules.is_broken_by_move(&pass, object, &pass.nodes[source], node))
    };

    let targets = targets.iter().filter_map(|name| pass.index_by_name.get(name).copied());
    let nodes: Vec<usize> =
        targets.filter(|index| is_allowed(&pass.nodes[*index])).chain(may_stay.then_some(source)).collect();

    let network = addresses::network_of(cx, object);
    let inputs = |index: &usize| {
        let node = &pass.nodes[*index];
        // The pod already has an address on its own node.
        let network = network.as_ref().filter(|_| *index != source);
        pass.score_inputs(FeasibleNode::new(*index, node, object), pod, network, &rules_after_move, &spread)
    };

    let best_index = nodes[score::Ranking::new(nodes.iter().map(inputs).collect()).best()?];
    (best_index != source).then(|| pass.nodes[best_index].name)
}

/// Why the replacements of these pods could not all be scheduled on `target`, once the pods are gone and their volumes
/// have moved there.
pub fn relocation_obstacle<'a>(cx: &'a Context<'a>, pods: &[ObjectKey], target: &str) -> Option<String> {
    let mut pass = Pass::new(cx);
    let index = *pass.index_by_name.get(target)?;
    pods.iter().find_map(|key| {
        let cached = cx.cached(key)?;
        let object = cached.object();
        let pod = cached.pod.as_ref()?;
        let node = &pass.nodes[index];

        let mut rules = PodRules::read(&pass, object, pod);
        if let Some(source) = pass.index_by_name.get(pod.node.as_str()) {
            rules.remove(&pass.nodes[*source]);
        }

        let reason = (node.rejection_reason(object))
            .or_else(|| node.insufficient_resources(&pass.loads[index], pod).into_iter().next())
            .or_else(|| rules.rejection_reason(node).map(String::from));
        pass.loads[index].add(pod);

        Some(format!("pod {} does not fit there ({})", object.name(), reason?))
    })
}
