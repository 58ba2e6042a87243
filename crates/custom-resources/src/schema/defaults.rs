//! Fills in a schema's defaults, from the top down.

use serde_json::Value;

use super::node::Node;

/// A large default in each item of a long list could exhaust memory. An object with this much is too large to store.
const MAX_ADDED_BYTES: usize = 4 << 20;

pub fn apply(node: &Node, value: &mut Value) {
    walk(node, value, &mut 0);
}

fn walk(node: &Node, value: &mut Value, added_bytes: &mut usize) {
    if !node.has_defaults || *added_bytes > MAX_ADDED_BYTES {
        return;
    }

    if value.is_null()
        && !node.nullable
        && let Some((default, bytes)) = node.default_value()
    {
        *value = default.clone();
        *added_bytes += bytes;
    }

    match value {
        Value::Object(fields) => {
            for (name, child) in node.defaulted_properties() {
                if !fields.contains_key(&**name)
                    && let Some((default, bytes)) = child.default_value()
                {
                    fields.insert(name.to_string(), default.clone());
                    // The 3 bytes are the name's quotes and the colon.
                    *added_bytes += name.len() + bytes + 3;
                }
            }

            for (name, value) in fields {
                if let Some(child) = node.child(name) {
                    walk(child, value, added_bytes);
                }
            }
        }
        Value::Array(items) => {
            if let Some(child) = node.items() {
                for item in items.iter_mut() {
                    walk(child, item, added_bytes);
                }
            }
        }
        _ => {}
    }
}
