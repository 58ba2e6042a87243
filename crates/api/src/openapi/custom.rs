//! Turns the schema of a custom kind into the form that each version of OpenAPI publishes.

use serde_json::{Map, Value, json};

use super::{IDENTITY, descriptions, identity};
use crate::kinds::Kind;
use crate::{Object, definitions};

const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";

/// The keywords that are published in version 2 as they are, besides the `x-` extensions.
const V2_KEYWORDS: [&str; 18] = [
    "description",
    "enum",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "format",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "pattern",
    "title",
    "type",
    "uniqueItems",
];

/// The reversed group, the version and the kind: `com.example.v1.Widget`.
pub fn published_name(kind: &Kind) -> String {
    let domain: Vec<&str> = kind.group.split('.').rev().collect();
    format!("{}.{}.{}", domain.join("."), kind.version, kind.kind)
}

/// `metadata` is the schema of that field.
pub fn v3_schema(kind: &Kind, definition: &Object, metadata: &Value) -> Option<Value> {
    let mut schema = declared_schema(kind, definition)?.clone();
    add_standard_fields(&mut schema, metadata);

    schema[IDENTITY] = json!([identity(kind)]);
    Some(schema)
}

pub fn v2_schema(kind: &Kind, definition: &Object, metadata: &Value) -> Option<Value> {
    let declared = declared_schema(kind, definition)?;

    let mut schema = json!({"type": "object"});
    if declared[PRESERVE_UNKNOWN] != true {
        schema = to_v2(declared, metadata);
        add_standard_fields(&mut schema, metadata);
    }

    schema[IDENTITY] = json!([identity(kind)]);
    Some(schema)
}

fn declared_schema<'a>(kind: &Kind, definition: &'a Object) -> Option<&'a Value> {
    let version = definitions::version(definition, kind.version)?;
    Some(version.schema().open_apiv3schema().json()).filter(|schema| schema.is_object())
}

fn add_standard_fields(schema: &mut Value, metadata: &Value) {
    if !schema["properties"].is_object() {
        schema["properties"] = json!({});
    }

    schema["properties"]["apiVersion"] = json!({"type": "string"});
    schema["properties"]["kind"] = json!({"type": "string"});
    schema["properties"]["metadata"] = metadata.clone();

    for name in ["apiVersion", "kind", "metadata"] {
        if let Some(description) = descriptions::of_standard_field(name) {
            schema["properties"][name]["description"] = json!(description);
        }
    }
}

/// Leaves out what version 2 cannot express, so that a client never rejects an object that the server would accept.
fn to_v2(declared: &Value, metadata: &Value) -> Value {
    let mut keywords = Map::new();
    for (keyword, value) in declared.as_object().into_iter().flatten() {
        if V2_KEYWORDS.contains(&keyword.as_str()) || keyword.starts_with("x-") {
            keywords.insert(keyword.clone(), value.clone());
        }
    }

    // Version 2 has no null, and clients reject the fields that a type does not list.
    let is_untyped = is_nullable(declared) || declared[PRESERVE_UNKNOWN] == true;
    // One list without items would make the whole document unreadable for clients.
    let lacks_items = declared["type"] == "array" && !declared["items"].is_object();
    if is_untyped || lacks_items {
        keywords.remove("type");
    }

    let mut schema = Value::Object(keywords);
    if !is_untyped {
        add_children(declared, &mut schema, metadata);
    }

    let mut required = required_fields(declared);
    if declared["x-kubernetes-embedded-resource"] == true && !is_untyped {
        add_standard_fields(&mut schema, metadata);
        for field in ["kind", "apiVersion"] {
            if !required.contains(&field) {
                required.push(field);
            }
        }
    }
    if !required.is_empty() {
        schema["required"] = json!(required);
    }

    schema
}

fn add_children(declared: &Value, schema: &mut Value, metadata: &Value) {
    for (name, property) in declared["properties"].as_object().into_iter().flatten() {
        schema["properties"][name] = to_v2(property, metadata);
    }

    if declared["items"].is_object() {
        schema["items"] = to_v2(&declared["items"], metadata);
    }

    match &declared["additionalProperties"] {
        values @ Value::Object(_) => schema["additionalProperties"] = to_v2(values, metadata),
        Value::Bool(is_allowed) => schema["additionalProperties"] = json!(is_allowed),
        _ => {}
    }
}

/// Clients treat a null as absent, so a field that may be null is not required.
fn required_fields(declared: &Value) -> Vec<&str> {
    if is_nullable(&declared["additionalProperties"]) {
        return Vec::new();
    }

    let names = declared["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    names.filter(|name| !is_nullable(&declared["properties"][name])).collect()
}

fn is_nullable(schema: &Value) -> bool {
    schema["nullable"] == true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(declared: Value) -> Value {
        to_v2(&declared, &json!({"$ref": "metadata"}))
    }

    #[test]
    fn a_nullable_field_is_neither_typed_nor_required() {
        let properties = json!({"a": {"type": "string", "nullable": true}, "b": {"type": "string"}});
        let schema = converted(json!({"type": "object", "required": ["a", "b"], "properties": properties}));

        assert_eq!(schema["required"], json!(["b"]));
        assert_eq!(schema["properties"], json!({"a": {}, "b": {"type": "string"}}));
    }

    #[test]
    fn an_object_that_keeps_unknown_fields_lists_none() {
        let declared =
            json!({"type": "object", PRESERVE_UNKNOWN: true, "properties": {"a": {"type": "string"}}});

        assert_eq!(converted(declared), json!({PRESERVE_UNKNOWN: true}));
    }

    #[test]
    fn alternatives_and_defaults_are_left_out() {
        let declared =
            json!({"type": "integer", "default": 1, "minimum": 1, "anyOf": [{"maximum": 2}], "not": {}});

        assert_eq!(converted(declared), json!({"type": "integer", "minimum": 1}));
    }

    #[test]
    fn a_list_without_items_has_no_type() {
        assert_eq!(converted(json!({"type": "array"})), json!({}));
    }
}
