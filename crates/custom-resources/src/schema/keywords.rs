//! Checks each keyword of a schema: its JSON type, whether Kubernetes supports it, and its neighbors.

use std::collections::BTreeSet;

use serde_json::Value;

use super::causes::{Causes, Reason};
use super::node::{RESOURCE_FIELDS, integer, list, text};
use super::path::Path;

pub const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";
pub const EMBEDDED: &str = "x-kubernetes-embedded-resource";
pub const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
pub const LIST_TYPE: &str = "x-kubernetes-list-type";
pub const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
pub const MAP_TYPE: &str = "x-kubernetes-map-type";
pub const RULES: &str = "x-kubernetes-validations";

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
const UNSUPPORTED: [&str; 7] =
    ["id", "$schema", "$ref", "additionalItems", "patternProperties", "definitions", "dependencies"];
const MAX_MAP_KEYS: usize = 32;

/// How a schema is nested in its parent.
#[derive(Clone, Copy, PartialEq)]
pub enum Edge<'a> {
    Property(&'a str),
    Additional,
    Items,
    /// In `allOf`, `anyOf`, `oneOf` or `not`.
    Branch(&'static str, usize),
}

pub fn each_child<'a>(schema: &'a Value, path: &Path, mut visit: impl FnMut(Edge<'a>, &'a Value, &Path)) {
    for (name, child) in schema["properties"].as_object().into_iter().flatten() {
        visit(Edge::Property(name), child, &path.field("properties").key(name));
    }

    let single_children =
        [("additionalProperties", Edge::Additional), ("items", Edge::Items), ("not", Edge::Branch("not", 0))];
    for (keyword, edge) in single_children.into_iter().filter(|(keyword, _)| schema[keyword].is_object()) {
        visit(edge, &schema[keyword], &path.field(keyword));
    }

    for keyword in ["allOf", "anyOf", "oneOf"] {
        for (index, child) in list(&schema[keyword]).iter().enumerate() {
            visit(Edge::Branch(keyword, index), child, &path.field(keyword).index(index));
        }
    }
}

/// Whether a keyword has a value other than the one that its absence means.
pub fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    }
}

pub fn check_types(schema: &Value, path: &Path, causes: &mut Causes) {
    if !schema.is_object() && !schema.is_null() {
        return causes.with_value(Reason::TypeInvalid, path, schema, "a schema must be an object");
    }

    let is_rule = |rule: &Value| {
        let texts = ["rule", "message", "messageExpression", "reason", "fieldPath"];
        texts.iter().all(|name| rule[name].is_string() || rule[name].is_null())
            && matches!(rule["optionalOldSelf"], Value::Null | Value::Bool(_))
    };

    for (keyword, value) in schema.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        let (has_type, expected) = match keyword.as_str() {
            "type" | "format" | "title" | "description" | "pattern" | LIST_TYPE | MAP_TYPE => {
                (value.is_string(), "a string")
            }
            "nullable" | "uniqueItems" | "exclusiveMinimum" | "exclusiveMaximum" | PRESERVE_UNKNOWN
            | EMBEDDED | INT_OR_STRING => (value.is_boolean(), "a boolean"),
            "minimum" | "maximum" | "multipleOf" => (value.is_number(), "a number"),
            "minLength" | "maxLength" | "minItems" | "maxItems" | "minProperties" | "maxProperties" => {
                (integer(value).is_some(), "an integer")
            }
            "required" | MAP_KEYS => {
                (value.is_array() && list(value).iter().all(Value::is_string), "a list of strings")
            }
            "enum" | "allOf" | "anyOf" | "oneOf" => (value.is_array(), "a list"),
            "properties" | "not" => (value.is_object(), "an object"),
            "additionalProperties" => (value.is_object() || value.is_boolean(), "a schema or a boolean"),
            RULES => (value.is_array() && list(value).iter().all(is_rule), "a list of rules"),
            _ => continue,
        };

        if !has_type {
            causes.with_value(
                Reason::TypeInvalid,
                &path.field(keyword),
                value,
                &format!("must be {expected}"),
            );
        }
    }
}

