//! What a request asks for, and whether the rules of a role allow it.

use api::errors::{ApiError, Reason};
use api::kinds::Kind;
use serde::{Deserialize, Serialize};

use super::User;

const WILDCARD: &str = "*";

/// One permission: a verb on a resource, or on a URL path if `path` is set. An empty namespace or name means all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Attributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    pub path: Option<&'a str>,
}

impl<'a> Attributes<'a> {
    /// Every verb on every resource.
    pub fn everything() -> Attributes<'a> {
        Attributes::resource(WILDCARD, WILDCARD, WILDCARD)
    }

    /// `resource` may include a subresource, as in `pods/exec`.
    pub fn resource(verb: &'a str, group: &'a str, resource: &'a str) -> Attributes<'a> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        Attributes { verb, group, resource, subresource, ..Attributes::default() }
    }

    pub fn kind(verb: &'a str, kind: &Kind) -> Attributes<'a> {
        Attributes::resource(verb, kind.group, kind.plural)
    }

    pub fn url(verb: &'a str, path: &'a str) -> Attributes<'a> {
        Attributes { verb, path: Some(path), ..Attributes::default() }
    }

    pub fn named(self, namespace: &'a str, name: &'a str) -> Attributes<'a> {
        Attributes { namespace, name, ..self }
    }

    /// The resource as a rule names it.
    pub fn full_resource(&self) -> String {
        match self.subresource {
            "" => self.resource.into(),
            subresource => format!("{}/{subresource}", self.resource),
        }
    }

    /// The error for a user without this permission. Clients parse its wording, so it is that of Kubernetes.
    pub fn denied(&self, user: &User) -> ApiError {
        let Attributes { verb, group, namespace, .. } = self;
        let target = match (self.path, *namespace) {
            (Some(path), _) => format!("path {path:?}"),
            (None, "") => {
                format!("resource {:?} in API group {group:?} at the cluster scope", self.full_resource())
            }
            (None, _) => {
                format!(
                    "resource {:?} in API group {group:?} in the namespace {namespace:?}",
                    self.full_resource()
                )
            }
        };

        let resource =
            if group.is_empty() { self.resource.into() } else { format!("{}.{group}", self.resource) };
        ApiError::DeniedFor {
            reason: Reason::MissingPermission,
            resource,
            name: self.name.into(),
            why: format!("User {:?} cannot {verb} {target}", user.name),
        }
    }
}

/// One rule of a role, in the JSON form of a `PolicyRule`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rule {
    pub verbs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
}

fn includes(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == WILDCARD || item == value)
}

impl Rule {
    /// The rules of a Role or ClusterRole.
    pub fn all_of(role: &api::Object) -> Vec<Rule> {
        let rules = api::typed::ClusterRole::of(role).rules();
        rules.filter_map(|rule| Rule::deserialize(rule.json()).ok()).collect()
    }

    pub fn allows(&self, attributes: &Attributes<'_>) -> bool {
        includes(&self.verbs, attributes.verb)
            && match attributes.path {
                Some(path) => self.has_url(path),
                None => {
                    includes(&self.api_groups, attributes.group)
                        && self.has_resource(attributes.resource, attributes.subresource)
                        && (self.resource_names.is_empty() || self.has_name(attributes.name))
                }
            }
    }

    fn has_url(&self, path: &str) -> bool {
        let matches = |url: &String| {
            url == path || (url.ends_with(WILDCARD) && path.starts_with(url.trim_end_matches('*')))
        };
        self.urls.iter().any(matches)
    }

    /// `*/scale` matches that subresource of every resource. `pods/*` is not a wildcard.
    fn has_resource(&self, resource: &str, subresource: &str) -> bool {
        self.resources.iter().any(|rule_resource| match rule_resource.split_once('/') {
            None => rule_resource == WILDCARD || (rule_resource == resource && subresource.is_empty()),
            Some((rule_resource, rule_subresource)) => {
                !rule_subresource.is_empty()
                    && rule_subresource == subresource
                    && (rule_resource == WILDCARD || rule_resource == resource)
            }
        })
    }

    fn has_name(&self, name: &str) -> bool {
        !name.is_empty() && self.resource_names.iter().any(|listed| listed == name)
    }

    /// The number of items that [`Rule::permissions`] yields, at most.
    pub fn size(&self) -> usize {
        let factors = [self.api_groups.len(), self.resources.len(), self.resource_names.len().max(1)];
        let resources = factors.into_iter().fold(1, usize::saturating_mul);
        resources.saturating_add(self.urls.len()).saturating_mul(self.verbs.len())
    }

    /// Each single permission that the rule grants. A wildcard stays one, so only a wildcard allows it.
    pub fn permissions(&self) -> impl Iterator<Item = Attributes<'_>> {
        let names = || {
            let any_name = self.resource_names.is_empty().then_some("");
            self.resource_names.iter().map(String::as_str).chain(any_name)
        };
        self.verbs.iter().flat_map(move |verb| {
            let resources = self.api_groups.iter().flat_map(move |group| {
                self.resources.iter().flat_map(move |resource| {
                    names().map(move |name| Attributes::resource(verb, group, resource).named("", name))
                })
            });
            resources.chain(self.urls.iter().map(move |url| Attributes::url(verb, url)))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rule_matches_by_verb_group_resource_and_name() {
        for (resources, names, requested, name, allowed) in [
            ("pods", None, "pods", "", true),
            ("pods", None, "pods/exec", "a", false),
            ("pods/exec", None, "pods", "a", false),
            ("pods/*", None, "pods/exec", "a", false),
            ("pods/", None, "pods", "a", false),
            ("*/scale", None, "jobs/scale", "a", true),
            ("*/scale", None, "jobs", "a", false),
            ("*", None, "pods/exec", "a", true),
            ("pods", None, "*", "", false),
            ("pods", Some("a"), "pods", "a", true),
            ("pods", Some("a"), "pods", "", false),
            ("pods", Some("*"), "pods", "a", false),
        ] {
            let names: Vec<&str> = names.into_iter().collect();
            let rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": [resources], "resourceNames": names});
            let rule = Rule::deserialize(rule).unwrap();
            let requested = Attributes::resource("get", "", requested).named("n", name);
            assert_eq!(rule.allows(&requested), allowed, "{rule:?} {requested:?}");

            for other in [Attributes { verb: "list", ..requested }, Attributes { group: "apps", ..requested }]
            {
                assert!(!rule.allows(&other), "{other:?}");
            }

            assert!(!rule.allows(&Attributes::url("get", "/pods")));
        }
    }

    #[test]
    fn url_rule_matches_exactly_or_by_prefix() {
        let rule =
            Rule::deserialize(json!({"verbs": ["*"], "nonResourceURLs": ["/version", "/api/*"]})).unwrap();
        let allowed = ["/version", "/versions", "/api/v1", "/api"]
            .map(|path| rule.allows(&Attributes::url("get", path)));
        assert_eq!(allowed, [true, false, true, false]);
        assert!(!rule.allows(&Attributes::resource("get", "", "pods")));
        assert_eq!((rule.size(), rule.permissions().count()), (2, 2));
    }
}
