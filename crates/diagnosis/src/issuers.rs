//! Examines an Issuer or a ClusterIssuer by its condition, and finds the certificates that fail to come from it.

use api::certificates::issuer_kind;
use api::gateway::Resource;
use api::skein_v1::Health;
use api::typed::{self, ConditionStatus, Ingress, Issuer, Namespace};
use api::{Kind, Object};

use crate::finding::{Cause, Finding};
use crate::reader::{Reader, condition};
use crate::{certificates, evidence};

const MAX_LISTED_USERS: usize = 10;
/// How long the first check of an ACME issuer may take. A cluster of an older version makes none.
const FIRST_CHECK_SECONDS: i64 = 300;

/// Also true for cert-manager's definitions of these kinds.
pub fn is_issuer(kind: &Kind) -> bool {
    let builtin = issuer_kind(kind.kind);
    kind.group == builtin.group && kind.plural == builtin.plural
}

pub fn examine(reader: &Reader<'_>, kind: &Kind, issuer: &Object) -> Finding {
    let finding = evidence::examine(reader, kind, issuer);
    if reader.is_taken_over(kind) {
        return finding;
    }

    let spec = Issuer::of(issuer).spec();
    let role = if spec.acme().exists() {
        format!("orders from {}", spec.acme().server())
    } else if spec.ca().exists() {
        format!("signs with Secret {}", spec.ca().secret_name())
    } else {
        "signs each certificate with its own key".into()
    };

    let is_new = reader.is_within(FIRST_CHECK_SECONDS, issuer.meta().creation_timestamp().timestamp());
    let is_unchecked = finding.causes.iter().any(|cause| cause.health() == Health::Unknown);

    match condition(issuer, "Ready", ConditionStatus::False) {
        Some(entry) => {
            let message = format!("It cannot issue certificates: {}", entry.message());
            let remedy = "Correct the issuer or its Secrets, and skein checks it again. If nothing needs it, delete it";
            Finding::new(role, [Cause::failing("IssuerNotReady", &message).remedy(remedy)])
        }
        None if spec.acme().exists() && is_new && is_unchecked => Finding::new(
            role,
            [Cause::progressing("IssuerPending", "It is waiting for the first response of its CA")],
        ),
        None => Finding::new(role, finding.causes),
    }
}

/// The failures of the objects that name an issuer, among those that the caller may list.
pub fn user_failures(reader: &Reader<'_>, kind: &Kind, issuer: &Object) -> Vec<Cause> {
    let namespaces: Vec<String> = match reader.index(Namespace::KIND, "") {
        _ if kind.namespaced => vec![issuer.namespace().into()],
        Some(index) => index.all().map(|summary| summary.name.clone()).collect(),
        None => Vec::new(),
    };

    let mut failures = Vec::new();
    for namespace in &namespaces {
        for user_kind in [typed::Certificate::KIND, Ingress::KIND, Resource::Gateway.kind()] {
            let Some(objects) = reader.list(user_kind, namespace) else { continue };
            let users = objects
                .iter()
                .filter(|object| issuer_of(user_kind, object) == Some((kind.kind, issuer.name())));
            failures.extend(users.filter_map(|user| failure_of(reader, user_kind, user)));
        }
    }

    failures.truncate(MAX_LISTED_USERS);
    failures
}

/// The issuer's kind and name.
fn issuer_of<'a>(kind: &Kind, object: &'a Object) -> Option<(&'static str, &'a str)> {
    if kind != typed::Certificate::KIND {
        return api::ingress::issuer(object);
    }

    let reference = typed::Certificate::of(object).spec().issuer_ref();
    Some((issuer_kind(reference.kind()).kind, reference.name()))
}

fn failure_of(reader: &Reader<'_>, kind: &Kind, user: &Object) -> Option<Cause> {
    let cause = if kind == typed::Certificate::KIND {
        certificates::examine(reader, kind, user)
            .causes
            .into_iter()
            .find(|cause| cause.health().is_fault())?
    } else {
        let secrets: Vec<String> = if kind == Ingress::KIND {
            Ingress::of(user).spec().tls().map(|tls| tls.secret_name().into()).collect()
        } else {
            let gateway = api::gateway::Gateway::of(user)?;
            gateway.issued_secrets().into_iter().map(|(secret, _)| secret.into()).collect()
        };

        secrets.iter().find_map(|secret| certificates::order_cause(reader, user, secret))?
    };

    let message = format!("{} {}/{}: {}", kind.kind, user.namespace(), user.name(), cause.message());
    Some(Cause::degraded(cause.reason(), &message))
}
