//! Validates ConfigMaps and Secrets: key names, sizes, the keys that each Secret type requires, and
//! immutability.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::errors::Cause;
use crate::object::Object;

/// The size limit of one object in bytes, as in Kubernetes.
const MOST: usize = 1 << 20;

/// Keys are used as file names.
fn entries(object: &Object, fields: &[&str]) -> Vec<Cause> {
    let mut causes = Vec::new();
    for field in fields {
        for key in object.0.get(*field).and_then(Value::as_object).into_iter().flatten().map(|(key, _)| key) {
            let plain = key.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
            if !plain || key.is_empty() || key.len() > 253 || key == "." || key.starts_with("..") {
                causes.push(Cause::invalid(
                    &format!("{field}[{key}]"),
                    &json!(key),
                    "a valid config key must consist of alphanumeric characters, '-', '_' or '.'",
                ));
            }
        }
    }

    causes
}

fn too_long(field: &str) -> Cause {
    let message = format!("Too long: may not be more than {MOST} bytes");
    Cause { reason: "FieldValueTooLong", message, field: field.into() }
}

pub fn config_map(object: &Object) -> Vec<Cause> {
    let mut causes = entries(object, &["data", "binaryData"]);
    let length = |field: &str| {
        let values = object.0[field].as_object().into_iter().flatten();
        values.filter_map(|(_, value)| value.as_str()).map(str::len).sum::<usize>()
    };

    if length("data") + length("binaryData") / 4 * 3 > MOST {
        causes.push(too_long(""));
    }

    causes
}

fn frozen(old: &Object, new: &Object, fields: &[&str]) -> Vec<Cause> {
    let is_frozen = old.0.get("immutable") == Some(&json!(true));
    let changed = fields.iter().filter(|field| is_frozen && old.0.get(**field) != new.0.get(**field));
    changed.map(|field| Cause::forbidden(field, "field is immutable when `immutable` is set")).collect()
}

pub fn config_map_update(old: &Object, new: &Object) -> Vec<Cause> {
    frozen(old, new, &["data", "binaryData", "immutable"])
}

/// The keys that each Secret type requires: at least one from each group.
const NEEDED: [(&str, &[&[&str]]); 6] = [
    ("kubernetes.io/dockerconfigjson", &[&[".dockerconfigjson"]]),
    ("kubernetes.io/dockercfg", &[&[".dockercfg"]]),
    ("kubernetes.io/basic-auth", &[&["username", "password"]]),
    ("kubernetes.io/ssh-auth", &[&["ssh-privatekey"]]),
    ("kubernetes.io/tls", &[&["tls.crt"], &["tls.key"]]),
    ("bootstrap.kubernetes.io/token", &[&["token-id"], &["token-secret"]]),
];

pub fn secret(object: &Object) -> Vec<Cause> {
    let mut causes = entries(object, &["data"]);
    let kind = object.text("/type");
    let data = &object.0["data"];

    let needed = NEEDED.iter().find(|(name, _)| *name == kind).map_or(&[][..], |(_, groups)| groups);
    for group in needed.iter().filter(|group| group.iter().all(|key| data[*key].is_null())) {
        causes.push(Cause::required(&format!("data[{}]", group[0]), ""));
    }

    for (key, is_json) in
        [(".dockerconfigjson", kind.ends_with("json")), (".dockercfg", kind.ends_with("cfg"))]
    {
        let Some(bytes) = data[key].as_str().filter(|_| is_json).and_then(|text| STANDARD.decode(text).ok())
        else {
            continue;
        };

        if serde_json::from_slice::<Value>(&bytes).is_err() {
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

    let lengths = data.as_object().into_iter().flatten().filter_map(|(_, value)| value.as_str());
    if lengths.map(|text| text.len() / 4 * 3).sum::<usize>() > MOST {
        causes.push(too_long("data"));
    }

    causes
}

pub fn secret_update(old: &Object, new: &Object) -> Vec<Cause> {
    let mut causes = frozen(old, new, &["data", "immutable"]);
    if old.text("/type") != new.text("/type") {
        causes.push(Cause::invalid("type", &new.0["type"], "field is immutable"));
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
