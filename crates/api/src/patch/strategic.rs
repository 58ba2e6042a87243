//! Strategic merge patch (Kubernetes API conventions): like a merge patch, but lists with a merge key are
//! merged element by element, according to the schema's `patch=` and `key=` flags.
//!
//! Supported directives: `$patch: replace | delete | merge` in a map, `$setElementOrder/FIELD`,
//! `$deleteFromPrimitiveList/FIELD` and `$retainKeys`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::three_way::APPLIED;
use crate::schema::{Field, Schema, Shape, Type};

const PATCH: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const SET_ORDER: &str = "$setElementOrder/";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";

/// The patch does not fit the document's schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StrategicError {
    #[error("element of {field} has no {key}: elements of this list are matched by it")]
    NoKey { field: String, key: String },
    #[error("$patch must be replace, delete or merge, got {0}")]
    Directive(String),
    #[error("{0} must be a list")]
    NotAList(String),
}

/// Applies `patch` to `document`, which is of the named type.
pub fn merge(type_name: &str, document: &mut Value, patch: &Value) -> Result<(), StrategicError> {
    let is_apply = patch["metadata"]["annotations"][APPLIED].is_string();
    merge_value(
        Schema::get().lookup(type_name),
        document,
        patch,
        if is_apply { Order::Stored } else { Order::Patch },
    )
}

/// The order of a merged list that has no `$setElementOrder`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    /// The patch's items are in its order, and new ones come as early as possible.
    Patch,
    /// New items come last. `skein apply` repeats unchanged lists, which earlier releases stored in this order.
    Stored,
}

fn merge_value(
    kind: Option<&Type>,
    target: &mut Value,
    patch: &Value,
    order: Order,
) -> Result<(), StrategicError> {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return Ok(());
    };

    match patch.get(PATCH).map(|word| word.as_str().unwrap_or("")) {
        None | Some("merge") => {}
        Some("replace") => {
            *target = Value::Object(
                patch.iter().filter(|(key, _)| !key.starts_with('$')).map(clone_entry).collect(),
            );
            return Ok(());
        }
        Some("delete") => {
            *target = Value::Null;
            return Ok(());
        }
        Some(other) => return Err(StrategicError::Directive(other.into())),
    }

    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    if let Value::Object(target) = target {
        merge_map(kind, target, patch, order)?;
    }

    Ok(())
}

fn clone_entry((key, value): (&String, &Value)) -> (String, Value) {
    (key.clone(), value.clone())
}

fn merge_map(
    kind: Option<&Type>,
    target: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    order: Order,
) -> Result<(), StrategicError> {
    if let Some(retain) = patch.get(RETAIN_KEYS).and_then(Value::as_array) {
        target.retain(|key, _| retain.iter().any(|retained_key| retained_key == key));
    }

    let field = |name: &str| kind.and_then(|kind| kind.fields.get(name));
    // Before merging, note which lists to reorder, and how many items each had.
    let mut lists_to_order = Vec::new();
    for (key, value) in patch {
        let (name, wanted_order) = match key.strip_prefix(SET_ORDER) {
            Some(name) => (name, value.as_array().ok_or_else(|| StrategicError::NotAList(key.clone()))?),
            None if order == Order::Stored || patch.contains_key(&format!("{SET_ORDER}{key}")) => continue,
            None => match value.as_array().filter(|_| field(key).is_some_and(|field| field.patch.merge)) {
                Some(items) => (key.as_str(), items),
                None => continue,
            },
        };

        // With the directive, Kubernetes ranks a new item that takes the place of a deleted one like a stored item.
        let stored_count = target.get(name).and_then(Value::as_array).map_or(0, Vec::len);
        let is_keyed = field(name).is_some_and(|field| field.merge_key.is_some());

        let deletions = patch
            .get(name)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter(|item| item[PATCH] == "delete");

        lists_to_order.push((
            name,
            wanted_order,
            if key == name && is_keyed {
                stored_count.saturating_sub(deletions.count())
            } else {
                stored_count
            },
        ));
    }

    for (key, value) in patch.iter().filter(|(key, _)| !key.starts_with('$')) {
        merge_field(field(key), target, key, value, order)?;
    }

    for (name, wanted_order, stored_count) in lists_to_order {
        let is_replaced =
            patch.get(name).and_then(Value::as_array).is_some_and(|items| items.iter().any(replaces_list));
        if let Some(Value::Array(items)) = target.get_mut(name).filter(|_| !is_replaced) {
            set_order(
                items,
                stored_count,
                wanted_order,
                field(name).and_then(|field| field.merge_key.as_deref()),
            );
        }
    }

    for (key, value) in patch {
        if let Some(field) = key.strip_prefix(DELETE_FROM) {
            delete_primitives(target, field, value)?;
        }
    }

    Ok(())
}

