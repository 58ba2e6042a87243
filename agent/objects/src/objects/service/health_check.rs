//! Allocates the `healthCheckNodePort` of a load balancer whose external traffic policy is `Local`.
//!
//! Earlier releases stored any value without a record, and such manifests are still accepted. A Service therefore
//! holds its port only if the port's record names it.

use api::Object;
use api::errors::{ApiError, Cause};
use api::network::NODE_PORTS;
use api::typed::{Service, ServiceType, TrafficPolicy};
use control::features;
use control::held_health_check_port;
use raft_store::View;

use super::{invalid, is_port_free, random_free_port, spec};

fn is_needed(service: &Object) -> bool {
    let spec = spec(service);
    spec.type_() == ServiceType::LoadBalancer && spec.external_traffic_policy() == TrafficPolicy::Local
}

/// The port on which the nodes answer for this Service.
pub fn effective_port(service: &Object) -> Option<i64> {
    let port = spec(service).health_check_node_port();
    (is_needed(service) && NODE_PORTS.contains(&port)).then_some(port)
}

/// An update that omits the port keeps it. One that ends the need for it removes it, unless it also changes it.
pub(super) fn preserve(old: &Object, new: &mut Object) {
    let Some(old_port) = effective_port(old) else { return };
    let new_port = spec(new).health_check_node_port();

    if is_needed(new) && new_port == 0 {
        Service::edit(new).spec().health_check_node_port().set(old_port);
    } else if !is_needed(new) && new_port == old_port {
        Service::edit(new).spec().health_check_node_port().remove();
    }
}

pub(super) fn warning(service: &Object, view: &View) -> Option<String> {
    if spec(service).health_check_node_port() == 0 {
        return None;
    }

    let reason = if !is_needed(service) {
        "unless the type is LoadBalancer and externalTrafficPolicy is Local".into()
    } else if effective_port(service).is_none() {
        format!("outside the range {}-{}", NODE_PORTS.start(), NODE_PORTS.end())
    } else if view.version() < features::HEALTH_CHECK_PORTS {
        "on nodes that are not upgraded: see 'skein cluster status'".into()
    } else {
        return None;
    };

    Some(format!("spec.healthCheckNodePort has no effect {reason}"))
}

/// Sets the port of a Service whose node ports have been chosen. Returns the port that it holds after this write.
pub(super) fn choose(
    old: Option<&Object>,
    service: &mut Object,
    view: &View,
    random: &dyn Fn() -> u64,
) -> Result<Option<i64>, ApiError> {
    // An older node would not release the port, and a controller owns the spec of the API address.
    if !is_needed(service)
        || view.version() < features::HEALTH_CHECK_PORTS
        || api::api_address::is_service(service)
    {
        return Ok(None);
    }

    let requested_port = spec(service).health_check_node_port();
    if let Some(held_port) = old.and_then(|old| held_health_check_port(old, view)) {
        if requested_port != held_port {
            return Err(invalid(service, Cause::forbidden("spec.healthCheckNodePort", "field is immutable")));
        }
        return Ok(Some(held_port));
    }

    let node_ports = super::node_ports(service);
    if requested_port == 0 {
        let port = random_free_port(view, &node_ports, random)?;
        Service::edit(service).spec().health_check_node_port().set(port);
        return Ok(Some(port));
    }

    let Some(port) = effective_port(service) else { return Ok(None) };
    if is_port_free(view, port) && !node_ports.contains(&port) {
        return Ok(Some(port));
    }

    // A conflict that an earlier release has stored must not block other changes.
    if old.and_then(effective_port) == Some(port) {
        return Ok(None);
    }

    Err(ApiError::Internal(format!(
        "failed to allocate requested HealthCheck NodePort {port}: provided port is already allocated"
    )))
}
