//! Checks the content of a CertificateSigningRequest, and who approves or signs it.

use agent_cluster::identity::pki::requests;
use api::errors::{ApiError, Cause};
use api::signing_requests::{CLIENT_SIGNER, DECISIONS, DENIED};
use api::typed::CertificateSigningRequest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::WriteAttempt;
use crate::access::signing_requests::{self, MAX_LIFETIME_S};
use crate::access::{Attributes, Caller};
use crate::objects::Part;

/// The signers of Kubernetes' own domain have no controller that a user would run.
const KUBERNETES_SIGNERS: &str = "kubernetes.io/";

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    if write.kind != CertificateSigningRequest::KIND || write.kind.is_custom() {
        return Ok(());
    }

    let new = CertificateSigningRequest::of(write.new);
    match (write.old.map(CertificateSigningRequest::of), write.part) {
        (None, _) => {
            if let Err(error) = signing_requests::read(new.spec()) {
                return Err(invalid(
                    write,
                    Cause::invalid("spec.request", &json!("<request>"), &error.to_string()),
                ));
            }
            warn(caller, new);
        }
        (Some(_), Part::Approval) => {
            require(caller, write, "approve")?;
            warn(caller, new);
        }
        (Some(old), Part::Status) if old.status().json() != new.status().json() => {
            if let Some(cause) = status_problem(old, new) {
                return Err(invalid(write, cause));
            }
            require(caller, write, "sign")?;
        }
        _ => {}
    }

    Ok(())
}

fn status_problem(old: CertificateSigningRequest<'_>, new: CertificateSigningRequest<'_>) -> Option<Cause> {
    if let Some(name) = DECISIONS.into_iter().find(|name| new.has_condition(name) && !old.has_condition(name))
    {
        let why = format!("only a write to the subresource approval can add the condition {name}");
        return Some(Cause::forbidden("status.conditions", &why));
    }

    let pem = STANDARD.decode(new.status().certificate()).unwrap_or_default();
    if new.is_issued() && !requests::is_certificate_chain(&pem) {
        let why = "must be one or more PEM blocks of the type CERTIFICATE";
        return Some(Cause::invalid("status.certificate", &json!("<certificate>"), why));
    }

    None
}

/// Requires a verb on the request's signer, or on all signers of its domain.
fn require(caller: &Caller, write: WriteAttempt<'_>, verb: &str) -> Result<(), ApiError> {
    let signer = CertificateSigningRequest::of(write.new).spec().signer_name();
    let (domain, _) = signer.split_once('/').unwrap_or((signer, ""));
    let wildcard = format!("{domain}/*");

    let permission = Attributes::resource(verb, write.kind.group, "signers");
    if caller.may(&permission.named("", signer)) || caller.may(&permission.named("", &wildcard)) {
        return Ok(());
    }

    Err(write.denied(format!(
        "user {:?} needs the verb {verb} on the resource signers.{} named {signer} or {wildcard}",
        caller.user.name, write.kind.group
    )))
}

/// Tells the requester and the approver if the request will not get what it asks for.
fn warn(caller: &Caller, request: CertificateSigningRequest<'_>) {
    let Some(warning) = warning(request) else { return };

    let mut notes = caller.notes();
    if !notes.warnings.contains(&warning) {
        notes.warnings.push(warning);
    }
}

fn warning(request: CertificateSigningRequest<'_>) -> Option<String> {
    let spec = request.spec();
    if request.has_condition(DENIED) {
        return None;
    }

    match spec.signer_name() {
        CLIENT_SIGNER => match signing_requests::review(spec) {
            Err(refusal) => Some(format!("skein will not sign this request: {refusal}")),
            Ok(_) if spec.expiration_seconds() > Some(MAX_LIFETIME_S) => {
                Some(format!("spec.expirationSeconds is limited to {MAX_LIFETIME_S}, which is 365 days"))
            }
            Ok(_) => None,
        },
        signer if signer.starts_with(KUBERNETES_SIGNERS) => {
            Some(format!("skein does not sign for {signer}, only for {CLIENT_SIGNER}"))
        }
        _ if signing_requests::read(spec).is_ok_and(|content| content.key.is_none()) => Some(
            "skein does not support the algorithm of spec.request, and has not verified its signature".into(),
        ),
        _ => None,
    }
}

fn invalid(write: WriteAttempt<'_>, cause: Cause) -> ApiError {
    ApiError::Invalid {
        kind: write.kind.kind.into(),
        group: write.kind.group.into(),
        name: write.new.name().into(),
        causes: vec![cause],
    }
}
