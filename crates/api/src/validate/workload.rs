//! Validates Deployments, ReplicaSets, ReplicationControllers and, with the rules for pods, pod templates.

use serde_json::{Value, json};

use super::pod;
use crate::errors::Cause;
use crate::object::Object;
use crate::selector::LabelSelector;

pub fn check_deployment(object: &Object) -> Vec<Cause> {
    let mut causes = check_replica_set(object);
    let spec = &object.0["spec"];
    pod::one_of("spec.strategy", &spec["strategy"], "type", &["Recreate", "RollingUpdate"], &mut causes);

    let rolling = &spec["strategy"]["rollingUpdate"];
    if spec["strategy"]["type"] == "Recreate" && !rolling.is_null() {
        let why = "may not be specified when strategy `type` is 'Recreate'";
        causes.push(Cause::forbidden("spec.strategy.rollingUpdate", why));
    }

    for field in ["maxSurge", "maxUnavailable"] {
        if !rolling[field].is_null() && share(&rolling[field], 100, true).is_none() {
            causes.push(Cause::invalid(
                &format!("spec.strategy.rollingUpdate.{field}"),
                &rolling[field],
                "must be a whole number or a percentage such as 25%",
            ));
        }
    }

    if share(&rolling["maxSurge"], 100, true) == Some(0)
        && share(&rolling["maxUnavailable"], 100, false) == Some(0)
    {
        causes.push(Cause::invalid(
            "spec.strategy.rollingUpdate.maxUnavailable",
            &rolling["maxUnavailable"],
            "may not be 0 when `maxSurge` is 0",
        ));
    }

    causes
}

pub fn check_replica_set(object: &Object) -> Vec<Cause> {
    check_replicas(&object.0["spec"])
}

/// Its selector is a plain map, and may change.
pub fn check_replication_controller(object: &Object) -> Vec<Cause> {
    let mut spec = object.0["spec"].clone();
    if spec["template"].is_null() {
        return vec![Cause::required("spec.template", "")];
    }

    spec["selector"] = json!({"matchLabels": spec["selector"].take()});
    check_replicas(&spec)
}

pub fn check_pod_template(object: &Object) -> Vec<Cause> {
    template_at("template", &object.0["template"])
}

/// The checks shared by all workloads that keep pods running.
pub(super) fn check_replicas(spec: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    for field in ["replicas", "minReadySeconds", "revisionHistoryLimit"] {
        not_negative(&format!("spec.{field}"), &spec[field], &mut causes);
    }

    selects_template(spec, &mut causes);
    causes.extend(template(spec));

    if spec["template"]["spec"]["restartPolicy"] != "Always" {
        let value = spec["template"]["spec"]["restartPolicy"].as_str().unwrap_or("");
        causes.push(Cause::not_supported("spec.template.spec.restartPolicy", value, &["Always"]));
    }

    if !spec["template"]["spec"]["activeDeadlineSeconds"].is_null() {
        let why = "pods that are replaced when they end cannot have a deadline: use a Job";
        causes.push(Cause::forbidden("spec.template.spec.activeDeadlineSeconds", why));
    }

    causes
}

pub fn check_selector_update(old: &Object, new: &Object) -> Vec<Cause> {
    immutable(old, new, &["selector"])
}

pub(super) fn immutable(old: &Object, new: &Object, fields: &[&str]) -> Vec<Cause> {
    let changed = fields.iter().filter(|field| old.0["spec"][**field] != new.0["spec"][**field]);
    changed
        .map(|field| Cause::invalid(&format!("spec.{field}"), &new.0["spec"][*field], "field is immutable"))
        .collect()
}

pub(super) fn template(spec: &Value) -> Vec<Cause> {
    template_at("spec.template", &spec["template"])
}

fn template_at(path: &str, template: &Value) -> Vec<Cause> {
    let mut causes = super::labels(&format!("{path}.labels"), template["metadata"].get("labels"));
    causes.extend(super::failover_settings(&format!("{path}.metadata"), &template["metadata"]));
    causes.extend(pod::check_spec(&format!("{path}.spec"), &template["spec"]));
    causes
}

pub(super) fn selects_template(spec: &Value, causes: &mut Vec<Cause>) {
    match LabelSelector::from_object(&spec["selector"]) {
        Err(error) => causes.push(Cause::invalid("spec.selector", &spec["selector"], &error.to_string())),
        Ok(selector) if selector.is_empty() => {
            causes.push(Cause::invalid(
                "spec.selector",
                &spec["selector"],
                "empty selector is invalid: it would select every pod",
            ));
        }
        Ok(selector) => {
            let labels = spec.pointer("/template/metadata/labels");
            if !selector.matches(labels.and_then(Value::as_object)) {
                let shown = labels.cloned().unwrap_or(json!({}));
                causes.push(Cause::invalid(
                    "spec.template.metadata.labels",
                    &shown,
                    "`selector` does not match template `labels`",
                ));
            }
        }
    }
}

pub(super) fn not_negative(field: &str, value: &Value, causes: &mut Vec<Cause>) {
    if value.as_i64().is_some_and(|number| number < 0) {
        causes.push(Cause::invalid(field, value, "must be greater than or equal to 0"));
    }
}

/// A whole number, or a percentage of `total` (rounded up or down). `None` for anything else.
pub fn share(value: &Value, total: i64, up: bool) -> Option<i64> {
    if let Some(number) = value.as_i64() {
        return (number >= 0).then_some(number);
    }

    let percent: i64 = value.as_str()?.strip_suffix('%')?.parse().ok()?;
    let product = percent.checked_mul(total).filter(|product| *product >= 0)?;
    Some(if up { (product + 99) / 100 } else { product / 100 })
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