fn replaces_list(item: &Value) -> bool {
    item[PATCH] == "replace" && item.as_object().is_some_and(|map| map.len() == 1)
}

fn merge_field(
    field: Option<&Field>,
    target: &mut Map<String, Value>,
    key: &str,
    patch: &Value,
    order: Order,
) -> Result<(), StrategicError> {
    if patch.is_null() {
        target.remove(key);
        return Ok(());
    }

    match (field, patch) {
        (Some(field), Value::Array(items)) if field.patch.merge => {
            let list = target.entry(key.to_string()).or_insert_with(|| Value::Array(Vec::new()));
            if !list.is_array() {
                *list = Value::Array(Vec::new());
            }

            let Value::Array(list) = list else { return Ok(()) };
            merge_list(field, list, items, order)
        }
        (field, Value::Object(_)) => {
            let kind = field.and_then(|field| Schema::get().of(&field.shape));
            let entry = target.entry(key.to_string()).or_insert(Value::Null);

            if field.is_some_and(|field| field.patch.replace) {
                *entry = Value::Null;
            }

            merge_value(kind, entry, patch, order)?;
            if entry.is_null() {
                target.remove(key);
            }

            Ok(())
        }
        _ => {
            target.insert(key.to_string(), patch.clone());
            Ok(())
        }
    }
}

fn merge_list(
    field: &Field,
    target: &mut Vec<Value>,
    patch: &[Value],
    order: Order,
) -> Result<(), StrategicError> {
    let Some(key) = &field.merge_key else {
        for item in patch {
            if !target.contains(item) {
                target.push(item.clone());
            }
        }
        return Ok(());
    };

    if patch.iter().any(replaces_list) {
        *target = patch.iter().filter(|item| item.get(PATCH).is_none()).cloned().collect();
        return Ok(());
    }

    let element = match &field.shape {
        Shape::List(item) => Schema::get().of(item),
        _ => None,
    };
    for item in patch {
        let key_value = item
            .get(key)
            .ok_or_else(|| StrategicError::NoKey { field: field.name.clone(), key: key.clone() })?;
        let has_key = |existing: &Value| existing.get(key) == Some(key_value);

        // If two ports have the same number, prefer the one with this protocol.
        let exact_match =
            target.iter().position(|existing| has_key(existing) && existing["protocol"] == item["protocol"]);
        let position = exact_match.or_else(|| target.iter().position(has_key));
        match (position, item[PATCH] == "delete") {
            (_, true) => target.retain(|existing| existing.get(key) != Some(key_value)),
            (Some(position), false) => merge_value(element, &mut target[position], item, order)?,
            (None, false) => {
                let mut new_item = Value::Null;
                merge_value(element, &mut new_item, item, order)?;
                target.push(new_item);
            }
        }
    }

    Ok(())
}

fn delete_primitives(
    target: &mut Map<String, Value>,
    field: &str,
    deleted_values: &Value,
) -> Result<(), StrategicError> {
    let deleted_values =
        deleted_values.as_array().ok_or_else(|| StrategicError::NotAList(format!("{DELETE_FROM}{field}")))?;
    if let Some(Value::Array(items)) = target.get_mut(field) {
        items.retain(|item| !deleted_values.contains(item));
    }
    Ok(())
}

