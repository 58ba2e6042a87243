//! Validates Jobs and, with the rules for pods, their template.

use serde_json::{Value, json};

use super::values::{check_immutable, check_not_negative, check_one_of, items_with_paths};
use super::workload::{check_selector, check_template};
use crate::errors::Cause;
use crate::indexes::Indexes;
use crate::names;
use crate::object::Object;
use crate::typed::{CompletionMode, Job, JobSpec, Operator, PodReplacementPolicy, PodTemplateSpec, Workload};

/// The maximum parallelism of an Indexed Job, as in Kubernetes.
const MAX_PARALLELISM: i64 = 100_000;

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = Job::of(object).spec();
    let mut causes = Vec::new();

    for (field, value) in [
        ("parallelism", spec.parallelism()),
        ("completions", spec.completions()),
        ("backoffLimit", spec.backoff_limit()),
        ("backoffLimitPerIndex", spec.backoff_limit_per_index()),
        ("maxFailedIndexes", spec.max_failed_indexes()),
        ("activeDeadlineSeconds", spec.active_deadline_seconds()),
        ("ttlSecondsAfterFinished", spec.ttl_seconds_after_finished()),
    ] {
        check_not_negative("spec", field, value, &mut causes);
    }

    check_one_of("spec", "completionMode", spec.completion_mode(), &["NonIndexed", "Indexed"], &mut causes);
    let replacement = spec.pod_replacement_policy();
    check_one_of(
        "spec",
        "podReplacementPolicy",
        replacement,
        &["TerminatingOrFailed", "Failed"],
        &mut causes,
    );
    causes.extend(check_template("spec.template", spec.template()));

    if spec.manual_selector() == Some(true) {
        causes.extend(check_selector(Workload::of(object).spec()));
    }

    let needs_failed_pods = spec.pod_failure_policy().exists() || spec.backoff_limit_per_index().is_some();
    let allowed_policies: &[&str] = if needs_failed_pods { &["Never"] } else { &["OnFailure", "Never"] };
    let policy = spec.template().spec().restart_policy().as_str();
    if policy == "Always" {
        // This is the default, so the field was probably omitted.
        let why = format!("set it to {}", allowed_policies.join(" or "));
        causes.push(Cause::required("spec.template.spec.restartPolicy", &why));
    } else if !allowed_policies.contains(&policy) {
        causes.push(Cause::not_supported("spec.template.spec.restartPolicy", policy, allowed_policies));
    }

    if spec.completion_mode() == CompletionMode::Indexed {
        check_indexed(object, spec, &mut causes);
    } else {
        for (field, value) in [
            ("backoffLimitPerIndex", &json!(spec.backoff_limit_per_index())),
            ("maxFailedIndexes", &json!(spec.max_failed_indexes())),
            ("successPolicy", spec.success_policy().json()),
        ] {
            if !value.is_null() {
                causes.push(Cause::invalid(
                    &format!("spec.{field}"),
                    value,
                    "requires indexed completion mode",
                ));
            }
        }
    }

    check_failure_policy(spec, &mut causes);
    causes
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let before = Job::of(old).spec();
    let after = Job::of(new).spec();
    let causes = [
        check_immutable(
            "spec.completionMode",
            &before.completion_mode().into(),
            &after.completion_mode().into(),
        ),
        check_immutable("spec.selector", before.selector().json(), after.selector().json()),
        check_immutable(
            "spec.backoffLimitPerIndex",
            &before.backoff_limit_per_index().into(),
            &after.backoff_limit_per_index().into(),
        ),
        check_immutable(
            "spec.podFailurePolicy",
            before.pod_failure_policy().json(),
            after.pod_failure_policy().json(),
        ),
        check_immutable("spec.successPolicy", before.success_policy().json(), after.success_policy().json()),
    ];
    let mut causes: Vec<Cause> = causes.into_iter().flatten().collect();

    // A suspended Job that has not started has no pods yet, so its scheduling constraints may change.
    let is_waiting = before.suspend() == Some(true) && Job::of(old).status().start_time().as_str().is_empty();
    if let Some(cause) = check_immutable("spec.template", before.template().json(), after.template().json()) {
        if is_waiting && without_scheduling(before.template()) == without_scheduling(after.template()) {
            causes.extend(check_selector(Workload::of(new).spec()));
        } else {
            causes.push(cause);
        }
    }

    let is_elastic =
        after.completion_mode() == CompletionMode::Indexed && after.completions() == after.parallelism();
    if !is_elastic {
        causes.extend(check_immutable(
            "spec.completions",
            &before.completions().into(),
            &after.completions().into(),
        ));
    }

    causes
}

