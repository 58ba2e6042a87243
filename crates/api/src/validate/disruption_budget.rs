//! Validates PodDisruptionBudgets.

use serde_json::Value;

use super::pod::one_of;
use super::workload::share;
use crate::errors::Cause;
use crate::object::Object;
use crate::selector::LabelSelector;

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    let spec = &object.0["spec"];
    if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
        let why = "minAvailable and maxUnavailable cannot be both set";
        causes.push(Cause::invalid("spec", spec, why));
    }

    for field in ["minAvailable", "maxUnavailable"] {
        let is_share = |value: &Value| {
            let part = share(value, 100, true);
            part.is_some_and(|part| value.is_i64() || part <= 100)
        };
        if !spec[field].is_null() && !is_share(&spec[field]) {
            let why = "must be a whole number or a percentage from 0% to 100%";
            causes.push(Cause::invalid(&format!("spec.{field}"), &spec[field], why));
        }
    }

    if let Err(error) = LabelSelector::from_object(&spec["selector"]) {
        causes.push(Cause::invalid("spec.selector", &spec["selector"], &error.to_string()));
    }

    let policies = ["IfHealthyBudget", "AlwaysAllow"];
    one_of("spec", spec, "unhealthyPodEvictionPolicy", &policies, &mut causes);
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
