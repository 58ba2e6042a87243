//! The document at `/openapi/v2`, which describes all kinds, as JSON or protobuf.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::types::{Types, Version, v2_reference};
use super::{IDENTITY, collection_path, custom, identity, json_object, object_path, protobuf};
use crate::Object;
use crate::discovery::Discovery;
use crate::kinds::Kind;
use crate::typed::CustomResourceDefinition;

const LIST_METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encoding {
    Json,
    Protobuf,
}

/// Identifies a document without building it. Takes the UID and the revision of each CustomResourceDefinition.
pub fn fingerprint<'a>(encoding: Encoding, definitions: impl IntoIterator<Item = (&'a str, u64)>) -> u64 {
    static OF_BUILTIN_KINDS: LazyLock<DefaultHasher> = LazyLock::new(|| {
        let mut hasher = DefaultHasher::new();
        Document::new(Encoding::Json, &[]).finish().hash(&mut hasher);
        hasher
    });

    let mut hasher = OF_BUILTIN_KINDS.clone();
    encoding.hash(&mut hasher);
    for definition in definitions {
        definition.hash(&mut hasher);
    }

    hasher.finish()
}

/// A document that is being built. Its parts are encoded as they are added, because a JSON tree is ten times as large.
pub struct Document {
    encoding: Encoding,
    /// The schema of an object's `metadata`.
    metadata: Value,
    paths: BTreeMap<String, Vec<u8>>,
    schemas: BTreeMap<String, Vec<u8>>,
}

