//! Collects the requests for certificates. No other part of the issuers knows which objects make them.

use agent_cluster::events::Subject;
use agent_cluster::store::{get, list_shared};
use agent_objects::objects::ingress::is_taken_over;
use api::certificates::issuer_kind;
use api::gateway::{Class, Gateway, Resource};
use api::ingress::{ACME_RETRY, ACME_SELF_CHECK, loans};
use api::typed::{Certificate, Ingress};
use api::{Kind, Object};
use control::features;
use raft_store::View;
use serde_json::Value;

/// The error for an empty request.
pub const NOTHING_REQUESTED: &str = "spec.tls must specify hosts and a secretName, or, in a Gateway, an HTTPS listener \
    must have a hostname and a Secret in its own namespace";

/// The namespace and name of a Secret.
pub type SecretName = (String, String);

#[derive(Clone, PartialEq)]
pub struct IssuerName {
    pub kind: &'static Kind,
    pub name: String,
}

impl IssuerName {
    /// The issuer in an object's cert-manager annotations.
    fn from_annotations(object: &Object) -> Option<IssuerName> {
        let (kind, name) = api::ingress::issuer(object)?;
        Some(IssuerName { kind: issuer_kind(kind), name: name.into() })
    }
}

/// What a Certificate adds to a request. It also has a status, and never shares its Secret.
#[derive(Clone, PartialEq)]
pub struct CertificateDetails {
    pub spec: Value,
    pub generation: i64,
}

/// One object's request for one Secret in its namespace.
#[derive(Clone, PartialEq)]
pub struct Request {
    /// The object that gets the events.
    pub owner: Subject,
    pub secret: String,
    pub names: Vec<String>,
    pub issuer: IssuerName,
    /// The owner's labels, which select solvers.
    pub labels: Value,
    /// The value of [`ACME_RETRY`].
    pub retry: String,
    /// The value of [`ACME_SELF_CHECK`].
    pub self_check: Result<Option<bool>, String>,
    /// An ACME order waits until the owner has an address.
    pub has_address: bool,
    pub certificate: Option<CertificateDetails>,
}

impl Request {
    fn new(owner: Subject, object: &Object, issuer: IssuerName, secret: &str, names: Vec<String>) -> Request {
        Request {
            owner,
            secret: secret.into(),
            names,
            issuer,
            labels: object.meta().labels().json().clone(),
            retry: object.annotation(ACME_RETRY).unwrap_or("").into(),
            self_check: self_check_setting(object),
            has_address: true,
            certificate: None,
        }
    }

    pub fn secret_name(&self) -> SecretName {
        (self.owner.namespace.clone(), self.secret.clone())
    }
}

pub fn self_check_setting(object: &Object) -> Result<Option<bool>, String> {
    api::ingress::flag(object, ACME_SELF_CHECK)
        .map_err(|cause| format!("{} of {}: {}", cause.field, object.name(), cause.message))
}

/// Within each source, the oldest comes first. `ingresses` are the served ones, in that order.
pub fn collect(ingresses: &[&Object], view: &View) -> Vec<Request> {
    let mut certificates = if is_taken_over(Certificate::KIND, view) {
        Vec::new()
    } else {
        list_shared(view, Certificate::KIND, None)
    };
    certificates.sort_by_key(|certificate| certificate.meta().creation_timestamp().timestamp());

    let mut requests: Vec<Request> = certificates.iter().map(|object| of_certificate(object)).collect();
    requests.extend(ingresses.iter().flat_map(|object| of_ingress(object)));

    if view.version() >= features::GATEWAY_API {
        let mut gateways = list_shared(view, Resource::Gateway.kind(), None);
        gateways.sort_by_key(|gateway| gateway.meta().creation_timestamp().timestamp());
        requests.extend(gateways.iter().filter_map(|object| of_gateway(object, view)).flatten());
    }

    requests
}

/// `None` for a Gateway without an issuer, or of another controller.
fn of_gateway(object: &Object, view: &View) -> Option<Vec<Request>> {
    let issuer = IssuerName::from_annotations(object)?;
    let gateway = Gateway::of(object)?;
    Class::ours(&get(view, Resource::Class.kind(), "", &gateway.gateway_class_name)?)?;

    let request = |secret: &str, names: Vec<String>| Request {
        has_address: api::gateway::has_address(object),
        ..Request::new(Subject::of(Resource::Gateway.kind(), object), object, issuer.clone(), secret, names)
    };

    // An empty request makes a task report what is missing.
    let secrets = gateway.issued_secrets();
    if secrets.is_empty() {
        return Some(vec![request("", Vec::new())]);
    }

    Some(
        secrets
            .into_iter()
            .map(|(secret, hostname)| request(secret, vec![hostname.as_str().into()]))
            .collect(),
    )
}

pub fn of_certificate(object: &Object) -> Request {
    let spec = Certificate::of(object).spec();
    let owner = Subject::of(Certificate::KIND, object);
    let issuer =
        IssuerName { kind: issuer_kind(spec.issuer_ref().kind()), name: spec.issuer_ref().name().into() };

    Request {
        certificate: Some(CertificateDetails { spec: spec.json().clone(), generation: object.generation() }),
        ..Request::new(owner, object, issuer, spec.secret_name(), api::certificates::host_names(spec))
    }
}

pub fn of_ingress(object: &Object) -> Vec<Request> {
    let Some(issuer) = IssuerName::from_annotations(object) else { return Vec::new() };
    let ingress = Ingress::of(object);
    let request = |secret: &str, names: Vec<String>| Request {
        has_address: !ingress.status().load_balancer().ingress().is_empty(),
        ..Request::new(Subject::of(Ingress::KIND, object), object, issuer.clone(), secret, names)
    };

    // An empty request makes a task report what is missing.
    if ingress.spec().tls().is_empty() {
        return vec![request("", Vec::new())];
    }

    let borrowed = loans::borrowed_hosts(object);
    let mut requests = Vec::new();
    for tls in ingress.spec().tls() {
        let names: Vec<String> =
            tls.hosts().filter(|host| !borrowed.contains(host)).map(String::from).collect();
        if !names.is_empty() || tls.hosts().is_empty() {
            requests.push(request(tls.secret_name(), names));
        }
    }

    requests
}
