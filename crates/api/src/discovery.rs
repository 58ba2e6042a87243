//! API discovery documents, generated from the built-in and custom kinds.

use serde_json::{Value, json};

use crate::definitions::preference;
use crate::kinds::{Kind, builtin};

/// Kubernetes' order of its groups. Other groups follow.
const GROUP_ORDER: &[&str] = &[
    "",
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];

/// The served kinds. The order of the groups decides which one an ambiguous name means.
pub struct Discovery(Vec<&'static Kind>);

impl Discovery {
    /// The built-in kinds, followed by these. A custom kind replaces the built-in one with the same resource.
    pub fn with(custom: impl IntoIterator<Item = &'static Kind>) -> Discovery {
        let mut custom: Vec<&Kind> = custom.into_iter().collect();
        custom.sort_by_key(|kind| (kind.group, preference(kind.version), kind.plural));

        let is_replaced =
            |row: &Kind| custom.iter().any(|kind| (kind.group, kind.plural) == (row.group, row.plural));
        let mut kinds: Vec<&Kind> = builtin().filter(|row| !is_replaced(row)).collect();
        kinds.sort_by_key(|kind| {
            GROUP_ORDER.iter().position(|group| *group == kind.group).unwrap_or(usize::MAX)
        });
        kinds.extend(custom);

        Discovery(kinds)
    }

    pub(crate) fn kinds(&self) -> &[&'static Kind] {
        &self.0
    }

    pub(crate) fn kinds_of(&self, group: &str, version: &str) -> impl Iterator<Item = &'static Kind> {
        self.0.iter().copied().filter(move |row| (row.group, row.version) == (group, version))
    }

    /// The names of all groups, each with its versions, the preferred one first.
    fn versions_by_group(&self) -> Vec<(&'static str, Vec<&'static str>)> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for Kind { group, version, .. } in &self.0 {
            match groups.iter_mut().find(|(name, _)| name == group) {
                Some((_, versions)) if versions.contains(version) => {}
                Some((_, versions)) => versions.push(version),
                None => groups.push((group, vec![version])),
            }
        }

        groups
    }

    /// `/api` or `/apis` in aggregated form (`APIGroupDiscoveryList` v2).
    pub fn aggregated(&self, core: bool) -> Value {
        let items: Vec<Value> = self
            .versions_by_group()
            .into_iter()
            .filter(|(group, _)| group.is_empty() == core)
            .map(|(group, versions)| {
                let versions = versions.into_iter().map(|version| {
                    let resources: Vec<Value> =
                        self.kinds_of(group, version).map(aggregated_resource).collect();
                    json!({"version": version, "freshness": "Current", "resources": resources})
                });

                let metadata = if group.is_empty() { json!({}) } else { json!({"name": group}) };
                json!({"metadata": metadata, "versions": versions.collect::<Vec<_>>()})
            })
            .collect();

        json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items})
    }

    /// `/apis` in legacy form.
    pub fn group_list(&self) -> Value {
        let groups: Vec<Value> = self
            .versions_by_group()
            .into_iter()
            .filter(|(group, _)| !group.is_empty())
            .map(|(group, versions)| group_document(group, &versions))
            .collect();

        json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
    }

    /// `/apis/GROUP`, `None` for a group that is not served.
    pub fn group(&self, name: &str) -> Option<Value> {
        let mut groups = self.versions_by_group().into_iter();
        let (group, versions) = groups.find(|(group, _)| *group == name && !group.is_empty())?;
        let mut document = group_document(group, &versions);
        document["kind"] = json!("APIGroup");
        document["apiVersion"] = json!("v1");
        Some(document)
    }

    /// `/api/v1` and `/apis/GROUP/VERSION`: the resources of a group version.
    pub fn resource_list(&self, group: &str, version: &str) -> Option<Value> {
        self.kinds_of(group, version).next()?;
        let mut resources = Vec::new();
        for row in self.kinds_of(group, version) {
            let mut entry = json!({"name": row.plural, "singularName": row.singular, "namespaced": row.namespaced, "kind": row.kind, "verbs": row.verbs});
            for (key, list) in [("shortNames", row.short_names), ("categories", row.categories)] {
                if !list.is_empty() {
                    entry[key] = json!(list);
                }
            }

            resources.push(entry);

            for name in row.subresources {
                let (group, version, kind) = subresource_kind(row, name);
                let mut entry = json!({
                    "name": format!("{}/{name}", row.plural), "singularName": "", "namespaced": row.namespaced,
                    "kind": kind, "verbs": subresource_verbs(name),
                });

                if group != row.group {
                    entry["group"] = json!(group);
                    entry["version"] = json!(version);
                }

                resources.push(entry);
            }
        }

        let group_version = if group.is_empty() { version.to_string() } else { format!("{group}/{version}") };
        Some(
            json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": resources}),
        )
    }
}

