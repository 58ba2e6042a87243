//! Stores Docker's labels, which may be any text, in an object's metadata.
//!
//! A label that is valid in Kubernetes becomes one, so that Services can select it. The others become annotations.

use std::collections::BTreeMap;

use api::Object;
use api::names::{is_label_key, is_label_value};
use serde_json::{Map, Value, json};

/// A JSON object of the labels whose key is not even valid for an annotation.
const EXTRA_LABELS_ANNOTATION: &str = "skein.dev/labels";

/// Parses `KEY=VALUE` or `KEY`.
pub fn parse(texts: &[String]) -> BTreeMap<String, String> {
    let pairs = texts.iter().map(|text| text.split_once('=').unwrap_or((text, "")));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

pub fn store(object: &mut Object, labels: impl IntoIterator<Item = (String, String)>) {
    let mut extra_labels = BTreeMap::new();
    for (key, value) in labels {
        match (is_label_key(&key), is_label_value(&value)) {
            (true, true) => object.set_label(&key, &value),
            (true, false) => object.set_annotation(&key, &value),
            (false, _) => _ = extra_labels.insert(key, value),
        }
    }

    if !extra_labels.is_empty() {
        object.set_annotation(EXTRA_LABELS_ANNOTATION, &json!(extra_labels).to_string());
    }
}

/// Kubernetes leaves the prefix `app.kubernetes.io` to applications.
fn is_system_annotation(key: &str) -> bool {
    key.contains("skein.dev/") || (key.contains("kubernetes.io/") && !key.starts_with("app.kubernetes.io/"))
}

/// The Docker labels of a pod or claim.
pub fn of(object: &Value) -> Map<String, Value> {
    let metadata_map = |field: &str| object["metadata"][field].as_object().cloned().unwrap_or_default();
    let mut labels = metadata_map("annotations");
    let extra_labels = labels
        .get(EXTRA_LABELS_ANNOTATION)
        .and_then(Value::as_str)
        .and_then(|text| serde_json::from_str(text).ok());
    labels.retain(|key, _| !is_system_annotation(key));
    labels.extend::<Map<String, Value>>(extra_labels.unwrap_or_default());
    labels.extend(metadata_map("labels"));

    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_label_is_returned_unchanged() {
        let texts = [
            "app=shop",
            "empty",
            "rule=Host(`a`)",
            "tls.domains[0].main=a",
            &format!("{}=b", "k".repeat(80)),
        ];

        let labels = parse(&texts.map(String::from));
        let mut object = Object(json!({}));
        store(&mut object, labels.clone());
        assert_eq!(json!(of(&object.0)), json!(labels));
        assert_eq!(json!(object.labels()), json!({"app": "shop", "empty": ""}));
    }
}
