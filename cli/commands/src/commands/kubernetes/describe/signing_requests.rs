//! Describes a CertificateSigningRequest: above all the identity that approving it would grant.

use api::typed::CertificateSigningRequest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use portable::certificates::Request;
use serde_json::Value;

use super::page::Page;
use crate::output;

pub fn signing_request(object: &Value) -> Page {
    let request = CertificateSigningRequest::new(object);
    let spec = request.spec();

    let mut page = Page::default();
    page.field(0, "Name", request.metadata().name());
    page.pairs(0, "Labels", request.metadata().labels().json());
    page.field(0, "Requesting User", output::one_line(spec.username()));
    page.field(0, "Signer", spec.signer_name());
    page.list(0, "Usages", spec.usages().map(String::from).collect());
    if let Some(seconds) = spec.expiration_seconds() {
        page.field(0, "Requested Duration", format!("{seconds}s"));
    }

    let pem = STANDARD.decode(spec.request()).unwrap_or_default();
    match Request::parse(&pem) {
        Ok(content) => {
            let escaped = |names: &[String]| names.iter().map(|name| output::one_line(name)).collect();
            page.heading(0, "Subject");
            page.list(1, "User (CN)", escaped(&content.common_names));
            page.list(1, "Groups (O)", escaped(&content.organizations));
        }
        Err(error) => page.field(0, "Subject", format!("<the request {error}>")),
    }

    let mut conditions = Vec::new();
    for condition in request.status().conditions() {
        let cells = [condition.type_(), condition.reason(), condition.message()];
        conditions.push(cells.map(output::one_line).to_vec());
    }
    page.table(0, "Conditions", &["Type", "Reason", "Message"], &conditions);
    page.field(0, "Certificate", if request.is_issued() { "issued" } else { "<none>" });

    page
}
