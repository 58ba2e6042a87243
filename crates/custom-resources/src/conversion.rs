//! The ConversionReview that a conversion webhook receives, and the checks of its response.

use api::Object;
use serde_json::{Value, json};

/// `version` is that of the review, and `desired_version` the `apiVersion` that the objects must get.
pub fn request(version: &str, uid: &str, desired_version: &str, objects: &[&mut Object]) -> Value {
    let objects: Vec<&Value> = objects.iter().map(|object| &object.0).collect();
    json!({
        "apiVersion": format!("apiextensions.k8s.io/{version}"), "kind": "ConversionReview",
        "request": {"uid": uid, "desiredAPIVersion": desired_version, "objects": objects},
    })
}

/// Replaces the objects with those of the response. Of their metadata, a webhook may change only labels and annotations.
pub fn accept(
    mut review: Value,
    uid: &str,
    desired_version: &str,
    objects: &mut [&mut Object],
) -> Result<(), String> {
    let mut response = review.get_mut("response").map(Value::take).unwrap_or_default();
    if response["uid"] != uid {
        return Err("its response lacks the request's uid".into());
    }
    if response["result"]["status"] != "Success" {
        return Err(response["result"]["message"].as_str().unwrap_or("it did not report success").into());
    }

    let converted_objects = match response["convertedObjects"].take() {
        Value::Array(items) if items.len() == objects.len() => items,
        _ => return Err(format!("it did not return {} objects", objects.len())),
    };
    for (object, new) in objects.iter_mut().zip(converted_objects) {
        let mut new = Object(new);
        let identity = |object: &Object| {
            [object.kind(), object.namespace(), object.name(), object.uid()].map(String::from)
        };
        if new.api_version() != desired_version || identity(&new) != identity(object) {
            return Err(format!(
                "it did not return {} \"{}\" in {desired_version}",
                object.kind(),
                object.name()
            ));
        }

        // Keep the original metadata, and take only the labels and annotations from the response.
        let mut returned_metadata =
            std::mem::replace(new.metadata_mut(), std::mem::take(object.metadata_mut()));
        for field in ["labels", "annotations"] {
            match returned_metadata.remove(field) {
                None | Some(Value::Null) => new.metadata_mut().remove(field),
                Some(Value::Object(map)) if map.values().all(Value::is_string) => {
                    new.metadata_mut().insert(field.into(), map.into())
                }
                Some(_) => return Err(format!("it returned invalid {field}")),
            };
        }

        **object = new;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhook_cannot_change_identity_or_metadata() {
        let stored = Object(
            json!({"apiVersion": "a.test/v1", "kind": "A", "metadata": {"name": "a", "generation": 2}}),
        );
        let convert = |version: &str, metadata: Value| {
            let converted = json!({"apiVersion": version, "kind": "A", "metadata": metadata, "new": 1});
            let review = json!({"response": {"uid": "u", "result": {"status": "Success"}, "convertedObjects": [converted]}});
            let mut object = stored.clone();
            accept(review, "u", "a.test/v2", &mut [&mut object]).map(|()| object.0)
        };

        let converted =
            convert("a.test/v2", json!({"name": "a", "generation": 9, "labels": {"b": "c"}})).unwrap();
        assert_eq!(converted["metadata"], json!({"name": "a", "generation": 2, "labels": {"b": "c"}}));
        assert_eq!(converted["new"], 1);

        assert!(
            convert("a.test/v1", json!({"name": "a"})).is_err()
                && convert("a.test/v2", json!({"name": "b"})).is_err()
        );
        assert!(convert("a.test/v2", json!({"name": "a", "labels": {"b": 1}})).is_err());
        assert!(accept(json!([1]), "u", "a.test/v2", &mut []).is_err());
    }
}
