//! Validates a pod's affinity and topology spread constraints. Rules that the scheduler cannot evaluate are
//! rejected, because they would silently have no effect.

use serde_json::{Value, json};

use super::values::{check_one_of, items_with_paths};
use crate::errors::Cause;
use crate::typed::{
    LabelSelector, List, NodeAffinity, NodeSelectorTerm, Operator, PodAffinity, PodAffinityTerm, PodSpec,
    TopologySpreadConstraint, UnsatisfiableAction,
};

const LABEL_OPERATORS: &[&str] = &["In", "NotIn", "Exists", "DoesNotExist"];
const NODE_OPERATORS: &[&str] = &["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Validates the placement rules of the pod spec at `path`.
pub fn check(path: &str, spec: PodSpec<'_>, causes: &mut Vec<Cause>) {
    let affinity = spec.affinity();
    check_node_affinity(&format!("{path}.affinity.nodeAffinity"), affinity.node_affinity(), causes);
    check_pod_affinity(&format!("{path}.affinity.podAffinity"), affinity.pod_affinity(), causes);

    // The two types have the same fields.
    let anti_affinity = PodAffinity::new(affinity.pod_anti_affinity().json());
    check_pod_affinity(&format!("{path}.affinity.podAntiAffinity"), anti_affinity, causes);

    for (at, constraint) in
        items_with_paths(path, "topologySpreadConstraints", spec.topology_spread_constraints())
    {
        check_spread(&at, constraint, causes);
    }
}

fn check_node_affinity(at: &str, affinity: NodeAffinity<'_>, causes: &mut Vec<Cause>) {
    let required = affinity.required_during_scheduling_ignored_during_execution();
    let field = format!("{REQUIRED}.nodeSelectorTerms");
    if required.exists() && required.node_selector_terms().is_empty() {
        causes.push(Cause::required(&format!("{at}.{field}"), "must have at least one node selector term"));
    }

    for (at, term) in items_with_paths(at, &field, required.node_selector_terms()) {
        check_node_term(&at, term, causes);
    }

    for (at, term) in
        items_with_paths(at, PREFERRED, affinity.preferred_during_scheduling_ignored_during_execution())
    {
        check_weight(&at, term.weight_json(), causes);
        check_node_term(&format!("{at}.preference"), term.preference(), causes);
    }
}

fn check_pod_affinity(at: &str, affinity: PodAffinity<'_>, causes: &mut Vec<Cause>) {
    for (at, term) in
        items_with_paths(at, REQUIRED, affinity.required_during_scheduling_ignored_during_execution())
    {
        check_pod_term(&at, term, causes);
    }

    for (at, term) in
        items_with_paths(at, PREFERRED, affinity.preferred_during_scheduling_ignored_during_execution())
    {
        check_weight(&at, term.weight_json(), causes);
        check_pod_term(&format!("{at}.podAffinityTerm"), term.pod_affinity_term(), causes);
    }
}

fn check_weight(at: &str, weight: &Value, causes: &mut Vec<Cause>) {
    if !weight.as_i64().is_some_and(|weight| (1..=100).contains(&weight)) {
        causes.push(Cause::invalid(&format!("{at}.weight"), weight, "must be in the range 1-100"));
    }
}

fn check_node_term(at: &str, term: NodeSelectorTerm<'_>, causes: &mut Vec<Cause>) {
    let expressions = items_with_paths(at, "matchExpressions", term.match_expressions());
    let fields = items_with_paths(at, "matchFields", term.match_fields());
    for (at, requirement) in expressions.chain(fields) {
        check_requirement(&at, requirement.operator(), requirement.values(), NODE_OPERATORS, causes);
    }
}

fn check_pod_term(at: &str, term: PodAffinityTerm<'_>, causes: &mut Vec<Cause>) {
    check_topology_key(at, term.topology_key(), causes);
    check_selector(&format!("{at}.labelSelector"), term.label_selector(), causes);
    check_selector(&format!("{at}.namespaceSelector"), term.namespace_selector(), causes);
}

fn check_topology_key(at: &str, key: &str, causes: &mut Vec<Cause>) {
    if key.is_empty() {
        causes.push(Cause::required(&format!("{at}.topologyKey"), "can not be empty"));
    }
}

fn check_selector(at: &str, selector: LabelSelector<'_>, causes: &mut Vec<Cause>) {
    for (at, requirement) in items_with_paths(at, "matchExpressions", selector.match_expressions()) {
        check_requirement(&at, requirement.operator(), requirement.values(), LABEL_OPERATORS, causes);
    }
}

fn check_requirement<'a>(
    at: &str,
    operator: Operator<'_>,
    values: List<'a, &'a str>,
    allowed: &[&str],
    causes: &mut Vec<Cause>,
) {
    check_one_of(at, "operator", operator, allowed, causes);

    let why = match (operator, values.len()) {
        (Operator::In | Operator::NotIn, 0) => "must be specified when `operator` is 'In' or 'NotIn'",
        (Operator::Exists | Operator::DoesNotExist, 1..) => {
            "may not be specified when `operator` is 'Exists' or 'DoesNotExist'"
        }
        (Operator::Gt | Operator::Lt, 0 | 2..) => {
            "must be specified single value when `operator` is 'Lt' or 'Gt'"
        }
        _ => return,
    };
    causes.push(Cause::invalid(&format!("{at}.values"), values.json(), why));
}

