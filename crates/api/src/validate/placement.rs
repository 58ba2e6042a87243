//! Validates a pod's affinity and topology spread constraints. Rules that the scheduler cannot evaluate are
//! rejected, because they would silently have no effect.

use serde_json::Value;

use super::pod::one_of;
use crate::errors::Cause;

const OF_LABELS: &[&str] = &["In", "NotIn", "Exists", "DoesNotExist"];
const OF_NODES: &[&str] = &["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Validates the placement rules of the pod spec at `path`.
pub fn check(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let affinity = &spec["affinity"];
    let at = format!("{path}.affinity.nodeAffinity");
    let required = &affinity["nodeAffinity"][REQUIRED];
    let terms = format!("{at}.{REQUIRED}.nodeSelectorTerms");

    if !required.is_null() && items(&required["nodeSelectorTerms"]).is_empty() {
        causes.push(Cause::required(&terms, "must have at least one node selector term"));
    }

    for (place, term) in items(&required["nodeSelectorTerms"]).iter().enumerate() {
        node_term(&format!("{terms}[{place}]"), term, causes);
    }

    for (place, wish) in items(&affinity["nodeAffinity"][PREFERRED]).iter().enumerate() {
        let at = format!("{at}.{PREFERRED}[{place}]");
        weight(&at, wish, causes);
        node_term(&format!("{at}.preference"), &wish["preference"], causes);
    }

    for field in ["podAffinity", "podAntiAffinity"] {
        let at = format!("{path}.affinity.{field}");
        for (place, term) in items(&affinity[field][REQUIRED]).iter().enumerate() {
            pod_term(&format!("{at}.{REQUIRED}[{place}]"), term, causes);
        }

        for (place, wish) in items(&affinity[field][PREFERRED]).iter().enumerate() {
            let at = format!("{at}.{PREFERRED}[{place}]");
            weight(&at, wish, causes);
            pod_term(&format!("{at}.podAffinityTerm"), &wish["podAffinityTerm"], causes);
        }
    }

    for (place, constraint) in items(&spec["topologySpreadConstraints"]).iter().enumerate() {
        spread(&format!("{path}.topologySpreadConstraints[{place}]"), constraint, causes);
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn weight(at: &str, wish: &Value, causes: &mut Vec<Cause>) {
    if !wish["weight"].as_i64().is_some_and(|weight| (1..=100).contains(&weight)) {
        causes.push(Cause::invalid(&format!("{at}.weight"), &wish["weight"], "must be in the range 1-100"));
    }
}

fn node_term(at: &str, term: &Value, causes: &mut Vec<Cause>) {
    for field in ["matchExpressions", "matchFields"] {
        expressions(&format!("{at}.{field}"), &term[field], OF_NODES, causes);
    }
}

fn pod_term(at: &str, term: &Value, causes: &mut Vec<Cause>) {
    domain(at, term, causes);

    for field in ["labelSelector", "namespaceSelector"] {
        expressions(
            &format!("{at}.{field}.matchExpressions"),
            &term[field]["matchExpressions"],
            OF_LABELS,
            causes,
        );
    }
}

fn domain(at: &str, term: &Value, causes: &mut Vec<Cause>) {
    if term["topologyKey"].as_str().unwrap_or("").is_empty() {
        causes.push(Cause::required(&format!("{at}.topologyKey"), "can not be empty"));
    }
}

fn expressions(at: &str, list: &Value, operators: &[&str], causes: &mut Vec<Cause>) {
    for (place, rule) in items(list).iter().enumerate() {
        let at = format!("{at}[{place}]");
        one_of(&at, rule, "operator", operators, causes);

        let operator = rule["operator"].as_str().unwrap_or("");
        let values = items(&rule["values"]).len();
        let why = match (operator, values) {
            ("In" | "NotIn", 0) => "must be specified when `operator` is 'In' or 'NotIn'",
            ("Exists" | "DoesNotExist", 1..) => {
                "may not be specified when `operator` is 'Exists' or 'DoesNotExist'"
            }
            ("Gt" | "Lt", 0 | 2..) => "must be specified single value when `operator` is 'Lt' or 'Gt'",
            _ => continue,
        };

        causes.push(Cause::invalid(&format!("{at}.values"), &rule["values"], why));
    }
}

fn spread(at: &str, constraint: &Value, causes: &mut Vec<Cause>) {
    domain(at, constraint, causes);
    one_of(at, constraint, "whenUnsatisfiable", &["DoNotSchedule", "ScheduleAnyway"], causes);

    for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
        one_of(at, constraint, field, &["Honor", "Ignore"], causes);
    }

    for field in ["maxSkew", "minDomains"] {
        if constraint[field].as_i64().is_some_and(|number| number < 1) {
            causes.push(Cause::invalid(
                &format!("{at}.{field}"),
                &constraint[field],
                "must be greater than zero",
            ));
        }
    }

    if !constraint["minDomains"].is_null() && constraint["whenUnsatisfiable"] == "ScheduleAnyway" {
        let why = "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway";
        causes.push(Cause::invalid(&format!("{at}.minDomains"), &constraint["minDomains"], why));
    }

    let selector = &constraint["labelSelector"]["matchExpressions"];
    expressions(&format!("{at}.labelSelector.matchExpressions"), selector, OF_LABELS, causes);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rules_that_the_scheduler_could_not_follow_are_named() {
        let near = |term: Value| json!({"affinity": {"podAffinity": {REQUIRED: [term]}}});
        let node = |rule: Value| json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}}});
        let even = |constraint: Value| json!({"topologySpreadConstraints": [constraint]});
        for (spec, expected) in [
            (near(json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"a": "b"}}})), ""),
            (near(json!({"labelSelector": {}})), "topologyKey"),
            (
                near(
                    json!({"topologyKey": "z", "labelSelector": {"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1"]}]}}),
                ),
                "operator",
            ),
            (node(json!({"key": "a", "operator": "Gt", "values": ["1"]})), ""),
            (node(json!({"key": "a", "operator": "In"})), "values"),
            (node(json!({"key": "a", "operator": "Exists", "values": ["x"]})), "values"),
            (
                json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": []}}}}),
                "nodeSelectorTerms",
            ),
            (json!({"affinity": {"nodeAffinity": {PREFERRED: [{"weight": 0, "preference": {}}]}}}), "weight"),
            (
                even(
                    json!({"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule", "minDomains": 2}),
                ),
                "",
            ),
            (
                even(json!({"maxSkew": 0, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"})),
                "maxSkew",
            ),
            (
                even(json!({"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "Never"})),
                "whenUnsatisfiable",
            ),
            (
                even(
                    json!({"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "ScheduleAnyway", "minDomains": 2}),
                ),
                "minDomains",
            ),
        ] {
            let mut causes = Vec::new();
            check("spec", &spec, &mut causes);
            let fields: Vec<&str> =
                causes.iter().filter_map(|cause| cause.field.rsplit('.').next()).collect();
            assert_eq!(fields.join(" "), expected, "{spec}");
        }
    }
}
