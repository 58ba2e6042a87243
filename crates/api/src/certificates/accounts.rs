//! Validates the settings of an ACME issuer's account.

use serde_json::json;

use super::solvers::check_reference;
use crate::errors::Cause;
use crate::object::Object;
use crate::typed::{Acme, Issuer};

/// Pointers below `spec.acme`.
const GATED_FIELDS: [&str; 5] = [
    "/externalAccountBinding",
    "/privateKeySecretRef/key",
    "/disableAccountKeyGeneration",
    "/skipTLSVerify",
    "/enableDurationFeature",
];
const MAX_KEY_BYTES: usize = 253;

/// A field of the issuer that releases before 0.4.0 do not know.
pub fn gated_field(issuer: &Object) -> Option<String> {
    let acme = Issuer::of(issuer).spec().acme().json();
    let pointer = GATED_FIELDS.into_iter().find(|pointer| acme.pointer(pointer).is_some())?;

    Some(format!("spec.acme{}", pointer.replace('/', ".")))
}

pub(super) fn check(acme: Acme<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    if acme.skip_tlsverify() {
        let why = "skein always verifies the server: set caBundle to its CA or its own certificate instead";
        causes.push(Cause::forbidden("spec.acme.skipTLSVerify", why));
    }

    let key = acme.private_key_secret_ref().key();
    if key.len() > MAX_KEY_BYTES
        || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    {
        let why = "must be the name of a key in a Secret, such as tls.key";
        causes.push(Cause::invalid("spec.acme.privateKeySecretRef.key", &json!(key), why));
    }

    let binding = acme.external_account_binding();
    if binding.exists() {
        let at = "spec.acme.externalAccountBinding";
        if binding.key_id().is_empty() {
            causes.push(Cause::required(&format!("{at}.keyID"), "the key's ID, which the CA provides"));
        }
        causes.extend(check_reference(&format!("{at}.keySecretRef"), binding.key_secret_ref()));
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_settings_are_checked_and_gated() {
        let reference = json!({"name": "eab", "key": "secret"});

        for (acme, expected) in [
            (json!({"skipTLSVerify": false}), ""),
            (json!({"skipTLSVerify": true}), "skipTLSVerify"),
            (json!({"privateKeySecretRef": {"key": "a/b"}}), "privateKeySecretRef.key"),
            (json!({"externalAccountBinding": {"keyID": "1", "keySecretRef": reference}}), ""),
            (json!({"externalAccountBinding": {"keySecretRef": reference}}), "externalAccountBinding.keyID"),
            (json!({"externalAccountBinding": {"keyID": "1"}}), "externalAccountBinding.keySecretRef"),
        ] {
            let fields: String = check(Acme::new(&acme)).into_iter().map(|cause| cause.field).collect();
            assert_eq!(fields.trim_start_matches("spec.acme."), expected);
            assert!(gated_field(&Object(json!({"spec": {"acme": acme}}))).is_some());
        }

        assert_eq!(gated_field(&Object(json!({"spec": {"acme": {"profile": "a"}}}))), None);
    }
}
