//! The steps of an apply that work on values: lists the fields of a configuration, merges it into an object,
//! and removes the fields that are no longer wanted.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::set::{self, FieldSet};
use super::topology::{Items, Node};

/// The fields that a configuration specifies. The paths of list items with a repeated key go to `duplicate_paths`.
pub(super) fn fields_of(node: &Node, value: &Value, duplicate_paths: &mut Vec<String>) -> FieldSet {
    let mut field_set = FieldSet::default();
    let mut descend =
        |field_set: &mut FieldSet, element: String, node: &Node, value: &Value, is_member: bool| {
            let earlier_duplicates = duplicate_paths.len();
            let mut child = fields_of(node, value, duplicate_paths);
            child.is_member |= is_member;

            if field_set.child(&element).is_some() {
                duplicate_paths.push(String::new());
            }

            for path in duplicate_paths[earlier_duplicates..].iter_mut() {
                path.insert_str(0, &set::display(&element));
            }

            field_set.insert(element, child);
        };

    match (node, node.fields(), value) {
        (Node::List(items), _, Value::Array(list)) => {
            for item in list.iter() {
                descend(&mut field_set, items.element(item), &items.item, item, true);
            }
        }
        (_, Some(fields), Value::Object(map)) => {
            for (name, value) in map {
                // A declared struct is implied by its fields, whereas a map entry is owned like a list item.
                let is_member = fields.get(name).is_none() || value.as_object().is_some_and(Map::is_empty);
                descend(&mut field_set, set::field(name), fields.node(name), value, is_member);
            }
        }
        _ => field_set.is_member = true,
    }

    field_set
}

pub(super) fn merge(node: &Node, live: &mut Value, config: &Value) {
    match (node, node.fields(), live, config) {
        (Node::List(items), _, Value::Array(live), Value::Array(config)) => {
            *live = merge_items(items, std::mem::take(live), config);
        }
        (_, Some(fields), Value::Object(live), Value::Object(config)) => {
            for (name, value) in config {
                merge(fields.node(name), live.entry(name).or_insert(Value::Null), value);
            }
        }
        // Null specifies no entries, which leaves those of other managers.
        (Node::List(_), _, Value::Array(live), Value::Null) if !live.is_empty() => {}
        (_, Some(_), Value::Object(live), Value::Null) if !live.is_empty() => {}
        (_, _, live, config) => *live = config.clone(),
    }
}

/// The configuration's items keep its order. Each other item stays ahead of the shared items that followed it.
fn merge_items(items: &Items, live: Vec<Value>, config: &[Value]) -> Vec<Value> {
    let config_keys: Vec<String> = config.iter().map(|item| items.element(item)).collect();
    let config_key_set: BTreeSet<&String> = config_keys.iter().collect();

    // The live item for each shared key, or null if there are several.
    let mut shared_items: BTreeMap<String, Value> = BTreeMap::new();
    let mut positions = Vec::new();
    for item in live {
        let element = items.element(&item);
        if config_key_set.contains(&element) {
            shared_items.entry(element.clone()).and_modify(|first| *first = Value::Null).or_insert(item);
            positions.push((element, None));
        } else {
            positions.push((element, Some(item)));
        }
    }

    let anchors: Vec<&String> =
        config_keys.iter().filter(|element| shared_items.contains_key(*element)).collect();
    let mut anchors = anchors.into_iter().peekable();
    let mut positions = positions.into_iter().peekable();
    let mut merged = Vec::new();
    for (element, config) in config_keys.iter().zip(config) {
        while let Some((_, item)) = positions.next_if(|(at, _)| anchors.peek() != Some(&at)) {
            merged.extend(item);
        }

        anchors.next_if_eq(&element);
        let mut item = shared_items.remove(element).unwrap_or_default();
        merge(&items.item, &mut item, config);
        merged.push(item);
    }

    merged.extend(positions.filter_map(|(_, item)| item));
    merged
}

/// Removes the fields in `previous` that are not in `kept`. A container that loses all its content becomes null.
pub(super) fn prune(node: &Node, value: &mut Value, previous: &FieldSet, kept: Option<&FieldSet>) {
    let stays = |element: &str, node: &Node, value: &mut Value, is_declared: bool| {
        let Some(previous) = previous.child(element) else { return true };
        let kept = kept.and_then(|kept| kept.child(element));
        let includes_field = |set: &FieldSet| set.is_member || is_declared;
        let stays = !includes_field(previous) || kept.is_some_and(includes_field);
        if stays {
            prune(node, value, previous, kept);
        }

        stays
    };

    let is_emptied = match (node, node.fields(), &mut *value) {
        (Node::List(items), _, Value::Array(list)) if !list.is_empty() => {
            list.retain_mut(|item| stays(&items.element(item), &items.item, item, false));
            list.is_empty()
        }
        (_, Some(fields), Value::Object(map)) if !map.is_empty() => {
            map.retain(|name, value| {
                stays(&set::field(name), fields.node(name), value, fields.get(name).is_some())
            });
            map.is_empty()
        }
        _ => false,
    };

    if is_emptied {
        *value = Value::Null;
    }
}
