//! The keywords of a definition's `openAPIV3Schema`, with their types and protobuf numbers.
//!
//! They are not in `crates/api/schema`, which cannot express a value that has one of several types.

use serde_json::Value;

use crate::Object;
use crate::decode::Decoded;

/// The type of a keyword's value.
#[derive(Debug, Clone, Copy)]
pub enum Form {
    Text,
    Integer,
    Number,
    /// A boolean that is omitted when it is false.
    Flag,
    Bool,
    Json,
    List(&'static Form),
    Map(&'static Form),
    Schema,
    SchemaOrBool,
    SchemaOrList,
    Struct(Keywords),
}

/// Protobuf number, name and type.
pub type Keywords = &'static [(u32, &'static str, Form)];

use Form::{Bool, Flag, Integer, Json, List, Map, Number, Schema, SchemaOrBool, SchemaOrList, Struct, Text};

const RULE: Keywords = &[
    (1, "rule", Text),
    (2, "message", Text),
    (3, "messageExpression", Text),
    (4, "reason", Text),
    (5, "fieldPath", Text),
    (6, "optionalOldSelf", Bool),
];

pub const SCHEMA: Keywords = &[
    (1, "id", Text),
    (2, "$schema", Text),
    (3, "$ref", Text),
    (4, "description", Text),
    (5, "type", Text),
    (6, "format", Text),
    (7, "title", Text),
    (8, "default", Json),
    (9, "maximum", Number),
    (10, "exclusiveMaximum", Flag),
    (11, "minimum", Number),
    (12, "exclusiveMinimum", Flag),
    (13, "maxLength", Integer),
    (14, "minLength", Integer),
    (15, "pattern", Text),
    (16, "maxItems", Integer),
    (17, "minItems", Integer),
    (18, "uniqueItems", Flag),
    (19, "multipleOf", Number),
    (20, "enum", List(&Json)),
    (21, "maxProperties", Integer),
    (22, "minProperties", Integer),
    (23, "required", List(&Text)),
    (24, "items", SchemaOrList),
    (25, "allOf", List(&Schema)),
    (26, "oneOf", List(&Schema)),
    (27, "anyOf", List(&Schema)),
    (28, "not", Schema),
    (29, "properties", Map(&Schema)),
    (30, "additionalProperties", SchemaOrBool),
    (31, "patternProperties", Map(&Schema)),
    (32, "dependencies", Map(&Json)),
    (33, "additionalItems", SchemaOrBool),
    (34, "definitions", Map(&Schema)),
    (35, "externalDocs", Struct(&[(1, "description", Text), (2, "url", Text)])),
    (36, "example", Json),
    (37, "nullable", Flag),
    (38, "x-kubernetes-preserve-unknown-fields", Bool),
    (39, "x-kubernetes-embedded-resource", Flag),
    (40, "x-kubernetes-int-or-string", Flag),
    (41, "x-kubernetes-list-map-keys", List(&Text)),
    (42, "x-kubernetes-list-type", Text),
    (43, "x-kubernetes-map-type", Text),
    (44, "x-kubernetes-validations", List(&Struct(RULE))),
];

/// Whether Kubernetes leaves this value out of a stored schema.
pub fn is_omitted(form: Form, value: &Value) -> bool {
    match (form, value) {
        (_, Value::Null) | (Flag, Value::Bool(false)) => true,
        (Text, Value::String(text)) => text.is_empty(),
        (List(_), Value::Array(items)) => items.is_empty(),
        (Map(_), Value::Object(entries)) => entries.is_empty(),
        _ => false,
    }
}

/// Removes unknown and empty keywords from a definition's schemas, and reports those of a wrong type.
pub fn decode(definition: &mut Object, problems: &mut Decoded) {
    let versions = definition.0.pointer_mut("/spec/versions").and_then(Value::as_array_mut);
    for (index, version) in versions.into_iter().flatten().enumerate() {
        if let Some(schema) = version.pointer_mut("/schema/openAPIV3Schema") {
            check(Schema, schema, &mut format!("spec.versions[{index}].schema.openAPIV3Schema"), problems);
        }
    }
}

fn check(form: Form, value: &mut Value, path: &mut String, problems: &mut Decoded) {
    let parent_length = path.len();
    match (form, &mut *value) {
        (Json, _) | (Text, Value::String(_)) | (Number, Value::Number(_)) => {}
        (Flag | Bool | SchemaOrBool, Value::Bool(_)) => {}
        (Integer, Value::Number(number)) if number.is_i64() => {}
        (Schema, Value::Null) => *value = Value::Object(Default::default()),
        (Schema | SchemaOrBool | SchemaOrList, Value::Object(_)) => {
            check(Struct(SCHEMA), value, path, problems)
        }
        (SchemaOrList, Value::Array(_)) => check(List(&Schema), value, path, problems),
        (List(item), Value::Array(items)) => {
            for (index, value) in items.iter_mut().enumerate() {
                path.push_str(&format!("[{index}]"));
                check(*item, value, path, problems);
                path.truncate(parent_length);
            }
        }
        (Map(item), Value::Object(entries)) => {
            for (key, value) in entries {
                path.extend([".", key]);
                check(*item, value, path, problems);
                path.truncate(parent_length);
            }
        }
        (Struct(keywords), Value::Object(entries)) => entries.retain(|key, value| {
            path.extend([".", key]);
            let form = keywords.iter().find(|(_, name, _)| name == key).map(|(.., form)| *form);
            let form_to_keep = form.filter(|form| !is_omitted(*form, value));
            if form.is_none() {
                problems.unknown.push(path.clone());
            }

            if let Some(form) = form_to_keep {
                check(form, value, path, problems);
            }

            path.truncate(parent_length);
            form_to_keep.is_some()
        }),
        _ => {
            let expected = match form {
                Text => "a string",
                Integer => "an integer",
                Number => "a number",
                Flag | Bool => "a boolean",
                List(_) => "a list",
                _ => "an object",
            };

            crate::decode::report_mistyped(problems, path, expected, value);
        }
    }
}
