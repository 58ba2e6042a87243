//! The objects that the proxy's routes and certificates come from.

use std::collections::BTreeSet;

use api::Object;
use api::gateway::{Identity, Resource};
use api::kinds::Kind;
use api::typed::Ingress;
use ingress::gateway::{GatewayPlan, ListenerPlan, RoutePlan};
use ingress::ingresses;
use ingress::review::Finding;
use serde_json::json;

#[derive(Clone, Copy)]
pub enum Member<'a> {
    Ingress(&'a Object),
    Route(&'a RoutePlan),
    Listener(&'a GatewayPlan, &'a ListenerPlan),
}

impl<'a> Member<'a> {
    /// The keys of the hosts that it may affect.
    pub fn host_keys(self) -> Vec<String> {
        match self {
            Member::Ingress(object) => ingresses::host_keys(object),
            Member::Route(plan) => plan.host_keys().map(String::from).collect(),
            Member::Listener(_, plan) => Vec::from_iter(plan.host_key().map(String::from)),
        }
    }

    /// The named hosts whose requests it gets.
    pub fn routed_hosts(self) -> BTreeSet<&'a str> {
        match self {
            Member::Ingress(object) => api::ingress::hosts(object).collect(),
            Member::Route(plan) => plan.host_keys().filter(|host| !host.is_empty()).collect(),
            Member::Listener(..) => BTreeSet::new(),
        }
    }

    /// The sort key within a group: the oldest first, but canaries after the Ingresses that they modify.
    pub fn order(self) -> (bool, &'a str) {
        match self {
            Member::Ingress(object) => {
                (api::ingress::is_canary(object), object.meta().creation_timestamp().as_str())
            }
            Member::Route(plan) => (false, &plan.identity.created),
            Member::Listener(gateway, _) => (false, &gateway.identity.created),
        }
    }

    pub fn namespace(self) -> &'a str {
        match self {
            Member::Ingress(object) => object.namespace(),
            Member::Route(plan) => &plan.identity.namespace,
            Member::Listener(gateway, _) => &gateway.identity.namespace,
        }
    }

    pub fn is_subject_of(self, finding: &Finding) -> bool {
        let (is_ingress, name) = match self {
            Member::Ingress(object) => (true, object.name()),
            Member::Route(plan) => (false, plan.identity.name.as_str()),
            Member::Listener(..) => return false,
        };

        is_ingress == finding.is_for_ingress
            && finding.owner.split_once('/') == Some((self.namespace(), name))
    }

    /// The kind and the metadata of the object that gets its events.
    pub fn subject(self) -> (&'static Kind, Object) {
        let metadata = |Identity { namespace, name, uid, .. }: &Identity| {
            Object(json!({"metadata": {"namespace": namespace, "name": name, "uid": uid}}))
        };

        match self {
            Member::Ingress(object) => (Ingress::KIND, metadata(&Identity::of(object))),
            Member::Route(plan) => (plan.resource.kind(), metadata(&plan.identity)),
            Member::Listener(gateway, _) => (Resource::Gateway.kind(), metadata(&gateway.identity)),
        }
    }
}
