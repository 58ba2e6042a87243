//! Decides which admission webhooks a request is sent to. `matchConditions` are left to the caller, which has CEL.

use serde_json::{Map, Value};

use crate::kinds::Kind;
use crate::object::Object;
use crate::selector::LabelSelector;
use crate::typed::{
    self, List, MutatingWebhook, MutatingWebhookConfiguration, Namespace, RuleWithOperations,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration,
};

/// The kinds that configure webhooks. No webhook sees them, so a broken configuration can always be deleted.
pub const KINDS: [&Kind; 2] = [MutatingWebhookConfiguration::KIND, ValidatingWebhookConfiguration::KIND];
/// The kinds that configure policies. No policy or webhook sees them, so a broken policy can always be deleted.
pub const POLICY_KINDS: [&Kind; 2] =
    [ValidatingAdmissionPolicy::KIND, ValidatingAdmissionPolicyBinding::KIND];
/// The versions of `AdmissionReview` that can be sent. They have the same fields.
pub const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// A webhook of either kind. A validating one has the same fields, except `reinvocationPolicy`.
pub type Webhook<'a> = MutatingWebhook<'a>;

pub fn of(configuration: &Object) -> List<'_, Webhook<'_>> {
    MutatingWebhookConfiguration::of(configuration).webhooks()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

impl Operation {
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Create => "CREATE",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
            Operation::Connect => "CONNECT",
        }
    }
}

/// What a request does, as rules see it.
#[derive(Debug, Clone, Copy)]
pub struct Action<'a> {
    pub operation: Operation,
    /// In the version of the request's path.
    pub kind: &'static Kind,
    pub subresource: &'a str,
    /// The same objects in the other versions that are served.
    pub equivalents: &'a [&'static Kind],
}

impl Action<'_> {
    /// The version in which the webhook's rules ask for this request; `None` if they do not.
    pub fn version_for(&self, webhook: Webhook<'_>) -> Option<&'static Kind> {
        if KINDS.contains(&self.kind) || POLICY_KINDS.contains(&self.kind) {
            return None;
        }

        self.versions(webhook.match_policy())
            .find(|kind| webhook.rules().any(|rule| self.matches(rule, kind)))
    }

    /// The versions that rules with this `matchPolicy` are compared with, the requested one first.
    pub(crate) fn versions(&self, match_policy: Option<&str>) -> impl Iterator<Item = &'static Kind> {
        let other_versions = if match_policy == Some("Exact") { &[] } else { self.equivalents };

        std::iter::once(self.kind).chain(other_versions.iter().copied())
    }

    pub(crate) fn matches(&self, rule: RuleWithOperations<'_>, kind: &Kind) -> bool {
        let matches_pattern = |pattern: &str, value: &str| pattern == "*" || pattern == value;
        let is_resource = |pattern: &str| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            matches_pattern(resource, kind.plural) && matches_pattern(subresource, self.subresource)
        };

        matches_pattern(rule.scope().unwrap_or("*"), if kind.namespaced { "Namespaced" } else { "Cluster" })
            && rule.operations().any(|pattern| matches_pattern(pattern, self.operation.as_str()))
            && rule.api_groups().any(|pattern| matches_pattern(pattern, kind.group))
            && rule.api_versions().any(|pattern| matches_pattern(pattern, kind.version))
            && rule.resources().any(is_resource)
    }
}

/// Whether both selectors match. `namespace` is the object's, and `None` for a cluster-wide object. `objects` are the
/// new and the old object, of which one has to match.
pub fn selects(
    webhook: Webhook<'_>,
    kind: &Kind,
    namespace: Option<&Object>,
    objects: [Option<&Object>; 2],
) -> bool {
    labels_match([webhook.namespace_selector(), webhook.object_selector()], kind, namespace, objects)
}

