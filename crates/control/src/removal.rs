//! Deletes an object for a controller, either immediately or gracefully through its node, by the same rules
//! as the API's DELETE.

use api::duration::rfc3339;
use api::typed::{CustomResourceDefinition, Namespace, NamespacePhase, Pod, Service, ServicePort};
use api::{Kind, Object};
use jiff::{SignedDuration, Timestamp};
use raft_store::View;

use super::cache::Cached;
use super::explanation::{DeletionCause, Explanation, PodAction};
use super::fencing;
use super::key::ObjectKey;
use super::nodes;
use super::step::{Context, Step};

/// Prefixes of the allocation records for cluster IPs and node ports, which admission creates.
const CLUSTER_IP_PREFIX: &str = "a/ip/";
const NODE_PORT_PREFIX: &str = "a/port/";

/// Removes an object, or starts its deletion.
pub fn remove(cx: &Context<'_>, key: &ObjectKey, cached: &Cached, step: &mut Step) {
    let is_lost = nodes::is_removable(cx, cached);
    let grace = if is_lost { 0 } else { grace_seconds(cx, cached) };
    let is_final = grace == 0 && cached.finalizers().is_empty() && !has_content(cached.kind);
    if is_final {
        delete_now(key, cached, step);
        release_health_check_port(cx.view, cached, step);
    } else if !cached.is_deleting() || (is_lost && !fencing::is_force_deleted(cached.object())) {
        step.put(key.clone(), cached.kind, marked_terminating(cached, grace, cx.now.wall));
    } else {
        return;
    }

    // If the node has returned in the meantime, the transaction fails.
    if is_lost && let Some(pod) = &cached.pod {
        step.read(nodes::key(&pod.node));
    }
}

/// Like [`remove`], and explains the deletion if the object is a pod that was not being deleted yet.
pub fn remove_because(
    cx: &Context<'_>,
    key: &ObjectKey,
    cached: &Cached,
    cause: DeletionCause,
    step: &mut Step,
) {
    remove(cx, key, cached, step);

    if cx.is_explaining
        && !cached.is_deleting()
        && let Some(pod) = &cached.pod
    {
        let action = PodAction::Deleted { node: pod.node.to_string(), cause };
        step.explanations.push(Explanation::new(cached.object(), action));
    }
}

/// Whether other objects must be deleted before one of this kind.
pub fn has_content(kind: &Kind) -> bool {
    kind == Namespace::KIND || kind == CustomResourceDefinition::KIND
}

/// Deletes an object and releases its allocations.
pub fn delete_now(key: &ObjectKey, cached: &Cached, step: &mut Step) {
    step.delete(key.clone());
    if cached.kind != Service::KIND {
        return;
    }

    let spec = Service::of(cached.object()).spec();
    let address = spec.cluster_ip();
    if !address.is_empty() && address != "None" {
        step.raw_deletes.push(format!("{CLUSTER_IP_PREFIX}{address}"));
    }

    let ports = spec.ports().map(ServicePort::node_port);
    step.raw_deletes.extend(ports.filter(|port| *port > 0).map(|port| format!("{NODE_PORT_PREFIX}{port}")));
}

/// A Service's `healthCheckNodePort`, if it is allocated to that Service. Earlier releases stored the field unchecked,
/// so it may name the port of another.
pub fn held_health_check_port(service: &Object, view: &View) -> Option<i64> {
    let spec = Service::of(service).spec();
    let port = spec.health_check_node_port();
    let record = view.get(format!("{NODE_PORT_PREFIX}{port}").as_bytes())?;

    let owner = format!("{}/{}", service.namespace(), service.name());
    let is_node_port = spec.ports().any(|other| other.node_port() == port);
    (record.value() == owner.as_bytes() && !is_node_port).then_some(port)
}

/// Accompanies [`delete_now`] where the object may be a user's Service.
pub fn release_health_check_port(view: &View, cached: &Cached, step: &mut Step) {
    if cached.kind == Service::KIND
        && let Some(port) = held_health_check_port(cached.object(), view)
    {
        step.raw_deletes.push(format!("{NODE_PORT_PREFIX}{port}"));
    }
}

fn marked_terminating(cached: &Cached, grace: i64, now: Timestamp) -> Object {
    let mut object = cached.object().clone();
    if cached.kind.counts_generation {
        object.edit_meta().generation().set(cached.object().generation() + 1);
    }

    let deadline = now.checked_add(SignedDuration::from_secs(grace)).unwrap_or(Timestamp::MAX);
    object.edit_meta().deletion_timestamp().set(&rfc3339(deadline));
    object.edit_meta().deletion_grace_period_seconds().set(grace);

    if cached.kind == Namespace::KIND {
        Namespace::edit(&mut object).status().phase().set(NamespacePhase::Terminating);
    } else if cached.kind == CustomResourceDefinition::KIND {
        api::definitions::mark_terminating(&mut object, &rfc3339(now));
    }

    object
}

/// Zero unless the object is a scheduled pod. Even a terminated pod must still be cleaned up by its node.
fn grace_seconds(cx: &Context<'_>, cached: &Cached) -> i64 {
    let object = cached.object();
    let Some(pod) = &cached.pod else { return 0 };

    let grace = Pod::of(object).spec().termination_grace_period_seconds().unwrap_or(30).max(0);
    if pod.node.is_empty() {
        0
    } else if pod.is_terminated() && grace > 0 {
        1
    } else if grace == 0 && !pod.is_terminated() && fencing::is_exclusive(cx, object) {
        // Without a grace period the object would disappear before its node has stopped the pod.
        1
    } else {
        grace
    }
}
