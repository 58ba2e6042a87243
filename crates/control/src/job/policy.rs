//! Evaluates a Job's `podFailurePolicy` against a failed pod's exit codes and conditions. The first matching
//! rule applies.

use api::Object;
use api::typed::ConditionStatus::True;
use api::typed::{FailureAction, Job, Operator, Pod, PodFailurePolicyRule};

use crate::pod::container_statuses;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Counts towards the backoff limit.
    Count,
    /// Retried without counting.
    Ignore,
    /// The pod's index is not retried.
    FailIndex,
    /// The Job fails, with this message.
    FailJob(String),
}

pub fn evaluate(job: &Object, pod: &Object) -> Verdict {
    for (index, rule) in Job::of(job).spec().pod_failure_policy().rules().enumerate() {
        let Some(message) = match_reason(rule, pod) else { continue };
        return match rule.action() {
            FailureAction::Ignore => Verdict::Ignore,
            FailureAction::FailIndex => Verdict::FailIndex,
            FailureAction::FailJob => {
                Verdict::FailJob(format!("{message} matching FailJob rule at index {index}"))
            }
            _ => Verdict::Count,
        };
    }

    Verdict::Count
}

/// Describes why a rule matches a pod; `None` if it does not.
fn match_reason(rule: PodFailurePolicyRule<'_>, pod: &Object) -> Option<String> {
    let namespace = pod.namespace();
    let name = pod.name();

    let codes = rule.on_exit_codes();
    if codes.exists() {
        let mut exits =
            container_statuses(pod).map(|status| (status.name(), status.state().terminated().exit_code()));
        let (container, code) = exits.find(|(container, code)| {
            *code != 0
                && codes.container_name().is_none_or(|expected| expected == *container)
                && codes.values().any(|value| value == *code) == (codes.operator() == Operator::In)
        })?;

        return Some(format!(
            "Container {container} for pod {namespace}/{name} failed with exit code {code}"
        ));
    }

    let condition = Pod::of(pod).status().conditions().find(|condition| {
        let mut patterns = rule.on_pod_conditions();
        patterns.any(|pattern| {
            pattern.type_() == condition.type_() && pattern.status().or(True) == condition.status()
        })
    })?;

    Some(format!("Pod {namespace}/{name} has condition {}", condition.type_()))
}
