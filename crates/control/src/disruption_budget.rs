//! Computes a PodDisruptionBudget's status: the expected and healthy pods, and how many may be evicted.
//!
//! The API server enforces the budget, and decrements it in the transaction that evicts a pod.

use api::selector::LabelSelector;
use api::typed::ConditionStatus::{False, True};
use api::typed::{Pod, PodDisruptionBudget, PodDisruptionBudgetSpec, Workload};
use api::validate::workload::share;

use super::cache::Cached;
use super::conditions::{self, Condition};
use super::key::ObjectKey;
use super::nodes::is_serving;
use super::step::{Context, Step};

/// The expected pods of a budget, and how many of them must be healthy.
struct Expected {
    pods: i64,
    healthy: i64,
}

struct Counts {
    healthy: i64,
    expected: Result<Expected, String>,
    /// The number of disruptions that the budget allows.
    allowed_disruptions: i64,
}

/// Reconciles a budget's status with its pods.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(budget) = cx.cached(key).filter(|budget| !budget.is_deleting()) else { return step };

    let pods = pods(cx, budget);
    let Counts { healthy, expected, allowed_disruptions: allowed } = count(cx, budget, &pods);

    let mut object = budget.object().clone();
    let mut edit = PodDisruptionBudget::edit(&mut object);
    edit.status().observed_generation().set(budget.object().generation());
    edit.status().disruptions_allowed().set(allowed);

    if let Ok(expected) = &expected {
        edit.status().current_healthy().set(healthy);
        edit.status().desired_healthy().set(expected.healthy);
        edit.status().expected_pods().set(expected.pods);
    }

    let (status, reason) = match (&expected, allowed) {
        (Err(_), _) => (False, "SyncFailed"),
        (_, 0) => (False, "InsufficientPods"),
        _ => (True, "SufficientPods"),
    };

    let message = expected.err().unwrap_or_default();
    let condition = Condition { name: "DisruptionAllowed", status, reason, message: &message };
    conditions::set(&mut object, &condition, &cx.time());

    if pods.is_empty() {
        step.record_event((budget.kind, budget.object()), "NoPods", "No matching pods found".into());
    }

    step.put_changed(key, budget, object);
    step
}

/// The disruptions that a budget allows now. Its status may lag behind.
pub fn allowed_disruptions(cx: &Context<'_>, budget: &Cached) -> i64 {
    count(cx, budget, &pods(cx, budget)).allowed_disruptions
}

fn count(cx: &Context<'_>, budget: &Cached, pods: &[&Cached]) -> Counts {
    let info = pods.iter().filter_map(|pod| pod.pod.as_ref());
    let healthy = info.filter(|pod| is_serving(cx, pod)).count() as i64;
    let expected = expected(cx, PodDisruptionBudget::of(budget.object()).spec(), pods);
    let allowed = match &expected {
        Ok(expected) if expected.pods > 0 => (healthy - expected.healthy).max(0),
        _ => 0,
    };

    Counts { healthy, expected, allowed_disruptions: allowed }
}

fn pods<'a>(cx: &Context<'a>, budget: &Cached) -> Vec<&'a Cached> {
    let Some(selector) = LabelSelector::of_budget(budget.object()) else { return Vec::new() };
    let pods = cx.cache.in_namespace(Pod::KIND, budget.namespace());
    pods.map(|(_, pod)| pod).filter(|pod| selector.matches(pod.labels())).collect()
}

/// With an integer `minAvailable`, the expected count is that of the existing pods. Otherwise it is their controllers' replicas.
fn expected(
    cx: &Context<'_>,
    spec: PodDisruptionBudgetSpec<'_>,
    pods: &[&Cached],
) -> Result<Expected, String> {
    let min = spec.min_available();
    let max = spec.max_unavailable();
    let count =
        if min.as_str().is_some() || max.exists() { expected_scale(cx, pods)? } else { pods.len() as i64 };
    // Percentages are rounded up.
    let healthy = if max.exists() {
        (count - share(max.json(), count, true).unwrap_or(0)).max(0)
    } else {
        share(min.json(), count, true).unwrap_or(0)
    };

    Ok(Expected { pods: count, healthy })
}

/// The total replicas of these pods' controllers.
fn expected_scale(cx: &Context<'_>, pods: &[&Cached]) -> Result<i64, String> {
    let mut owners = std::collections::BTreeMap::new();
    for pod in pods {
        let controller = |dependent: &Cached| {
            let (_, owner) = cx.cache.by_uid(dependent.controller_uid()?)?;
            Some(owner)
        };
        let Some(owner) = controller(pod) else { continue };

        // A ReplicaSet's pods count towards its Deployment.
        let workload = controller(owner).filter(|workload| workload.kind.subresources.contains(&"scale"));
        let workload = workload.unwrap_or(owner);
        if !workload.kind.subresources.contains(&"scale") {
            return Err(format!("{} does not implement the scale subresource", workload.kind.resource()));
        }

        owners.insert(workload.uid(), Workload::of(workload.object()).spec().replicas());
    }

    Ok(owners.values().sum())
}
