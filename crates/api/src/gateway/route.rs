//! What HTTPRoutes and GRPCRoutes have in common: their parents and host names.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{GROUP, Hostname, Identity, Listener, Resource, read_spec};
use crate::Object;

#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    pub resource: Resource,
    pub identity: Identity,
    /// Only those that are Gateways. The routes of a service mesh name Services.
    pub parents: Vec<ParentReference>,
    pub hostnames: Vec<Hostname>,
    /// Each is parsed separately, so that an invalid one does not affect the others.
    pub rules: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    parent_refs: Vec<ParentReference>,
    hostnames: Vec<Hostname>,
    rules: Vec<Value>,
}

/// It is serialized as it was written, because the status repeats it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ParentReference {
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
}

impl ParentReference {
    fn is_gateway(&self) -> bool {
        self.group.as_deref().is_none_or(|group| group == GROUP)
            && self.kind.as_deref().is_none_or(|kind| kind == Resource::Gateway.kind().kind)
    }

    pub fn namespace<'a>(&'a self, route: &'a Route) -> &'a str {
        self.namespace.as_deref().unwrap_or(&route.identity.namespace)
    }

    /// Whether it refers to this listener of its Gateway.
    pub fn selects(&self, listener: &Listener) -> bool {
        self.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && self.port.is_none_or(|port| port == listener.port)
    }
}

impl Route {
    pub fn of(resource: Resource, object: &Object) -> Option<Route> {
        let Spec { mut parent_refs, hostnames, rules } = read_spec(object)?;
        parent_refs.retain(ParentReference::is_gateway);

        Some(Route { resource, identity: Identity::of(object), parents: parent_refs, hostnames, rules })
    }

    /// The hosts for which it gets requests through a listener.
    pub fn hostnames_on<'a>(&'a self, listener: &'a Listener) -> Vec<&'a Hostname> {
        if self.hostnames.is_empty() {
            return vec![&listener.hostname];
        }

        self.hostnames.iter().filter_map(|hostname| hostname.intersection(&listener.hostname)).collect()
    }
}
