//! Validates Deployments, ReplicaSets, ReplicationControllers and, with the rules for pods, pod templates.

use serde_json::{Value, json};

use super::pod;
use super::values::{check_immutable, check_not_negative, check_one_of};
use crate::errors::Cause;
use crate::object::Object;
use crate::selector::LabelSelector;
use crate::typed::{
    Deployment, PodTemplate, PodTemplateSpec, ReplicationController, RestartPolicy, StrategyType, Workload,
    WorkloadSpec,
};

pub fn check_deployment(object: &Object) -> Vec<Cause> {
    let mut causes = check_replica_set(object);
    let strategy = Deployment::of(object).spec().strategy();
    check_one_of("spec.strategy", "type", strategy.type_(), &["Recreate", "RollingUpdate"], &mut causes);

    let rolling = strategy.rolling_update();
    if strategy.type_() == StrategyType::Recreate && rolling.exists() {
        let why = "may not be specified when strategy `type` is 'Recreate'";
        causes.push(Cause::forbidden("spec.strategy.rollingUpdate", why));
    }

    let max_surge = rolling.max_surge().json();
    let max_unavailable = rolling.max_unavailable().json();
    for (field, value) in [("maxSurge", max_surge), ("maxUnavailable", max_unavailable)] {
        if !value.is_null() && share(value, 100, true).is_none() {
            let why = "must be a whole number or a percentage such as 25%";
            causes.push(Cause::invalid(&format!("spec.strategy.rollingUpdate.{field}"), value, why));
        }
    }

    if share(max_surge, 100, true) == Some(0) && share(max_unavailable, 100, false) == Some(0) {
        let why = "may not be 0 when `maxSurge` is 0";
        causes.push(Cause::invalid("spec.strategy.rollingUpdate.maxUnavailable", max_unavailable, why));
    }

    causes
}

pub fn check_replica_set(object: &Object) -> Vec<Cause> {
    check_replicas(Workload::of(object).spec())
}

/// Its selector is a plain map, and may change.
pub fn check_replication_controller(object: &Object) -> Vec<Cause> {
    let spec = ReplicationController::of(object).spec();
    if !spec.template().exists() {
        return vec![Cause::required("spec.template", "")];
    }

    let mut converted = spec.json().clone();
    WorkloadSpec::edit_json(&mut converted)
        .selector()
        .set_json(json!({"matchLabels": spec.selector().json()}));
    check_replicas(WorkloadSpec::new(&converted))
}

pub fn check_pod_template(object: &Object) -> Vec<Cause> {
    check_template("template", PodTemplate::of(object).template())
}

/// The checks shared by all workloads that keep pods running.
pub(super) fn check_replicas(spec: WorkloadSpec<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    check_not_negative("spec", "replicas", spec.replicas(), &mut causes);
    check_not_negative("spec", "minReadySeconds", spec.min_ready_seconds(), &mut causes);
    check_not_negative("spec", "revisionHistoryLimit", spec.revision_history_limit(), &mut causes);

    causes.extend(check_selector(spec));
    causes.extend(check_template("spec.template", spec.template()));

    let pod = spec.template().spec();
    if pod.restart_policy() != RestartPolicy::Always {
        let policy = pod.restart_policy().as_str();
        causes.push(Cause::not_supported("spec.template.spec.restartPolicy", policy, &["Always"]));
    }

    if pod.active_deadline_seconds().is_some() {
        let why = "pods that are replaced when they end cannot have a deadline: use a Job";
        causes.push(Cause::forbidden("spec.template.spec.activeDeadlineSeconds", why));
    }

    causes
}

pub fn check_selector_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = Workload::of(old).spec();
    let new = Workload::of(new).spec();
    Vec::from_iter(check_immutable("spec.selector", old.selector().json(), new.selector().json()))
}

pub(super) fn check_template(path: &str, template: PodTemplateSpec<'_>) -> Vec<Cause> {
    let mut causes = super::check_labels(&format!("{path}.labels"), template.metadata().labels());
    causes.extend(super::check_failover_settings(&format!("{path}.metadata"), template.metadata()));
    causes.extend(pod::check_spec(&format!("{path}.spec"), template.spec()));
    causes
}

/// The selector must be valid, and select the template's pods.
pub(super) fn check_selector(spec: WorkloadSpec<'_>) -> Option<Cause> {
    let invalid = |why: &str| Some(Cause::invalid("spec.selector", spec.selector().json(), why));
    let labels = spec.template().metadata().labels();

    match LabelSelector::from_object(spec.selector().json()) {
        Err(error) => invalid(&error.to_string()),
        Ok(selector) if selector.is_empty() => {
            invalid("empty selector is invalid: it would select every pod")
        }
        Ok(selector) if selector.matches(labels.as_object()) => None,
        Ok(_) => {
            let reported_labels = if labels.exists() { labels.into() } else { json!({}) };
            let why = "`selector` does not match template `labels`";
            Some(Cause::invalid("spec.template.metadata.labels", &reported_labels, why))
        }
    }
}

/// A whole number, or a percentage of `total` (rounded up or down). `None` for anything else.
pub fn share(value: &Value, total: i64, rounds_up: bool) -> Option<i64> {
    if let Some(number) = value.as_i64() {
        return (number >= 0).then_some(number);
    }

    let percent: i64 = value.as_str()?.strip_suffix('%')?.parse().ok()?;
    let product = percent.checked_mul(total).filter(|product| *product >= 0)?;
    Some(if rounds_up { (product + 99) / 100 } else { product / 100 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_that_does_not_match_its_template_is_rejected() {
        let object = Object(
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "c"}},
            "spec": {"restartPolicy": "Always", "containers": [{"name": "x", "image": "y"}]}}}}),
        );
        let fields: Vec<String> = check_replica_set(&object).into_iter().map(|cause| cause.field).collect();
        assert_eq!(fields, ["spec.template.metadata.labels"]);
    }

    #[test]
    fn the_recreate_strategy_rejects_rolling_update_settings() {
        let fields = |strategy: Value| {
            let causes = check_deployment(&Object(json!({"spec": {"strategy": strategy}}))).into_iter();
            causes.filter(|cause| cause.field.starts_with("spec.strategy")).count()
        };
        assert_eq!(fields(json!({"type": "Recreate"})), 0);
        assert_eq!(fields(json!({"type": "Recreate", "rollingUpdate": {"maxSurge": 1}})), 1);
    }

    #[test]
    fn percentages_round_in_the_requested_direction() {
        assert_eq!(share(&json!("25%"), 3, true), Some(1));
        assert_eq!(share(&json!("25%"), 3, false), Some(0));
        assert_eq!(share(&json!(2), 3, false), Some(2));
        assert_eq!(share(&json!("x"), 3, false), None);
        assert_eq!(share(&json!("9223372036854775807%"), 3, true), None);
    }
}
