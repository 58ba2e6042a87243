//! Validates Jobs and, with the rules for pods, their template.

use serde_json::{Value, json};

use super::pod::one_of;
use super::workload::{immutable, not_negative, selects_template, template};
use crate::errors::Cause;
use crate::indexes::Indexes;
use crate::names;
use crate::object::Object;

const COUNTS: [&str; 7] = [
    "parallelism",
    "completions",
    "backoffLimit",
    "backoffLimitPerIndex",
    "maxFailedIndexes",
    "activeDeadlineSeconds",
    "ttlSecondsAfterFinished",
];
/// The maximum parallelism of an Indexed Job, as in Kubernetes.
const PARALLEL: i64 = 100_000;

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    let spec = &object.0["spec"];

    for field in COUNTS.iter() {
        not_negative(&format!("spec.{field}"), &spec[*field], &mut causes);
    }

    one_of("spec", spec, "completionMode", &["NonIndexed", "Indexed"], &mut causes);
    one_of("spec", spec, "podReplacementPolicy", &["TerminatingOrFailed", "Failed"], &mut causes);
    causes.extend(template(spec));

    if spec["manualSelector"] == true {
        selects_template(spec, &mut causes);
    }

    let restarts = match (spec["podFailurePolicy"].is_null(), spec["backoffLimitPerIndex"].is_null()) {
        (true, true) => ["OnFailure", "Never"].as_slice(),
        _ => &["Never"],
    };
    let policy = spec["template"]["spec"]["restartPolicy"].as_str().unwrap_or("");

    if policy == "Always" {
        // This is the default, so the field was probably omitted.
        let why = format!("set it to {}", restarts.join(" or "));
        causes.push(Cause::required("spec.template.spec.restartPolicy", &why));
    } else if !restarts.contains(&policy) {
        causes.push(Cause::not_supported("spec.template.spec.restartPolicy", policy, restarts));
    }

    if spec["completionMode"] == "Indexed" {
        indexed(object, spec, &mut causes);
    } else {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            if !spec[field].is_null() {
                causes.push(Cause::invalid(
                    &format!("spec.{field}"),
                    &spec[field],
                    "requires indexed completion mode",
                ));
            }
        }
    }

    failure_policy(spec, &mut causes);
    causes
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let fixed = ["completionMode", "selector", "backoffLimitPerIndex", "podFailurePolicy", "successPolicy"];
    let mut causes = immutable(old, new, &fixed);
    let spec = &new.0["spec"];

    // A suspended Job that has not started has no pods yet, so its scheduling constraints may change.
    let waits = old.0["spec"]["suspend"] == true && old.text("/status/startTime").is_empty();
    let [before, after] = [old, new].map(|job| &job.0["spec"]["template"]);
    if before != after && waits && placeless(before) == placeless(after) {
        selects_template(spec, &mut causes);
    } else {
        causes.extend(immutable(old, new, &["template"]));
    }

    let is_elastic = spec["completionMode"] == "Indexed" && spec["completions"] == spec["parallelism"];
    if !is_elastic {
        causes.extend(immutable(old, new, &["completions"]));
    }

    causes
}

/// A template without its labels, annotations and node scheduling constraints.
fn placeless(template: &Value) -> Value {
    let mut rest = template.clone();
    for (part, field) in [
        ("metadata", "labels"),
        ("metadata", "annotations"),
        ("spec", "nodeSelector"),
        ("spec", "tolerations"),
        ("spec", "schedulingGates"),
    ] {
        rest[part][field] = Value::Null;
    }

    rest["spec"]["affinity"]["nodeAffinity"] = Value::Null;
    rest
}

fn indexed(object: &Object, spec: &Value, causes: &mut Vec<Cause>) {
    let Some(completions) = spec["completions"].as_i64() else {
        return causes.push(Cause::required("spec.completions", "when completion mode is Indexed"));
    };

    if spec["parallelism"].as_i64().is_some_and(|parallelism| parallelism > PARALLEL) {
        let why = format!("must be less than or equal to {PARALLEL} when completion mode is Indexed");
        causes.push(Cause::invalid("spec.parallelism", &spec["parallelism"], &why));
    }

    let hostname = format!("{}-{}", object.name(), completions.max(1) - 1);
    if !object.name().is_empty() && !names::is_label(&hostname) {
        let why = format!(
            "the last pod would be named {hostname}, which is not a DNS label of at most 63 characters"
        );
        causes.push(Cause::invalid("metadata.name", &json!(object.name()), &why));
    }

    if !spec["maxFailedIndexes"].is_null() && spec["backoffLimitPerIndex"].is_null() {
        causes.push(Cause::required("spec.backoffLimitPerIndex", "when maxFailedIndexes is specified"));
    }

    for (place, rule) in spec["successPolicy"]["rules"].as_array().into_iter().flatten().enumerate() {
        let at = format!("spec.successPolicy.rules[{place}]");
        let indexes = &rule["succeededIndexes"];

        let count = &rule["succeededCount"];
        if indexes.is_null() && count.is_null() {
            causes.push(Cause::required(
                &at,
                "at least one of succeededCount or succeededIndexes must be specified",
            ));
        }

        let named = indexes.as_str().map(|text| Indexes::parse(text, completions));
        if named == Some(None) {
            let why =
                "must be indexes and ranges in increasing order, such as 0,2-4, less than `completions`";
            causes.push(Cause::invalid(&format!("{at}.succeededIndexes"), indexes, why));
        }

        let most = named.flatten().map_or(completions, |named| named.count());
        if count.as_i64().is_some_and(|count| count < 1 || count > most) {
            let why = format!("must be between 1 and {most}");
            causes.push(Cause::invalid(&format!("{at}.succeededCount"), count, &why));
        }
    }
}

