//! Checks an eviction against the status of the pod's PodDisruptionBudget.
//!
//! The budget is decremented in the transaction that evicts the pod, so concurrent evictions cannot exceed
//! it.

use agent_cluster::store::{TransactionBuilder, decode_object};
use api::errors::ApiError;
use api::selector::LabelSelector;
use api::typed::{ConditionStatus, Pod, PodDisruptionBudget, PodPhase, UnhealthyPodEvictionPolicy};
use api::{Object, keys};
use raft_store::View;

/// The pod's budget after this eviction. `None` if no budget has to change.
pub fn budget_after_eviction(view: &View, pod: &Object) -> Result<Option<Object>, ApiError> {
    let prefix = keys::prefix(PodDisruptionBudget::KIND, Some(pod.namespace()));
    let budgets =
        view.prefix(prefix.as_bytes(), None).map(decode_object).collect::<Result<Vec<Object>, ApiError>>()?;
    check_eviction(budgets, pod)
}

/// Adds the updated budget to the transaction, which fails if the budget changed concurrently.
pub fn write(plan: TransactionBuilder, budget: Object) -> TransactionBuilder {
    let key = keys::object(PodDisruptionBudget::KIND, budget.namespace(), budget.name());
    let revision = budget.resource_version().and_then(|text| text.parse().ok()).unwrap_or_default();
    plan.expect_revision(&key, revision).put(&key, budget.without_resource_version().to_vec())
}

fn check_eviction(mut budgets: Vec<Object>, pod: &Object) -> Result<Option<Object>, ApiError> {
    // Evicting a pod that is not running disrupts nothing.
    if pod.is_deleting() || Pod::of(pod).status().phase() != PodPhase::Running {
        return Ok(None);
    }

    budgets.retain(|budget| {
        LabelSelector::of_budget(budget).is_some_and(|selector| selector.matches(pod.labels()))
    });
    let Some(mut budget) = budgets.pop() else { return Ok(None) };

    if !budgets.is_empty() {
        let why = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
        return Err(ApiError::Internal(why.into()));
    }

    let name = budget.name();
    let status = PodDisruptionBudget::of(&budget).status();
    let healthy_count = status.current_healthy();
    let needed_count = status.desired_healthy();
    let allowed_disruptions = status.disruptions_allowed();

    let mut conditions = Pod::of(pod).status().conditions();
    let is_ready = conditions
        .any(|condition| condition.type_() == "Ready" && condition.status() == ConditionStatus::True);
    let policy = PodDisruptionBudget::of(&budget).spec().unhealthy_pod_eviction_policy();
    if !is_ready
        && (policy == UnhealthyPodEvictionPolicy::AlwaysAllow
            || (healthy_count >= needed_count && needed_count > 0))
    {
        return Ok(None);
    }

    if status.observed_generation() < budget.generation() {
        let why = format!("The disruption budget {name} is still being processed by the server.");
        return Err(ApiError::Disruption(why));
    }

    if allowed_disruptions == 0 {
        let why = format!(
            "The disruption budget {name} needs {needed_count} healthy pods and has {healthy_count} currently"
        );
        return Err(ApiError::Disruption(why));
    }

    PodDisruptionBudget::edit(&mut budget).status().disruptions_allowed().set(allowed_disruptions - 1);
    Ok(Some(budget))
}

/// The error after repeated conflicts on the pod or its budget.
pub fn contention_error() -> ApiError {
    ApiError::Disruption("The eviction conflicted with other evictions.".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(phase: &str, ready: &str) -> Object {
        let conditions = json!([{"type": "Ready", "status": ready}]);
        Object(
            json!({"metadata": {"name": "p", "labels": {"app": "a"}}, "status": {"phase": phase, "conditions": conditions}}),
        )
    }

    fn budget(app: &str, allowed: i64, healthy: i64, policy: Value) -> Object {
        Object(json!({
            "metadata": {"name": "b", "generation": 1},
            "spec": {"selector": {"matchLabels": {"app": app}}, "unhealthyPodEvictionPolicy": policy},
            "status": {"observedGeneration": 1, "disruptionsAllowed": allowed, "currentHealthy": healthy, "desiredHealthy": 2},
        }))
    }

    #[test]
    fn evictions_cannot_exceed_the_budget() {
        let running_pod = pod("Running", "True");
        let spent_budget = check_eviction(
            vec![budget("other", 0, 0, Value::Null), budget("a", 1, 3, Value::Null)],
            &running_pod,
        );
        let spent_budget = spent_budget.unwrap().unwrap();
        assert_eq!(spent_budget.int("/status/disruptionsAllowed"), 0);

        let error = check_eviction(vec![spent_budget], &running_pod).unwrap_err();
        assert_eq!(error.code_and_reason(), (429, "TooManyRequests"));

        let cause = &error.to_status()["details"]["causes"][0];
        assert_eq!(cause["message"], "The disruption budget b needs 2 healthy pods and has 3 currently");

        let mut changed_budget = budget("a", 1, 3, Value::Null);
        changed_budget.set(&["metadata", "generation"], json!(2));
        assert!(
            check_eviction(vec![changed_budget], &running_pod).is_err(),
            "its status is for an older spec"
        );

        let two_budgets = vec![budget("a", 1, 3, Value::Null), budget("a", 1, 3, Value::Null)];
        assert_eq!(check_eviction(two_budgets, &running_pod).unwrap_err().code_and_reason().0, 500);
    }

    #[test]
    fn an_unready_pod_can_be_evicted_if_enough_others_are_healthy_or_the_policy_allows_it() {
        for (pod, healthy, policy, is_allowed) in [
            (pod("Running", "False"), 2, Value::Null, true),
            (pod("Running", "False"), 1, Value::Null, false),
            (pod("Running", "False"), 1, json!("AlwaysAllow"), true),
            (pod("Running", "True"), 1, json!("AlwaysAllow"), false),
            (pod("Pending", "False"), 1, Value::Null, true),
            (pod("Succeeded", "False"), 1, Value::Null, true),
        ] {
            assert_eq!(
                check_eviction(vec![budget("a", 0, healthy, policy)], &pod).is_ok(),
                is_allowed,
                "{pod:?} {healthy}"
            );
        }
    }
}
