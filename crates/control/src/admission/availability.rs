//! Predicts which webhooks would reject an object because none of their pods is left to answer.
//!
//! Covers webhooks that fail closed and are reached through a Service with a selector. One with `matchConditions` is
//! assumed not to match, because only the agent can evaluate them.

use std::collections::BTreeSet;

use api::Object;
use api::kinds::Kind;
use api::typed::{Node, Pod, Service};
use api::webhooks::{self, Webhook};

use super::matches;
use crate::cache::Cached;
use crate::fencing::policy::Objects;
use crate::health::Health;
use crate::key::ObjectKey;
use crate::step::Context;

/// A webhook that cannot answer.
struct Outage<'a> {
    webhook: Webhook<'a>,
    /// The pods that its Service selects.
    pods: Vec<&'a Object>,
}

/// Why the creation of this object would fail once the pods with the UIDs in `stopping_uids` have stopped.
pub fn refusal(
    cx: &Context<'_>,
    kind: &'static Kind,
    object: &Object,
    stopping_uids: &BTreeSet<&str>,
) -> Option<String> {
    let configurations = webhooks::KINDS.iter().flat_map(|kind| cx.cache.of_kind(kind));
    let hooks = configurations.flat_map(|(_, cached)| webhooks::of(cached.object()));
    let outages: Vec<Outage<'_>> = hooks.filter_map(|webhook| outage(cx, webhook, stopping_uids)).collect();

    let first_match =
        outages.iter().position(|outage| matches(cx, outage.webhook, object.namespace(), kind, object))?;
    let webhook = outages[first_match].webhook;
    let service = webhook.client_config().service();
    let refusal = format!(
        "the webhook {} fails closed, and its Service {}/{} would have no ready pod",
        webhook.name(),
        service.namespace(),
        service.name()
    );

    let Some(cycle) = cycle(cx, &outages, first_match) else { return Some(refusal) };
    let names: Vec<&str> = cycle.iter().map(|index| outages[*index].webhook.name()).collect();
    Some(format!(
        "{refusal}. This is a webhook cycle, in which the pods of each need the next: {}. Exclude the pods of all \
         these webhooks from each of them",
        names.join(" -> ")
    ))
}

fn outage<'a>(cx: &Context<'a>, webhook: Webhook<'a>, stopping_uids: &BTreeSet<&str>) -> Option<Outage<'a>> {
    let reference = webhook.client_config().service();
    if !reference.exists()
        || webhook.failure_policy() == Some("Ignore")
        || !webhook.match_conditions().is_empty()
    {
        return None;
    }

    // A simulation's cache has no Services.
    let Some(service) = cx.view.object(Service::KIND, reference.namespace(), reference.name()) else {
        return Some(Outage { webhook, pods: Vec::new() });
    };
    let selector = Service::of(&service).spec().selector().as_object().filter(|labels| !labels.is_empty())?;

    let mut pods = Vec::new();
    for (key, pod) in cx.cache.pods_with_labels(reference.namespace(), selector) {
        if is_answering(cx, pod) && !stopping_uids.contains(pod.uid()) {
            return None;
        }
        pods.extend(cx.cached(key).map(|pod| pod.object()));
    }
    Some(Outage { webhook, pods })
}

fn is_answering(cx: &Context<'_>, pod: &Cached) -> bool {
    let Some(info) = pod.pod.as_ref().filter(|info| info.is_active() && info.is_ready()) else {
        return false;
    };
    let node = cx.cached(&ObjectKey::new(Node::KIND, "", &info.node)).and_then(|node| node.node);

    node.is_some_and(|node| node.health != Health::Dead)
}

/// Follows the webhooks that each one's own pods need. Returns the loop that this ends in, with its first entry repeated.
fn cycle(cx: &Context<'_>, outages: &[Outage<'_>], first: usize) -> Option<Vec<usize>> {
    let mut path = vec![first];
    let mut current = first;

    loop {
        let is_needed = |other: &Outage<'_>| {
            let mut pods = outages[current].pods.iter();
            pods.any(|pod| matches(cx, other.webhook, pod.namespace(), Pod::KIND, pod))
        };
        let next = outages.iter().position(is_needed)?;

        let start = path.iter().position(|index| *index == next);
        path.push(next);
        if let Some(start) = start {
            return Some(path.split_off(start));
        }
        current = next;
    }
}