fn subresource_kind(row: &Kind, subresource: &str) -> (&'static str, &'static str, &'static str) {
    match subresource {
        "scale" => ("autoscaling", "v1", "Scale"),
        "attach" => ("", "v1", "PodAttachOptions"),
        "binding" => ("", "v1", "Binding"),
        "eviction" => ("policy", "v1", "Eviction"),
        "exec" => ("", "v1", "PodExecOptions"),
        "portforward" => ("", "v1", "PodPortForwardOptions"),
        "proxy" if row.plural == "nodes" => ("", "v1", "NodeProxyOptions"),
        "proxy" if row.plural == "pods" => ("", "v1", "PodProxyOptions"),
        "proxy" => ("", "v1", "ServiceProxyOptions"),
        "token" => ("authentication.k8s.io", "v1", "TokenRequest"),
        _ => (row.group, row.version, row.kind),
    }
}

fn subresource_verbs(subresource: &str) -> &'static [&'static str] {
    match subresource {
        "log" => &["get"],
        "attach" | "exec" | "portforward" => &["create", "get"],
        "binding" | "eviction" | "token" => &["create"],
        "finalize" => &["update"],
        "proxy" => &["create", "delete", "get", "patch", "update"],
        _ => &["get", "patch", "update"],
    }
}

/// Whether a built-in kind has this verb. `*` matches anything.
pub fn is_served(group: &str, resource: &str, subresource: &str, verb: &str) -> bool {
    let matches_pattern = |pattern: &str, actual: &str| pattern == "*" || pattern == actual;
    let verbs = |row: &'static Kind| -> Vec<&str> {
        let subresources = row.subresources.iter().filter(|name| matches_pattern(subresource, name));
        if subresource.is_empty() {
            row.verbs.into()
        } else {
            subresources.flat_map(|name| subresource_verbs(name)).copied().collect()
        }
    };

    let mut kinds =
        builtin().filter(|row| matches_pattern(group, row.group) && matches_pattern(resource, row.plural));
    kinds.any(|row| verbs(row).iter().any(|actual| matches_pattern(verb, actual)))
}

fn aggregated_resource(row: &'static Kind) -> Value {
    let subresources: Vec<Value> = row
        .subresources
        .iter()
        .map(|name| {
            let (group, version, kind) = subresource_kind(row, name);
            json!({"subresource": name, "responseKind": {"group": group, "version": version, "kind": kind}, "verbs": subresource_verbs(name)})
        })
        .collect();

    let mut resource = json!({
        "resource": row.plural,
        "responseKind": {"group": row.group, "version": row.version, "kind": row.kind},
        "scope": if row.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": row.singular, "verbs": row.verbs,
    });

    for (key, list) in [("shortNames", row.short_names), ("categories", row.categories)] {
        if !list.is_empty() {
            resource[key] = json!(list);
        }
    }

    if !subresources.is_empty() {
        resource["subresources"] = json!(subresources);
    }

    resource
}

/// `/api` in legacy form.
pub fn versions() -> Value {
    json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []})
}

fn group_document(group: &str, versions: &[&str]) -> Value {
    let entries = versions.iter();
    let entries =
        entries.map(|version| json!({"groupVersion": format!("{group}/{version}"), "version": version}));
    let entries: Vec<Value> = entries.collect();
    json!({"name": group, "versions": entries, "preferredVersion": entries.first()})
}

/// `/version`.
pub fn version() -> Value {
    json!({
        "major": "1", "minor": "35", "gitVersion": format!("{}+skein-{}", crate::KUBERNETES_VERSION, env!("CARGO_PKG_VERSION")),
        "gitCommit": "", "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z", "goVersion": "", "compiler": "rustc",
        "platform": format!("linux/{}", crate::ARCHITECTURE),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_discovered_both_ways() {
        for row in builtin() {
            let list = Discovery::with([]).resource_list(row.group, row.version).unwrap();
            assert!(
                list["resources"].as_array().unwrap().iter().any(|entry| entry["name"] == row.plural),
                "{}",
                row.kind
            );

            let text = Discovery::with([]).aggregated(row.group.is_empty()).to_string();
            assert!(text.contains(&format!("\"resource\":\"{}\"", row.plural)), "{}", row.kind);
        }
    }

    #[test]
    fn is_served_matches_group_resource_and_verb() {
        for (group, resource, subresource, verb, served) in [
            ("", "pods", "", "create", true),
            ("apps", "pods", "", "create", false),
            ("", "pods", "log", "get", true),
            ("", "pods", "log", "create", false),
            ("*", "*", "*", "*", true),
            ("", "componentstatuses", "", "get", false),
            ("authentication.k8s.io", "selfsubjectreviews", "", "list", false),
        ] {
            assert_eq!(
                is_served(group, resource, subresource, verb),
                served,
                "{verb} {resource}.{group}/{subresource}"
            );
        }
    }

    #[test]
    fn subresources_are_named_with_their_own_groups() {
        let group = |parent_group: &str, name: &str| {
            let list = Discovery::with([]).resource_list(parent_group, "v1").unwrap();
            let mut entries = list["resources"].as_array().unwrap().iter();
            entries.find(|entry| entry["name"] == name).unwrap()["group"].clone()
        };
        assert_eq!(group("apps", "deployments/scale"), "autoscaling");
        assert_eq!(group("", "pods/eviction"), "policy", "clients detect eviction support by this");
    }
}
