//! Decides which request gets a Secret, and turns the requests into the inputs of tasks. It performs no I/O.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_cluster::events::Subject;
use agent_cluster::store::list_shared;
use agent_objects::objects::ingress::is_taken_over;
use api::certificates::solvers::{self, Challenge};
use api::network::SETTINGS_NAMESPACE;
use api::typed::{Acme, CertificateSpec, ClusterIssuer, Issuer, Map, Read};
use api::{Kind, Object};
use control::features;
use raft_store::View;
use serde_json::{Value, json};

use super::certificate::{DesiredCertificate, IssuerSettings};
use super::issuer::DesiredIssuer;
use super::requests::{NOTHING_REQUESTED, Request, SecretName, self_check_setting};
use super::signed::{self, Authority};

pub const ISSUERS: [&Kind; 2] = [Issuer::KIND, ClusterIssuer::KIND];
const MAX_CHAIN_LENGTH: usize = 8;

/// The UID of the owner, and the name of the Secret.
pub type TaskKey = (String, String);

#[derive(Default)]
pub struct Tasks {
    pub acme: BTreeMap<TaskKey, DesiredCertificate>,
    /// These also report the requests that are refused, and the status of self-signed and CA issuers.
    pub signing: BTreeMap<TaskKey, signed::Desired>,
    /// By UID.
    pub acme_issuers: BTreeMap<String, DesiredIssuer>,
}

/// The issuers that skein is responsible for.
pub struct Issuers {
    /// By namespace and name. ClusterIssuers have an empty namespace.
    objects: BTreeMap<(String, String), Arc<Object>>,
    taken_over: Vec<&'static Kind>,
    serves_acme_certificates: bool,
    checks_acme_issuers: bool,
}

impl Issuers {
    pub fn read(view: &View) -> Issuers {
        let (taken_over, built_in): (Vec<&Kind>, Vec<&Kind>) =
            ISSUERS.into_iter().partition(|kind| is_taken_over(kind, view));
        let objects = built_in.into_iter().flat_map(|kind| list_shared(view, kind, None));

        Issuers {
            objects: objects
                .map(|issuer| ((issuer.namespace().into(), issuer.name().into()), issuer))
                .collect(),
            taken_over,
            serves_acme_certificates: view.version() >= features::DNS_CHALLENGES,
            checks_acme_issuers: view.version() >= features::ACME_ORDERS,
        }
    }

    fn of(&self, request: &Request) -> Result<&Object, String> {
        let kind = request.issuer.kind;
        let name = &request.issuer.name;
        if self.taken_over.contains(&kind) {
            return Err(format!("cert-manager has taken over {}: complete its installation", kind.plural));
        }

        let namespace = if kind.namespaced { request.owner.namespace.clone() } else { String::new() };
        match self.objects.get(&(namespace, name.clone())) {
            Some(issuer) => Ok(issuer),
            None => Err(format!("{} {name} not found", kind.kind)),
        }
    }

    /// An issuer whose CA is in this Secret.
    fn signing_with(&self, secret: &SecretName) -> Option<&Object> {
        let mut issuers = self.objects.values().map(|issuer| &**issuer);
        issuers.find(|issuer| matches!(authority_of(issuer), Some(Authority::Ca(name)) if name == *secret))
    }

    /// Whether asking an issuer for this name needs the permission to use it.
    fn is_reserved(&self, issuer: &Object, name: &str) -> bool {
        let cluster_issuers =
            self.objects.values().map(|other| &**other).filter(|other| is_cluster_wide(other));
        is_cluster_wide(issuer) && solvers::can_prove_by_dns(issuer, cluster_issuers, name)
    }
}

fn is_cluster_wide(issuer: &Object) -> bool {
    issuer.namespace().is_empty()
}

/// The only namespace in which an issuer's Secrets are looked up.
fn secret_namespace(issuer: &Object) -> &str {
    if is_cluster_wide(issuer) { SETTINGS_NAMESPACE } else { issuer.namespace() }
}

/// `None` for an ACME issuer.
fn authority_of(issuer: &Object) -> Option<Authority> {
    let spec = Issuer::of(issuer).spec();
    if spec.acme().exists() {
        None
    } else if spec.ca().exists() {
        Some(Authority::Ca((secret_namespace(issuer).into(), spec.ca().secret_name().into())))
    } else {
        Some(Authority::SelfSigned)
    }
}

/// The order in which requests get a Secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    SignedCertificate,
    SignedByAnnotation,
    AcmeByAnnotation,
    /// Earlier releases stored these without effect, so they take no Secret from an Ingress.
    AcmeCertificate,
    WithoutIssuer,
}

