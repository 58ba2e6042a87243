//! OpenAPI documents, generated from the table of kinds and the schema.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use crate::discovery::Discovery;
use crate::kinds::{Kind, builtin};
use crate::schema::{Field, Schema, Shape};
use crate::{Object, definitions};

/// The documents of the built-in kinds, by path.
static DOCUMENTS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let kinds: BTreeMap<String, &Kind> = builtin().map(|kind| (path_of(kind), kind)).collect();
    kinds.into_iter().map(|(path, kind)| (path, document(kind.group, kind.version))).collect()
});

/// The path of a kind's document below `/openapi/v3`.
pub fn path_of(kind: &Kind) -> String {
    format!("{}/{}", if kind.group.is_empty() { "api" } else { "apis" }, kind.api_version())
}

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

    let entry = |(path, hasher): (String, DefaultHasher)| {
        let url = format!("/openapi/v3/{path}?hash={:016X}", hasher.finish());
        (path, json!({"serverRelativeURL": url}))
    };

    json!({"paths": hashes.into_iter().map(entry).collect::<Map<String, Value>>()})
}

/// The serialized document of a group version with custom kinds. Only one definition is in memory at a time.
pub fn v3_with(path: &str, custom: impl IntoIterator<Item = (&'static Kind, Object)>) -> Vec<u8> {
    let mut document =
        v3(path).cloned().unwrap_or_else(|| document("none", path.rsplit('/').next().unwrap_or("")));
    let Value::Object(mut built_in_schemas) = document["components"]["schemas"].take() else {
        return Vec::new();
    };

    let metadata = shape(&Shape::Type("meta.v1.ObjectMeta".into()), &mut built_in_schemas);
    let mut schemas: BTreeMap<String, String> =
        built_in_schemas.into_iter().map(|(name, component)| (name, component.to_string())).collect();
    for (kind, definition) in custom {
        let Some(version) = definitions::version(&definition, kind.version) else { continue };
        let mut schema = Object(version.schema().json()["openAPIV3Schema"].clone());
        for (field, property) in [
            ("apiVersion", json!({"type": "string"})),
            ("kind", json!({"type": "string"})),
            ("metadata", metadata.clone()),
        ] {
            schema.set(&["properties", field], property);
        }

        schema.set(&["x-kubernetes-group-version-kind"], json!([identity(kind)]));
        let domain: Vec<&str> = kind.group.split('.').rev().collect();
        schemas.insert(format!("{}.{}.{}", domain.join("."), kind.version, kind.kind), schema.0.to_string());

        let (path, operations) = operations(kind);
        document["paths"][path] = operations;
    }

    // The schemas are already serialized, so the document is assembled as text.
    let schemas: Vec<String> =
        schemas.into_iter().map(|(name, schema)| format!("{}:{schema}", json!(name))).collect();
    let info = &document["info"];
    let paths = &document["paths"];
    let schemas = schemas.join(",");

    format!(r#"{{"openapi":"3.0.0","info":{info},"paths":{paths},"components":{{"schemas":{{{schemas}}}}}}}"#)
        .into_bytes()
}

/// The document of a group version.
pub fn v3(path: &str) -> Option<&'static Value> {
    DOCUMENTS.get(path)
}

/// Clients find a kind's type by its operations. The parameter `fieldValidation` tells them to leave validation to the server.
fn operations(row: &Kind) -> (String, Value) {
    let operation = |action: &str| {
        json!({
            "parameters": [{"name": "fieldValidation", "in": "query", "schema": {"type": "string"}}],
            "responses": {"200": {"description": "OK"}},
            "x-kubernetes-action": action, "x-kubernetes-group-version-kind": identity(row),
        })
    };

    let path = format!("{}/{{name}}", row.path(row.namespaced.then_some("{namespace}")));
    (path, json!({"get": operation("get"), "put": operation("put"), "patch": operation("patch")}))
}

fn document(group: &str, version: &str) -> Value {
    let mut paths = Map::new();
    let mut schemas = Map::new();
    for row in Discovery::with([]).kinds_of(group, version).filter(|row| !row.type_name.is_empty()) {
        paths.extend([operations(row)]);
        describe(row.type_name, &mut schemas);
        if let Some(schema) = schemas.get_mut(&component(row.type_name)) {
            schema["x-kubernetes-group-version-kind"] = json!([identity(row)]);
        }
    }

    let info = json!({"title": "skein", "version": version});
    json!({"openapi": "3.0.0", "info": info, "paths": paths, "components": {"schemas": schemas}})
}

fn identity(row: &Kind) -> Value {
    json!({"group": row.group, "version": row.version, "kind": row.kind})
}

/// Kubernetes' name of a type, whose last part clients show.
fn component(type_name: &str) -> String {
    match type_name.split_once('.') {
        Some(("meta", rest)) => format!("io.k8s.apimachinery.pkg.apis.meta.{rest}"),
        Some(("certmanager", rest)) => format!("io.cert-manager.{rest}"),
        Some(("skein", _)) => format!("dev.{type_name}"),
        _ => format!("io.k8s.api.{type_name}"),
    }
}

/// Adds a type, and all types that it references, to `schemas`.
fn describe(type_name: &str, schemas: &mut Map<String, Value>) {
    let name = component(type_name);
    let Some(schema_type) = Schema::get().lookup(type_name).filter(|_| !schemas.contains_key(&name)) else {
        return;
    };

    // A placeholder stops the recursion for types that contain themselves.
    schemas.insert(name.clone(), Value::Null);

    let properties: Map<String, Value> =
        schema_type.fields.values().map(|field| (field.name.clone(), property(field, schemas))).collect();
    let mut schema = json!({"type": "object", "properties": properties});
    let required: Vec<&str> =
        schema_type.fields.values().filter(|field| field.required).map(|field| field.name.as_str()).collect();

    if !required.is_empty() {
        schema["required"] = json!(required);
    }

    schemas.insert(name, schema);
}

fn property(field: &Field, schemas: &mut Map<String, Value>) -> Value {
    let mut property = shape(&field.shape, schemas);
    if field.ignored.is_some() {
        property["description"] = json!("This release ignores this field.");
    }
    if let Some(default) = &field.default {
        property["default"] = default.clone();
    }
    if field.patch.merge {
        property["x-kubernetes-patch-strategy"] = json!("merge");
    }
    if field.patch.replace {
        property["x-kubernetes-patch-strategy"] = json!("replace");
    }
    if let Some(key) = &field.merge_key {
        property["x-kubernetes-patch-merge-key"] = json!(key);
    }

    property
}

fn shape(shape: &Shape, schemas: &mut Map<String, Value>) -> Value {
    match shape {
        Shape::String => json!({"type": "string"}),
        Shape::Quantity => json!({"type": "string", "format": "quantity"}),
        Shape::Bytes => json!({"type": "string", "format": "byte"}),
        Shape::Time | Shape::MicroTime => json!({"type": "string", "format": "date-time"}),
        Shape::Int32 => json!({"type": "integer", "format": "int32"}),
        Shape::Int64 => json!({"type": "integer", "format": "int64"}),
        Shape::Number => json!({"type": "number", "format": "double"}),
        Shape::Bool => json!({"type": "boolean"}),
        Shape::IntOrString => {
            json!({"oneOf": [{"type": "integer"}, {"type": "string"}], "format": "int-or-string"})
        }
        Shape::Any => json!({"type": "object"}),
        Shape::List(item) => json!({"type": "array", "items": self::shape(item, schemas)}),
        Shape::Map(value) => json!({"type": "object", "additionalProperties": self::shape(value, schemas)}),
        Shape::Type(name) => {
            describe(name, schemas);
            // A `$ref` cannot have sibling keys.
            json!({"allOf": [{"$ref": format!("#/components/schemas/{}", component(name))}]})
        }
    }
}

/// `/openapi/v2`, which kubectl reads for lists and for kinds that it does not find in version 3. It is empty, so
/// clients leave validation to the server.
pub fn v2() -> Value {
    json!({"swagger": "2.0", "info": {"title": "skein", "version": crate::KUBERNETES_VERSION}, "paths": {}})
}

/// The same in protobuf (`openapi.v2.Document`): field 1 is the version.
pub const V2_PROTOBUF: &[u8] = b"\x0a\x032.0";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_learn_that_the_server_validates() {
        let document = v3("apis/apps/v1").unwrap();
        let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["parameters"][0]["name"], "fieldValidation");
        assert!(v3("apis/none/v1").is_none());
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
