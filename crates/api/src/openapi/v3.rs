//! The documents below `/openapi/v3`, one for each group version.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::types::{Types, Version};
use super::{IDENTITY, custom, identity, json_object, object_path, path_of};
use crate::Object;
use crate::discovery::Discovery;
use crate::kinds::{Kind, builtin};

/// The documents of the built-in kinds, by path.
static DOCUMENTS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let kinds: BTreeMap<String, &Kind> = builtin().map(|kind| (path_of(kind), kind)).collect();
    kinds.into_iter().map(|(path, kind)| (path, generate(kind.group, kind.version))).collect()
});

/// `/openapi/v3`: the URL of each document, which changes with its content. Takes the custom kinds with the revisions
/// of their definitions.
pub fn index(custom: impl IntoIterator<Item = (&'static Kind, u64)>) -> Value {
    static HASHES: LazyLock<BTreeMap<String, DefaultHasher>> = LazyLock::new(|| {
        let hash_document = |(path, document): (&String, &Value)| {
            let mut hasher = DefaultHasher::new();
            hasher.write(document.to_string().as_bytes());
            (path.clone(), hasher)
        };
        DOCUMENTS.iter().map(hash_document).collect()
    });

    let mut hashes = HASHES.clone();
    for (kind, revision) in custom {
        hashes.entry(path_of(kind)).or_default().write_u64(revision);
    }

    let mut paths = Map::new();
    for (path, hasher) in hashes {
        let url = format!("/openapi/v3/{path}?hash={:016X}", hasher.finish());
        paths.insert(path, json!({"serverRelativeURL": url}));
    }

    json!({"paths": paths})
}

/// The document of a group version that has only built-in kinds.
pub fn builtin_document(path: &str) -> Option<&'static Value> {
    DOCUMENTS.get(path)
}

/// The serialized document of a group version with custom kinds. Only one definition is in memory at a time.
pub fn document(path: &str, custom: impl IntoIterator<Item = (&'static Kind, Object)>) -> Vec<u8> {
    let version = path.rsplit('/').next().unwrap_or("");
    let mut document = builtin_document(path).cloned().unwrap_or_else(|| generate("none", version));

    let mut types = Types::new(Version::V3);
    if let Value::Object(schemas) = document["components"]["schemas"].take() {
        types.schemas = schemas;
    }
    let metadata = types.object_metadata();

    let mut schemas = BTreeMap::new();
    for (name, schema) in types.schemas {
        schemas.insert(name, schema.to_string().into_bytes());
    }

    for (kind, definition) in custom {
        if let Some(schema) = custom::v3_schema(kind, &definition, &metadata) {
            schemas.insert(custom::published_name(kind), schema.to_string().into_bytes());
            document["paths"][object_path(kind)] = operations(kind);
        }
    }

    let info = &document["info"];
    let paths = &document["paths"];
    let head = format!(r#"{{"openapi":"3.0.0","info":{info},"paths":{paths},"components":{{"schemas":"#);

    [head.as_bytes(), &json_object(&schemas), b"}}"].concat()
}

fn generate(group: &str, version: &str) -> Value {
    let mut paths = Map::new();
    let mut types = Types::new(Version::V3);
    for kind in Discovery::with([]).kinds_of(group, version) {
        paths.insert(object_path(kind), operations(kind));
        types.add_kind(kind);
    }

    let info = json!({"title": "skein", "version": version});
    json!({"openapi": "3.0.0", "info": info, "paths": paths, "components": {"schemas": types.schemas}})
}

/// The parameter `fieldValidation` tells clients to leave validation to the server.
fn operations(kind: &Kind) -> Value {
    let operation = |action: &str| {
        json!({
            "parameters": [{"name": "fieldValidation", "in": "query", "schema": {"type": "string"}}],
            "responses": {"200": {"description": "OK"}},
            "x-kubernetes-action": action,
            IDENTITY: identity(kind),
        })
    };

    json!({"get": operation("get"), "put": operation("put"), "patch": operation("patch")})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_learn_that_the_server_validates() {
        let document = builtin_document("apis/apps/v1").unwrap();
        let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["parameters"][0]["name"], "fieldValidation");
        assert!(builtin_document("apis/none/v1").is_none());
    }

    #[test]
    fn every_reference_leads_to_a_type() {
        for (path, document) in DOCUMENTS.iter() {
            let schemas = document["components"]["schemas"].as_object().unwrap();
            assert!(schemas.values().all(Value::is_object), "{path}");

            let text = document.to_string();
            for reference in text.split("#/components/schemas/").skip(1) {
                let name = reference.split('"').next().unwrap();
                assert!(schemas.contains_key(name), "{path}: {name}");
            }
        }
    }
}
