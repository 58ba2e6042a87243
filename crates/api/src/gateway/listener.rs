//! A listener of a Gateway, and which routes it admits.

use serde::Deserialize;
use serde_json::{Map, Value};

use super::{GROUP, Hostname, Reference, Resource};
use crate::Object;
use crate::selector::LabelSelector;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    pub name: String,
    pub hostname: Hostname,
    pub port: u16,
    #[serde(rename = "protocol")]
    pub protocol_name: String,
    pub tls: ListenerTls,
    allowed_routes: AllowedRoutes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerProtocol {
    Http,
    Https,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: Option<String>,
    pub certificate_refs: Vec<Reference>,
    pub options: Map<String, Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct AllowedRoutes {
    namespaces: AllowedNamespaces,
    kinds: Vec<RouteKind>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct AllowedNamespaces {
    from: FromNamespaces,
    selector: Option<Value>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
enum FromNamespaces {
    #[default]
    Same,
    All,
    Selector,
    #[serde(other)]
    None,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct RouteKind {
    group: Option<String>,
    kind: String,
}

impl RouteKind {
    fn resource(&self) -> Option<Resource> {
        if self.group.as_deref().is_some_and(|group| group != GROUP) {
            return None;
        }

        Resource::ROUTES.into_iter().find(|resource| resource.kind().kind == self.kind)
    }
}

impl Listener {
    /// `None` for a protocol that skein does not serve.
    pub fn protocol(&self) -> Option<ListenerProtocol> {
        match self.protocol_name.as_str() {
            "HTTP" => Some(ListenerProtocol::Http),
            "HTTPS" => Some(ListenerProtocol::Https),
            _ => None,
        }
    }

    /// The kinds of routes that may attach.
    pub fn route_kinds(&self) -> Vec<Resource> {
        let kinds = &self.allowed_routes.kinds;
        let is_allowed = |resource: &Resource| {
            self.protocol().is_some()
                && (kinds.is_empty() || kinds.iter().any(|kind| kind.resource() == Some(*resource)))
        };

        Resource::ROUTES.into_iter().filter(is_allowed).collect()
    }

    /// A kind in `allowedRoutes` that skein does not serve.
    pub fn unsupported_route_kind(&self) -> Option<&str> {
        let kind = self.allowed_routes.kinds.iter().find(|kind| kind.resource().is_none())?;
        Some(&kind.kind)
    }

    /// Whether routes of this Namespace may attach. A missing or invalid selector admits none.
    pub fn admits(&self, gateway_namespace: &str, namespace: &Object) -> bool {
        let AllowedNamespaces { from, selector } = &self.allowed_routes.namespaces;
        match from {
            FromNamespaces::Same => namespace.name() == gateway_namespace,
            FromNamespaces::All => true,
            FromNamespaces::None => false,
            FromNamespaces::Selector => {
                let selector = selector.as_ref().and_then(|json| LabelSelector::from_object(json).ok());
                selector.is_some_and(|selector| selector.matches(namespace.labels()))
            }
        }
    }
}
