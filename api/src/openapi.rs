//! OpenAPI documents, generated from the table of kinds and the schema.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use crate::discovery::{groups, kinds_of};
use crate::kinds::Kind;
use crate::schema::{Field, Schema, Shape};

/// By path, as `/openapi/v3` lists them.
static DOCUMENTS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let path = |group: &str, version: &str| match group {
        "" => format!("api/{version}"),
        _ => format!("apis/{group}/{version}"),
    };
    groups().into_iter().map(|(group, version)| (path(group, version), document(group, version))).collect()
});

/// `/openapi/v3`: where the document of each group version is. Clients keep one for as long as its address is the same.
pub fn index() -> Value {
    let entry = |(path, document): (&String, &Value)| {
        let mut hasher = DefaultHasher::new();
        hasher.write(document.to_string().as_bytes());
        let url = format!("/openapi/v3/{path}?hash={:016X}", hasher.finish());
        (path.clone(), json!({"serverRelativeURL": url}))
    };
    json!({"paths": DOCUMENTS.iter().map(entry).collect::<Map<String, Value>>()})
}

/// The document of a group version.
pub fn v3(path: &str) -> Option<&'static Value> {
    DOCUMENTS.get(path)
}

/// For each kind the operations by which clients find its type, and learn by the parameter `fieldValidation` to leave validation to the server.
fn document(group: &str, version: &str) -> Value {
    let (mut paths, mut schemas) = (Map::new(), Map::new());
    for row in kinds_of(group, version).filter(|row| !row.type_name.is_empty()) {
        let operation = |action: &str| {
            json!({
                "parameters": [{"name": "fieldValidation", "in": "query", "schema": {"type": "string"}}],
                "responses": {"200": {"description": "OK"}},
                "x-kubernetes-action": action, "x-kubernetes-group-version-kind": identity(row),
            })
        };
        let namespace = row.namespaced.then_some("{namespace}");
        let operations =
            json!({"get": operation("get"), "put": operation("put"), "patch": operation("patch")});
        paths.insert(format!("{}/{{name}}", row.path(namespace)), operations);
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

/// A type, and all that it is made of.
fn describe(type_name: &str, schemas: &mut Map<String, Value>) {
    let name = component(type_name);
    let Some(found) = Schema::get().lookup(type_name).filter(|_| !schemas.contains_key(&name)) else {
        return;
    };
    // Some types contain themselves.
    schemas.insert(name.clone(), Value::Null);
    let properties: Map<String, Value> =
        found.fields.values().map(|field| (field.name.clone(), property(field, schemas))).collect();
    let mut schema = json!({"type": "object", "properties": properties});
    let required: Vec<&str> =
        found.fields.values().filter(|field| field.required).map(|field| field.name.as_str()).collect();
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schemas.insert(name, schema);
}

fn property(field: &Field, schemas: &mut Map<String, Value>) -> Value {
    let mut property = shape(&field.shape, schemas);
    if field.idle.is_some() {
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
            // Beside a bare reference nothing else may stand.
            json!({"allOf": [{"$ref": format!("#/components/schemas/{}", component(name))}]})
        }
    }
}

/// `/openapi/v2`, which kubectl reads for lists and for kinds that it does not find in version 3. It describes nothing: what is not
/// described, clients leave to the server.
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