/// Puts the items that `wanted` names into its order. Any other item stays ahead of a named one only if both are among
/// the first `stored` items, and it was ahead before.
fn set_order(items: &mut Vec<Value>, stored: usize, wanted: &[Value], merge_key: Option<&str>) {
    let identity = |item: &Value| merge_key.map_or(item, |key| &item[key]).to_string();
    let ranks: BTreeMap<String, usize> =
        wanted.iter().enumerate().rev().map(|(rank, item)| (identity(item), rank)).collect();
    let ranked = items.drain(..).enumerate().map(|(index, item)| (ranks.get(&identity(&item)), index, item));
    let (mut named_items, others): (Vec<_>, Vec<_>) = ranked.partition(|(rank, ..)| rank.is_some());
    named_items.sort_by_key(|(rank, ..)| *rank);

    let mut others = others.into_iter().peekable();
    for (_, index, item) in named_items {
        while let Some((.., other)) = others.next_if(|(_, other, _)| *other < index && index < stored) {
            items.push(other);
        }
        items.push(item);
    }

    items.extend(others.map(|(.., item)| item));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn merged(document: Value, patch: Value) -> Value {
        let mut document = document;
        merge("apps.v1.Deployment", &mut document, &patch).unwrap();
        document
    }

    fn pod_spec(spec: Value) -> Value {
        json!({"spec": {"template": {"spec": spec}}})
    }

    #[test]
    fn containers_merge_by_name() {
        let before = pod_spec(
            json!({"containers": [{"name": "a", "image": "x:1", "env": [{"name": "K", "value": "1"}]}, {"name": "b"}]}),
        );
        let patch = pod_spec(
            json!({"containers": [{"name": "a", "image": "x:2", "env": [{"name": "L", "value": "2"}]}]}),
        );
        let containers = json!([{"name": "a", "image": "x:2", "env": [{"name": "L", "value": "2"}, {"name": "K", "value": "1"}]}, {"name": "b"}]);
        assert_eq!(merged(before, patch), pod_spec(json!({"containers": containers})));
    }

    #[test]
    fn an_element_can_be_deleted_and_the_order_set() {
        let before = pod_spec(json!({"containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}]}));
        let patch = pod_spec(json!({
            "$setElementOrder/containers": [{"name": "c"}, {"name": "a"}],
            "containers": [{"name": "b", "$patch": "delete"}],
        }));
        assert_eq!(merged(before, patch), pod_spec(json!({"containers": [{"name": "c"}, {"name": "a"}]})));
    }

    #[test]
    fn lists_without_a_key_are_replaced() {
        let before = pod_spec(
            json!({"tolerations": [{"key": "a"}], "containers": [{"name": "a", "args": ["x", "y"]}]}),
        );
        let patch =
            pod_spec(json!({"tolerations": [{"key": "b"}], "containers": [{"name": "a", "args": ["z"]}]}));
        assert_eq!(merged(before, patch.clone()), patch);
    }

    #[test]
    fn retain_keys_drops_the_old_strategy() {
        let before =
            json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}});
        let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}});
        assert_eq!(merged(before, patch), json!({"spec": {"strategy": {"type": "Recreate"}}}));
    }

    #[test]
    fn a_map_can_be_replaced_whole() {
        let before = json!({"metadata": {"labels": {"a": "1"}}});
        let patch = json!({"metadata": {"labels": {"$patch": "replace", "b": "2"}}});
        assert_eq!(merged(before, patch), json!({"metadata": {"labels": {"b": "2"}}}));
    }

    #[test]
    fn finalizers_are_a_set() {
        let before = json!({"metadata": {"finalizers": ["a", "b"]}});
        let patch =
            json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"], "finalizers": ["b", "c"]}});
        assert_eq!(merged(before, patch), json!({"metadata": {"finalizers": ["b", "c"]}}));
    }

    #[test]
    fn an_element_without_its_key_is_refused() {
        let error = merge("core.v1.Pod", &mut json!({}), &json!({"spec": {"containers": [{"image": "x"}]}}))
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "element of containers has no name: elements of this list are matched by it"
        );
    }
}
