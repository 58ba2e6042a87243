//! Evaluates a Job's `podFailurePolicy` against a failed pod's exit codes and conditions. The first matching
//! rule applies.

use api::Object;
use serde_json::Value;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// One more towards the limit.
    Count,
    /// Tried again without counting.
    Ignore,
    /// Its index is not tried again.
    FailIndex,
    /// The job has failed; why.
    FailJob(String),
}

pub fn judge(job: &Object, pod: &Object) -> Verdict {
    for (place, rule) in job.list("/spec/podFailurePolicy/rules").iter().enumerate() {
        let Some(why) = reason(rule, pod) else { continue };
        return match rule["action"].as_str() {
            Some("Ignore") => Verdict::Ignore,
            Some("FailIndex") => Verdict::FailIndex,
            Some("FailJob") => Verdict::FailJob(format!("{why} matching FailJob rule at index {place}")),
            _ => Verdict::Count,
        };
    }
    Verdict::Count
}

/// What of a pod a rule means, if anything.
fn reason(rule: &Value, pod: &Object) -> Option<String> {
    let (namespace, name) = (pod.namespace(), pod.name());
    let codes = &rule["onExitCodes"];
    if !codes.is_null() {
        let statuses = ["/status/containerStatuses", "/status/initContainerStatuses"];
        let mut failed = statuses.iter().flat_map(|list| pod.list(list)).filter_map(|status| {
            let code = status.pointer("/state/terminated/exitCode")?.as_i64()?;
            (code != 0).then_some((status["name"].as_str()?, code))
        });
        let wanted = codes["containerName"].as_str();
        let listed =
            |code: i64| codes["values"].as_array().is_some_and(|values| values.iter().any(|v| *v == code));
        let is_meant = |(container, code): &(&str, i64)| {
            wanted.is_none_or(|wanted| wanted == *container) && listed(*code) == (codes["operator"] == "In")
        };
        let (container, code) = failed.find(is_meant)?;
        return Some(format!(
            "Container {container} for pod {namespace}/{name} failed with exit code {code}"
        ));
    }
    let patterns = rule["onPodConditions"].as_array()?;
    let is_meant = |condition: &&Value| {
        let status = |pattern: &Value| pattern["status"].as_str().unwrap_or("True") == condition["status"];
        patterns.iter().any(|pattern| pattern["type"] == condition["type"] && status(pattern))
    };
    let condition = pod.list("/status/conditions").iter().find(is_meant)?["type"].as_str()?;
    Some(format!("Pod {namespace}/{name} has condition {condition}"))
}
