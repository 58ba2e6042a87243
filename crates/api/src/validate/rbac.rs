//! Validates roles and role bindings.

use serde_json::json;

use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::selector::LabelSelector;
use crate::typed::{ClusterRole, PolicyRule, RoleBinding, Subject};

const GROUP: &str = ClusterRole::ID.group;

/// Checks a Role or a ClusterRole.
pub fn check_role(object: &Object) -> Vec<Cause> {
    let role = ClusterRole::of(object);
    let mut causes = Vec::new();
    for (index, rule) in role.rules().enumerate() {
        check_rule(&format!("rules[{index}]"), rule, !object.namespace().is_empty(), &mut causes);
    }

    let at = "aggregationRule.clusterRoleSelectors";
    let selectors = role.aggregation_rule().cluster_role_selectors();
    if role.aggregation_rule().exists() && selectors.is_empty() {
        causes.push(Cause::required(at, "an aggregation rule needs at least one selector"));
    }

    for (index, selector) in selectors.enumerate() {
        if let Err(error) = LabelSelector::from_object(selector.json()) {
            causes.push(Cause::invalid(&format!("{at}[{index}]"), selector.json(), &error.to_string()));
        }
    }

    causes
}

fn check_rule(at: &str, rule: PolicyRule<'_>, is_namespaced: bool, causes: &mut Vec<Cause>) {
    // A rule without verbs, groups or resources grants nothing. Earlier releases accepted it, and so does this one.
    let urls = rule.non_resource_urls().json();
    if rule.non_resource_urls().is_empty() {
        return;
    }

    let field = format!("{at}.nonResourceURLs");
    if is_namespaced {
        causes.push(Cause::invalid(&field, urls, "a Role cannot grant URLs: use a ClusterRole"));
    }
    if !(rule.api_groups().is_empty() && rule.resources().is_empty() && rule.resource_names().is_empty()) {
        causes.push(Cause::invalid(&field, urls, "a rule grants either resources or URLs: split it in two"));
    }
}

/// Checks a RoleBinding or a ClusterRoleBinding.
pub fn check_binding(object: &Object) -> Vec<Cause> {
    let binding = RoleBinding::of(object);
    let mut causes = Vec::new();
    let role = binding.role_ref();
    let is_namespaced = !object.namespace().is_empty();

    if role.api_group() != GROUP {
        causes.push(Cause::not_supported("roleRef.apiGroup", role.api_group(), &[GROUP]));
    }

    let kinds: &[&str] = if is_namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    if !kinds.contains(&role.kind()) {
        causes.push(Cause::not_supported("roleRef.kind", role.kind(), kinds));
    }

    if role.name().is_empty() {
        causes.push(Cause::required("roleRef.name", ""));
    } else if let Some(why) = names::problem(NameForm::PathSegment, role.name()) {
        causes.push(Cause::invalid("roleRef.name", &json!(role.name()), why));
    }

    for (index, subject) in binding.subjects().enumerate() {
        check_subject(&format!("subjects[{index}]"), subject, is_namespaced, &mut causes);
    }

    causes
}

fn check_subject(at: &str, subject: Subject<'_>, is_namespaced: bool, causes: &mut Vec<Cause>) {
    if subject.name().is_empty() {
        causes.push(Cause::required(&format!("{at}.name"), ""));
    }

    let group = match subject.kind() {
        "ServiceAccount" => "",
        "User" | "Group" => GROUP,
        other => {
            let kinds = ["ServiceAccount", "User", "Group"];
            return causes.push(Cause::not_supported(&format!("{at}.kind"), other, &kinds));
        }
    };

    if subject.api_group() != group {
        causes.push(Cause::not_supported(&format!("{at}.apiGroup"), subject.api_group(), &[group]));
    }
    if group.is_empty() && !is_namespaced && subject.namespace().is_empty() {
        causes.push(Cause::required(&format!("{at}.namespace"), ""));
    }
}

/// The right to edit a binding's subjects must not include the right to choose its role.
pub fn check_binding_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = RoleBinding::of(old).role_ref();
    let new = RoleBinding::of(new).role_ref();
    let why = "cannot change roleRef: delete the binding and create it again";
    let has_changed = (old.kind(), old.name()) != (new.kind(), new.name());
    has_changed.then(|| Cause::invalid("roleRef", new.json(), why)).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(causes: Vec<Cause>) -> Vec<String> {
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn a_cluster_binding_needs_a_cluster_role_and_complete_subjects() {
        let subjects = json!([{"kind": "ServiceAccount", "name": "a"}, {"kind": "Robot", "name": "b"}]);
        let role = json!({"apiGroup": GROUP, "kind": "Role", "name": "r"});
        let mut binding = Object(json!({"roleRef": role, "subjects": subjects}));
        assert_eq!(
            fields(check_binding(&binding)),
            ["roleRef.kind", "subjects[0].namespace", "subjects[1].kind"]
        );

        binding.set(&["metadata", "namespace"], json!("n"));
        assert_eq!(fields(check_binding(&binding)), ["subjects[1].kind"]);
    }

    #[test]
    fn only_a_cluster_role_grants_urls() {
        let mut role = Object(json!({"rules": [{"verbs": ["get"], "nonResourceURLs": ["/metrics"]}]}));
        assert!(check_role(&role).is_empty());
        role.set(&["metadata", "namespace"], json!("n"));
        assert_eq!(fields(check_role(&role)), ["rules[0].nonResourceURLs"]);
    }
}
