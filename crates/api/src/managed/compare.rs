//! Finds the fields that differ between two versions of an object.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::set::{self, FieldSet};
use super::topology::{Field, Fields, Items, Node, Presence};

pub(super) static EMPTY: LazyLock<Value> = LazyLock::new(|| Value::Object(Map::new()));

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Added or modified.
    pub changed: FieldSet,
    pub removed: FieldSet,
}

/// What a zero value means in the new version, in a field that Kubernetes omits when it is zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Zero {
    /// In an update, it removes the field.
    Unset,
    /// In an apply, it is a value like any other.
    Explicit,
}

pub(super) fn compare(node: &Node, old: Option<&Value>, new: Option<&Value>, zero: Zero) -> Changes {
    let mut changes = Changes::default();
    if old == new {
        return changes;
    }

    let is_container: fn(&Value) -> bool = match (node, node.fields()) {
        (Node::List(items), _) => {
            changes.compare_items(items, old, new, zero);
            Value::is_array
        }
        (_, Some(fields)) => {
            changes.compare_fields(
                fields,
                old.and_then(Value::as_object),
                new.and_then(Value::as_object),
                zero,
            );
            Value::is_object
        }
        _ => |_| false,
    };

    match (old, new) {
        (_, None) => changes.removed.is_member = true,
        (None, _) => changes.changed.is_member = true,
        (Some(old), Some(new)) => {
            // A container is not modified by changes of its content.
            let is_filled = |value: &Value| is_container(value) && !is_zero(value);
            changes.changed.is_member = match (old, new) {
                (Value::Null, other) | (other, Value::Null) => !is_filled(other),
                _ => !(is_container(old) && is_container(new)),
            };
        }
    }

    changes
}

impl Changes {
    fn insert(&mut self, element: impl Fn() -> String, child: Changes) {
        for (parent, child) in [(&mut self.changed, child.changed), (&mut self.removed, child.removed)] {
            if !child.is_empty() {
                parent.insert(element(), child);
            }
        }
    }

    fn compare_fields(
        &mut self,
        fields: &Fields,
        old: Option<&Map<String, Value>>,
        new: Option<&Map<String, Value>>,
        zero: Zero,
    ) {
        let has =
            |map: Option<&Map<String, Value>>, name: &str| map.is_some_and(|map| map.contains_key(name));
        let keys = |map| Option::into_iter(map).flat_map(Map::keys).map(String::as_str);
        let implied_fields = fields.declared.iter().filter(|field| field.presence == Presence::Always);
        let implied_fields =
            implied_fields.map(|field| &*field.name).filter(|name| !has(old, name) && !has(new, name));

        for name in keys(new).chain(keys(old).filter(|name| !has(new, name))).chain(implied_fields) {
            if old.zip(new).is_some_and(|(old, new)| old.get(name) == new.get(name)) {
                continue;
            }

            let field = fields.get(name);
            let before = old.and_then(|map| as_in_kubernetes(field, map.get(name), Zero::Unset));
            let after = new.and_then(|map| as_in_kubernetes(field, map.get(name), zero));
            self.insert(|| set::field(name), compare(fields.node(name), before, after, zero));
        }
    }

    fn compare_items(&mut self, items: &Items, old: Option<&Value>, new: Option<&Value>, zero: Zero) {
        let mut by_element: BTreeMap<String, [Vec<&Value>; 2]> = BTreeMap::new();
        for (side, list) in [old, new].into_iter().enumerate() {
            for item in list.and_then(Value::as_array).into_iter().flatten() {
                by_element.entry(items.element(item)).or_default()[side].push(item);
            }
        }

        for (element, [old, new]) in by_element.into_iter().filter(|(_, [old, new])| old != new) {
            // Items that share a key are one atomic value.
            let [before, after] = [&old, &new]
                .map(|same_key_items| same_key_items.first().copied().filter(|_| same_key_items.len() == 1));
            let mut changes = compare(&items.item, before, after, zero);
            changes.changed.is_member |= new.len() > 1;
            changes.removed.is_member |= old.len() > 1 && new.len() < 2;
            self.insert(|| element.clone(), changes);
        }
    }
}

fn as_in_kubernetes<'a>(field: Option<&Field>, value: Option<&'a Value>, zero: Zero) -> Option<&'a Value> {
    match field.map(|field| (field.presence, &field.node)) {
        Some((Presence::UnlessZero, _)) if zero == Zero::Unset => value.filter(|value| !is_zero(value)),
        Some((Presence::Always, Node::List(_))) => value.or(Some(&Value::Null)),
        Some((Presence::Always, _)) => value.or(Some(&EMPTY)),
        _ => value,
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}
