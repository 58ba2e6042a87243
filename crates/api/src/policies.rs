//! Decides which ValidatingAdmissionPolicies and bindings apply to a request. `matchConditions` are left to the
//! caller, which has CEL.

use crate::kinds::Kind;
use crate::object::Object;
use crate::typed::{
    List, MatchResources, NamedRuleWithOperations, RuleWithOperations, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding,
};
use crate::webhooks::{self, Action, POLICY_KINDS};

/// Whether a policy's rules name the action, whatever the object's name and labels are.
pub fn may_match(policy: &Object, action: Action<'_>) -> bool {
    let constraints = ValidatingAdmissionPolicy::of(policy).spec().match_constraints();
    let has_rule = |kind: &'static Kind| {
        constraints.resource_rules().any(|rule| action.matches(RuleWithOperations::new(rule.json()), kind))
    };

    !POLICY_KINDS.contains(&action.kind) && action.versions(constraints.match_policy()).any(has_rule)
}

/// A request, as policies and bindings select it.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    pub action: Action<'a>,
    pub name: &'a str,
    /// `None` for a cluster-wide object.
    pub namespace: Option<&'a Object>,
    /// The new and the old object.
    pub objects: [Option<&'a Object>; 2],
}

impl Subject<'_> {
    /// The version in which a policy sees the request; `None` if the policy does not apply.
    pub fn version_for(&self, policy: &Object) -> Option<&'static Kind> {
        self.select(ValidatingAdmissionPolicy::of(policy).spec().match_constraints())
    }

    /// Whether a binding applies, given that its policy does.
    pub fn is_bound_by(&self, binding: &Object) -> bool {
        self.select(ValidatingAdmissionPolicyBinding::of(binding).spec().match_resources()).is_some()
    }

    fn select(&self, resources: MatchResources<'_>) -> Option<&'static Kind> {
        let kind = self.action.kind;
        let selectors = [resources.namespace_selector(), resources.object_selector()];
        if POLICY_KINDS.contains(&kind)
            || !webhooks::labels_match(selectors, kind, self.namespace, self.objects)
        {
            return None;
        }

        let match_policy = resources.match_policy();
        if self.matching_version(resources.exclude_resource_rules(), match_policy).is_some() {
            return None;
        }

        // Only a binding can be without rules. It then leaves the choice to its policy.
        if resources.resource_rules().is_empty() {
            return Some(kind);
        }

        self.matching_version(resources.resource_rules(), match_policy)
    }

    fn matching_version(
        &self,
        rules: List<'_, NamedRuleWithOperations<'_>>,
        match_policy: Option<&str>,
    ) -> Option<&'static Kind> {
        self.action.versions(match_policy).find(|kind| rules.clone().any(|rule| self.matches(rule, kind)))
    }

    fn matches(&self, rule: NamedRuleWithOperations<'_>, kind: &Kind) -> bool {
        let mut names = rule.resource_names();
        let has_name = names.is_empty() || names.any(|name| name == self.name);

        has_name && self.action.matches(RuleWithOperations::new(rule.json()), kind)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::typed::{Pod, ValidatingWebhookConfiguration};
    use crate::webhooks::Operation;

    fn rule(names: &[&str]) -> Value {
        json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"], "resourceNames": names})
    }

    fn subject(kind: &'static Kind, name: &'static str) -> Subject<'static> {
        let action = Action { operation: Operation::Delete, kind, subresource: "", equivalents: &[] };

        Subject { action, name, namespace: None, objects: [None, None] }
    }

    #[test]
    fn no_policy_applies_to_policies_or_bindings() {
        let policy = Object(json!({"spec": {"matchConstraints": {"resourceRules": [rule(&[])]}}}));

        for kind in POLICY_KINDS {
            assert_eq!(subject(kind, "a").version_for(&policy), None);
            assert!(!may_match(&policy, subject(kind, "a").action));
        }

        let kind = ValidatingWebhookConfiguration::KIND;
        assert_eq!(subject(kind, "a").version_for(&policy), Some(kind));
        assert!(may_match(&policy, subject(kind, "a").action));
    }

    #[test]
    fn an_exclusion_outweighs_a_rule() {
        let resources = json!({"resourceRules": [rule(&["a", "b"])], "excludeResourceRules": [rule(&["b"])]});
        let binding = Object(json!({"spec": {"matchResources": resources}}));

        let bound = ["a", "b", "c"].map(|name| subject(Pod::KIND, name).is_bound_by(&binding));
        assert_eq!(bound, [true, false, false]);
    }

    #[test]
    fn a_binding_without_rules_applies_wherever_its_policy_does() {
        assert!(subject(Pod::KIND, "a").is_bound_by(&Object(json!({"spec": {}}))));
    }
}
