//! Validates HorizontalPodAutoscalers.

use std::ops::RangeInclusive;

use serde_json::json;

use super::values::{check_one_of, items_with_paths};
use crate::errors::Cause;
use crate::object::Object;
use crate::typed::HorizontalPodAutoscaler;

const POSITIVE: RangeInclusive<i64> = 1..=i64::MAX;
const METRIC_TYPES: &[&str] = &["ContainerResource", "External", "Object", "Pods", "Resource"];

fn check_range(
    at: &str,
    field: &str,
    value: Option<i64>,
    range: RangeInclusive<i64>,
    causes: &mut Vec<Cause>,
) {
    if value.is_some_and(|number| !range.contains(&number)) {
        let upper_bound =
            if *range.end() < i64::MAX { format!(" and at most {}", range.end()) } else { String::new() };
        let why = format!("must be at least {}{upper_bound}", range.start());
        causes.push(Cause::invalid(&format!("{at}.{field}"), &json!(value), &why));
    }
}

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = HorizontalPodAutoscaler::of(object).spec();
    let mut causes = Vec::new();

    let min = spec.min_replicas().unwrap_or(0).max(1);
    check_range("spec", "minReplicas", spec.min_replicas(), POSITIVE, &mut causes);
    check_range("spec", "maxReplicas", spec.max_replicas_json().as_i64(), min..=i64::MAX, &mut causes);

    for (at, metric) in items_with_paths("spec", "metrics", spec.metrics()) {
        check_one_of(&at, "type", metric.type_json().as_str(), METRIC_TYPES, &mut causes);

        for (source, exists, target) in [
            ("resource", metric.resource().exists(), metric.resource().target()),
            ("containerResource", metric.container_resource().exists(), metric.container_resource().target()),
        ] {
            let at = format!("{at}.{source}.target");
            check_range(&at, "averageUtilization", target.average_utilization(), POSITIVE, &mut causes);

            if exists && target.average_utilization().is_none() && !target.average_value().exists() {
                causes.push(Cause::required(&format!("{at}.averageUtilization"), "set it, or averageValue"));
            }
        }
    }

    for (direction, rules) in
        [("scaleUp", spec.behavior().scale_up()), ("scaleDown", spec.behavior().scale_down())]
    {
        let at = format!("spec.behavior.{direction}");
        let window = rules.stabilization_window_seconds();
        check_range(&at, "stabilizationWindowSeconds", window, 0..=3600, &mut causes);
        check_one_of(&at, "selectPolicy", rules.select_policy(), &["Disabled", "Max", "Min"], &mut causes);

        for (at, policy) in items_with_paths(&at, "policies", rules.policies()) {
            check_one_of(&at, "type", policy.type_json().as_str(), &["Percent", "Pods"], &mut causes);
            check_range(&at, "value", policy.value_json().as_i64(), POSITIVE, &mut causes);
            check_range(&at, "periodSeconds", policy.period_seconds_json().as_i64(), 1..=1800, &mut causes);
        }
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_targets_and_policies_are_checked() {
        let behavior = json!({"scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 0}]}});
        let metrics = json!([{"type": "Resource", "resource": {"name": "cpu", "target": {}}}]);
        let spec = json!({"minReplicas": 3, "maxReplicas": 2, "metrics": metrics, "behavior": behavior});
        let fields: Vec<String> =
            check(&Object(json!({"spec": spec}))).into_iter().map(|cause| cause.field).collect();

        let expected = [
            "spec.maxReplicas",
            "spec.metrics[0].resource.target.averageUtilization",
            "spec.behavior.scaleUp.policies[0].periodSeconds",
        ];
        assert_eq!(fields, expected);
    }
}
