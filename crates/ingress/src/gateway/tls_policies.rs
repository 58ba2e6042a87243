//! Plans BackendTLSPolicies, and chooses the one for a backend. An invalid policy fails its backend's requests.

use std::sync::Arc;

use api::Object;
use api::gateway::{CURRENT_BEHAVIOR, Identity, PolicyTarget, Reference, TlsPolicy};
use api::typed::{ConfigMap, Service};
use http_client::Trust;
use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde::Deserialize;

use super::{Inputs, Problem, Reason};
use crate::backend_tls::{AltName, BackendTls, Verification};

const CA_KEY: &str = "ca.crt";

pub struct PolicyPlan {
    pub identity: Identity,
    targets: Vec<PolicyTarget>,
    is_in_effect: bool,
    /// The first reference to a CA that is invalid.
    pub(super) unresolved: Option<Problem>,
    /// The error says why it is not accepted.
    tls: Result<BackendTls, Problem>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Validation {
    hostname: String,
    ca_certificate_refs: Vec<Reference>,
    #[serde(rename = "wellKnownCACertificates")]
    well_known: String,
    subject_alt_names: Vec<AltName>,
}

pub fn plan_policy(spec: &TlsPolicy, inputs: &mut dyn Inputs) -> PolicyPlan {
    let validation = parse(spec);

    let mut authorities = Vec::new();
    let mut unresolved = None;
    for reference in validation.iter().flat_map(|validation| &validation.ca_certificate_refs) {
        match load_authorities(&spec.identity.namespace, reference, inputs) {
            Ok(certificates) => authorities.extend(certificates),
            Err(problem) => unresolved = unresolved.or(Some(problem)),
        }
    }

    let tls = match &unresolved {
        Some(problem) if authorities.is_empty() => {
            Err(Reason::NoValidCACertificate.because(&problem.message))
        }
        _ => validation.and_then(|validation| backend_tls(validation, authorities)),
    };

    PolicyPlan {
        identity: spec.identity.clone(),
        targets: spec.target_refs.clone(),
        is_in_effect: spec.has_current_behavior,
        unresolved,
        tls,
    }
}

fn parse(spec: &TlsPolicy) -> Result<Validation, Problem> {
    if spec.options.as_object().is_some_and(|options| !options.is_empty()) {
        return Err(Reason::Invalid.because("spec.options is not supported: remove it"));
    }

    Validation::deserialize(&spec.validation)
        .map_err(|error| Reason::Invalid.because(format!("spec.validation: {error}")))
}

fn load_authorities(
    namespace: &str,
    reference: &Reference,
    inputs: &mut dyn Inputs,
) -> Result<Vec<CertificateDer<'static>>, Problem> {
    let name = &reference.name;
    if !reference.is_of_kind(ConfigMap::KIND) {
        let kind = reference.kind.as_deref().unwrap_or("");
        return Err(Reason::InvalidKind.because(format!("{kind} {name} cannot hold the CA: use a ConfigMap")));
    }

    let invalid = |why: String| Reason::InvalidCACertificateRef.because(format!("ConfigMap {name} {why}"));
    let object = inputs
        .object(ConfigMap::KIND, namespace, name)
        .ok_or_else(|| invalid(format!("not found in namespace {namespace}")))?;
    let pem = ConfigMap::of(&object).data().get(CA_KEY).unwrap_or("");

    let is_usable =
        |certificate: &CertificateDer<'static>| RootCertStore::empty().add(certificate.clone()).is_ok();
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.iter().any(is_usable) => Ok(certificates),
        _ => Err(invalid(format!("must have PEM certificates in the key {CA_KEY}"))),
    }
}