/// Like [`selects`], for any namespace selector and object selector.
pub(crate) fn labels_match(
    [namespace_selector, object_selector]: [typed::LabelSelector<'_>; 2],
    kind: &Kind,
    namespace: Option<&Object>,
    objects: [Option<&Object>; 2],
) -> bool {
    // A stored selector is valid. If one were not, the webhook should see too much rather than too little.
    let selector = |value: &Value| LabelSelector::from_object(value).unwrap_or(LabelSelector(Vec::new()));
    let mut objects = objects.into_iter().flatten();
    let namespace = if kind == Namespace::KIND { objects.clone().next() } else { namespace };
    let by_object = selector(object_selector.json());
    let has_labels = |object: &Object| object.meta().exists() && by_object.matches(object.labels());

    namespace.is_none_or(|namespace| {
        selector(namespace_selector.json()).matches(Some(&labels_of_namespace(namespace)))
    }) && (by_object.is_empty() || objects.any(has_labels))
}

fn labels_of_namespace(namespace: &Object) -> Map<String, Value> {
    let mut labels = namespace.labels().cloned().unwrap_or_default();
    labels.insert(NAMESPACE_NAME.into(), namespace.name().into());
    labels
}

/// The parts of a webhook's URL.
#[derive(Debug, PartialEq, Eq)]
pub struct Url<'a> {
    /// Without the brackets of an IPv6 address.
    pub host: &'a str,
    pub port: u16,
    pub path: &'a str,
}

impl<'a> Url<'a> {
    pub fn parse(text: &'a str) -> Result<Url<'a>, &'static str> {
        let rest = text.strip_prefix("https://").ok_or("must start with https://")?;
        if rest.contains(['?', '#']) || !rest.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("must not have a query, a fragment or unescaped characters");
        }

        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
            None => (authority, Some(443)),
        };

        match (host.trim_matches(['[', ']']), port) {
            _ if authority.contains('@') => Err("must not have a user name or password"),
            ("", _) => Err("must have a host"),
            (_, None) => Err("must have a port between 1 and 65535"),
            (host, Some(port)) => Ok(Url { host, port, path }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::OLDER;
    use crate::typed::{HorizontalPodAutoscaler, Node, Pod};

    fn webhook(resource: &str, version: &str, scope: &str) -> Value {
        json!({"rules": [{"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": [version], "resources": [resource], "scope": scope}]})
    }

    #[test]
    fn rules_select_resources_subresources_and_scopes() {
        for (resource, scope, kind, subresource, expected) in [
            ("pods", "*", Pod::KIND, "", true),
            ("pods", "*", Pod::KIND, "eviction", false),
            ("*", "*", Pod::KIND, "eviction", false),
            ("pods/*", "*", Pod::KIND, "eviction", true),
            ("*/*", "*", Pod::KIND, "", true),
            ("*", "Cluster", Pod::KIND, "", false),
            ("*", "Cluster", Node::KIND, "", true),
            ("*/*", "*", KINDS[0], "", false),
            ("*/*", "*", POLICY_KINDS[0], "", false),
        ] {
            let action = Action { operation: Operation::Create, kind, subresource, equivalents: &[] };
            let version = action.version_for(Webhook::new(&webhook(resource, "*", scope)));
            assert_eq!(version.is_some(), expected, "{resource} {scope} {} {subresource}", kind.kind);
        }
    }

    #[test]
    fn only_an_equivalent_policy_matches_other_versions() {
        let kind = HorizontalPodAutoscaler::KIND;
        let mut hook = webhook("*", "v1", "*");
        let action =
            Action { operation: Operation::Create, kind, subresource: "", equivalents: &[&OLDER[0]] };
        assert_eq!(action.version_for(Webhook::new(&hook)), Some(&OLDER[0]));

        hook["matchPolicy"] = json!("Exact");
        assert_eq!(action.version_for(Webhook::new(&hook)), None);
    }

    #[test]
    fn removing_a_label_does_not_evade_the_object_selector() {
        let hook = json!({"objectSelector": {"matchLabels": {"a": "b"}}});
        let [with, without] =
            [json!({"a": "b"}), json!({})].map(|labels| Object(json!({"metadata": {"labels": labels}})));
        assert!(selects(Webhook::new(&hook), Node::KIND, None, [Some(&without), Some(&with)]));
        assert!(!selects(Webhook::new(&hook), Node::KIND, None, [Some(&without), None]));
    }

    #[test]
    fn urls_are_plain_https() {
        assert_eq!(Url::parse("https://a.test"), Ok(Url { host: "a.test", port: 443, path: "" }));
        assert_eq!(Url::parse("https://[::1]:8443/a/b"), Ok(Url { host: "::1", port: 8443, path: "/a/b" }));
        for bad in ["http://a", "https://", "https://u@a", "https://a/?q", "https://a:0", "https://a/b c"] {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
    }
}
