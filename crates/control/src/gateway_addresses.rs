//! Plans the LoadBalancer Services that hold the addresses of Gateways (decision 0271).
//!
//! The leader writes them through the API server, so that quotas and admission apply as to any other Service.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use api::Object;
use api::balancer::{self, request::POOL};
use api::gateway::address::{Request, SERVICE_OF, service_name};
use api::gateway::{
    Class, Gateway, HTTP_PORT, HTTPS_PORT, Identity, ListenerProtocol, Resource, is_standard_port,
};
use api::typed::{AnyObject, ConditionStatus, Service, ServicePort, ServiceType, TrafficPolicy};
use serde_json::{Value, json};

use crate::service::READY;

/// The class that a Gateway names.
#[derive(Clone, Copy)]
pub enum ClassOf<'a> {
    Ours(&'a Class),
    Foreign,
    Missing,
}

#[derive(Debug, PartialEq)]
pub enum Change {
    Create(Object),
    Update(Object),
    Delete(Object),
}

/// `services` are those that hold the address of a Gateway. Deletions come first, because they free quota.
pub fn plan(gateways: &[(&Gateway, ClassOf<'_>)], services: &[&Object]) -> Vec<Change> {
    let mut unused: BTreeMap<(&str, String), &Object> =
        services.iter().map(|service| ((service.namespace(), service.name().into()), *service)).collect();

    let mut writes = Vec::new();
    for (gateway, class) in gateways {
        // DNS records point at the address, so a mistake in the Gateway or a missing class does not release it.
        let request = match class {
            ClassOf::Ours(class) => match gateway.address_request(class) {
                Ok(None) => continue,
                request => request.ok().flatten(),
            },
            ClassOf::Missing => None,
            ClassOf::Foreign => continue,
        };

        let key = (gateway.identity.namespace.as_str(), service_name(&gateway.identity));
        let is_stored = unused.get(&key).is_some_and(|service| belongs_to(service, &gateway.identity));
        let stored = if is_stored { unused.remove(&key) } else { None };
        let Some(request) = request else { continue };

        let desired = desired_service(gateway, &request, stored);
        match stored {
            None => writes.push(Change::Create(desired)),
            Some(stored) if *stored != desired => writes.push(Change::Update(desired)),
            Some(_) => {}
        }
    }

    let obsolete = unused.into_values().filter(|service| !service.is_deleting());
    obsolete.cloned().map(Change::Delete).chain(writes).collect()
}

fn belongs_to(service: &Object, gateway: &Identity) -> bool {
    service.annotation(SERVICE_OF) == Some(gateway.name.as_str())
}

/// Keeps what users have added to the stored Service, such as source ranges.
fn desired_service(gateway: &Gateway, request: &Request, stored: Option<&Object>) -> Object {
    let identity = &gateway.identity;
    let mut service = stored.cloned().unwrap_or_else(|| {
        let metadata = json!({"namespace": identity.namespace, "name": service_name(identity)});
        Object(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata}))
    });

    let kind = Resource::Gateway.kind();
    let owner = json!({
        "apiVersion": kind.api_version(), "kind": kind.kind, "name": identity.name, "uid": identity.uid, "controller": true,
    });
    service.edit_meta().owner_references().set_json(json!([owner]));
    service.set_annotation(SERVICE_OF, &identity.name);

    Service::edit(&mut service).spec().type_().set(ServiceType::LoadBalancer);
    Service::edit(&mut service).spec().external_traffic_policy().set(TrafficPolicy::Local);
    Service::edit(&mut service).spec().allocate_load_balancer_node_ports().set(false);
    Service::edit(&mut service).spec().ports().set_json(ports(gateway));
    Service::edit(&mut service).spec().selector().remove();

    if let Some(address) = request.address {
        Service::edit(&mut service).spec().load_balancer_ip().set(&address.to_string());
    } else {
        Service::edit(&mut service).spec().load_balancer_ip().remove();
    }

    if let Some(pool) = &request.pool {
        service.set_annotation(POOL, pool);
    } else {
        service.edit_meta().annotations().key(POOL).remove();
    }

    service
}

/// Each leads to the proxy's port 80 or 443. Port 80 is always there, for ACME challenges.
fn ports(gateway: &Gateway) -> Value {
    let mut targets = BTreeMap::from([(HTTP_PORT, ("http", HTTP_PORT))]);
    for listener in &gateway.listeners {
        let (scheme, target) = match listener.protocol() {
            Some(ListenerProtocol::Http) => ("http", HTTP_PORT),
            Some(ListenerProtocol::Https) => ("https", HTTPS_PORT),
            None => continue,
        };

        if listener.port == target || !is_standard_port(listener.port) {
            targets.entry(listener.port).or_insert((scheme, target));
        }
    }

    let entries = targets.into_iter().map(|(port, (scheme, target))| {
        json!({"name": format!("{scheme}-{port}"), "port": port, "targetPort": target, "protocol": "TCP"})
    });
    entries.collect()
}

/// Whatever the Service says, its endpoints have no ports of the nodes but the proxy's.
pub(crate) fn endpoint_ports(service: &Object) -> Vec<Value> {
    let entry = |port: ServicePort<'_>| {
        let has_tls = port.target_port().as_int() == Some(HTTPS_PORT.into());
        let number = if has_tls { HTTPS_PORT } else { HTTP_PORT };
        json!({"name": port.name(), "port": number, "protocol": "TCP"})
    };

    Service::of(service).spec().ports().map(entry).collect()
}

#[derive(Debug, PartialEq)]
pub enum Allocation<'a> {
    /// The request has not been decided yet.
    Pending,
    Failed(&'a str),
    Held {
        address: Ipv4Addr,
        holder: &'a str,
        /// The holder has yet to serve the address.
        is_pending: bool,
    },
}

/// What has become of a request, according to the Service with the name for that Gateway.
pub fn allocation<'a>(gateway: &Identity, request: &Request, service: Option<&'a Object>) -> Allocation<'a> {
    let Some(service) = service.filter(|service| belongs_to(service, gateway)) else {
        return Allocation::Pending;
    };

    if let Some((address, holder)) = balancer::assigned_address(service)
        && request.address.is_none_or(|requested| requested == address)
    {
        return Allocation::Held {
            address,
            holder,
            is_pending: balancer::pending_address(service).is_some(),
        };
    }

    let mut conditions = AnyObject::of(service).status().conditions();
    let failure = conditions.find(|entry| entry.type_() == READY && entry.status() == ConditionStatus::False);
    failure.map_or(Allocation::Pending, |entry| Allocation::Failed(entry.message()))
}
