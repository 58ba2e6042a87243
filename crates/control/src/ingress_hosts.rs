//! Decides which namespace may use a host, in an Ingress or in the Gateway API.
//!
//! An Ingress is checked at the moment at which it becomes served. If its own write causes that, the API server asks
//! [`Hosts::conflicts`] and may refuse the write. If a change of IngressClasses does, the same transaction marks the
//! Ingresses that [`withhold`] returns. Removing that mark is a write of the first kind.
//!
//! Permissions are known only when an Ingress is written, but classes decide later whether it is served.
//! Checking every Ingress at its write would restrict other controllers, and miss stored ones. Refusing the
//! class would let a tenant block an administrator. Letting the oldest win would end approved sharing. A mark
//! of approval could be forged, and existing Ingresses would lack it. A mark of refusal needs no migration,
//! and removing it is an ordinary, checked write.

mod borrowers;
mod gateways;
mod host;

use std::collections::BTreeSet;

use api::ingress::loans;
use api::typed::{Ingress, Service};
use api::{Kind, Object, ingress};

pub use borrowers::mark_borrowed;
pub use gateways::{GatewayObjects, RequestedHosts};
pub use host::Host;

/// The annotation that keeps an Ingress from being served. Its value is the reason.
pub const WITHHELD: &str = "skein.dev/withheld";
/// Every write that these checks depend on also writes this key, so that two cannot pass them concurrently.
pub const LOCK: &str = "a/ingresses";

/// Whether the built-in proxy serves an Ingress, and issues its certificates.
pub fn is_served<'a>(object: &Object, classes: impl Iterator<Item = &'a Object>) -> bool {
    object.annotation(WITHHELD).is_none() && ingress::is_ours(object, classes)
}

/// Whether a write changes what an Ingress asks for, or with which classes it is served.
pub fn changes_claim(old: Option<&Object>, new: &Object) -> bool {
    let Some(old) = old else { return true };
    let serving_annotations = [WITHHELD, ingress::REPLACES_TRAEFIK, loans::LEND_PATHS, loans::BORROWED_HOSTS];

    hosts(old) != hosts(new)
        || backends(old) != backends(new)
        || loans::needed(old) != loans::needed(new)
        || ingress::class(old) != ingress::class(new)
        || serving_annotations.iter().any(|name| old.annotation(name) != new.annotation(name))
}

/// Hosts that one object asks for.
struct Claim<'a> {
    kind: &'static Kind,
    object: &'a Object,
    hosts: BTreeSet<Host>,
    is_served: bool,
    /// The other namespaces that may use them too.
    shared_with: BTreeSet<&'a str>,
}

/// A host that would get requests which are meant for an object of another namespace.
pub struct Conflict<'a> {
    pub host: Host,
    pub other_kind: &'static Kind,
    pub other: &'a Object,
}

/// The hosts of all Ingresses, Gateways and routes, served or not.
pub struct Hosts<'a>(Vec<Claim<'a>>);

impl<'a> Hosts<'a> {
    pub fn new(ingresses: &[&'a Object], classes: &[&Object], gateways: &'a GatewayObjects) -> Hosts<'a> {
        let claims = ingresses.iter().map(|&ingress| Claim {
            kind: Ingress::KIND,
            object: ingress,
            hosts: hosts(ingress),
            is_served: is_served(ingress, classes.iter().copied()),
            shared_with: BTreeSet::new(),
        });
        Hosts(claims.chain(gateways.claims()).collect())
    }

    fn served(&self) -> impl Iterator<Item = &Claim<'a>> {
        self.0.iter().filter(|claim| claim.is_served)
    }

    /// The conflicts that serving these hosts for an object would add.
    pub fn conflicts(&self, object: &Object, mut requested: BTreeSet<Host>) -> Vec<Conflict<'a>> {
        let namespace = object.namespace();

        for sibling in self.served().filter(|claim| claim.object.namespace() == namespace) {
            requested.retain(|host| *host == Host::All || !sibling.hosts.contains(host));
        }

        let is_foreign = |claim: &&Claim<'_>| {
            claim.object.namespace() != namespace && !claim.shared_with.contains(namespace)
        };
        let mut conflicts = Vec::new();
        for other in self.0.iter().filter(is_foreign) {
            for host in &requested {
                let mut overlapping_hosts = other.hosts.iter().filter(|taken_host| host.overlaps(taken_host));
                if overlapping_hosts
                    .any(|taken_host| other.is_served || self.reserves(other.object, taken_host, object))
                {
                    conflicts.push(Conflict {
                        host: host.clone(),
                        other_kind: other.kind,
                        other: other.object,
                    });
                }
            }
        }

        conflicts
    }

    /// Whether an object that is not served keeps a host from `rival`. It has passed no check, so it does not if
    /// the host is already served for another namespace, or if the rival asked first.
    fn reserves(&self, unserved: &Object, host: &Host, rival: &Object) -> bool {
        let created = |object: &Object| object.meta().creation_timestamp().timestamp();
        // An edited object may have got the host at any time since its creation.
        if rival.generation() == 1 && created(rival) < created(unserved) {
            return false;
        }

        let mut foreign_claims =
            self.served().filter(|claim| claim.object.namespace() != unserved.namespace());
        !foreign_claims.any(|claim| claim.hosts.iter().any(|taken_host| host.overlaps(taken_host)))
    }
}

