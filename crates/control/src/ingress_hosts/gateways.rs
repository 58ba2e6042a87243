//! The hosts that Gateways and their routes hold.
//!
//! A listener holds its host name, and shares it with the namespaces whose routes it admits. A route holds the
//! host names that it lists. One that lists none relies on its listeners.

use std::collections::{BTreeMap, BTreeSet};

use api::gateway::{Class, Gateway, Resource, Route};
use api::typed::Namespace;
use api::{Kind, Object, keys};
use raft_store::View;

use super::{Claim, Host};

/// The hosts of a Gateway or a route.
#[derive(Default, PartialEq)]
pub struct RequestedHosts {
    /// As its spec lists them, whichever controller serves it.
    pub listed: BTreeSet<Host>,
    /// Those for which the built-in proxy sends it requests.
    pub served: BTreeSet<Host>,
}

/// The stored objects of the Gateway API.
#[derive(Default)]
pub struct GatewayObjects {
    /// `None` for the class of another controller.
    classes: BTreeMap<String, Option<Class>>,
    gateways: Vec<(Object, Gateway)>,
    routes: Vec<(Object, Route)>,
    namespaces: BTreeMap<String, Object>,
}

fn stored(view: &View, kind: &Kind) -> Vec<Object> {
    let prefix = keys::prefix(kind, None);
    view.prefix(prefix.as_bytes(), None).filter_map(|entry| Object::from_slice(entry.value()).ok()).collect()
}

impl GatewayObjects {
    pub fn read(view: &View) -> GatewayObjects {
        let mut objects = GatewayObjects::without_routes(view);
        for resource in Resource::ROUTES {
            for object in stored(view, resource.kind()) {
                objects.routes.extend(Route::of(resource, &object).map(|route| (object, route)));
            }
        }

        if !objects.gateways.is_empty() {
            let namespaces = stored(view, Namespace::KIND).into_iter();
            objects.namespaces = namespaces.map(|namespace| (namespace.name().into(), namespace)).collect();
        }

        objects
    }

    /// Enough for [`GatewayObjects::our_gateways`].
    pub fn without_routes(view: &View) -> GatewayObjects {
        let mut objects = GatewayObjects::default();
        for class in stored(view, Resource::Class.kind()) {
            objects.classes.insert(class.name().into(), Class::ours(&class));
        }

        for object in stored(view, Resource::Gateway.kind()) {
            objects.gateways.extend(Gateway::of(&object).map(|gateway| (object, gateway)));
        }

        objects
    }

    pub fn our_gateways(&self) -> impl Iterator<Item = &Gateway> {
        self.gateways.iter().map(|(_, gateway)| gateway).filter(|gateway| self.is_ours(gateway))
    }

    /// Those of skein's Gateways that use the Ingress address.
    pub fn sharing_gateways(&self) -> impl Iterator<Item = &Gateway> {
        self.our_gateways().filter(|gateway| {
            let class = self.classes.get(&gateway.gateway_class_name).and_then(Option::as_ref);
            class.is_some_and(|class| gateway.address_request(class) == Ok(None))
        })
    }

    fn is_ours(&self, gateway: &Gateway) -> bool {
        self.classes.get(&gateway.gateway_class_name).is_some_and(Option::is_some)
    }

    /// Whether its class exists, and belongs to another controller.
    pub fn is_foreign(&self, gateway: &Gateway) -> bool {
        self.classes.get(&gateway.gateway_class_name).is_some_and(Option::is_none)
    }

    pub fn hosts_of_gateway(&self, gateway: &Gateway) -> RequestedHosts {
        let listeners = gateway.listeners.iter().filter(|listener| listener.protocol().is_some());
        let listed: BTreeSet<Host> = listeners.map(|listener| Host::of_gateway(&listener.hostname)).collect();
        let served = if self.is_ours(gateway) { listed.clone() } else { BTreeSet::new() };

        RequestedHosts { listed, served }
    }

    pub fn hosts_of_route(&self, route: &Route) -> RequestedHosts {
        if route.parents.is_empty() || route.hostnames.is_empty() {
            return RequestedHosts::default();
        }

        let listed = route.hostnames.iter().map(Host::of_gateway).collect();
        let mut served = BTreeSet::new();
        let Some(namespace) = self.namespaces.get(&route.identity.namespace) else {
            return RequestedHosts { listed, served };
        };

        for parent in &route.parents {
            let is_parent = |gateway: &&Gateway| {
                gateway.identity.name == parent.name && gateway.identity.namespace == parent.namespace(route)
            };
            let Some(gateway) = self.our_gateways().find(is_parent) else { continue };

            for listener in &gateway.listeners {
                if parent.selects(listener) && listener.admits(&gateway.identity.namespace, namespace) {
                    served.extend(route.hostnames_on(listener).into_iter().map(Host::of_gateway));
                }
            }
        }

        RequestedHosts { listed, served }
    }

    pub(super) fn claims(&self) -> Vec<Claim<'_>> {
        let mut claims = Vec::new();

        for (object, gateway) in &self.gateways {
            for listener in gateway.listeners.iter().filter(|listener| listener.protocol().is_some()) {
                let admitted =
                    self.namespaces.values().filter(|other| listener.admits(object.namespace(), other));
                claims.push(Claim {
                    kind: Resource::Gateway.kind(),
                    object,
                    hosts: [Host::of_gateway(&listener.hostname)].into(),
                    is_served: self.is_ours(gateway),
                    shared_with: admitted.map(Object::name).collect(),
                });
            }
        }

        for (object, route) in &self.routes {
            let RequestedHosts { listed, served } = self.hosts_of_route(route);
            let waiting = if served.is_empty() { listed } else { BTreeSet::new() };

            for (hosts, is_served) in [(served, true), (waiting, false)] {
                let kind = route.resource.kind();
                claims.push(Claim { kind, object, hosts, is_served, shared_with: BTreeSet::new() });
            }
        }

        claims
    }
}
