//! Keeps a user's Gateways and routes from taking another namespace's hosts, from opening ports on the nodes, and from
//! taking an address that the user could not give to a Service.

use std::collections::BTreeSet;

use agent_cluster::store::TransactionBuilder;
use api::errors::ApiError;
use api::gateway::address::{self, OWN_ADDRESS};
use api::gateway::{Gateway, Resource, Route};
use api::typed::Service;
use api::{Kind, Object};
use control::features;
use control::ingress_hosts::{GatewayObjects, Host, LOCK, RequestedHosts};

use super::WriteAttempt;
use super::ingresses::check_new_hosts;
use crate::access::{Attributes, Caller};
use crate::objects::gateway::changes_spec;

const NEEDS_GATEWAY_RIGHTS: &str =
    "it holds the address of a Gateway, so it needs the permission to update gateways";

pub(super) fn check(
    caller: &Caller,
    write: WriteAttempt<'_>,
    plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    let view = write.view;
    if write.kind == Service::KIND {
        check_service(caller, write)?;
    }

    let Some(resource) = Resource::of(write.kind) else { return Ok(plan) };
    let is_changed =
        changes_spec(write.old, write.new) || (resource == Resource::Gateway && changes_address(write));
    if view.version() < features::GATEWAY_API || !is_changed {
        return Ok(plan);
    }

    match resource {
        Resource::Gateway => check_gateway(caller, write)?,
        Resource::HttpRoute | Resource::GrpcRoute => check_route(caller, write, resource)?,
        Resource::Class | Resource::Grant | Resource::TlsPolicy => return Ok(plan),
    }

    // The kind's rules have already added the write of the lock.
    Ok(plan.expect_unchanged(LOCK, view.get(LOCK.as_bytes())))
}

fn may_update(caller: &Caller, kind: &Kind, namespace: &str) -> bool {
    caller.may(&Attributes::kind("update", kind).named(namespace, ""))
}

/// The Service decides who reaches the Gateway.
fn check_service(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let is_of_gateway = address::is_service(write.new) || write.old.is_some_and(address::is_service);
    if is_of_gateway && !may_update(caller, Resource::Gateway.kind(), write.new.namespace()) {
        return Err(write.denied(NEEDS_GATEWAY_RIGHTS.into()));
    }

    Ok(())
}

/// The leader would create the Service again, without its source ranges.
pub(super) fn check_deletion(caller: &Caller, kind: &Kind, object: &Object) -> Result<(), ApiError> {
    let is_of_gateway = kind == Service::KIND && address::is_service(object);
    if is_of_gateway && !may_update(caller, Resource::Gateway.kind(), object.namespace()) {
        return Err(ApiError::Denied {
            resource: kind.resource(),
            name: object.name().into(),
            why: NEEDS_GATEWAY_RIGHTS.into(),
        });
    }

    Ok(())
}

fn changes_address(write: WriteAttempt<'_>) -> bool {
    let request = |gateway: Gateway| {
        (
            gateway.gateway_class_name,
            gateway.addresses,
            gateway.address_annotations,
            gateway.has_current_behavior,
        )
    };
    write.old.and_then(Gateway::of).map(request) != Gateway::of(write.new).map(request)
}

/// The hosts that the write adds, or that become served through it.
fn new_hosts(old: Option<RequestedHosts>, new: RequestedHosts) -> BTreeSet<Host> {
    let old = old.unwrap_or_default();
    &(&new.listed - &old.listed) | &(&new.served - &old.served)
}

fn check_gateway(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let Some(new) = Gateway::of(write.new) else { return Ok(()) };
    let old = write.old.and_then(Gateway::of);
    let objects = GatewayObjects::read(write.view);

    // The request of a class does not count: withdrawing it would move the Gateway's ports to the nodes.
    let has_own_address =
        |gateway: &Gateway| gateway.asks_for_address() && write.view.version() >= features::GATEWAY_ADDRESSES;

    let create_services = Attributes::kind("create", Service::KIND).named(write.new.namespace(), "");
    if has_own_address(&new)
        && !objects.is_foreign(&new)
        && changes_address(write)
        && !caller.may(&create_services)
    {
        return Err(write.denied(
            "its own address is a load balancer, so it needs the permission to create services".into(),
        ));
    }

    // A class that does not exist yet may turn out to be skein's.
    let extra_ports = |gateway: &Gateway| -> BTreeSet<u16> {
        if objects.is_foreign(gateway) || has_own_address(gateway) {
            BTreeSet::new()
        } else {
            gateway.extra_ports().collect()
        }
    };
    let old_ports = old.as_ref().map(extra_ports).unwrap_or_default();
    if let Some(port) = extra_ports(&new).difference(&old_ports).next() {
        return Err(write.denied(format!(
            "port {port} would be opened on every node: use port 80 or 443, annotate the Gateway with \
             {OWN_ADDRESS}=true, or ask an administrator to add this listener"
        )));
    }

    let hosts = new_hosts(old.map(|old| objects.hosts_of_gateway(&old)), objects.hosts_of_gateway(&new));
    if hosts.contains(&Host::All) && !may_update(caller, write.kind, "") {
        return Err(write.denied(
            "a listener without a hostname would also get requests for the hosts of other namespaces: specify a \
             hostname, or ask an administrator to create this Gateway"
                .into(),
        ));
    }

    check_new_hosts(caller, write, hosts, &objects)
}

fn check_route(caller: &Caller, write: WriteAttempt<'_>, resource: Resource) -> Result<(), ApiError> {
    let Some(new) = Route::of(resource, write.new) else { return Ok(()) };
    let old = write.old.and_then(|old| Route::of(resource, old));

    // Without hostnames, it gets every host that its listeners have now or later.
    if new.hostnames.is_empty() {
        let old_parents = old.iter().filter(|old| old.hostnames.is_empty()).flat_map(|old| &old.parents);
        let old_parents: Vec<_> = old_parents.collect();

        for parent in new.parents.iter().filter(|parent| !old_parents.contains(parent)) {
            let namespace = parent.namespace(&new);
            if namespace != new.identity.namespace && !may_update(caller, Resource::Gateway.kind(), namespace)
            {
                return Err(write.denied(format!(
                    "a route without hostnames would get the requests for all hosts of Gateway {namespace}/{}: \
                     list its hostnames, or ask an administrator to create it",
                    parent.name
                )));
            }
        }
    }

    let objects = GatewayObjects::read(write.view);
    let hosts = new_hosts(old.map(|old| objects.hosts_of_route(&old)), objects.hosts_of_route(&new));
    check_new_hosts(caller, write, hosts, &objects)
}
