//! The conditions of a CertificateSigningRequest, and what a write to its subresources may change.

use crate::Object;
use crate::typed::{CertificateSigningRequest, CertificateSigningRequestCondition};

/// The only signer that skein implements.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

pub const APPROVED: &str = "Approved";
pub const DENIED: &str = "Denied";
pub const FAILED: &str = "Failed";
/// The conditions that only a write to `/approval` can set.
pub const DECISIONS: [&str; 2] = [APPROVED, DENIED];
/// The conditions that are always true, and are never removed.
pub const FINAL_CONDITIONS: [&str; 3] = [APPROVED, DENIED, FAILED];

impl<'a> CertificateSigningRequest<'a> {
    pub fn condition(self, name: &str) -> Option<CertificateSigningRequestCondition<'a>> {
        self.status().conditions().find(|condition| condition.type_() == name)
    }

    pub fn has_condition(self, name: &str) -> bool {
        self.condition(name).is_some()
    }

    pub fn is_issued(self) -> bool {
        !self.status().certificate().is_empty()
    }
}

/// Completes a write to `/approval`, which cannot change the certificate.
pub fn prepare_approval(old: &Object, new: &mut Object, now: &str) {
    let certificate = CertificateSigningRequest::of(old).status().certificate();
    CertificateSigningRequest::edit(new).status().certificate().set_or_omit(certificate);

    complete_conditions(old, new, now);
}

/// Completes a write to `/status`, which cannot change the approver's decision.
pub fn prepare_status(old: &Object, new: &mut Object, now: &str) {
    for mut condition in CertificateSigningRequest::edit(new).status().conditions().items() {
        let name = condition.view().type_().to_string();
        if DECISIONS.contains(&name.as_str())
            && let Some(decision) = CertificateSigningRequest::of(old).condition(&name)
        {
            condition.set(decision);
        }
    }

    complete_conditions(old, new, now);
}

/// Fills in the times that the client has omitted.
fn complete_conditions(old: &Object, new: &mut Object, now: &str) {
    let mut request = CertificateSigningRequest::edit(new);
    let mut status = request.status();
    status.conditions().omit_if_empty();
    status.certificate().omit_if_empty();

    for mut condition in status.conditions().items() {
        if !condition.view().last_update_time().exists() {
            condition.last_update_time().set(now);
        }

        if !condition.view().last_transition_time().exists() {
            let since = match CertificateSigningRequest::of(old).condition(condition.view().type_()) {
                Some(previous) if previous.status() == condition.view().status() => {
                    previous.last_transition_time().as_str()
                }
                _ => now,
            };
            condition.last_transition_time().set(since);
        }
    }

    if !status.view().exists() {
        status.set_json(serde_json::Map::new());
    }
}

/// Whether an update asks for another certificate than the stored request does.
pub(crate) fn asks_for_change(
    requested: CertificateSigningRequest<'_>,
    stored: CertificateSigningRequest<'_>,
) -> bool {
    let requested = requested.spec();
    let stored = stored.spec();

    requested.request() != stored.request()
        || requested.signer_name() != stored.signer_name()
        || requested.expiration_seconds() != stored.expiration_seconds()
        || !requested.usages().eq(stored.usages())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(status: Value) -> Object {
        Object(json!({"status": status}))
    }

    fn condition(name: &str, time: &str) -> Value {
        json!({"type": name, "status": "True", "lastUpdateTime": time, "lastTransitionTime": time})
    }

    #[test]
    fn approval_cannot_set_a_certificate() {
        let mut new =
            request(json!({"certificate": "YQ==", "conditions": [{"type": APPROVED, "status": "True"}]}));
        prepare_approval(&request(json!({})), &mut new, "now");

        assert_eq!(new, request(json!({"conditions": [condition(APPROVED, "now")]})));
    }

    #[test]
    fn status_write_keeps_the_decision_and_transition_times() {
        let old = request(json!({"conditions": [condition(APPROVED, "then"), condition("Seen", "then")]}));
        let mut new = request(json!({"conditions": [
            {"type": APPROVED, "status": "True", "reason": "Rewritten"},
            {"type": "Seen", "status": "True"},
        ]}));
        prepare_status(&old, &mut new, "now");

        let mut seen = condition("Seen", "then");
        seen["lastUpdateTime"] = json!("now");
        assert_eq!(new, request(json!({"conditions": [condition(APPROVED, "then"), seen]})));
    }
}
