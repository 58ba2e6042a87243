//! API rules for pods: their initial status, their service account and RuntimeClass, their grace period, and the
//! condition that records an eviction.

use agent_cluster::store::{TransactionBuilder, shared_object};
use api::errors::ApiError;
use api::typed::{ConditionStatus, Pod, RuntimeClass, ServiceAccount};
use api::{Object, duration, first_status, keys, runtime_class, service_accounts};
use control::features;
use jiff::Timestamp;
use raft_store::View;
use serde_json::json;

use super::delete::DeleteOptions;

pub fn prepare(object: &mut Object) {
    let status = first_status::of_pod(object);
    Pod::edit(object).status().set_json(status);
}

/// Gives a new pod its account's token. The write fails if this view's account is outdated.
pub fn admit_account(
    plan: TransactionBuilder,
    pod: &mut Object,
    view: &View,
    random: u64,
) -> TransactionBuilder {
    if view.version() < features::ACCESS_CONTROL {
        return plan;
    }

    let key = keys::object(ServiceAccount::KIND, pod.namespace(), service_accounts::requested_by(pod));
    let entry = view.get(key.as_bytes());
    service_accounts::admit(pod, entry.and_then(shared_object).as_deref(), random);

    plan.expect_unchanged(&key, entry)
}

/// Gives a new pod the settings of its RuntimeClass. The write fails if this view's class is outdated.
pub fn admit_runtime_class(
    plan: TransactionBuilder,
    pod: &mut Object,
    view: &View,
) -> Result<TransactionBuilder, ApiError> {
    let Some(name) = runtime_class::name(Pod::of(pod).spec()) else { return Ok(plan) };
    let key = keys::object(RuntimeClass::KIND, "", name);
    let entry = view.get(key.as_bytes());

    if let Err(refusal) = runtime_class::admit(pod, entry.and_then(shared_object).as_deref()) {
        return Err(ApiError::Denied {
            resource: Pod::KIND.resource(),
            name: pod.name().into(),
            why: refusal.to_string(),
        });
    }

    Ok(plan.expect_unchanged(&key, entry))
}

/// Warns about a manifest whose account does not exist. Kubernetes rejects it, but earlier releases did not.
pub fn missing_account_warnings(pod: &Object, namespace: &str, view: &View) -> Vec<String> {
    let name = service_accounts::requested_by(pod);
    let exists = || view.get(keys::object(ServiceAccount::KIND, namespace, name).as_bytes()).is_some();
    if !pod.uid().is_empty() || name == service_accounts::DEFAULT || exists() {
        return Vec::new();
    }
    vec![format!("the service account {name:?} does not exist: the pod gets no token until it is created")]
}

/// Ephemeral containers can be added only through their subresource.
pub fn keep_ephemeral_containers(old: &Object, new: &mut Object) {
    let containers = Pod::of(old).spec().ephemeral_containers();
    if containers.exists() {
        Pod::edit(new).spec().ephemeral_containers().set(containers);
    } else {
        Pod::edit(new).spec().ephemeral_containers().remove();
    }
}

/// A pod is kept until its node confirms that it has stopped, unless it has no node or no grace period.
pub fn outlives_finalizers(object: &Object) -> bool {
    !Pod::of(object).spec().node_name().is_empty() && object.meta().deletion_grace_period_seconds() != Some(0)
}

/// A pod's grace period in seconds. Zero if it has no node.
pub fn grace(pod: &Object, options: &DeleteOptions) -> i64 {
    if Pod::of(pod).spec().node_name().is_empty() {
        return 0;
    }

    let requested_seconds =
        options.grace_period_seconds.or_else(|| Pod::of(pod).spec().termination_grace_period_seconds());

    // Only a forced deletion may free the place of a pod that could be exclusive before its node has stopped it.
    let must_wait_for_node = options.grace_period_seconds.is_none()
        && !Pod::of(pod).has_ended()
        && control::fencing::may_be_exclusive(pod);
    let grace = requested_seconds.unwrap_or(30).max(i64::from(must_wait_for_node));

    // A finished pod needs no time to stop, but its node still has to clean up, so it gets the shortest
    // nonzero grace period.
    if Pod::of(pod).has_ended() && grace > 0 { 1 } else { grace }
}

/// Records that an unfinished pod was interrupted, and whether by an eviction: its Job counts it accordingly.
pub fn mark_interrupted(pod: &mut Object, options: &DeleteOptions, now: Timestamp) {
    const CONDITION_TYPE: &str = "DisruptionTarget";

    if Pod::of(pod).has_ended() {
        return;
    }

    control::job_tracking::mark_interrupted(pod, !options.evicts && options.grace_period_seconds == Some(0));
    let mut conditions = Pod::of(pod).status().conditions();
    let is_marked = conditions
        .any(|condition| condition.type_() == CONDITION_TYPE && condition.status() == ConditionStatus::True);
    if !options.evicts || is_marked {
        return;
    }

    let condition = json!({
        "type": CONDITION_TYPE, "status": "True", "lastTransitionTime": duration::rfc3339(now),
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting",
    });
    Pod::edit(pod)
        .status()
        .conditions()
        .retain(|condition| condition.type_() != CONDITION_TYPE)
        .push(condition);
}
