//! Describes the built-in types of [`crate::schema`] in either version of OpenAPI.

use serde_json::{Map, Value, json};

use super::{IDENTITY, descriptions, identity};
use crate::kinds::Kind;
use crate::schema::{Field, ListType, PatchStrategy, Schema, Shape};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    V2,
    V3,
}

/// The schemas of some types and of all types that they refer to, by their names in Kubernetes.
pub struct Types {
    version: Version,
    pub schemas: Map<String, Value>,
}

impl Types {
    pub fn new(version: Version) -> Types {
        Types { version, schemas: Map::new() }
    }

    /// Adds the type of a built-in kind, and returns its name.
    pub fn add_kind(&mut self, kind: &Kind) -> String {
        let type_name = type_name_of(kind);
        let name = self.add(&type_name);

        let schema = self.schemas.entry(name.clone()).or_insert_with(|| json!({"type": "object"}));
        schema[IDENTITY] = json!([identity(kind)]);
        if let Some(description) = descriptions::of_kind(&type_name, kind) {
            schema["description"] = json!(description);
        }

        name
    }

    /// Adds the type of `metadata`, and returns a reference to it.
    pub fn object_metadata(&mut self) -> Value {
        self.shape(&Shape::Type("meta.v1.ObjectMeta".into()))
    }

    fn add(&mut self, type_name: &str) -> String {
        let name = published_name(type_name);
        if self.schemas.contains_key(&name) {
            return name;
        }
        let Some(schema_type) = Schema::get().lookup(type_name) else { return name };

        // A placeholder stops the recursion for types that contain themselves.
        self.schemas.insert(name.clone(), Value::Null);

        let mut properties = Map::new();
        let mut required = Vec::new();
        for field in schema_type.fields.values() {
            properties.insert(field.name.clone(), self.property(type_name, field));
            if self.is_required(type_name, field) {
                required.push(&field.name);
            }
        }

        let mut schema = json!({"type": "object", "properties": properties});
        if let Some(description) = descriptions::of_type(type_name) {
            schema["description"] = json!(description);
        }
        if !required.is_empty() {
            schema["required"] = json!(required);
        }
        if schema_type.is_atomic {
            schema["x-kubernetes-map-type"] = json!("atomic");
        }

        self.schemas.insert(name.clone(), schema);
        name
    }

    /// Some clients validate manifests against version 2, so it must not require more than the server does.
    fn is_required(&self, type_name: &str, field: &Field) -> bool {
        let is_enforced = field.default.is_none() && !type_name.ends_with("Status");
        field.required && (is_enforced || self.version == Version::V3)
    }

    fn property(&mut self, type_name: &str, field: &Field) -> Value {
        let mut property = self.shape(&field.shape);
        if let Some(description) = descriptions::of_field(type_name, field) {
            property["description"] = json!(description);
        }
        if let (Some(default), Version::V3) = (&field.default, self.version) {
            property["default"] = default.clone();
        }

        mark_merging(field, &mut property);
        property
    }

    fn shape(&mut self, shape: &Shape) -> Value {
        match (shape, self.version) {
            (Shape::String, _) => json!({"type": "string"}),
            (Shape::Quantity, _) => json!({"type": "string", "format": "quantity"}),
            (Shape::Bytes, _) => json!({"type": "string", "format": "byte"}),
            (Shape::Time | Shape::MicroTime, _) => json!({"type": "string", "format": "date-time"}),
            (Shape::Int32, _) => json!({"type": "integer", "format": "int32"}),
            (Shape::Int64, _) => json!({"type": "integer", "format": "int64"}),
            (Shape::Number, _) => json!({"type": "number", "format": "double"}),
            (Shape::Bool, _) => json!({"type": "boolean"}),
            (Shape::IntOrString, Version::V2) => json!({"type": "string", "format": "int-or-string"}),
            (Shape::IntOrString, Version::V3) => {
                json!({"oneOf": [{"type": "integer"}, {"type": "string"}], "format": "int-or-string"})
            }
            (Shape::Any, Version::V2) => json!({}),
            (Shape::Any, Version::V3) => json!({"type": "object"}),
            (Shape::List(item), _) => json!({"type": "array", "items": self.shape(item)}),
            (Shape::Map(value), _) => json!({"type": "object", "additionalProperties": self.shape(value)}),
            (Shape::Type(name), Version::V2) => v2_reference(&self.add(name)),
            // In version 3, a `$ref` cannot have sibling keys.
            (Shape::Type(name), Version::V3) => {
                json!({"allOf": [{"$ref": format!("#/components/schemas/{}", self.add(name))}]})
            }
        }
    }
}

/// The metrics kinds are never decoded, so the schema has no type for them. They are published without fields.
pub fn type_name_of(kind: &Kind) -> String {
    if kind.type_name.is_empty() {
        return format!("{}.{}.{}", kind.group.trim_end_matches(".k8s.io"), kind.version, kind.kind);
    }

    kind.type_name.into()
}

pub fn v2_reference(name: &str) -> Value {
    json!({"$ref": format!("#/definitions/{name}")})
}

/// Kubernetes' name of a type, whose last part clients show.
fn published_name(type_name: &str) -> String {
    match type_name.split_once('.') {
        Some(("meta", _)) => format!("io.k8s.apimachinery.pkg.apis.{type_name}"),
        Some(("apiextensions", _)) => format!("io.k8s.apiextensions-apiserver.pkg.apis.{type_name}"),
        Some(("apiregistration", _)) => format!("io.k8s.kube-aggregator.pkg.apis.{type_name}"),
        Some(("certmanager", rest)) => format!("io.cert-manager.{rest}"),
        Some(("skein", _)) => format!("dev.{type_name}"),
        _ => format!("io.k8s.api.{type_name}"),
    }
}

/// Adds the extensions that say how strategic merge patches and server-side apply treat a field.
fn mark_merging(field: &Field, property: &mut Value) {
    if let Some(strategy) = patch_strategy(field.patch) {
        property["x-kubernetes-patch-strategy"] = json!(strategy);
    }
    if let Some(key) = &field.merge_key {
        property["x-kubernetes-patch-merge-key"] = json!(key);
    }

    if let Shape::List(_) = field.shape {
        property["x-kubernetes-list-type"] = json!(match field.list_type {
            ListType::Atomic => "atomic",
            ListType::Set => "set",
            ListType::Map => "map",
        });
    }
    if !field.list_keys.is_empty() {
        property["x-kubernetes-list-map-keys"] = json!(field.list_keys);
    }
    if let Some(is_atomic) = field.is_atomic {
        property["x-kubernetes-map-type"] = json!(if is_atomic { "atomic" } else { "granular" });
    }
}

fn patch_strategy(strategy: PatchStrategy) -> Option<&'static str> {
    match strategy {
        PatchStrategy { replace: true, .. } => Some("replace"),
        PatchStrategy { merge: true, retain_keys: true, .. } => Some("merge,retainKeys"),
        PatchStrategy { merge: true, .. } => Some("merge"),
        PatchStrategy { retain_keys: true, .. } => Some("retainKeys"),
        _ => None,
    }
}
