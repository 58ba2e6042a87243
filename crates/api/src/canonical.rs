//! Brings an object into the form in which Kubernetes returns it: without empty values, with canonical quantities
//! and times, and with all defaults. Tools that compare a manifest with the live object rely on that form.
//!
//! Earlier releases stored objects as they were written. Such an object keeps its spelling in all that an update
//! does not change, so that its template, its generation and its immutable fields stay the same.

mod derived;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::defaults;
use crate::quantity::Quantity;
use crate::schema::{Field, Schema, Shape};

/// Gives a decoded value its canonical form. An object's own status is left as it is.
pub fn apply(type_name: &str, value: &mut Value) {
    let status = value.as_object_mut().and_then(|object| object.remove("status"));
    rewrite(type_name, value);

    if let Some(object) = value.as_object_mut() {
        object.remove("status");
        object.extend(status.map(|status| ("status".to_string(), status)));
    }

    defaults::apply(type_name, value);
}

/// Like [`apply`], for an object that replaces the stored object `old`.
pub fn apply_to_update(type_name: &str, old: &Value, new: &mut Value) {
    apply(type_name, new);
    let mut canonical = old.clone();
    apply(type_name, &mut canonical);
    keep_spelling(old, &canonical, new);
}

/// Removes the empty maps and lists from the metadata of a custom object, whose other fields keep them.
pub fn omit_empty_metadata(object: &mut Value) {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.retain(|_, value| *value != json!({}) && *value != json!([]));
    }
}

/// Whether two pod templates differ at most in their spelling.
pub fn is_same_template(first: &Value, second: &Value) -> bool {
    let normalize = |template: &Value| {
        let mut template = template.clone();
        rewrite("core.v1.PodTemplateSpec", &mut template);
        defaults::apply_legacy("core.v1.PodTemplateSpec", &mut template);
        template
    };

    first == second
        || (distinguishing_values(first).eq(distinguishing_values(second))
            && normalize(first) == normalize(second))
}

/// The images and annotations, which have only one spelling and quickly tell most revisions of a template apart.
fn distinguishing_values(template: &Value) -> impl Iterator<Item = &Value> {
    let containers = template["spec"]["containers"].as_array().into_iter().flatten();
    let annotations = template["metadata"]["annotations"].as_object().into_iter().flat_map(Map::values);
    containers.map(|container| &container["image"]).chain(annotations)
}

/// Replaces each part of `new` that equals `canonical`, the canonical form of `stored`, with the stored part.
fn keep_spelling(stored: &Value, canonical: &Value, new: &mut Value) {
    match (stored, canonical, new) {
        (_, _, new) if new == canonical => new.clone_from(stored),
        (Value::Array(stored), Value::Array(canonical), Value::Array(new)) => {
            // The canonical list may lack a duplicate.
            let old = stored.iter().zip(canonical).filter(|_| stored.len() == canonical.len());
            for ((stored, canonical), new) in old.zip(new) {
                keep_spelling(stored, canonical, new);
            }
        }
        (Value::Object(stored), Value::Object(canonical), Value::Object(new)) => {
            new.retain(|key, value| stored.contains_key(key) || canonical.get(key) != Some(value));

            for (key, stored) in stored {
                match (canonical.get(key), new.get_mut(key)) {
                    (Some(canonical), Some(new)) => keep_spelling(stored, canonical, new),
                    (None, None) => _ = new.insert(key.clone(), stored.clone()),
                    // Earlier releases added this default to templates.
                    (Some(Value::Bool(true)), None) if key == "enableServiceLinks" => {
                        new.insert(key.clone(), json!(true));
                    }
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

fn rewrite(type_name: &str, value: &mut Value) {
    let (Some(kind), Value::Object(map)) = (Schema::get().lookup(type_name), value) else { return };
    // Only Kubernetes' types have protobuf numbers.
    for field in kind.fields.values().filter(|field| field.number.is_some()) {
        if is_inline(field) && matches!(field.shape, Shape::Type(_)) && !map.contains_key(&field.name) {
            map.insert(field.name.clone(), Value::Object(Map::new()));
        }

        let Some(value) = map.get_mut(&field.name) else { continue };
        // Only the amounts in a list of resources are rounded to thousandths.
        if !(field.shape == Shape::Quantity && value.as_str().is_some_and(|text| text.ends_with(['n', 'u'])))
        {
            descend(&field.shape, value);
        }

        if is_omitted(field, value) {
            map.remove(&field.name);
        }
    }

    derived::fill(type_name, map);
}

/// Whether Kubernetes cannot tell the field's absence from its empty value.
fn is_inline(field: &Field) -> bool {
    !field.required && field.number.is_some_and(|number| !number.is_zero_explicit)
}

/// Whether the value means the same as the field's absence.
pub(crate) fn is_omitted(field: &Field, value: &Value) -> bool {
    is_inline(field)
        && match (&field.shape, value) {
            (Shape::Type(_) | Shape::Any, _) => false,
            (_, Value::Object(entries)) => entries.is_empty(),
            (_, Value::Array(items)) => items.is_empty(),
            (_, value) => *value == "" || *value == 0 || *value == false,
        }
}

fn descend(shape: &Shape, value: &mut Value) {
    match (shape, value) {
        (Shape::Type(name), value) => rewrite(name, value),
        (Shape::List(item), Value::Array(items)) => {
            for element in items {
                descend(item, element);
            }
        }
        (Shape::Map(item), Value::Object(map)) => {
            for element in map.values_mut() {
                descend(item, element);
            }
        }
        (Shape::Quantity, Value::String(text)) => {
            if let Some(canonical) = Quantity::canonical(text) {
                *text = canonical;
            }
        }
        (Shape::Time | Shape::MicroTime, Value::String(text)) => {
            if let Ok(time) = text.parse::<Timestamp>() {
                *text = if *shape == Shape::Time { format!("{time:.0}") } else { format!("{time:.6}") };
            }
        }
        _ => {}
    }
}
