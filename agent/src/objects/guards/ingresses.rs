//! Keeps a user's Ingresses from taking another namespace's hosts, and from reaching beyond their own namespace.
//!
//! The proxy runs on the node's network, so an ExternalName backend could reach any pod and the node's own ports.

use std::collections::BTreeSet;

use api::errors::ApiError;
use api::typed::{Endpoints, Ingress, IngressClass, Service};
use api::{Object, ingress};

use super::{Write, all};
use crate::access::{Attributes, Caller};
use crate::store::TransactionBuilder;

/// Every write that these checks apply to also writes this key, so that two cannot pass them concurrently.
const LOCK: &str = "a/ingresses";

pub(super) fn check(
    caller: &Caller,
    write: Write<'_>,
    plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    let is_checked = match write.kind.id() {
        Ingress::ID => check_ingress(caller, write)?,
        Service::ID => check_service(caller, write)?,
        _ => false,
    };
    let view = write.view;
    Ok(match is_checked {
        true => {
            plan.expect_unchanged(LOCK, view.get(LOCK.as_bytes())).put(LOCK, view.revision().0.to_string())
        }
        false => plan,
    })
}

/// Whether the built-in proxy serves an Ingress.
fn is_served(write: Write<'_>) -> impl Fn(&Object) -> bool {
    let classes = all(write.view, IngressClass::KIND, None);
    move |one| ingress::is_ours(one, classes.iter().map(|class| &**class))
}

/// Returns whether the write adds anything that was checked.
fn check_ingress(caller: &Caller, write: Write<'_>) -> Result<bool, ApiError> {
    let (is_served, namespace) = (is_served(write), write.new.namespace());
    let old = write.old.filter(|old| is_served(old));
    let mut new_hosts = &hosts(write.new) - &old.map(hosts).unwrap_or_default();
    let new_backends = &backends(write.new) - &old.map(backends).unwrap_or_default();
    if !is_served(write.new) || (new_hosts.is_empty() && new_backends.is_empty()) {
        return Ok(false);
    }
    for service in new_backends.iter().filter_map(|name| write.sibling(Service::KIND, name)) {
        check_backend(caller, write, &service)?;
    }
    let served = all(write.view, Ingress::KIND, None).into_iter().filter(|one| is_served(one));
    let (own, others): (Vec<_>, Vec<_>) = served.partition(|one| one.namespace() == namespace);
    for known in own.iter().flat_map(|one| hosts(one)).filter(|host| !host.is_empty()) {
        new_hosts.retain(|host| *host != known);
    }
    for other in others {
        let taken = hosts(&other);
        let clash = new_hosts.iter().find(|host| taken.iter().any(|taken| overlaps(host, taken)));
        let may_share =
            || caller.may(&Attributes::kind("update", Ingress::KIND).named(other.namespace(), ""));
        if let Some(host) = clash.filter(|_| !may_share()) {
            return Err(write.denied(match *host {
                "" => "a rule, default backend or TLS entry without a host would also apply to the Ingresses of \
                       other namespaces: specify a host"
                    .into(),
                _ => format!(
                    "host {host:?} is used in another namespace: choose another host, or ask an administrator to \
                     create this Ingress"
                ),
            }));
        }
    }
    Ok(true)
}

/// Returns whether the write sets an external name.
fn check_service(caller: &Caller, write: Write<'_>) -> Result<bool, ApiError> {
    let name = external_name(write.new);
    if name.is_empty() || write.old.map(external_name) == Some(name) {
        return Ok(false);
    }
    let (is_served, ingresses) =
        (is_served(write), all(write.view, Ingress::KIND, Some(write.new.namespace())));
    if ingresses.iter().any(|one| is_served(one) && backends(one).contains(write.new.name())) {
        check_backend(caller, write, write.new)?;
    }
    Ok(true)
}

/// Directing traffic to any address takes the same permission as it does with an Endpoints object.
fn check_backend(caller: &Caller, write: Write<'_>, service: &Object) -> Result<(), ApiError> {
    let (name, namespace) = (external_name(service), service.namespace());
    let inside = name.trim_end_matches('.').trim_end_matches(".cluster.local").strip_suffix(".svc");
    let is_own = inside.and_then(|inside| inside.split_once('.')).is_some_and(|(_, home)| home == namespace);
    if name.is_empty()
        || is_own
        || caller.may(&Attributes::kind("create", Endpoints::KIND).named(namespace, ""))
    {
        return Ok(());
    }
    Err(write.denied(format!(
        "User {:?} cannot direct an Ingress to {name:?} through Service {:?}: an external name outside the \
         namespace needs the permission to create endpoints",
        caller.user.name,
        service.name()
    )))
}

/// The proxy follows it whatever the Service's type is.
fn external_name(service: &Object) -> &str {
    Service::of(service).spec().external_name()
}

/// The hosts of an Ingress's rules and certificates. The empty one stands for all.
fn hosts(ingress: &Object) -> BTreeSet<&str> {
    let spec = Ingress::of(ingress).spec();
    let is_default = spec.rules().is_empty() || spec.tls().any(|entry| entry.hosts().is_empty());
    let named = spec.rules().map(|rule| rule.host()).chain(spec.tls().flat_map(|entry| entry.hosts()));
    named.chain(is_default.then_some("")).collect()
}

fn backends(ingress: &Object) -> BTreeSet<&str> {
    let spec = Ingress::of(ingress).spec();
    let of_rules = spec.rules().flat_map(|rule| rule.http().paths()).map(|path| path.backend());
    of_rules.chain([spec.default_backend()]).map(|backend| backend.service().name()).collect()
}

/// Whether a new host would get requests for one that is taken. A catch-all does not reserve the named hosts.
fn overlaps(new: &str, taken: &str) -> bool {
    // As in the proxy, which drops the asterisk of a wildcard.
    let [new, taken] = [new, taken].map(|host| host.trim_start_matches('*'));
    let covers = |wildcard: &str, host: &str| host.find('.').is_some_and(|dot| host[dot..] == *wildcard);
    new.is_empty() || new == taken || covers(new, taken) || covers(taken, new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_overlap_as_the_proxy_matches_them() {
        for (new, taken, expected) in [
            ("a.example", "a.example", true),
            ("a.example", "*.example", true),
            ("*.example", "a.example", true),
            ("*", "a.example", true),
            ("", "a.example", true),
            ("a.example", "", false),
            ("a.example", "b.example", false),
            ("a.b.example", "*.example", false),
        ] {
            assert_eq!(overlaps(new, taken), expected, "{new} {taken}");
        }
    }
}
