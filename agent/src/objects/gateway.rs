//! The API rules of the Gateway API's custom resources.

use api::gateway::{CLASS_REQUEST, Resource};
use api::{Object, keys};
use control::features;
use control::ingress_hosts::LOCK;
use raft_store::View;

use crate::store::TransactionBuilder;

/// Makes concurrent checks of hosts start again, unless only the status or the metadata changes.
pub fn admit(old: Option<&Object>, new: &Object, view: &View) -> TransactionBuilder {
    let plan = TransactionBuilder::new();
    if changes_spec(old, new) { plan.put(LOCK, view.revision().0.to_string()) } else { plan }
}

pub fn changes_spec(old: Option<&Object>, new: &Object) -> bool {
    old.is_none_or(|old| old.generation() != new.generation())
}

/// Asks for skein's GatewayClass when the definition of that kind is created.
///
/// A cluster that had the definitions before its upgrade gets no class, because its Gateways and routes were never
/// checked for the hosts of other namespaces.
pub fn request_class(
    old: Option<&Object>,
    definition: &Object,
    view: &View,
    plan: TransactionBuilder,
) -> TransactionBuilder {
    let gateways = keys::prefix(Resource::Gateway.kind(), None);
    let is_first_installation = old.is_none()
        && definition.name() == Resource::Class.kind().resource()
        && view.prefix(gateways.as_bytes(), None).next().is_none();

    if is_first_installation && view.version() >= features::GATEWAY_API {
        plan.put(CLASS_REQUEST, "")
    } else {
        plan
    }
}
