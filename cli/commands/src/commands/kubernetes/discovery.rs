//! Finds the kinds that are not built into this binary, through the cluster's discovery document.

use api::definitions::may_define;
use api::kinds::Kind;
use api::kinds::custom::Names;
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, ClientError};
use crate::output;

pub const PATH: &str = "/apis";
pub const ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The kinds outside the core group, in each of their versions. A group's preferred version comes first.
#[derive(Debug, Default)]
pub struct Discovered(Vec<&'static Kind>);

/// Whether a definition may supply the kind's schema. That includes the built-in kinds that cert-manager takes over.
pub fn may_be_custom(kind: &Kind) -> bool {
    may_define(kind.group, kind.plural)
}

impl Discovered {
    /// Empty if the user may not read discovery.
    pub async fn fetch(client: &Client) -> Result<Discovered, ClientError> {
        match client.request_json_accepting(Method::GET, PATH, "application/json", Vec::new(), ACCEPT).await {
            Err(error) if error.code() == Some(403) => Ok(Discovered::default()),
            response => Ok(Discovered::parse(&response?.value)),
        }
    }

    pub fn parse(document: &Value) -> Discovered {
        let mut kinds = Vec::new();
        for group in items(&document["items"]) {
            for version in items(&group["versions"]) {
                let group = text(&group["metadata"]["name"]);
                let name = text(&version["version"]);
                for resource in items(&version["resources"]) {
                    let plural = text(&resource["resource"]);
                    kinds.extend(if may_define(&group, &plural) {
                        Some(names(&group, &name, resource).intern())
                    } else {
                        Kind::by_path(&group, &name, &plural)
                    });
                }
            }
        }

        Discovered(kinds)
    }

    /// Each custom kind once, in its preferred version.
    pub fn custom(&self) -> impl Iterator<Item = &'static Kind> {
        preferred(self.0.iter().copied().filter(|kind| kind.is_custom())).into_iter()
    }

    pub fn by_version_and_kind(&self, api_version: &str, name: &str) -> Option<&'static Kind> {
        self.0.iter().copied().find(|kind| kind.kind == name && kind.api_version() == api_version)
    }

    /// The kinds that `NAME`, `NAME.GROUP` or `NAME.VERSION.GROUP` may mean. A built-in kind hides all others.
    pub fn matching(&self, word: &str) -> Vec<&'static Kind> {
        if let Some(kind) = Kind::by_resource_name(word) {
            return vec![kind];
        }

        let word = word.to_lowercase();
        let (name, suffix) = word.split_once('.').unwrap_or((&word, ""));
        let matches_suffix = |kind: &&Kind| {
            suffix.is_empty()
                || suffix == kind.group
                || suffix.split_once('.') == Some((kind.version, kind.group))
        };

        let select = |is_named: &dyn Fn(&Kind) -> bool| {
            preferred(self.0.iter().copied().filter(matches_suffix).filter(|kind| is_named(kind)))
        };
        let named = select(&|kind| {
            [kind.plural, kind.singular].contains(&name) || kind.kind.eq_ignore_ascii_case(name)
        });
        if named.is_empty() { select(&|kind| kind.short_names.contains(&name)) } else { named }
    }

    /// The first kind that a word may mean, with a warning if there are others.
    pub fn find(&self, word: &str) -> Option<&'static Kind> {
        let kinds = self.matching(word);
        if let [first, second, ..] = kinds[..] {
            let first = first.resource();
            let second = second.resource();
            output::warn(&format!("\"{word}\" means {first} here: for another group, write it as {second}"));
        }

        kinds.first().copied()
    }

    pub fn category(&self, name: &str) -> Vec<&'static Kind> {
        preferred(self.0.iter().copied().filter(|kind| kind.categories.contains(&name)))
    }

    /// The shortest plural that means this kind and no other.
    pub fn shortest_name(&self, kind: &Kind) -> String {
        if self.matching(kind.plural) == [kind] { kind.plural.into() } else { kind.resource() }
    }
}

/// Keeps the first version of each kind.
fn preferred(kinds: impl Iterator<Item = &'static Kind>) -> Vec<&'static Kind> {
    let mut seen = std::collections::BTreeSet::new();
    kinds.filter(|kind| seen.insert(kind.id())).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

fn names(group: &str, version: &str, resource: &Value) -> Names {
    Names {
        group: group.into(),
        version: version.into(),
        kind: text(&resource["responseKind"]["kind"]),
        plural: text(&resource["resource"]),
        singular: text(&resource["singularResource"]),
        short_names: items(&resource["shortNames"]).map(text).collect(),
        categories: items(&resource["categories"]).map(text).collect(),
        namespaced: resource["scope"] == "Namespaced",
        subresources: items(&resource["subresources"])
            .map(|subresource| text(&subresource["subresource"]))
            .collect(),
        ..Names::default()
    }
}

#[cfg(test)]
pub mod tests {
    use api::discovery::Discovery;

    use super::*;

    /// Widgets in two versions, and a namesake of Service.
    pub fn sample() -> Discovered {
        let kind = |version: &str, kind: &str, short: &str| {
            let singular = kind.to_lowercase();
            Names {
                group: "a.test".into(),
                version: version.into(),
                kind: kind.into(),
                plural: format!("{singular}s"),
                singular,
                short_names: vec![short.into()],
                categories: vec!["toys".into()],
                ..Names::default()
            }
            .intern()
        };

        let custom = [kind("v1", "Widget", "wd"), kind("v2", "Widget", "wd"), kind("v1", "Service", "ksvc")];
        Discovered::parse(&Discovery::with(custom).aggregated(false))
    }

    #[test]
    fn lookup_prefers_built_in_kinds_and_preferred_versions() {
        let discovered = sample();
        let path = |word: &str| discovered.find(word).map(|kind| kind.path(None)).unwrap_or_default();

        for word in ["widgets", "Widget", "wd", "wd.a.test", "widgets.v2.a.test"] {
            assert_eq!(path(word), "/apis/a.test/v2/widgets", "{word}");
        }

        assert_eq!(path("widgets.v1.a.test"), "/apis/a.test/v1/widgets");
        assert_eq!([path("services"), path("ksvc")], ["/api/v1/services", "/apis/a.test/v1/services"]);
        assert_eq!([path("deployments.v1.apps"), path("widgets.b.test")], ["/apis/apps/v1/deployments", ""]);

        let toys: Vec<String> =
            discovered.category("toys").iter().map(|kind| discovered.shortest_name(kind)).collect();
        assert_eq!(toys, ["widgets", "services.a.test"]);
    }
}