impl Document {
    /// Starts with the built-in kinds, except those that one of the `custom_kinds` replaces.
    pub fn new(encoding: Encoding, custom_kinds: &[&'static Kind]) -> Document {
        let mut types = Types::new(Version::V2);
        let metadata = types.object_metadata();
        let mut document = Document { encoding, metadata, paths: BTreeMap::new(), schemas: BTreeMap::new() };

        for kind in Discovery::with(custom_kinds.iter().copied()).kinds() {
            if !kind.is_custom() {
                let name = types.add_kind(kind);
                document.add_operations(kind, &name, &format!("{}List", kind.kind));
            }
        }

        document.add_schema(LIST_METADATA, &list_metadata());
        for (name, schema) in &types.schemas {
            document.add_schema(name, schema);
        }

        document
    }

    /// Adds the served versions of a CustomResourceDefinition.
    pub fn add_definition(&mut self, definition: &Object, kinds: &[&'static Kind]) {
        let list_kind = CustomResourceDefinition::of(definition).status().accepted_names().list_kind();

        for kind in kinds {
            if let Some(schema) = custom::v2_schema(kind, definition, &self.metadata) {
                let name = custom::published_name(kind);
                self.add_schema(&name, &schema);
                self.add_operations(kind, &name, list_kind);
            }
        }
    }

    pub fn finish(self) -> Vec<u8> {
        let info = json!({"title": "skein", "version": crate::KUBERNETES_VERSION});
        if self.encoding == Encoding::Protobuf {
            return protobuf::document(&info, &self.paths, &self.schemas);
        }

        let head = format!(r#"{{"swagger":"2.0","info":{info},"paths":"#);
        let paths = json_object(&self.paths);
        let schemas = json_object(&self.schemas);

        [head.as_bytes(), &paths, br#","definitions":"#, &schemas, b"}"].concat()
    }

    /// Adds the paths of a kind whose type is published as `name`, and the type of its lists.
    fn add_operations(&mut self, kind: &Kind, name: &str, list_kind: &str) {
        let allows = |verb: &str| kind.verbs.contains(&verb);
        let mut collection = json!({"parameters": path_parameters(kind, &[])});
        let mut object = json!({"parameters": path_parameters(kind, &["name"])});

        if allows("list") {
            let package = name.strip_suffix(kind.kind).unwrap_or(name);
            let list_name = format!("{package}{list_kind}");
            self.add_schema(&list_name, &list_schema(kind, name, list_kind));
            collection["get"] = operation(kind, "list", &list_name);
        }
        if allows("create") {
            collection["post"] = write_operation(kind, "post", name, v2_reference(name));
        }
        self.add_path(collection_path(kind), &collection);

        if !allows("get") {
            return;
        }

        object["get"] = operation(kind, "get", name);
        if allows("update") {
            object["put"] = write_operation(kind, "put", name, v2_reference(name));
        }
        if allows("patch") {
            object["patch"] = write_operation(kind, "patch", name, json!({}));
        }
        if allows("delete") {
            object["delete"] = operation(kind, "delete", name);
        }
        self.add_path(object_path(kind), &object);
    }

    fn add_path(&mut self, path: String, operations: &Value) {
        let encoded = match self.encoding {
            Encoding::Json => operations.to_string().into_bytes(),
            Encoding::Protobuf => protobuf::path_item(operations),
        };

        self.paths.insert(path, encoded);
    }

    /// The first schema of a name stays, so a custom kind cannot redefine a type that built-in kinds refer to.
    fn add_schema(&mut self, name: &str, schema: &Value) {
        let encoded = match self.encoding {
            Encoding::Json => schema.to_string().into_bytes(),
            Encoding::Protobuf => protobuf::schema(schema),
        };

        self.schemas.entry(name.into()).or_insert(encoded);
    }
}

/// Names no media types. If a patch listed the strategic one, kubectl would compute its patches from this document,
/// and fail on the fields that have no schema here.
fn operation(kind: &Kind, action: &str, result_type: &str) -> Value {
    json!({
        "responses": {"200": {"description": "OK", "schema": v2_reference(result_type)}},
        "x-kubernetes-action": action,
        IDENTITY: identity(kind),
    })
}

/// Clients check these parameters before a dry run, and before they leave validation to the server.
fn write_operation(kind: &Kind, action: &str, result_type: &str, body: Value) -> Value {
    let mut parameters = vec![json!({"name": "body", "in": "body", "required": true, "schema": body})];
    for name in ["dryRun", "fieldManager", "fieldValidation"] {
        parameters.push(json!({"name": name, "in": "query", "type": "string"}));
    }

    let mut operation = operation(kind, action, result_type);
    operation["parameters"] = json!(parameters);
    operation
}

/// The variables of a path: the namespace, if the kind has one, and the `others`.
fn path_parameters(kind: &Kind, others: &[&str]) -> Vec<Value> {
    let names = kind.namespaced.then_some(&"namespace").into_iter().chain(others);
    names.map(|name| json!({"name": name, "in": "path", "required": true, "type": "string"})).collect()
}

fn list_schema(kind: &Kind, item_type: &str, list_kind: &str) -> Value {
    json!({
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": v2_reference(LIST_METADATA),
            "items": {"type": "array", "items": v2_reference(item_type)},
        },
        IDENTITY: [{"group": kind.group, "version": kind.version, "kind": list_kind}],
    })
}

fn list_metadata() -> Value {
    json!({
        "type": "object",
        "properties": {
            "continue": {"type": "string"},
            "remainingItemCount": {"type": "integer", "format": "int64"},
            "resourceVersion": {"type": "string"},
            "selfLink": {"type": "string"},
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions;
    use crate::kinds::KINDS;

    fn document_with(definition: &Object) -> Value {
        let kinds = definitions::served_kinds(definition);
        let mut document = Document::new(Encoding::Json, &kinds);
        document.add_definition(definition, &kinds);

        String::from_utf8(document.finish()).unwrap().parse().unwrap()
    }

    fn definition(group: &str, kind: &str) -> Object {
        let plural = format!("{}s", kind.to_lowercase());
        let names = json!({"kind": kind, "listKind": format!("{kind}List"), "plural": plural});
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}});

        Object(json!({
            "metadata": {"name": format!("{plural}.{group}")},
            "spec": {
                "group": group, "scope": "Namespaced", "names": names,
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
            "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]},
        }))
    }

    fn schemas_of<'a>(document: &'a Value, identity: &Value) -> Vec<&'a Value> {
        let schemas = document["definitions"].as_object().unwrap().values();
        schemas.filter(|schema| schema[IDENTITY][0] == *identity).collect()
    }

    #[test]
    fn every_kind_is_described_once_and_every_reference_resolves() {
        let document = document_with(&definition("a.example.com", "Widget"));

        for kind in KINDS.iter().filter(|kind| !kind.type_name.is_empty()) {
            assert_eq!(schemas_of(&document, &identity(kind)).len(), 1, "{}", kind.kind);
        }
        assert_eq!(
            document["definitions"]["com.example.a.v1.Widget"]["properties"]["size"]["type"],
            "integer"
        );

        for reference in document.to_string().split("#/definitions/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(document["definitions"][name].is_object(), "{name}");
        }
    }

    #[test]
    fn lists_carry_their_markers() {
        let document = document_with(&definition("a.example.com", "Widget"));
        let volumes = &document["definitions"]["io.k8s.api.core.v1.PodSpec"]["properties"]["volumes"];

        assert_eq!(volumes["x-kubernetes-patch-strategy"], "merge,retainKeys");
        assert_eq!(volumes["x-kubernetes-list-type"], "map");
        assert_eq!(volumes["x-kubernetes-list-map-keys"], json!(["name"]));
    }

    #[test]
    fn a_definition_replaces_the_builtin_kind_of_its_resource() {
        let document = document_with(&definition("cert-manager.io", "Certificate"));
        let schemas = schemas_of(
            &document,
            &json!({"group": "cert-manager.io", "version": "v1", "kind": "Certificate"}),
        );

        assert_eq!(schemas.len(), 1);
        assert!(schemas[0]["properties"]["size"].is_object());
    }

    #[test]
    fn a_definition_cannot_take_the_name_of_a_builtin_type() {
        let document = document_with(&definition("core.api.k8s.io", "Container"));

        assert!(document["definitions"]["io.k8s.api.core.v1.Container"]["properties"]["image"].is_object());
    }

    #[test]
    fn the_fingerprint_follows_the_definitions_and_the_encoding() {
        let original = fingerprint(Encoding::Json, [("a", 1)]);

        assert_eq!(original, fingerprint(Encoding::Json, [("a", 1)]));
        assert_ne!(original, fingerprint(Encoding::Json, [("a", 2)]));
        assert_ne!(original, fingerprint(Encoding::Json, []));
        assert_ne!(original, fingerprint(Encoding::Protobuf, [("a", 1)]));
    }
}
