//! Reserves the ClusterIssuers that vouch for names which their user need not control: CAs, and ACME issuers with
//! DNS-01. It also keeps the author of an Issuer from choosing the servers that DNS-01 makes the leader contact.

use std::collections::BTreeSet;

use agent_cluster::store;
use api::Object;
use api::certificates::{host_names, issuer_kind, solvers};
use api::errors::{ApiError, Reason};
use api::gateway::{self, Gateway, Resource};
use api::typed::{Certificate, ClusterIssuer, Ingress, Issuer};
use control::features;
use serde_json::Value;

use super::{WriteAttempt, list_shared, may_use, pod_security};
use crate::access::{Attributes, Caller};
use crate::objects::Part;
use crate::objects::ingress::is_taken_over;

/// What an object asks of a ClusterIssuer.
#[derive(PartialEq)]
struct IssuerRequest<'a> {
    issuer: &'a str,
    /// Everything that determines the content of its certificates.
    spec: &'a Value,
    names: BTreeSet<String>,
}

fn ingress_request(ingress: &Object) -> Option<IssuerRequest<'_>> {
    let (kind, issuer) = api::ingress::issuer(ingress)?;
    let tls = Ingress::of(ingress).spec().tls();
    let names = tls.clone().flat_map(|entry| entry.hosts()).map(String::from).collect();

    (issuer_kind(kind) == ClusterIssuer::KIND).then_some(IssuerRequest { issuer, spec: tls.json(), names })
}

fn gateway_request(object: &Object) -> Option<IssuerRequest<'_>> {
    let (kind, issuer) = api::ingress::issuer(object)?;
    let gateway = Gateway::of(object)?;
    let names = gateway.issued_secrets().into_iter().map(|(_, hostname)| hostname.as_str().into()).collect();

    let spec = gateway::listeners_json(object);
    (issuer_kind(kind) == ClusterIssuer::KIND).then_some(IssuerRequest { issuer, spec, names })
}

fn certificate_request(certificate: &Object) -> Option<IssuerRequest<'_>> {
    let spec = Certificate::of(certificate).spec();
    let issuer = spec.issuer_ref().name();
    let names = host_names(spec).into_iter().collect();

    (issuer_kind(spec.issuer_ref().kind()) == ClusterIssuer::KIND).then_some(IssuerRequest {
        issuer,
        spec: spec.json(),
        names,
    })
}

/// The checks for users who are not administrators.
pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    match write.kind.id() {
        Ingress::ID => check_use(caller, write, ingress_request),
        Certificate::ID => check_use(caller, write, certificate_request),
        Issuer::ID => check_servers(caller, write),
        id if id == Resource::Gateway.kind().id() => check_use(caller, write, gateway_request),
        _ => Ok(()),
    }
}

fn check_use(
    caller: &Caller,
    write: WriteAttempt<'_>,
    request_of: fn(&Object) -> Option<IssuerRequest<'_>>,
) -> Result<(), ApiError> {
    let Some(new) = request_of(write.new) else { return Ok(()) };
    let old = write.old.and_then(request_of).filter(|old| old.issuer == new.issuer);
    if old.as_ref() == Some(&new)
        || is_taken_over(ClusterIssuer::KIND, write.view)
        || may_use(caller, ClusterIssuer::KIND, new.issuer)
    {
        return Ok(());
    }

    let issuers = list_shared(write.view, ClusterIssuer::KIND, None);
    let state = match issuers.iter().find(|issuer| issuer.name() == new.issuer) {
        // One that does not exist yet may turn out to be a CA.
        None => "does not exist".into(),
        Some(issuer) if ClusterIssuer::of(issuer).spec().ca().exists() => "is a CA".into(),
        Some(issuer) => {
            let old_names = old.map(|old| old.names).unwrap_or_default();
            let is_reserved = |name: &&String| {
                solvers::can_prove_by_dns(issuer, issuers.iter().map(|other| &**other), name)
            };

            match new.names.difference(&old_names).find(is_reserved) {
                Some(name) => format!("can prove {name} through DNS"),
                None => return Ok(()),
            }
        }
    };

    Err(write.denied_for(
        Reason::MissingPermission,
        format!(
            "User {:?} cannot use ClusterIssuer {:?}, which {state}: that needs the verb \"use\" on \
             clusterissuers.cert-manager.io, granted by a ClusterRoleBinding",
            caller.user.name, new.issuer
        ),
    ))
}

