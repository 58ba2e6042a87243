//! Reserves cluster-wide CA issuers for users who may `use` them. Unlike an ACME server, they sign any name.

use api::certificates::issuer_kind;
use api::errors::{ApiError, Reason};
use api::typed::{Certificate, ClusterIssuer, Ingress};
use api::{Object, keys};
use serde_json::Value;

use super::{WriteAttempt, may_use};
use crate::access::Caller;
use crate::objects::ingress::is_taken_over;
use crate::store::shared_object;

/// The ClusterIssuer that an object names, and what it asks of it.
fn issuer_request<'a>(write: WriteAttempt<'_>, object: &'a Object) -> Option<(&'a str, &'a Value)> {
    let (kind, name, requested_spec) = match write.kind.id() {
        Ingress::ID => {
            let (kind, name) = api::ingress::issuer(object)?;
            (kind, name, Ingress::of(object).spec().tls().json())
        }
        Certificate::ID => {
            let spec = Certificate::of(object).spec();
            (spec.issuer_ref().kind(), spec.issuer_ref().name(), spec.json())
        }
        _ => return None,
    };

    (issuer_kind(kind) == ClusterIssuer::KIND).then_some((name, requested_spec))
}

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let old = write.old.and_then(|old| issuer_request(write, old));
    let new = issuer_request(write, write.new);
    let Some((name, _)) = new.filter(|new| Some(new) != old.as_ref()) else { return Ok(()) };

    let issuer =
        write.view.get(keys::object(ClusterIssuer::KIND, "", name).as_bytes()).and_then(shared_object);
    // One that does not exist yet may turn out to be a CA.
    let state = match issuer {
        Some(issuer) if !ClusterIssuer::of(&issuer).spec().ca().exists() => return Ok(()),
        Some(_) => "is a CA",
        None => "does not exist",
    };

    if is_taken_over(ClusterIssuer::KIND, write.view) || may_use(caller, ClusterIssuer::KIND, name) {
        return Ok(());
    }

    Err(write.denied_for(
        Reason::MissingPermission,
        format!(
            "User {:?} cannot use ClusterIssuer {name:?}, which {state}: that needs the verb \"use\" on \
         clusterissuers.cert-manager.io, granted by a ClusterRoleBinding",
            caller.user.name
        ),
    ))
}