fn check_spread(at: &str, constraint: TopologySpreadConstraint<'_>, causes: &mut Vec<Cause>) {
    let action = constraint.when_unsatisfiable();
    check_topology_key(at, constraint.topology_key(), causes);
    check_one_of(at, "whenUnsatisfiable", action, &["DoNotSchedule", "ScheduleAnyway"], causes);
    check_one_of(at, "nodeAffinityPolicy", constraint.node_affinity_policy(), &["Honor", "Ignore"], causes);
    check_one_of(at, "nodeTaintsPolicy", constraint.node_taints_policy(), &["Honor", "Ignore"], causes);

    let min_domains = constraint.min_domains();
    for (field, value) in [("maxSkew", constraint.max_skew_json().as_i64()), ("minDomains", min_domains)] {
        if value.is_some_and(|number| number < 1) {
            causes.push(Cause::invalid(&format!("{at}.{field}"), &json!(value), "must be greater than zero"));
        }
    }

    if min_domains.is_some() && action == UnsatisfiableAction::ScheduleAnyway {
        let why = "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway";
        causes.push(Cause::invalid(&format!("{at}.minDomains"), &json!(min_domains), why));
    }

    check_selector(&format!("{at}.labelSelector"), constraint.label_selector(), causes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_that_the_scheduler_could_not_follow_are_named() {
        let pod_affinity = |term: Value| json!({"affinity": {"podAffinity": {REQUIRED: [term]}}});
        let node_affinity = |rule: Value| json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}}});
        let spread = |constraint: Value| json!({"topologySpreadConstraints": [constraint]});
        for (spec, expected) in [
            (pod_affinity(json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"a": "b"}}})), ""),
            (pod_affinity(json!({"labelSelector": {}})), "topologyKey"),
            (
                pod_affinity(
                    json!({"topologyKey": "z", "labelSelector": {"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1"]}]}}),
                ),
                "operator",
            ),
            (node_affinity(json!({"key": "a", "operator": "Gt", "values": ["1"]})), ""),
            (node_affinity(json!({"key": "a", "operator": "In"})), "values"),
            (node_affinity(json!({"key": "a", "operator": "Exists", "values": ["x"]})), "values"),
            (
                json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": []}}}}),
                "nodeSelectorTerms",
            ),
            (json!({"affinity": {"nodeAffinity": {PREFERRED: [{"weight": 0, "preference": {}}]}}}), "weight"),
            (
                spread(
                    json!({"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule", "minDomains": 2}),
                ),
                "",
            ),
            (
                spread(json!({"maxSkew": 0, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"})),
                "maxSkew",
            ),
            (
                spread(json!({"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "Never"})),
                "whenUnsatisfiable",
            ),
            (
                spread(
                    json!({"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "ScheduleAnyway", "minDomains": 2}),
                ),
                "minDomains",
            ),
        ] {
            let mut causes = Vec::new();
            check("spec", PodSpec::new(&spec), &mut causes);
            let fields: Vec<&str> =
                causes.iter().filter_map(|cause| cause.field.rsplit('.').next()).collect();
            assert_eq!(fields.join(" "), expected, "{spec}");
        }
    }
}