/// The settings of an issuer that name a server for DNS-01. Cloudflare's address is fixed.
fn named_servers(issuer: &Object) -> Vec<Value> {
    let mut settings = Vec::new();
    for solver in solvers::dns_solvers(Issuer::of(issuer).spec().acme()) {
        if !solver.dns01().cloudflare().exists() {
            settings.push(solver.json().clone());
        }
        settings.extend(issuer.annotation(solvers::RESOLVERS).map(Value::from));
    }

    settings
}

/// The leader reaches servers that pods cannot, and a name server may accept updates because of its address.
fn check_servers(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let stored = write.old.map(named_servers).unwrap_or_default();
    if named_servers(write.new).iter().all(|setting| stored.contains(setting))
        || is_taken_over(Issuer::KIND, write.view)
        || caller.may(&Attributes::kind("create", ClusterIssuer::KIND))
    {
        return Ok(());
    }

    Err(write.denied_for(
        Reason::MissingPermission,
        format!(
            "User {:?} cannot add or change an rfc2136 or acmeDNS solver or {}, because the leader connects to those \
             servers: that needs the verb \"create\" on clusterissuers.cert-manager.io",
            caller.user.name,
            solvers::RESOLVERS
        ),
    ))
}

/// The checks and warnings for every user.
pub(super) fn check_acme(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let is_relevant = [Issuer::ID, ClusterIssuer::ID, Certificate::ID].contains(&write.kind.id());
    if !is_relevant || write.part == Part::Status || is_taken_over(write.kind, write.view) {
        return Ok(());
    }

    if write.kind == Certificate::KIND {
        pod_security::warn(caller, certificate_warnings(write));
        return Ok(());
    }

    pod_security::warn(caller, solvers::warnings(write.new));

    if solvers::dns_solvers(Issuer::of(write.new).spec().acme()).is_empty() {
        return Ok(());
    }

    if write.view.version() < features::DNS_CHALLENGES {
        let why =
            "dns01 solvers require all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    // The warning names objects of any namespace.
    if write.kind == ClusterIssuer::KIND && caller.user.is_admin() {
        pod_security::warn(caller, stored_requests_warning(write));
    }

    Ok(())
}

fn certificate_warnings(write: WriteAttempt<'_>) -> Vec<String> {
    let spec = Certificate::of(write.new).spec();
    let kind = issuer_kind(spec.issuer_ref().kind());

    match store::get(write.view, kind, write.new.namespace(), spec.issuer_ref().name()) {
        Some(issuer) if Issuer::of(&issuer).spec().acme().exists() && !is_taken_over(kind, write.view) => {
            api::certificates::acme_warnings(spec)
        }
        _ => Vec::new(),
    }
}

/// Stored objects need no permission for the names that a change of their ClusterIssuer puts within their reach.
fn stored_requests_warning(write: WriteAttempt<'_>) -> Option<String> {
    let ingresses = list_shared(write.view, Ingress::KIND, None);
    let certificates = list_shared(write.view, Certificate::KIND, None);
    let gateways = list_shared(write.view, Resource::Gateway.kind(), None);
    let gateway_requests = gateways.iter().filter_map(|object| Some((object, gateway_request(object)?)));
    let ingress_requests = ingresses.iter().filter_map(|object| Some((object, ingress_request(object)?)));
    let certificate_requests =
        certificates.iter().filter_map(|object| Some((object, certificate_request(object)?)));

    let can_prove =
        |issuer: &Object, name: &str| solvers::can_prove_by_dns(issuer, [issuer].into_iter(), name);
    let mut gains = Vec::new();
    for (object, request) in ingress_requests.chain(gateway_requests).chain(certificate_requests) {
        for name in &request.names {
            if request.issuer == write.new.name()
                && can_prove(write.new, name)
                && write.old.is_some_and(|old| !can_prove(old, name))
            {
                gains.push(format!("{name} for {} {}/{}", object.kind(), object.namespace(), object.name()));
            }
        }
    }

    let example = gains.first()?;
    Some(format!(
        "the issuer now proves {} stored name(s) through DNS, such as {example}: check that their namespaces may have them",
        gains.len()
    ))
}