fn backend_tls(
    validation: Validation,
    authorities: Vec<CertificateDer<'static>>,
) -> Result<BackendTls, Problem> {
    let trust = match (validation.well_known.as_str(), authorities.is_empty()) {
        ("", false) => Some(Trust::only(authorities)),
        ("System", true) => None,
        _ => {
            return Err(
                Reason::Invalid.because("Set either caCertificateRefs or 'wellKnownCACertificates: System'")
            );
        }
    };

    let server_name = ServerName::try_from(validation.hostname.clone())
        .map_err(|_| Reason::Invalid.because("validation.hostname must be a DNS name"))?;

    let mut names = validation.subject_alt_names;
    if names.is_empty() {
        names.push(AltName::Hostname { hostname: validation.hostname });
    }

    Ok(BackendTls(Arc::new(Verification { server_name, trust, names })))
}

impl PolicyPlan {
    /// The port names of its targets in this Service. `None` stands for all ports.
    fn sections<'a>(&'a self, service: &'a Object) -> impl Iterator<Item = Option<&'a str>> {
        let targets = self.targets.iter().filter(|target| {
            target.reference.is_of_kind(Service::KIND) && target.reference.name == service.name()
        });
        targets.map(|target| target.section_name.as_deref())
    }
}

/// What a route has found out about a policy of one of its Services.
pub(super) struct Verdict {
    pub policy: Arc<PolicyPlan>,
    pub rejection: Option<Problem>,
}

/// The policies that target one Service, the oldest first.
pub(super) struct ServicePolicies<'a> {
    service: &'a Object,
    policies: Vec<Arc<PolicyPlan>>,
}

impl<'a> ServicePolicies<'a> {
    pub fn new(service: &'a Object, mut policies: Vec<Arc<PolicyPlan>>) -> ServicePolicies<'a> {
        policies.retain(|policy| policy.sections(service).next().is_some());
        policies.sort_by_cached_key(|policy| (policy.identity.created.clone(), policy.identity.name.clone()));

        ServicePolicies { service, policies }
    }

    fn winner(&self, section: Option<&str>) -> Option<&Arc<PolicyPlan>> {
        self.policies
            .iter()
            .find(|policy| policy.is_in_effect && policy.sections(self.service).any(|other| other == section))
    }

    /// A policy for the port takes precedence over one for the whole Service.
    pub fn tls_for(&self, port_name: &str) -> Result<Option<BackendTls>, Problem> {
        let Some(policy) = self.winner(Some(port_name)).or_else(|| self.winner(None)) else {
            return Ok(None);
        };

        match (&policy.tls, &policy.unresolved) {
            (Ok(tls), None) => Ok(Some(tls.clone())),
            (Err(problem), _) | (_, Some(problem)) => Err(Reason::InvalidBackendTLSPolicy.because(format!(
                "Service {}/{} gets no requests, because BackendTLSPolicy {} is invalid. {}",
                self.service.namespace(),
                self.service.name(),
                policy.identity,
                problem.message
            ))),
        }
    }

    pub fn verdicts(&self) -> Vec<Verdict> {
        self.policies
            .iter()
            .map(|policy| Verdict { policy: policy.clone(), rejection: self.rejection(policy) })
            .collect()
    }

    fn rejection(&self, policy: &Arc<PolicyPlan>) -> Option<Problem> {
        if !policy.is_in_effect {
            return Some(Reason::Pending.because(format!(
                "It dates from a release that ignored it: to apply it, annotate it with {CURRENT_BEHAVIOR}=true"
            )));
        }

        for section in policy.sections(self.service) {
            if let Some(name) = section
                && Service::of(self.service).spec().ports().all(|port| port.name() != name)
            {
                let message = format!(
                    "Service {} has no port named {name}: correct the sectionName",
                    self.service.name()
                );
                return Some(Reason::TargetNotFound.because(message));
            }

            if let Some(winner) = self.winner(section).filter(|winner| !Arc::ptr_eq(winner, policy)) {
                let message = format!(
                    "The older policy {} has the same target: delete one of them",
                    winner.identity.name
                );
                return Some(Reason::Conflicted.because(message));
            }
        }

        policy.tls.as_ref().err().cloned()
    }
}