/// The Ingresses that must not become served when the classes change from `before` to `after`, with their mark.
/// `is_external` tells for a namespace and a name whether that Service [`leaves_namespace`].
pub fn withhold(
    ingresses: &[&Object],
    before: &[&Object],
    after: &[&Object],
    gateways: &GatewayObjects,
    is_external: impl Fn(&str, &str) -> bool,
) -> Vec<Object> {
    let all_hosts = Hosts::new(ingresses, before, gateways);
    let will_be_served = |ingress: &Object| is_served(ingress, after.iter().copied());

    let mut withheld = Vec::new();
    let waiting_claims = all_hosts.0.iter().filter(|claim| claim.kind == Ingress::KIND && !claim.is_served);
    for claim in waiting_claims.filter(|claim| will_be_served(claim.object)) {
        let ingress = claim.object;
        let mut conflicts = all_hosts.conflicts(ingress, claim.hosts.clone()).into_iter();
        // A catch-all takes nothing from the Ingresses of another controller.
        let conflict = conflicts.find(|conflict| {
            conflict.host != Host::All
                || conflict.other_kind != Ingress::KIND
                || will_be_served(conflict.other)
        });
        let external_backend =
            backends(ingress).into_iter().find(|name| is_external(ingress.namespace(), name));

        let reason = match (conflict, external_backend) {
            (Some(Conflict { host: Host::All, .. }), _) => {
                "it applies to all hosts, including those of other namespaces".into()
            }
            (Some(Conflict { host, .. }), _) => format!("host {host} is used in another namespace"),
            (None, Some(name)) => format!("Service {name} has an external name outside the namespace"),
            (None, None) => continue,
        };
        let mut marked_ingress = ingress.clone();
        marked_ingress.set_annotation(WITHHELD, &reason);
        withheld.push(marked_ingress);
    }

    withheld
}

/// Why an Ingress is withheld, with the remedy.
pub fn withheld_message(ingress: &Object) -> Option<String> {
    let reason = ingress.annotation(WITHHELD)?;
    let namespace = ingress.namespace();
    let name = ingress.name();

    Some(format!(
        "Ingress {namespace}/{name} is not served, because {reason}: correct that, or have an administrator approve \
         it, and run 'skein annotate ingress -n {namespace} {name} {WITHHELD}-'"
    ))
}

/// Whether a Service has an external name other than that of a Service in its namespace.
pub fn leaves_namespace(service: &Object) -> bool {
    let name = external_name(service);
    let service_name = name.trim_end_matches('.').trim_end_matches(".cluster.local").strip_suffix(".svc");
    let namespace =
        service_name.and_then(|service_name| service_name.split_once('.')).map(|(_, namespace)| namespace);

    !name.is_empty() && namespace != Some(service.namespace())
}

/// The proxy follows it whatever the Service's type is.
pub fn external_name(service: &Object) -> &str {
    Service::of(service).spec().external_name()
}

/// The hosts of an Ingress's rules and certificates, without those that it borrows.
pub fn hosts(ingress: &Object) -> BTreeSet<Host> {
    let spec = Ingress::of(ingress).spec();
    let is_default = spec.rules().is_empty() || spec.tls().any(|entry| entry.hosts().is_empty());
    let named_hosts = spec.rules().map(|rule| rule.host()).chain(spec.tls().flat_map(|entry| entry.hosts()));

    let borrowed = loans::borrowed_hosts(ingress);
    let own_hosts = named_hosts.filter(|host| !borrowed.contains(host));
    own_hosts.map(Host::of_ingress).chain(is_default.then_some(Host::All)).collect()
}

pub fn backends(ingress: &Object) -> BTreeSet<&str> {
    let spec = Ingress::of(ingress).spec();
    let rule_backends = spec.rules().flat_map(|rule| rule.http().paths()).map(|path| path.backend());
    rule_backends.chain([spec.default_backend()]).map(|backend| backend.service().name()).collect()
}
