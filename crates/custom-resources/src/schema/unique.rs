//! The identity of items in lists of type `set` and `map`: finds duplicates, and an item's earlier version.

use std::collections::BTreeMap;

use serde_json::Value;

use super::causes::{Causes, Reason};
use super::node::{Node, list};
use super::path::{Path, shorten};

/// Reports duplicates, unless the old object already had some.
pub fn check(node: &Node, old: Option<&Value>, new: &Value, causes: &mut Causes) {
    let duplicates = |value| {
        let mut duplicate_causes = Causes::default();
        walk(node, value, &Path::Root(""), &mut duplicate_causes);
        duplicate_causes
    };

    let duplicate_causes = duplicates(new);
    if !duplicate_causes.is_empty() && old.is_none_or(|old| duplicates(old).is_empty()) {
        causes.extend(duplicate_causes);
    }
}

fn walk(node: &Node, value: &Value, path: &Path, causes: &mut Causes) {
    for (name, value) in value.as_object().into_iter().flatten() {
        match (node.property(name), node.additional()) {
            (Some(child), _) => walk(child, value, &path.field(name), causes),
            (_, Some(child)) => walk(child, value, &path.key(name), causes),
            _ => {}
        }
    }

    let Some(child) = node.items() else { return };
    let mut counts = BTreeMap::new();
    for (index, item) in list(value).iter().enumerate() {
        if causes.is_full() {
            return;
        }

        if let Some(identity) = node.identity(item) {
            let count = counts.entry(identity.clone()).or_insert(0);
            *count += 1;
            if *count == 2 {
                causes.add(Reason::Duplicate, &path.index(index), shorten(&identity));
            }
        } else if node.map_keys().is_some() && !item.is_null() {
            return causes.invalid(&path.index(index), item, "items of a list of type map must be objects");
        }

        walk(child, item, &path.index(index), causes);
    }
}

/// The items of an old list by their keys. Only the items of a list of type `map` have an earlier version.
pub struct OldItems<'a> {
    node: &'a Node,
    by_identity: BTreeMap<String, &'a Value>,
}

impl<'a> OldItems<'a> {
    pub fn new(node: &'a Node, old: Option<&'a Value>) -> OldItems<'a> {
        let items = if node.map_keys().is_some() { old.map(list).unwrap_or_default() } else { &[] };
        let by_identity = items.iter().rev().filter_map(|item| Some((node.identity(item)?, item))).collect();
        OldItems { node, by_identity }
    }

    pub fn earlier_version(&self, item: &Value) -> Option<&'a Value> {
        if self.by_identity.is_empty() {
            return None;
        }
        self.by_identity.get(&self.node.identity(item)?).copied()
    }
}
