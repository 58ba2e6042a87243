//! Validates ConfigMaps and Secrets: key names, sizes, the keys that each Secret type requires, and
//! immutability.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::values::check_immutable;
use crate::errors::Cause;
use crate::object::Object;
use crate::typed::{ConfigMap, Map, Secret};

/// The size limit of one object, as in Kubernetes.
const MAX_BYTES: usize = 1 << 20;

/// Keys are used as file names.
fn check_keys<'a>(field: &str, data: Map<'a, &'a str>) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (key, _) in data.iter() {
        let is_plain = key.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
        if !is_plain || key.is_empty() || key.len() > 253 || key == "." || key.starts_with("..") {
            let why = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
            causes.push(Cause::invalid(&format!("{field}[{key}]"), &json!(key), why));
        }
    }

    causes
}

fn too_long(field: &str) -> Cause {
    let message = format!("Too long: may not be more than {MAX_BYTES} bytes");
    Cause { reason: "FieldValueTooLong", message, field: field.into() }
}

pub fn config_map(object: &Object) -> Vec<Cause> {
    let map = ConfigMap::of(object);
    let mut causes = check_keys("data", map.data());
    causes.extend(check_keys("binaryData", map.binary_data()));

    let text_length: usize = map.data().iter().map(|(_, text)| text.len()).sum();
    let base64_length: usize = map.binary_data().iter().map(|(_, text)| text.len()).sum();
    // Four characters of base64 encode three bytes.
    if text_length + base64_length / 4 * 3 > MAX_BYTES {
        causes.push(too_long(""));
    }

    causes
}

/// The causes for an update of an object that has `immutable` set, given whether each field has changed.
fn forbid_changes(fields: &[(&str, bool)]) -> Vec<Cause> {
    let changed = fields.iter().filter(|(_, has_changed)| *has_changed);
    changed.map(|(field, _)| Cause::forbidden(field, "field is immutable when `immutable` is set")).collect()
}

pub fn config_map_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = ConfigMap::of(old);
    let new = ConfigMap::of(new);
    if old.immutable() != Some(true) {
        return Vec::new();
    }

    forbid_changes(&[
        ("data", old.data().json() != new.data().json()),
        ("binaryData", old.binary_data().json() != new.binary_data().json()),
        ("immutable", old.immutable() != new.immutable()),
    ])
}

/// The keys that each Secret type requires: at least one from each group.
const REQUIRED_KEYS: [(&str, &[&[&str]]); 6] = [
    ("kubernetes.io/dockerconfigjson", &[&[".dockerconfigjson"]]),
    ("kubernetes.io/dockercfg", &[&[".dockercfg"]]),
    ("kubernetes.io/basic-auth", &[&["username", "password"]]),
    ("kubernetes.io/ssh-auth", &[&["ssh-privatekey"]]),
    ("kubernetes.io/tls", &[&["tls.crt"], &["tls.key"]]),
    ("bootstrap.kubernetes.io/token", &[&["token-id"], &["token-secret"]]),
];

pub fn secret(object: &Object) -> Vec<Cause> {
    let kind = Secret::of(object).type_();
    let data = Secret::of(object).data();
    let mut causes = check_keys("data", data);

    let key_groups =
        REQUIRED_KEYS.iter().find(|(name, _)| *name == kind).map_or(&[][..], |(_, groups)| groups);
    for group in key_groups.iter().filter(|group| group.iter().all(|key| data.get(key).is_none())) {
        causes.push(Cause::required(&format!("data[{}]", group[0]), ""));
    }

    for (key, is_json) in
        [(".dockerconfigjson", kind.ends_with("json")), (".dockercfg", kind.ends_with("cfg"))]
    {
        if is_json
            && let Some(Ok(bytes)) = data.get(key).map(|text| STANDARD.decode(text))
            && serde_json::from_slice::<Value>(&bytes).is_err()
        {
            causes.push(Cause::invalid(
                &format!("data[{key}]"),
                &json!("<secret contents redacted>"),
                "must be valid JSON",
            ));
        }
    }

    let account = object.annotation("kubernetes.io/service-account.name");
    if kind == "kubernetes.io/service-account-token" && account.is_none_or(str::is_empty) {
        causes.push(Cause::required("metadata.annotations[kubernetes.io/service-account.name]", ""));
    }

    if data.iter().map(|(_, text)| text.len() / 4 * 3).sum::<usize>() > MAX_BYTES {
        causes.push(too_long("data"));
    }

    causes
}

pub fn secret_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = Secret::of(old);
    let new = Secret::of(new);
    let mut causes = Vec::new();

    if old.immutable() == Some(true) {
        causes = forbid_changes(&[
            ("data", old.data().json() != new.data().json()),
            ("immutable", old.immutable() != new.immutable()),
        ]);
    }
    if old.type_() != new.type_() {
        causes.extend(check_immutable("type", old.type_json(), new.type_json()));
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_secret_type_requires_its_keys() {
        let fields = |kind: &str, data: Value| {
            let causes = secret(&Object(json!({"type": kind, "data": data}))).into_iter();
            causes.map(|cause| cause.field).collect::<Vec<String>>()
        };
        assert_eq!(fields("Opaque", json!({})), Vec::<String>::new());
        assert_eq!(fields("kubernetes.io/tls", json!({"tls.crt": ""})), ["data[tls.key]"]);
        assert_eq!(fields("kubernetes.io/basic-auth", json!({"password": "YQ=="})), Vec::<String>::new());
        assert_eq!(fields("kubernetes.io/basic-auth", json!({})), ["data[username]"]);

        let broken = json!({".dockerconfigjson": "e30", "a/b": ""});
        assert_eq!(fields("kubernetes.io/dockerconfigjson", broken), ["data[a/b]"]);

        let broken = json!({".dockerconfigjson": "YQ=="});
        assert_eq!(fields("kubernetes.io/dockerconfigjson", broken), ["data[.dockerconfigjson]"]);
    }

    #[test]
    fn immutable_data_and_the_type_of_a_secret_cannot_change() {
        let object = |kind: &str, value: &str, immutable: bool| {
            Object(json!({"type": kind, "data": {"a": value}, "immutable": immutable}))
        };
        assert!(secret_update(&object("a", "1", false), &object("a", "2", true)).is_empty());
        assert_eq!(secret_update(&object("a", "1", true), &object("a", "2", true)).len(), 1);
        assert_eq!(secret_update(&object("a", "1", true), &object("b", "1", true))[0].field, "type");
    }
}