/// Returns whether the schema uses only the keywords of structural schemas.
pub fn check(schema: &Value, path: &Path, causes: &mut Causes) -> bool {
    if schema["nullable"] == true {
        causes.forbidden(&path.field("nullable"), "the root cannot be nullable");
    }
    walk(schema, Context { is_root: true, in_metadata: false, no_defaults: None }, path, causes)
}

#[derive(Clone, Copy)]
struct Context {
    is_root: bool,
    /// In the `apiVersion`, `kind` or `metadata` of a resource.
    in_metadata: bool,
    /// Why defaults are forbidden here.
    no_defaults: Option<&'static str>,
}

fn walk(schema: &Value, context: Context, path: &Path, causes: &mut Causes) -> bool {
    let mut is_supported = check_supported(schema, path, causes);
    check_general(schema, context, path, causes);
    check_list_type(schema, path, causes);
    check_map_keys(schema, path, causes);

    for (index, rule) in list(&schema[RULES]).iter().enumerate() {
        check_rule(rule, &path.field(RULES).index(index), causes);
    }

    each_child(schema, path, |edge, child, path| {
        let mut child_context = Context { is_root: false, ..context };
        match edge {
            Edge::Property(name) if RESOURCE_FIELDS.contains(&name) && context.is_root => {
                child_context.in_metadata = true;
                child_context.no_defaults =
                    Some("the object's own apiVersion, kind and metadata cannot have defaults");
            }
            Edge::Property(name) if RESOURCE_FIELDS.contains(&name) && schema[EMBEDDED] == true => {
                child_context.in_metadata = true;
            }
            Edge::Additional if context.in_metadata => {
                child_context.no_defaults = Some("the entries of maps in metadata cannot have defaults");
            }
            _ => {}
        }

        is_supported &= walk(child, child_context, path, causes);
    });

    is_supported
}

fn check_supported(schema: &Value, path: &Path, causes: &mut Causes) -> bool {
    let cause_count = causes.len();
    for keyword in UNSUPPORTED {
        if is_set(&schema[keyword]) || schema[keyword] == false {
            causes.forbidden(&path.field(keyword), "this keyword is not supported; remove it");
        }
    }

    if !list(&schema["items"]).is_empty() {
        causes.forbidden(&path.field("items"), "must be one schema, not a list");
    }
    if schema[PRESERVE_UNKNOWN] == false {
        causes.invalid(&path.field(PRESERVE_UNKNOWN), &false.into(), "must be true or absent");
    }

    causes.len() == cause_count
}

fn check_choice(schema: &Value, keyword: &str, choices: &[&str], path: &Path, causes: &mut Causes) {
    if schema[keyword].as_str().is_some_and(|choice| !choices.contains(&choice)) {
        let quoted = choices.iter().map(|choice| format!("\"{choice}\""));
        causes.not_supported(&path.field(keyword), &schema[keyword], quoted);
    }
}

/// Requires `keyword` to be `expected`, because of `reason`.
pub fn require_value(
    schema: &Value,
    keyword: &str,
    expected: &str,
    reason: &str,
    path: &Path,
    causes: &mut Causes,
) {
    if schema[keyword] == expected {
        return;
    }

    let why = format!("must be {expected} {reason}");
    if is_set(&schema[keyword]) {
        causes.invalid(&path.field(keyword), &schema[keyword], &why)
    } else {
        causes.required(&path.field(keyword), &why)
    }
}

fn check_general(schema: &Value, context: Context, path: &Path, causes: &mut Causes) {
    if is_set(&schema["type"]) {
        check_choice(schema, "type", &TYPES, path, causes);
    }

    let mut forbid = |keyword: &str, applies: bool, why: &str| {
        if applies {
            causes.forbidden(&path.field(keyword), why);
        }
    };

    forbid("type", schema["type"] == "null", "use nullable: true instead");
    forbid("uniqueItems", schema["uniqueItems"] == true, "use x-kubernetes-list-type: set instead");

    let is_restricted = !matches!(schema["additionalProperties"], Value::Null | Value::Bool(true));
    forbid(
        "additionalProperties",
        is_restricted && is_set(&schema["properties"]),
        "cannot be combined with properties",
    );

    forbid(
        EMBEDDED,
        context.in_metadata && schema[EMBEDDED] == true,
        "cannot be used in a resource's metadata",
    );

    if let Some(why) = context.no_defaults {
        forbid("default", !schema["default"].is_null(), why);
    }

    if !schema[MAP_TYPE].is_null() {
        require_value(schema, "type", "object", "with x-kubernetes-map-type", path, causes);
        check_choice(schema, MAP_TYPE, &["atomic", "granular"], path, causes);
    }
}

