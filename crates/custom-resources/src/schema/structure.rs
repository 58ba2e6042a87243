//! Checks that a schema is structural: every field has a type, which `allOf`, `anyOf`, `oneOf` and `not` only restrict.

use serde_json::{Value, json};

use super::causes::Causes;
use super::keywords::{
    EMBEDDED, Edge, INT_OR_STRING, LIST_TYPE, MAP_KEYS, MAP_TYPE, PRESERVE_UNKNOWN, RULES, each_child,
    is_set, require_value,
};
use super::path::Path;

/// What a branch of `allOf`, `anyOf`, `oneOf` or `not` cannot contain, besides defaults and `additionalProperties`.
const NOT_IN_BRANCHES: [&str; 11] = [
    "type",
    "title",
    "description",
    "nullable",
    PRESERVE_UNKNOWN,
    EMBEDDED,
    INT_OR_STRING,
    MAP_KEYS,
    LIST_TYPE,
    MAP_TYPE,
    RULES,
];

pub fn check(schema: &Value, path: &Path, causes: &mut Causes) {
    if is_set(&schema["type"]) && schema["type"] != "object" {
        causes.invalid(&path.field("type"), &schema["type"], "must be object at the root");
    }

    let metadata = &schema["properties"]["metadata"];
    let is_allowed = |(keyword, value): (&String, &Value)| match keyword.as_str() {
        "type" | "default" | "example" | "externalDocs" => true,
        "properties" => {
            value.as_object().into_iter().flatten().all(|(name, _)| name == "name" || name == "generateName")
        }
        _ => !is_set(value),
    };

    if !metadata.as_object().into_iter().flatten().all(is_allowed) {
        let why =
            "may only restrict name and generateName, because the rest of metadata is the same for all kinds";
        causes.forbidden(&path.field("properties").key("metadata"), why);
    }

    walk(schema, true, path, causes);
    each_child(schema, path, |edge, branch, branch_path| {
        if matches!(edge, Edge::Branch(..)) {
            check_declared(branch, schema, branch_path, path, causes);
        }
    });
}

fn walk(schema: &Value, is_root: bool, path: &Path, causes: &mut Causes) {
    let is_enabled = |keyword: &str| schema[keyword] == true;
    if schema["type"] == "array" && !schema["items"].is_object() {
        causes.required(&path.field("items"), "an array needs a schema for its items");
    }

    if is_enabled(EMBEDDED) {
        require_value(schema, "type", "object", "for an embedded resource", path, causes);
        if !is_enabled(PRESERVE_UNKNOWN) && !is_set(&schema["properties"]) {
            let why = "an embedded resource needs properties or x-kubernetes-preserve-unknown-fields";
            causes.required(&path.field("properties"), why);
        }
    } else if !is_set(&schema["type"]) && !is_enabled(INT_OR_STRING) && !is_enabled(PRESERVE_UNKNOWN) {
        causes.required(
            &path.field("type"),
            "set a type, or x-kubernetes-preserve-unknown-fields for any value",
        );
    }

    for keyword in [PRESERVE_UNKNOWN, EMBEDDED]
        .into_iter()
        .filter(|keyword| is_enabled(keyword) && is_enabled(INT_OR_STRING))
    {
        causes.invalid(
            &path.field(keyword),
            &true.into(),
            "cannot be combined with x-kubernetes-int-or-string",
        );
    }

    if is_root || is_enabled(EMBEDDED) {
        check_resource(schema, path, causes);
    }

    each_child(schema, path, |edge, child, path| match edge {
        Edge::Branch("anyOf", _) if is_int_or_string(&schema["anyOf"]) => {}
        Edge::Branch(keyword, index) => {
            let skip_any_of = (keyword, index) == ("allOf", 0) && is_int_or_string(&child["anyOf"]);
            check_branch(child, skip_any_of, path, causes);
        }
        _ => walk(child, false, path, causes),
    });
}

/// The one `anyOf` whose branches may have types.
fn is_int_or_string(any_of: &Value) -> bool {
    *any_of == json!([{"type": "integer"}, {"type": "string"}])
}

fn check_resource(schema: &Value, path: &Path, causes: &mut Causes) {
    if !schema["additionalProperties"].is_null() {
        causes.forbidden(&path.field("additionalProperties"), "cannot be used at the root of a resource");
    }

    for (name, expected_type) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
        if let Some(field) = schema["properties"].get(name).filter(|field| field["type"] != expected_type) {
            let why = format!("must be {expected_type}");
            causes.invalid(&path.field("properties").key(name).field("type"), &field["type"], &why);
        }
    }
}

fn check_branch(branch: &Value, skip_any_of: bool, path: &Path, causes: &mut Causes) {
    let set_keywords = NOT_IN_BRANCHES.into_iter().filter(|keyword| is_set(&branch[keyword]));
    let present_keywords =
        ["default", "additionalProperties"].into_iter().filter(|keyword| !branch[keyword].is_null());
    let why = "cannot be used inside allOf, anyOf, oneOf or not; move it outside";

    for keyword in set_keywords.chain(present_keywords) {
        causes.forbidden(&path.field(keyword), why);
    }

    each_child(branch, path, |edge, child, path| {
        if edge == Edge::Property("metadata") {
            causes.forbidden(path, why);
        }
        if !(matches!(edge, Edge::Additional) || (skip_any_of && matches!(edge, Edge::Branch("anyOf", _)))) {
            check_branch(child, false, path, causes);
        }
    });
}

/// What a branch of the root restricts must also be declared outside of it.
fn check_declared(branch: &Value, schema: &Value, branch_path: &Path, path: &Path, causes: &mut Causes) {
    if schema.is_null() {
        return causes.required(path, &format!("must be declared, because {branch_path} restricts it"));
    }

    each_child(branch, branch_path, |edge, child, child_path| match edge {
        Edge::Branch(..) => check_declared(child, schema, child_path, path, causes),
        Edge::Items => check_declared(child, &schema["items"], child_path, &path.field("items"), causes),
        Edge::Property(name) => {
            let values = Some(&schema["additionalProperties"]).filter(|values| values.is_object());
            let declared_schema = values.unwrap_or(&schema["properties"][name]);
            check_declared(child, declared_schema, child_path, &path.field("properties").key(name), causes);
        }
        Edge::Additional => {}
    });
}
