//! Keeps a user's Ingresses from taking another namespace's hosts, and from reaching beyond their own namespace.
//!
//! The proxy runs on the node's network, so an ExternalName backend could reach any pod and the node's own ports.

use std::collections::BTreeSet;

use agent_cluster::store::TransactionBuilder;
use api::Object;
use api::errors::{ApiError, Reason};
use api::ingress::loans::{self, LEND_PATHS, Loan};
use api::typed::{Endpoints, Ingress, IngressClass, Service};
use control::ingress_hosts::{
    self, Conflict, GatewayObjects, Host, Hosts, LOCK, backends, external_name, hosts,
};

use super::{WriteAttempt, list_shared};
use crate::access::{Attributes, Caller};
use crate::objects::ingress::{as_object_refs, lenders};

pub(super) fn check(
    caller: &Caller,
    write: WriteAttempt<'_>,
    plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    let view = write.view;
    let plan = match write.kind.id() {
        // The kind's rules have already added the write of the lock.
        Ingress::ID if ingress_hosts::changes_claim(write.old, write.new) => {
            check_ingress(caller, write)?;
            check_loans(write)?;
            plan
        }
        Service::ID if check_service(caller, write)? => plan.put(LOCK, view.revision().0.to_string()),
        _ => return Ok(plan),
    };

    Ok(plan.expect_unchanged(LOCK, view.get(LOCK.as_bytes())))
}

/// Whether the built-in proxy serves an Ingress.
fn is_served(write: WriteAttempt<'_>) -> impl Fn(&Object) -> bool {
    let classes = list_shared(write.view, IngressClass::KIND, None);
    move |ingress| ingress_hosts::is_served(ingress, classes.iter().map(|class| &**class))
}

/// Checks the hosts and backends that the write adds, or that become served through it.
fn check_ingress(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let is_served = is_served(write);
    let may_update_all = || caller.may(&Attributes::kind("update", Ingress::KIND).named("", ""));

    // A catch-all also gets requests for the hosts that other namespaces add later. A change of classes cannot
    // foresee those, so this applies even to an Ingress that is not served.
    let accepted_ingress = write.old.filter(|old| is_served(old) || !is_served(write.new));
    let is_catch_all = |ingress: &Object| hosts(ingress).contains(&Host::All);
    if is_catch_all(write.new) && !accepted_ingress.is_some_and(is_catch_all) && !may_update_all() {
        return Err(write.denied(
            "a rule, default backend or TLS entry without a host would also apply to the Ingresses of other \
             namespaces: specify a host, or ask an administrator to create this Ingress"
                .into(),
        ));
    }

    if is_served(write.new) {
        let new_backends = &backends(write.new) - &accepted_ingress.map(backends).unwrap_or_default();
        for service in new_backends.iter().filter_map(|name| write.sibling(Service::KIND, name)) {
            check_backend(caller, write, &service)?;
        }
    }

    // An Ingress that is not served is checked too. Otherwise it could wait for a host, and take it while its owner
    // recreates an Ingress.
    let new_hosts = &hosts(write.new) - &accepted_ingress.map(hosts).unwrap_or_default();
    check_new_hosts(caller, write, new_hosts, &GatewayObjects::read(write.view))
}

/// Refuses the borrowed paths that the write adds without a loan. The proxy checks all of them, all the time.
fn check_loans(write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let Some(host) = loans::borrowed_hosts(write.new).pop_first() else { return Ok(()) };

    // Another controller would serve the borrower's certificate, and would not notice the end of the loan.
    if !is_served(write)(write.new) {
        return Err(write.denied(format!(
            "host \"{host}\" is borrowed, which only skein's proxy supports: set 'ingressClassName: skein'"
        )));
    }

    let lenders = lenders(write.view);
    let granted: Vec<Loan<'_>> = lenders.iter().map(|lender| &**lender).flat_map(loans::granted).collect();
    let added = &loans::needed(write.new) - &write.old.map(loans::needed).unwrap_or_default();

    match added.iter().find(|loan| !loan.is_among(&granted)) {
        Some(loan) => Err(write.denied(loan.refusal())),
        None => Ok(()),
    }
}

/// Sharing a host takes the permission to change the object that has it.
pub(super) fn check_new_hosts(
    caller: &Caller,
    write: WriteAttempt<'_>,
    new_hosts: BTreeSet<Host>,
    gateways: &GatewayObjects,
) -> Result<(), ApiError> {
    let ingresses = list_shared(write.view, Ingress::KIND, None);
    let classes = list_shared(write.view, IngressClass::KIND, None);
    let all_hosts = Hosts::new(&as_object_refs(&ingresses), &as_object_refs(&classes), gateways);

    let may_share = |conflict: &Conflict<'_>| {
        caller.may(&Attributes::kind("update", conflict.other_kind).named(conflict.other.namespace(), ""))
    };
    match all_hosts.conflicts(write.new, new_hosts).iter().find(|conflict| !may_share(conflict)) {
        None => Ok(()),
        Some(Conflict { host: Host::Exact(host), other_kind, .. })
            if write.kind == Ingress::KIND && *other_kind == Ingress::KIND =>
        {
            Err(write.denied(format!(
                "host \"{host}\" is used in another namespace: choose another host, ask its owner to lend a path with \
                 the annotation {LEND_PATHS}={}=/PATH, or ask an administrator to create this Ingress",
                write.new.namespace()
            )))
        }
        Some(Conflict { host, .. }) => Err(write.denied(format!(
            "host \"{host}\" is used in another namespace: choose another host, or ask an administrator to create \
             this {}",
            write.kind.kind
        ))),
    }
}

/// Returns whether the write sets an external name.
fn check_service(caller: &Caller, write: WriteAttempt<'_>) -> Result<bool, ApiError> {
    let name = external_name(write.new);
    if name.is_empty() || write.old.map(external_name) == Some(name) {
        return Ok(false);
    }

    let is_served = is_served(write);
    let ingresses = list_shared(write.view, Ingress::KIND, Some(write.new.namespace()));
    if ingresses.iter().any(|ingress| is_served(ingress) && backends(ingress).contains(write.new.name())) {
        check_backend(caller, write, write.new)?;
    }

    Ok(true)
}

/// Directing traffic to any address takes the same permission as it does with an Endpoints object.
fn check_backend(caller: &Caller, write: WriteAttempt<'_>, service: &Object) -> Result<(), ApiError> {
    let name = external_name(service);
    let namespace = service.namespace();
    if !ingress_hosts::leaves_namespace(service)
        || caller.may(&Attributes::kind("create", Endpoints::KIND).named(namespace, ""))
    {
        return Ok(());
    }

    Err(write.denied_for(Reason::MissingPermission, format!(
        "User {:?} cannot direct an Ingress to {name:?} through Service {:?}: an external name outside the \
         namespace needs the permission to create endpoints",
        caller.user.name,
        service.name()
    )))
}
