//! Removes from an object what its schema does not declare.

use serde_json::Value;

use super::node::{Node, RESOURCE_FIELDS};
use super::path::Path;

/// More fields than this are removed without being listed.
const MAX_REPORTED: usize = 1000;

#[derive(Debug, Default, PartialEq)]
pub struct Pruned {
    /// The paths of the removed fields.
    pub unknown: Vec<String>,
    /// Values in the metadata of the object or of an embedded resource that have the wrong type.
    pub mistyped: Vec<String>,
}

pub fn prune(node: &Node, value: &mut Value) -> Pruned {
    let mut pruned = Pruned::default();
    walk(node, value, false, &Path::Root(""), &mut pruned);
    pruned
}

/// The items of a list that preserves unknown fields do so too, which `preserve` passes down.
fn walk(node: &Node, value: &mut Value, preserve: bool, path: &Path, pruned: &mut Pruned) {
    let preserve = preserve || node.preserves_unknown;
    match value {
        Value::Array(items) if node.items().is_some() || !preserve => {
            for (index, item) in items.iter_mut().enumerate() {
                walk(node.items().unwrap_or(Node::any()), item, preserve, &path.index(index), pruned);
            }
        }
        Value::Object(fields) => fields.retain(|name, value| {
            let path = path.field(name);
            if node.is_resource && RESOURCE_FIELDS.contains(&name.as_str()) {
                if name == "metadata" && !value.is_null() {
                    decode_metadata(value, &path, pruned);
                }
                return !value.is_null();
            }

            let Some(child) = node.child(name) else {
                if !preserve && pruned.unknown.len() < MAX_REPORTED {
                    pruned.unknown.push(path.to_string());
                }
                return preserve;
            };

            walk(child, value, false, &path, pruned);
            !value.is_null() || child.nullable || child.default_value().is_some()
        }),
        _ => {}
    }
}

fn decode_metadata(metadata: &mut Value, path: &Path, pruned: &mut Pruned) {
    if !metadata.is_object() {
        if pruned.mistyped.len() < MAX_REPORTED {
            pruned.mistyped.push(format!("{path}: expected an object"));
        }
        return;
    }

    let decoded = api::decode::decode("meta.v1.ObjectMeta", metadata);
    for (entries, report) in
        [(decoded.unknown, &mut pruned.unknown), (decoded.report_mistyped, &mut pruned.mistyped)]
    {
        let capacity = MAX_REPORTED.saturating_sub(report.len());
        report.extend(entries.iter().take(capacity).map(|entry| format!("{path}.{entry}")));
    }
}
