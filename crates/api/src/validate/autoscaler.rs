//! Validates HorizontalPodAutoscalers.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::items;
use super::pod::one_of;
use crate::errors::Cause;
use crate::object::Object;

const POSITIVE: RangeInclusive<i64> = 1..=i64::MAX;

fn within(at: &str, parent: &Value, field: &str, range: RangeInclusive<i64>, causes: &mut Vec<Cause>) {
    if parent[field].as_i64().is_some_and(|number| !range.contains(&number)) {
        let most =
            if *range.end() < i64::MAX { format!(" and at most {}", range.end()) } else { String::new() };
        let why = format!("must be at least {}{most}", range.start());
        causes.push(Cause::invalid(&format!("{at}.{field}"), &parent[field], &why));
    }
}

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = &object.0["spec"];
    let mut causes = Vec::new();
    within("spec", spec, "minReplicas", POSITIVE, &mut causes);
    within("spec", spec, "maxReplicas", object.int("/spec/minReplicas").max(1)..=i64::MAX, &mut causes);

    for (at, metric) in items("spec", spec, "metrics") {
        one_of(
            &at,
            metric,
            "type",
            &["ContainerResource", "External", "Object", "Pods", "Resource"],
            &mut causes,
        );

        for source in
            ["resource", "containerResource"].into_iter().filter(|source| metric[*source].is_object())
        {
            let at = format!("{at}.{source}.target");
            let target = &metric[source]["target"];
            within(&at, target, "averageUtilization", POSITIVE, &mut causes);

            if target["averageUtilization"].is_null() && target["averageValue"].is_null() {
                causes.push(Cause::required(&format!("{at}.averageUtilization"), "set it, or averageValue"));
            }
        }
    }

    for direction in ["scaleUp", "scaleDown"] {
        let at = format!("spec.behavior.{direction}");
        let rules = &spec["behavior"][direction];
        within(&at, rules, "stabilizationWindowSeconds", 0..=3600, &mut causes);
        one_of(&at, rules, "selectPolicy", &["Disabled", "Max", "Min"], &mut causes);

        for (at, policy) in items(&at, rules, "policies") {
            one_of(&at, policy, "type", &["Percent", "Pods"], &mut causes);
            within(&at, policy, "value", POSITIVE, &mut causes);
            within(&at, policy, "periodSeconds", 1..=1800, &mut causes);
        }
    }

    causes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
