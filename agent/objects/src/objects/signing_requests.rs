//! The API rules of CertificateSigningRequests: the server names the requester, and nobody changes the request.

use agent_cluster::clock;
use api::typed::CertificateSigningRequest;
use api::{Object, duration, signing_requests};
use serde_json::json;

use super::Part;
use crate::access::User;

pub fn record_requester(request: &mut Object, user: &User) {
    let mut request = CertificateSigningRequest::edit(request);
    let mut spec = request.spec();
    spec.username().set_or_omit(&user.name);
    spec.uid().set_or_omit(&user.uid);

    spec.groups().set_json(json!(user.groups));
    spec.groups().omit_if_empty();
    spec.extra().set_json(json!(user.extra));
    spec.extra().omit_if_empty();
}

pub fn keep_spec(old: &Object, new: &mut Object) {
    CertificateSigningRequest::edit(new).spec().set(CertificateSigningRequest::of(old).spec());
}

pub fn prepare_status(old: &Object, new: &mut Object, part: Part) {
    let now = duration::rfc3339(clock::agreed());
    if part == Part::Approval {
        signing_requests::prepare_approval(old, new, &now);
    } else {
        signing_requests::prepare_status(old, new, &now);
    }
}
