//! What the cache's indexes and the controllers both need to know about Services.

use api::Object;
use api::balancer::HOLDER_ANNOTATION;
use api::typed::{Service, ServiceType};

use crate::conditions;

/// The label by which an EndpointSlice names its Service.
pub const NAME_LABEL: &str = "kubernetes.io/service-name";
pub const READY: &str = "LoadBalancerReady";

/// Whether a Service needs an address from the load balancer controller, or has one.
pub fn uses_load_balancer(service: &Object) -> bool {
    needs_address(service)
        || service.annotation(HOLDER_ANNOTATION).is_some()
        || conditions::get(service, READY).is_some()
}

pub fn needs_address(service: &Object) -> bool {
    let spec = Service::of(service).spec();
    let status = Service::of(service).status();
    let is_externally_assigned =
        service.annotation(HOLDER_ANNOTATION).is_none() && !status.load_balancer().ingress().is_empty();

    spec.type_() == ServiceType::LoadBalancer
        && spec.load_balancer_class().is_none_or(str::is_empty)
        && !is_externally_assigned
}