fn failure_policy(spec: &Value, causes: &mut Vec<Cause>) {
    if !spec["podFailurePolicy"].is_null() && spec["podReplacementPolicy"] == "TerminatingOrFailed" {
        causes.push(Cause::not_supported("spec.podReplacementPolicy", "TerminatingOrFailed", &["Failed"]));
    }

    let actions: &[&str] = if spec["backoffLimitPerIndex"].is_null() {
        &["Count", "FailJob", "Ignore"]
    } else {
        &["Count", "FailIndex", "FailJob", "Ignore"]
    };

    for (place, rule) in spec["podFailurePolicy"]["rules"].as_array().into_iter().flatten().enumerate() {
        let at = format!("spec.podFailurePolicy.rules[{place}]");
        one_of(&at, rule, "action", actions, causes);

        let codes = &rule["onExitCodes"];
        let has_conditions = rule["onPodConditions"].as_array().is_some_and(|list| !list.is_empty());
        if codes.is_null() != has_conditions {
            causes.push(Cause::invalid(
                &at,
                rule,
                "specifying one of OnExitCodes and OnPodConditions is required",
            ));
        }

        if codes.is_null() {
            continue;
        }

        one_of(&format!("{at}.onExitCodes"), codes, "operator", &["In", "NotIn"], causes);
        let values = codes["values"].as_array().map(Vec::as_slice).unwrap_or_default();
        if values.is_empty() || (codes["operator"] == "In" && values.contains(&json!(0))) {
            let why = "must have at least one value, and not 0 for the In operator";
            causes.push(Cause::invalid(&format!("{at}.onExitCodes.values"), &codes["values"], why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(extra: Value) -> Vec<String> {
        let template =
            json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
        let mut job = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
        job["spec"].as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        crate::defaults::apply("batch.v1.Job", &mut job);
        check(&Object(job)).into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn fields_that_do_not_go_together_are_named() {
        let rules = |rules: Value| json!({"podFailurePolicy": {"rules": rules}});
        let indexed = |more: Value| {
            let mut spec = json!({"completionMode": "Indexed", "completions": 3});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            spec
        };

        for (spec, expected) in [
            (indexed(json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": 2})), ""),
            (
                indexed(
                    json!({"successPolicy": {"rules": [{"succeededIndexes": "0,2", "succeededCount": 1}]}}),
                ),
                "",
            ),
            (rules(json!([{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}])), ""),
            (rules(json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}])), ""),
            (json!({"completionMode": "Indexed", "parallelism": 2}), "spec.completions"),
            (json!({"completionMode": "Some"}), "spec.completionMode"),
            (json!({"backoffLimitPerIndex": 1}), "spec.backoffLimitPerIndex"),
            (indexed(json!({"maxFailedIndexes": 1})), "spec.backoffLimitPerIndex"),
            (
                indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "3"}]}})),
                "spec.successPolicy.rules[0].succeededIndexes",
            ),
            (
                rules(json!([{"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [42]}}])),
                "spec.podFailurePolicy.rules[0].action",
            ),
            (rules(json!([{"action": "Count"}])), "spec.podFailurePolicy.rules[0]"),
            (
                rules(json!([{"action": "Count", "onExitCodes": {"operator": "In", "values": [0]}}])),
                "spec.podFailurePolicy.rules[0].onExitCodes.values",
            ),
        ] {
            assert_eq!(fields(spec.clone()).join(" "), expected, "{spec}");
        }
    }

    #[test]
    fn where_the_pods_go_changes_while_a_job_is_suspended() {
        let job = |suspend: bool, spec: Value| {
            let labels = json!({"job": "a"});
            let template = json!({"metadata": {"labels": labels}, "spec": spec});
            Object(
                json!({"spec": {"suspend": suspend, "selector": {"matchLabels": labels}, "template": template}}),
            )
        };

        let chosen = json!({"nodeSelector": {"a": "b"}, "schedulingGates": [{"name": "g"}], "affinity": {"nodeAffinity": {}}});
        let may = |suspend: bool, spec: &Value| {
            check_update(&job(suspend, json!({})), &job(false, spec.clone())).is_empty()
        };
        assert!(may(true, &chosen) && !may(false, &chosen));
        assert!(!may(true, &json!({"restartPolicy": "Never"})));

        let mut lost = job(true, chosen);
        lost.set(&["spec", "template", "metadata", "labels"], json!({}));
        assert_eq!(check_update(&job(true, json!({})), &lost).len(), 1, "it would not find its pods");
    }

    #[test]
    fn completions_of_an_indexed_job_change_with_its_parallelism() {
        let job = |count: i64, mode: &str| {
            Object(json!({"spec": {"completions": count, "parallelism": count, "completionMode": mode}}))
        };
        assert!(check_update(&job(2, "Indexed"), &job(5, "Indexed")).is_empty());
        assert_eq!(check_update(&job(2, "NonIndexed"), &job(5, "NonIndexed")).len(), 1);
    }
}
