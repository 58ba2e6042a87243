//! Admits the objects that controllers create: LimitRanges, webhooks and policies, Pod Security and quotas, in this order.
//!
//! An object that no webhook or policy matches is decided immediately, so it stays in its controller's transaction. Any
//! other is handed to the agent ([`Request`]), and its controller creates it in a later step if it still needs the same
//! object. Until then it exists only in the leader's memory, so a change of leader can neither duplicate it nor let it run.

pub(crate) mod availability;
pub(crate) mod tickets;
pub(crate) mod trial;

use std::collections::BTreeSet;

use api::kinds::Kind;
use api::policies::Subject;
use api::quota::Meter;
use api::typed::{
    Job, LimitRange, MutatingWebhookConfiguration, PersistentVolumeClaim, Pod, PodTemplateSpec, ReplicaSet,
    ResourceQuota, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use api::webhooks::{self, Action, Operation, Webhook};
use api::{Object, first_status, keys, limit_range};

use crate::cache::Cached;
use crate::features;
use crate::key::ObjectKey;
use crate::pod_security;
use crate::quota::{self, Census, Transition};
pub use crate::step::admission::Request;
use crate::step::{Context, Step, namespace_key};
use crate::template::NewObject;
use crate::volumes::class;

/// The kinds that controllers charge to quotas.
const CHARGED_KINDS: [&Kind; 4] = [Pod::KIND, PersistentVolumeClaim::KIND, Job::KIND, ReplicaSet::KIND];

/// The object to create in this step, which the caller must do. `None` if it has to wait or was refused, as recorded
/// in the step's notes.
pub(crate) fn admit(cx: &Context<'_>, owner: &Cached, new: NewObject, step: &mut Step) -> Option<NewObject> {
    let Reviewed { new, ticket } = review(cx, owner, new, step)?;
    if !charge(cx, new.kind, &new.object, step) {
        return None;
    }

    step.admission.redeemed.extend(ticket);
    Some(new)
}

/// An object that has passed every check except the quotas.
struct Reviewed {
    new: NewObject,
    /// The approval of the webhooks and policies, if any matched.
    ticket: Option<u64>,
}

fn review(cx: &Context<'_>, owner: &Cached, mut new: NewObject, step: &mut Step) -> Option<Reviewed> {
    if cx.version < features::EXTENSIONS {
        return Some(Reviewed { new, ticket: None });
    }
    if step.admission.is_stalled {
        return None;
    }

    let namespace = owner.namespace();
    let original_pod = (new.kind == Pod::KIND).then(|| new.object.clone());
    let ranges = || cx.cache.in_namespace(LimitRange::KIND, namespace).map(|(_, range)| range.object());

    if new.kind == Pod::KIND {
        for range in ranges() {
            limit_range::set_defaults(range, &mut new.object);
        }
    }

    let mut ticket = None;
    if has_matching_webhook(cx, &webhooks::KINDS, namespace, new.kind, &new.object)
        || has_matching_policy(cx, namespace, new.kind, &new.object)
    {
        if !cx.is_simulation {
            let (id, admitted) = cx.tickets.redeem(cx, owner, &new, step)?;
            ticket = Some(id);
            new = admitted;
        } else if let Some(why) = availability::refusal(cx, new.kind, &new.object, &BTreeSet::new()) {
            step.admission.refuse(namespace, why);
            return None;
        }
    }

    // A webhook may have chosen the class.
    if new.kind == Pod::KIND
        && let Err(refusal) = crate::runtime_class::admit(cx, &mut new.object)
    {
        step.admission.refuse(namespace, forbidden(new.kind, &refusal.to_string()));
        return None;
    }

    if original_pod.is_some_and(|original_pod| original_pod != new.object) {
        reset_status(&mut new.object);
    }

    // In a simulation, a mutating webhook is assumed to do what it did for the running pods.
    let is_checked = new.kind == Pod::KIND && !cx.is_simulation;
    let security_violation = if is_checked {
        pod_security::rejection(cx, namespace, PodTemplateSpec::of(&new.object))
    } else {
        None
    };
    let limit_violation = || ranges().find_map(|range| limit_range::violation(range, new.kind, &new.object));
    if let Some(message) =
        security_violation.or_else(|| limit_violation().map(|why| forbidden(new.kind, &why)))
    {
        step.admission.refuse(namespace, message);
        return None;
    }

    Some(Reviewed { new, ticket })
}

/// Whether a mutating webhook may change the pods of this template.
pub(crate) fn may_mutate(cx: &Context<'_>, namespace: &str, template: PodTemplateSpec<'_>) -> bool {
    let configurations = [MutatingWebhookConfiguration::KIND];
    cx.cache.of_kind(configurations[0]).next().is_some()
        && has_matching_webhook(cx, &configurations, namespace, Pod::KIND, &Object(template.json().clone()))
}

fn has_matching_webhook(
    cx: &Context<'_>,
    configurations: &[&Kind],
    namespace: &str,
    kind: &'static Kind,
    object: &Object,
) -> bool {
    let configurations = configurations.iter().flat_map(|kind| cx.cache.of_kind(kind));
    let mut hooks = configurations.flat_map(|(_, cached)| webhooks::of(cached.object()));

    hooks.any(|webhook| matches(cx, webhook, namespace, kind, object))
}

/// Whether a binding and its policy both match the creation of this object.
fn has_matching_policy(cx: &Context<'_>, namespace: &str, kind: &'static Kind, object: &Object) -> bool {
    cx.cache.of_kind(ValidatingAdmissionPolicyBinding::KIND).any(|(_, binding)| {
        let subject = Subject {
            action: Action { operation: Operation::Create, kind, subresource: "", equivalents: &[] },
            name: object.name(),
            namespace: cx.cached(&namespace_key(namespace)).map(|cached| cached.object()),
            objects: [Some(object), None],
        };

        let policy_name = ValidatingAdmissionPolicyBinding::of(binding.object()).spec().policy_name();
        let policy = cx.cached(&ObjectKey::new(ValidatingAdmissionPolicy::KIND, "", policy_name));

        policy.is_some_and(|policy| subject.version_for(policy.object()).is_some())
            && subject.is_bound_by(binding.object())
    })
}

/// Whether a webhook's rules and selectors match the creation of this object.
fn matches(
    cx: &Context<'_>,
    webhook: Webhook<'_>,
    namespace: &str,
    kind: &'static Kind,
    object: &Object,
) -> bool {
    let action = Action { operation: Operation::Create, kind, subresource: "", equivalents: &[] };
    let namespace = cx.cached(&namespace_key(namespace)).map(|cached| cached.object());

    action.version_for(webhook).is_some() && webhooks::selects(webhook, kind, namespace, [Some(object), None])
}

/// Recomputes a pod's initial status. A pod that already has a node keeps its conditions, and so stays scheduled.
fn reset_status(pod: &mut Object) {
    let conditions = Pod::of(pod).status().conditions().json().clone();
    let status = first_status::of_pod(pod);
    Pod::edit(pod).status().set_json(status);

    if !Pod::of(pod).spec().node_name().is_empty() && !conditions.is_null() {
        Pod::edit(pod).status().conditions().set_json(conditions);
    }
}

fn forbidden(kind: &Kind, why: &str) -> String {
    format!("{} is forbidden: {why}", kind.resource())
}

/// Charges a new object to its namespace's quotas, or refuses it. What the step deletes counts in its favor, so a pod
/// of a dead node never blocks its own replacement.
pub(crate) fn charge(cx: &Context<'_>, kind: &'static Kind, object: &Object, step: &mut Step) -> bool {
    let namespace = object.namespace();
    let mut quotas = cx.cache.in_namespace(ResourceQuota::KIND, namespace).peekable();
    if cx.version < features::EXTENSIONS || quotas.peek().is_none() {
        return true;
    }

    let planned_writes = step.writes.iter().filter_map(|(key, write)| {
        let old = cx.cached(key);
        let new = write.object.as_ref();
        let kind = new
            .map(|(kind, _)| *kind)
            .or(old.map(|old| old.kind))
            .filter(|kind| CHARGED_KINDS.contains(kind))?;
        Some(Transition { kind, old: old.map(|old| old.object()), new: new.map(|(_, object)| object) })
    });

    let writes: Vec<Transition<'_>> =
        planned_writes.chain([Transition { kind, old: None, new: Some(object) }]).collect();
    let meter = Meter { now: cx.now.wall, default_class: class::default(cx.cache).map(String::from) };
    let mut census = Census::new(cx.view, &meter, namespace);
    let mut updated_quotas = Vec::new();

    for (key, cached) in quotas {
        // The recorded usage includes planned writes, which a count of the store would miss.
        let recount =
            |name: &str, recorded: Option<_>| recorded.unwrap_or_else(|| census.usage(cached.object(), name));
        match quota::charge(&meter, cached.object(), &writes, recount) {
            Ok(updated) => updated_quotas.extend(updated.map(|updated| (key, updated))),
            Err(why) => {
                step.read(key.clone());

                // The quota still counts a predecessor of the same name, whose deletion has not been applied yet.
                match cx.view.get(keys::object(kind, namespace, object.name()).as_bytes()) {
                    Some(_) => step.admission.wait_for_limits(namespace),
                    None => step.admission.refuse(namespace, forbidden(kind, &why)),
                }

                return false;
            }
        }
    }

    for (key, updated) in updated_quotas {
        step.writes.retain(|(written, _)| written != key);
        step.put(key.clone(), ResourceQuota::KIND, updated);
    }

    true
}

/// Reports the step's refusal with an event, for an owner that has no condition for it.
pub(crate) fn report_refusal(owner: &Cached, reason: &'static str, step: &mut Step) {
    if let Some(message) = step.admission.refusal.clone() {
        step.warn((owner.kind, owner.object()), reason, message);
        step.admission.event = step.events.pop();
    }
}
