//! The table of CertificateSigningRequests.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{AGE, NAME, age_cell, column, or_none};
use crate::duration::human;
use crate::kind::Column;
use crate::object::Object;
use crate::signing_requests::{APPROVED, DENIED, FAILED};
use crate::typed::CertificateSigningRequest;

pub const COLUMNS: &[Column] =
    &[NAME, AGE, column("SignerName"), column("Requestor"), column("RequestedDuration"), column("Condition")];

pub fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let request = CertificateSigningRequest::of(object);
    let spec = request.spec();

    let decision = [DENIED, APPROVED].into_iter().find(|name| request.has_condition(name));
    let mut states = vec![decision.unwrap_or("Pending")];
    if request.has_condition(FAILED) {
        states.push(FAILED);
    }
    if request.is_issued() {
        states.push("Issued");
    }

    vec![
        json!(object.name()),
        age_cell(object, now),
        or_none(spec.signer_name().into()),
        json!(spec.username()),
        or_none(spec.expiration_seconds().map(human).unwrap_or_default()),
        json!(states.join(",")),
    ]
}