fn check_list_type(schema: &Value, path: &Path, causes: &mut Causes) {
    let Some(list_type) = schema[LIST_TYPE].as_str() else { return };
    let items = &schema["items"];
    let items_path = path.field("items");
    require_value(schema, "type", "array", "with x-kubernetes-list-type", path, causes);
    check_choice(schema, LIST_TYPE, &["atomic", "set", "map"], path, causes);

    let atomicity_keyword = match text(&items["type"]) {
        "array" if !items[LIST_TYPE].is_null() => Some(LIST_TYPE),
        "object" => Some(MAP_TYPE),
        _ => None,
    };

    if let Some(keyword) =
        atomicity_keyword.filter(|keyword| list_type == "set" && items[keyword] != "atomic")
    {
        causes.invalid(&items_path.field(keyword), &items[keyword], "must be atomic for the items of a set");
    }
    if matches!(list_type, "set" | "map") && items["nullable"] == true {
        causes.forbidden(&items_path.field("nullable"), "the items of a set or map cannot be nullable");
    }
}

fn check_map_keys(schema: &Value, path: &Path, causes: &mut Causes) {
    let keys = list(&schema[MAP_KEYS]);
    let keys_path = path.field(MAP_KEYS);

    if !keys.is_empty() {
        require_value(schema, LIST_TYPE, "map", "with x-kubernetes-list-map-keys", path, causes);
    }
    if schema[LIST_TYPE] != "map" {
        return;
    }

    if keys.is_empty() {
        causes.required(&keys_path, "a list of type map needs keys");
    } else if keys.len() > MAX_MAP_KEYS {
        return causes.add(Reason::TooMany, &keys_path, &format!("may have at most {MAX_MAP_KEYS} keys"));
    }

    let items = &schema["items"];
    let items_path = path.field("items");

    if items.is_null() {
        return causes.required(&items_path, "a list of type map needs a schema for its items");
    } else if items["type"] != "object" {
        return causes.invalid(
            &items_path.field("type"),
            &items["type"],
            "must be object in a list of type map",
        );
    }

    let mut seen_keys = BTreeSet::new();
    let properties = items_path.field("properties");
    for key in keys {
        if !seen_keys.insert(text(key)) {
            causes.invalid(&keys_path, key, "is listed twice");
            continue;
        }

        let Some(field) = items["properties"].get(text(key)) else {
            causes.invalid(&keys_path, key, "is not a property of the items");
            continue;
        };

        let path = properties.key(text(key));
        if matches!(text(&field["type"]), "array" | "object") {
            causes.invalid(&path.field("type"), &field["type"], "a list's key must be a scalar");
        }
        if field["default"].is_null() && !list(&items["required"]).contains(key) {
            causes.required(&path.field("default"), "a list's key must be required or have a default");
        }
        if field["nullable"] == true {
            causes.forbidden(&path.field("nullable"), "a list's key cannot be nullable");
        }
    }
}

fn check_rule(rule: &Value, path: &Path, causes: &mut Causes) {
    let trimmed = |name: &str| text(&rule[name]).trim();
    let is_blank = |name: &str| is_set(&rule[name]) && trimmed(name).is_empty();
    let has_lines = |name: &str| trimmed(name).contains(['\n', '\r']);

    if trimmed("rule").is_empty() {
        causes.required(&path.field("rule"), "");
    } else if is_blank("message") || has_lines("message") {
        causes.invalid(&path.field("message"), &rule["message"], "must be one line of text");
    } else if has_lines("rule") && trimmed("message").is_empty() {
        causes.required(&path.field("message"), "a rule of several lines needs a message");
    }

    if is_blank("messageExpression") {
        causes.required(&path.field("messageExpression"), "must not be blank");
    }

    let reasons = ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
    check_choice(rule, "reason", &reasons, path, causes);
}
