//! Validates PodDisruptionBudgets.

use super::values::check_one_of;
use super::workload::share;
use crate::errors::Cause;
use crate::object::Object;
use crate::selector::LabelSelector;
use crate::typed::PodDisruptionBudget;

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = PodDisruptionBudget::of(object).spec();
    let mut causes = Vec::new();
    if spec.min_available().exists() && spec.max_unavailable().exists() {
        let why = "minAvailable and maxUnavailable cannot be both set";
        causes.push(Cause::invalid("spec", spec.json(), why));
    }

    for (field, value) in [("minAvailable", spec.min_available()), ("maxUnavailable", spec.max_unavailable())]
    {
        // As a share of 100, a percentage is its own number.
        let is_valid =
            share(value.json(), 100, true).is_some_and(|part| value.as_int().is_some() || part <= 100);
        if value.exists() && !is_valid {
            let why = "must be a whole number or a percentage from 0% to 100%";
            causes.push(Cause::invalid(&format!("spec.{field}"), value.json(), why));
        }
    }

    if let Err(error) = LabelSelector::from_object(spec.selector().json()) {
        causes.push(Cause::invalid("spec.selector", spec.selector().json(), &error.to_string()));
    }

    let policy = spec.unhealthy_pod_eviction_policy();
    check_one_of(
        "spec",
        "unhealthyPodEvictionPolicy",
        policy,
        &["IfHealthyBudget", "AlwaysAllow"],
        &mut causes,
    );
    causes
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn numbers_and_percentages_are_taken_one_at_a_time() {
        for (spec, expected) in [
            (json!({"minAvailable": 2}), ""),
            (json!({"maxUnavailable": "50%"}), ""),
            (json!({"minAvailable": 1, "maxUnavailable": 1}), "spec"),
            (json!({"minAvailable": -1}), "spec.minAvailable"),
            (json!({"maxUnavailable": "101%"}), "spec.maxUnavailable"),
            (json!({"maxUnavailable": "half"}), "spec.maxUnavailable"),
            (json!({"unhealthyPodEvictionPolicy": "Never"}), "spec.unhealthyPodEvictionPolicy"),
            (json!({"selector": {"matchExpressions": [{"key": "a", "operator": "Is"}]}}), "spec.selector"),
        ] {
            let causes = check(&Object(json!({"metadata": {"name": "b"}, "spec": spec})));
            let fields: Vec<String> = causes.into_iter().map(|cause| cause.field).collect();
            assert_eq!(fields.join(" "), expected, "{spec}");
        }
    }
}