/// A template without its labels, annotations and node scheduling constraints.
fn without_scheduling(template: PodTemplateSpec<'_>) -> Value {
    let mut rest = template.json().clone();
    let mut template = PodTemplateSpec::edit_json(&mut rest);

    // Unlike a removal, this also creates the parents, so that it does not matter whether they existed.
    template.metadata().labels().set_json(Value::Null);
    template.metadata().annotations().set_json(Value::Null);
    template.spec().node_selector().set_json(Value::Null);
    template.spec().tolerations().set_json(Value::Null);
    template.spec().scheduling_gates().set_json(Value::Null);
    template.spec().affinity().node_affinity().set_json(Value::Null);

    rest
}

fn check_indexed(object: &Object, spec: JobSpec<'_>, causes: &mut Vec<Cause>) {
    let Some(completions) = spec.completions() else {
        return causes.push(Cause::required("spec.completions", "when completion mode is Indexed"));
    };

    if spec.parallelism() > Some(MAX_PARALLELISM) {
        let why = format!("must be less than or equal to {MAX_PARALLELISM} when completion mode is Indexed");
        causes.push(Cause::invalid("spec.parallelism", &json!(spec.parallelism()), &why));
    }

    let hostname = format!("{}-{}", object.name(), completions.max(1) - 1);
    if !object.name().is_empty() && !names::is_label(&hostname) {
        let why = format!(
            "the last pod would be named {hostname}, which is not a DNS label of at most 63 characters"
        );
        causes.push(Cause::invalid("metadata.name", &json!(object.name()), &why));
    }

    if spec.max_failed_indexes().is_some() && spec.backoff_limit_per_index().is_none() {
        causes.push(Cause::required("spec.backoffLimitPerIndex", "when maxFailedIndexes is specified"));
    }

    for (at, rule) in items_with_paths("spec.successPolicy", "rules", spec.success_policy().rules()) {
        let indexes = rule.succeeded_indexes();
        let count = rule.succeeded_count();
        if indexes.is_none() && count.is_none() {
            causes.push(Cause::required(
                &at,
                "at least one of succeededCount or succeededIndexes must be specified",
            ));
        }

        let parsed_indexes = indexes.map(|text| Indexes::parse(text, completions));
        if parsed_indexes == Some(None) {
            let why =
                "must be indexes and ranges in increasing order, such as 0,2-4, less than `completions`";
            causes.push(Cause::invalid(&format!("{at}.succeededIndexes"), &json!(indexes), why));
        }

        let max = parsed_indexes.flatten().map_or(completions, |indexes| indexes.count());
        if count.is_some_and(|count| count < 1 || count > max) {
            let why = format!("must be between 1 and {max}");
            causes.push(Cause::invalid(&format!("{at}.succeededCount"), &json!(count), &why));
        }
    }
}

fn check_failure_policy(spec: JobSpec<'_>, causes: &mut Vec<Cause>) {
    let policy = spec.pod_failure_policy();
    if policy.exists() && spec.pod_replacement_policy() == PodReplacementPolicy::TerminatingOrFailed {
        causes.push(Cause::not_supported("spec.podReplacementPolicy", "TerminatingOrFailed", &["Failed"]));
    }

    let actions: &[&str] = if spec.backoff_limit_per_index().is_none() {
        &["Count", "FailJob", "Ignore"]
    } else {
        &["Count", "FailIndex", "FailJob", "Ignore"]
    };

    for (at, rule) in items_with_paths("spec.podFailurePolicy", "rules", policy.rules()) {
        check_one_of(&at, "action", rule.action(), actions, causes);

        let codes = rule.on_exit_codes();
        let has_conditions = !rule.on_pod_conditions().is_empty();
        if codes.exists() == has_conditions {
            let why = "specifying one of OnExitCodes and OnPodConditions is required";
            causes.push(Cause::invalid(&at, rule.json(), why));
        }

        if !codes.exists() {
            continue;
        }

        check_one_of(&at, "onExitCodes.operator", codes.operator(), &["In", "NotIn"], causes);
        let matches_success = codes.operator() == Operator::In && codes.values().any(|code| code == 0);
        if codes.values().is_empty() || matches_success {
            let why = "must have at least one value, and not 0 for the In operator";
            causes.push(Cause::invalid(&format!("{at}.onExitCodes.values"), codes.values().json(), why));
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

        let placement = json!({"nodeSelector": {"a": "b"}, "schedulingGates": [{"name": "g"}], "affinity": {"nodeAffinity": {}}});
        let may_update = |suspend: bool, spec: &Value| {
            check_update(&job(suspend, json!({})), &job(false, spec.clone())).is_empty()
        };
        assert!(may_update(true, &placement) && !may_update(false, &placement));
        assert!(!may_update(true, &json!({"restartPolicy": "Never"})));

        let mut job_without_labels = job(true, placement);
        job_without_labels.set(&["spec", "template", "metadata", "labels"], json!({}));
        assert_eq!(
            check_update(&job(true, json!({})), &job_without_labels).len(),
            1,
            "it would not find its pods"
        );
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