fn rank(request: &Request, issuers: &Issuers) -> Rank {
    let Ok(issuer) = issuers.of(request) else { return Rank::WithoutIssuer };
    match (authority_of(issuer), &request.certificate) {
        (Some(_), Some(_)) => Rank::SignedCertificate,
        (Some(_), None) => Rank::SignedByAnnotation,
        (None, None) => Rank::AcmeByAnnotation,
        (None, Some(_)) => Rank::AcmeCertificate,
    }
}

/// The request that has got each Secret, with the names of the requests that share it.
type Claims = BTreeMap<SecretName, (Rank, Request)>;

pub fn assign(mut requests: Vec<Request>, issuers: &Issuers) -> Tasks {
    requests.sort_by_cached_key(|request| rank(request, issuers));

    let mut tasks = Tasks::default();
    let mut claims = Claims::new();
    for request in requests {
        if let Err(why) = claim(&mut claims, &request, issuers) {
            tasks.signing.insert(task_key(&request), signing_task(&request, Err(why)));
        }
    }

    for (_, request) in claims.values() {
        if let Err(why) = check_authorities(request, &claims, issuers) {
            tasks.signing.insert(task_key(request), signing_task(request, Err(why)));
            continue;
        }

        match issuers.of(request).ok().and_then(authority_of) {
            Some(authority) => {
                tasks.signing.insert(task_key(request), signing_task(request, Ok(authority)));
            }
            None => {
                tasks.acme.insert(task_key(request), acme_task(request, issuers));
            }
        }
    }

    for issuer in issuers.objects.values() {
        let kind = if is_cluster_wide(issuer) { ClusterIssuer::KIND } else { Issuer::KIND };
        if let Some(authority) = authority_of(issuer) {
            let task = signed::Desired {
                owner: Subject::of(kind, issuer),
                generation: Some(issuer.generation()),
                spec: None,
                authority: Ok(authority),
            };
            tasks.signing.insert((issuer.uid().into(), String::new()), task);
        } else if issuers.checks_acme_issuers {
            let task = DesiredIssuer {
                issuer: Subject::of(kind, issuer),
                generation: issuer.generation(),
                acme: Issuer::of(issuer).spec().acme().json().clone(),
                namespace: secret_namespace(issuer).into(),
            };
            tasks.acme_issuers.insert(issuer.uid().into(), task);
        }
    }

    tasks
}

fn task_key(request: &Request) -> TaskKey {
    (request.owner.uid.clone(), request.secret.clone())
}

/// Gives the request its Secret, or adds its names to those of the Secret's holder.
fn claim(claims: &mut Claims, request: &Request, issuers: &Issuers) -> Result<(), String> {
    let rank = rank(request, issuers);
    match rank {
        Rank::SignedCertificate => {}
        Rank::SignedByAnnotation if request.names.is_empty() || request.secret.is_empty() => {
            return Err(NOTHING_REQUESTED.into());
        }
        Rank::SignedByAnnotation => {}
        Rank::AcmeCertificate => check_acme_certificate(request, issuers)?,
        Rank::WithoutIssuer if request.certificate.is_some() => return issuers.of(request).map(drop),
        Rank::AcmeByAnnotation | Rank::WithoutIssuer => {
            if !request.has_address || issuers.taken_over.contains(&request.issuer.kind) {
                return Ok(());
            }
        }
    }

    let Some((holder_rank, holder)) = claims.get_mut(&request.secret_name()) else {
        claims.insert(request.secret_name(), (rank, request.clone()));
        return Ok(());
    };

    let held_by = format!("it belongs to {} {}", holder.owner.kind, holder.owner.name);
    match (*holder_rank, rank) {
        _ if request.certificate.is_some() && holder.certificate.is_some() => Err(held_by),
        _ if request.certificate.is_some() => {
            Err(format!("{held_by}: remove that object's issuer annotation"))
        }
        (Rank::SignedByAnnotation, Rank::SignedByAnnotation)
        | (Rank::AcmeByAnnotation | Rank::WithoutIssuer, _) => {
            // Admission has checked the names only against the request's own issuer.
            if holder.issuer != request.issuer
                && let Ok(issuer) = issuers.of(holder)
                && request.names.iter().any(|name| issuers.is_reserved(issuer, name))
            {
                return Err(format!(
                    "{held_by}, which has another issuer: use the same one, or another Secret"
                ));
            }

            holder.names.extend_from_slice(&request.names);
            holder.retry += &request.retry;
            Ok(())
        }
        // The request uses a Secret that is maintained for another object.
        _ => Ok(()),
    }
}

