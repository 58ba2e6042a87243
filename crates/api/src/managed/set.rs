//! Sets of field paths, and their FieldsV1 encoding.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::topology::Node;

/// A tree of paths. An element is `f:NAME` for a field, `k:KEY` for a list item, or `v:VALUE` for a member of a
/// set. No subtree is empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct FieldSet {
    /// Whether the path that leads here is in the set. Its descendants can be without it.
    pub is_member: bool,
    children: BTreeMap<String, FieldSet>,
}

pub(super) fn field(name: &str) -> String {
    ["f:", name].concat()
}

impl FieldSet {
    pub const LEAF: FieldSet = FieldSet { is_member: true, children: BTreeMap::new() };

    /// Moves all paths below a path of field names.
    pub fn prefixed(self, path: &[&str]) -> FieldSet {
        path.iter().rev().fold(self, |child, name| {
            let mut parent = FieldSet::default();
            parent.insert(field(name), child);
            parent
        })
    }

    pub fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    pub fn child(&self, element: &str) -> Option<&FieldSet> {
        self.children.get(element)
    }

    /// The subtree at a path of field names.
    pub fn at(&self, path: &[&str]) -> Option<&FieldSet> {
        path.iter().try_fold(self, |set, name| set.child(&field(name)))
    }

    /// Replaces a subtree.
    pub fn insert(&mut self, element: String, child: FieldSet) {
        if !child.is_empty() {
            self.children.insert(element, child);
        }
    }

    /// Removes and returns the subtree at a path of field names.
    pub fn take(&mut self, path: &[&str]) -> FieldSet {
        let Some((name, rest)) = path.split_first() else { return std::mem::take(self) };
        let Some((element, mut child)) = self.children.remove_entry(&field(name)) else {
            return FieldSet::default();
        };

        let subtree = child.take(rest);
        self.insert(element, child);
        subtree
    }

    /// Removes the fields with these names, and this path itself.
    pub fn strip(&mut self, names: &[&str]) {
        self.is_member = false;
        self.children
            .retain(|element, _| !element.strip_prefix("f:").is_some_and(|name| names.contains(&name)));
    }

    /// In every map that is `depth` steps down, removes all fields but these.
    pub fn retain_at_depth(&mut self, depth: usize, names: &[&str]) {
        self.children.retain(|element, child| {
            if depth == 0 {
                return element.strip_prefix("f:").is_some_and(|name| names.contains(&name));
            }

            child.retain_at_depth(depth - 1, names);
            !child.is_empty()
        });
    }

    pub fn add(&mut self, other: FieldSet) {
        if self.is_empty() {
            *self = other;
            return;
        }

        self.is_member |= other.is_member;
        for (element, child) in other.children {
            self.children.entry(element).or_default().add(child);
        }
    }

    pub fn subtract(&mut self, other: &FieldSet) {
        self.is_member &= !other.is_member;
        self.children.retain(|element, child| {
            if let Some(other) = other.child(element) {
                child.subtract(other);
            }
            !child.is_empty()
        });
    }

    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut common_fields =
            FieldSet { is_member: self.is_member && other.is_member, ..FieldSet::default() };
        for (element, child) in &self.children {
            if let Some(other) = other.child(element) {
                common_fields.insert(element.clone(), child.intersection(other));
            }
        }

        common_fields
    }

    /// Adapts to a schema in which a value has become atomic: whoever owned a part of it owns all of it.
    pub fn fit(&mut self, node: &Node) {
        if matches!(node, Node::Atomic) && !self.is_empty() {
            *self = FieldSet::LEAF;
        }

        for (element, child) in self.children.iter_mut().filter(|(_, child)| !child.children.is_empty()) {
            match (node, element.strip_prefix("f:")) {
                (Node::Map(fields), Some(name)) => child.fit(fields.node(name)),
                (Node::List(items), None) => child.fit(&items.item),
                _ => {}
            }
        }
    }

    pub fn depth(&self) -> usize {
        self.children.values().map(|child| 1 + child.depth()).max().unwrap_or(0)
    }

    /// The paths as messages show them, such as `.spec.ports[port=80,protocol="TCP"].name`.
    pub fn paths(&self) -> Vec<String> {
        let members = self.children.iter().filter(|(_, child)| child.is_member);
        let mut paths: Vec<String> = members.map(|(element, _)| display(element)).collect();
        for (element, child) in &self.children {
            let parent = display(element);
            paths.extend(child.paths().iter().map(|rest| format!("{parent}{rest}")));
        }

        paths
    }

    /// `None` if the value is not valid FieldsV1.
    pub fn decode(value: &Value) -> Option<FieldSet> {
        let mut set = FieldSet::default();
        for (element, value) in value.as_object()? {
            let element = match element.split_at_checked(2) {
                _ if element == "." => {
                    set.is_member = true;
                    continue;
                }
                Some(("f:", _)) => element.clone(),
                // Clients may format the JSON differently.
                Some((prefix @ ("k:" | "v:" | "i:"), json)) => {
                    format!("{prefix}{}", json.parse::<Value>().ok()?)
                }
                _ => return None,
            };

            let mut child = FieldSet::decode(value)?;
            child.is_member |= child.children.is_empty();
            set.insert(element, child);
        }

        Some(set)
    }

    pub fn encode(self) -> Value {
        let mut map = Map::new();
        if self.is_member && !self.children.is_empty() {
            map.insert(".".into(), Value::Object(Map::new()));
        }

        map.extend(self.children.into_iter().map(|(element, child)| (element, child.encode())));
        Value::Object(map)
    }
}

pub(super) fn display(element: &str) -> String {
    match element.split_at_checked(2).unwrap_or_default() {
        ("f:", name) => format!(".{name}"),
        ("v:", value) => format!("[={value}]"),
        (_, key) => match key.parse() {
            Ok(Value::Object(fields)) => {
                let pairs: Vec<_> = fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
                format!("[{}]", pairs.join(","))
            }
            _ => format!("[{key}]"),
        },
    }
}
