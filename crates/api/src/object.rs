//! An object as a JSON document, with accessors for the common metadata. See [`crate::typed`] for the other
//! fields, and [`crate::decode`], [`crate::defaults`] and [`crate::validate`] for checks and defaults.

use serde_json::{Map, Value, json};

/// A JSON document of some kind. Stored without `metadata.resourceVersion`, which is the store's revision.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Object(pub Value);

impl Object {
    /// Reads a stored document. Fails on bytes that are not a JSON object.
    pub fn from_slice(bytes: &[u8]) -> Result<Object, serde_json::Error> {
        let text = str::from_utf8(bytes).map_err(<serde_json::Error as serde::de::Error>::custom)?;

        // Unlike `serde_json::from_slice`, this is compiled in serde_json, which debug builds optimize.
        let map: Map<String, Value> = text.parse()?;
        Ok(Object(Value::Object(map)))
    }

    pub fn to_vec(&self) -> Vec<u8> {
        // A `Value` has string keys only, so serialising it cannot fail.
        serde_json::to_vec(&self.0).unwrap_or_default()
    }

    pub fn kind(&self) -> &str {
        self.0["kind"].as_str().unwrap_or("")
    }

    pub fn api_version(&self) -> &str {
        self.0["apiVersion"].as_str().unwrap_or("")
    }

    pub fn name(&self) -> &str {
        self.0["metadata"]["name"].as_str().unwrap_or("")
    }

    pub fn namespace(&self) -> &str {
        self.0["metadata"]["namespace"].as_str().unwrap_or("")
    }

    pub fn uid(&self) -> &str {
        self.0["metadata"]["uid"].as_str().unwrap_or("")
    }

    pub fn resource_version(&self) -> Option<&str> {
        self.0["metadata"]["resourceVersion"].as_str().filter(|text| !text.is_empty())
    }

    pub fn generation(&self) -> i64 {
        self.0["metadata"]["generation"].as_i64().unwrap_or(0)
    }

    pub fn is_deleting(&self) -> bool {
        !self.0["metadata"]["deletionTimestamp"].is_null()
    }

    pub fn finalizers(&self) -> Vec<&str> {
        self.0["metadata"]["finalizers"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    pub fn labels(&self) -> Option<&Map<String, Value>> {
        self.0["metadata"]["labels"].as_object()
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels()?.get(key)?.as_str()
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.0["metadata"]["annotations"][key].as_str()
    }

    pub fn annotation_is_true(&self, key: &str) -> bool {
        self.annotation(key) == Some("true")
    }

    /// The uid of the owner that controls this object.
    pub fn controller_uid(&self) -> Option<&str> {
        let owners = self.0["metadata"]["ownerReferences"].as_array()?;
        owners.iter().find(|owner| owner["controller"] == true)?.get("uid")?.as_str()
    }

    /// The string at a JSON pointer; empty if absent.
    pub fn text(&self, pointer: &str) -> &str {
        self.0.pointer(pointer).and_then(Value::as_str).unwrap_or("")
    }

    /// The integer at a JSON pointer; 0 if absent.
    pub fn int(&self, pointer: &str) -> i64 {
        self.0.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
    }

    /// The list at a JSON pointer; empty if absent.
    pub fn list(&self, pointer: &str) -> &[Value] {
        self.0.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or(&[])
    }

    /// The metadata map, created if it is missing.
    pub fn metadata_mut(&mut self) -> &mut Map<String, Value> {
        child(as_map(&mut self.0), "metadata")
    }

    /// Sets a value below a top-level field (`spec`, `status`, `metadata`), creating missing maps.
    pub fn set(&mut self, path: &[&str], value: Value) {
        let Some((last, parents)) = path.split_last() else { return };
        let mut map = as_map(&mut self.0);
        for parent in parents {
            map = child(map, parent);
        }
        map.insert((*last).to_string(), value);
    }

    pub fn set_label(&mut self, key: &str, value: &str) {
        child(self.metadata_mut(), "labels").insert(key.to_string(), json!(value));
    }

    pub fn set_annotation(&mut self, key: &str, value: &str) {
        child(self.metadata_mut(), "annotations").insert(key.to_string(), json!(value));
    }

    /// The document as clients see it: with the revision of its last change.
    pub fn with_resource_version(mut self, revision: u64) -> Object {
        self.set(&["metadata", "resourceVersion"], json!(revision.to_string()));
        self
    }

    /// The document as it is stored.
    pub fn without_resource_version(mut self) -> Object {
        self.metadata_mut().remove("resourceVersion");
        self
    }
}

/// The value as a map. Any other value is replaced with an empty map.
pub(crate) fn as_map(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }

    match value {
        Value::Object(map) => map,
        _ => unreachable!("converted to an object above"),
    }
}

fn child<'a>(map: &'a mut Map<String, Value>, key: &str) -> &'a mut Map<String, Value> {
    as_map(map.entry(key.to_string()).or_insert_with(|| Value::Object(Map::new())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_creates_missing_maps() {
        let mut object = Object(json!({"spec": null}));
        object.set(&["spec", "replicas"], json!(3));
        assert_eq!(object.0, json!({"spec": {"replicas": 3}}));
    }

    #[test]
    fn the_controller_is_the_owner_with_the_controller_flag() {
        let object = Object(
            json!({"metadata": {"ownerReferences": [{"uid": "a"}, {"uid": "b", "controller": true}]}}),
        );
        assert_eq!(object.controller_uid(), Some("b"));
    }
}