fn check_acme_certificate(request: &Request, issuers: &Issuers) -> Result<(), String> {
    if !issuers.serves_acme_certificates {
        return Err(
            "an ACME issuer serves Certificates once all nodes are upgraded: see 'skein cluster status'"
                .into(),
        );
    }

    if let Some(certificate) = &request.certificate {
        api::certificates::check_for_acme(CertificateSpec::new(&certificate.spec))?;
    }

    issuer_settings(request, issuers).map(drop)
}

/// A request must not be its own CA, or overwrite an issuer's CA with an ordinary certificate.
fn check_authorities(request: &Request, claims: &Claims, issuers: &Issuers) -> Result<(), String> {
    if is_circular(request, claims, issuers) {
        return Err("its chain of CAs is circular: start it with a selfSigned issuer".into());
    }

    let spec = request.certificate.as_ref().map(|certificate| CertificateSpec::new(&certificate.spec));
    if spec.is_some_and(|spec| spec.is_ca()) {
        return Ok(());
    }

    match issuers.signing_with(&request.secret_name()) {
        Some(issuer) => Err(format!(
            "its Secret has the CA of the issuer {}, whose key would be lost: use another Secret, or a Certificate with 'isCA: true'",
            issuer.name()
        )),
        None => Ok(()),
    }
}

/// Whether the chain of signers above a request does not end.
fn is_circular(request: &Request, claims: &Claims, issuers: &Issuers) -> bool {
    let signer = |request: &&Request| match authority_of(issuers.of(request).ok()?)? {
        Authority::Ca(secret) => claims.get(&secret).map(|(_, holder)| holder),
        Authority::SelfSigned => None,
    };

    std::iter::successors(Some(request), signer).nth(MAX_CHAIN_LENGTH).is_some()
}

fn signing_task(request: &Request, authority: Result<Authority, String>) -> signed::Desired {
    // Secrets record a digest of this spec, so a change to it would replace their certificates.
    let spec = match &request.certificate {
        Some(certificate) => certificate.spec.clone(),
        None => json!({
            "secretName": request.secret,
            "issuerRef": {"kind": request.issuer.kind.kind, "name": request.issuer.name},
            "usages": ["signing", "server auth"],
            "dnsNames": request.names,
        }),
    };

    signed::Desired {
        owner: request.owner.clone(),
        generation: request.certificate.as_ref().map(|certificate| certificate.generation),
        spec: Some(spec),
        authority,
    }
}

fn acme_task(request: &Request, issuers: &Issuers) -> DesiredCertificate {
    DesiredCertificate {
        owner: request.owner.clone(),
        secret: request.secret.clone(),
        names: names_to_order(request),
        issuer: issuer_settings(request, issuers),
        retry: request.retry.clone(),
        certificate: request.certificate.clone(),
    }
}

/// Let's Encrypt refuses an order with a name that one of its wildcards covers.
fn names_to_order(request: &Request) -> BTreeSet<String> {
    let domains: BTreeSet<&str> = request.names.iter().filter_map(|name| name.strip_prefix("*.")).collect();
    let is_covered = |name: &str| {
        name.split_once('.').is_some_and(|(label, domain)| label != "*" && domains.contains(domain))
    };

    request.names.iter().filter(|name| !is_covered(name)).cloned().collect()
}

fn issuer_settings(request: &Request, issuers: &Issuers) -> Result<IssuerSettings, String> {
    let issuer = issuers.of(request)?;
    let acme = Issuer::of(issuer).spec().acme();

    Ok(IssuerSettings {
        acme: acme.json().clone(),
        namespace: secret_namespace(issuer).into(),
        has_self_check: request.self_check.clone()?.or(self_check_setting(issuer)?).unwrap_or(true),
        dns_solvers: dns_solvers(acme, request),
        // Admission rejects invalid resolvers wherever they have an effect.
        resolvers: solvers::resolvers(issuer).unwrap_or_default(),
    })
}

fn dns_solvers(acme: Acme<'_>, request: &Request) -> Result<BTreeMap<String, Value>, String> {
    let mut selected = BTreeMap::new();
    for name in &names_to_order(request) {
        if let Challenge::Dns(solver) = solvers::select(acme, name, Map::read(&request.labels))? {
            selected.insert(name.clone(), solver.json().clone());
        }
    }

    Ok(selected)
}
