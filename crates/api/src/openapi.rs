//! OpenAPI documents, generated from the table of kinds, the schema and the definitions of custom kinds.
//!
//! Version 3 has one document for each group version. Version 2 has one for all kinds, which older clients and
//! programs that compute their own differences read.

mod custom;
pub mod descriptions;
mod protobuf;
mod types;
pub mod v2;
pub mod v3;

use serde_json::{Value, json};

use crate::kinds::Kind;

/// Clients find a kind's operations and its type by this extension.
const IDENTITY: &str = "x-kubernetes-group-version-kind";

/// The path of a kind's document below `/openapi/v3`.
pub fn path_of(kind: &Kind) -> String {
    let root = if kind.group.is_empty() { "api" } else { "apis" };
    format!("{root}/{}", kind.api_version())
}

fn identity(kind: &Kind) -> Value {
    json!({"group": kind.group, "version": kind.version, "kind": kind.kind})
}

/// The path template of a kind's collection.
fn collection_path(kind: &Kind) -> String {
    kind.path(Some("{namespace}"))
}

/// The path template of one object.
fn object_path(kind: &Kind) -> String {
    format!("{}/{{name}}", collection_path(kind))
}

/// Joins values that are already serialized into a JSON object.
fn json_object<'a>(members: impl IntoIterator<Item = (&'a String, &'a Vec<u8>)>) -> Vec<u8> {
    let mut text = vec![b'{'];
    for (name, value) in members {
        if text.len() > 1 {
            text.push(b',');
        }

        text.extend(json!(name).to_string().bytes());
        text.push(b':');
        text.extend(value);
    }

    text.push(b'}');
    text
}
