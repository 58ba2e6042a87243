//! The entries of `metadata.managedFields`: their encoding, order and limit.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::MAX_MANAGER_BYTES;
use super::set::FieldSet;
use super::topology::Node;
use crate::conversion::event;
use crate::duration::rfc3339;

/// Older updates are merged into one entry of this manager.
const ANCIENT_MANAGER: &str = "ancient-changes";
const MAX_UPDATES: usize = 10;

/// The fields that another version of a built-in kind names differently, as their stored path and their path in
/// that version. All versions of a custom kind have the same paths.
fn renamed_paths(api_version: &str) -> Vec<[Vec<&'static str>; 2]> {
    match api_version {
        "autoscaling/v1" => vec![
            [vec!["spec", "metrics"], vec!["spec", "targetCPUUtilizationPercentage"]],
            [vec!["status", "currentMetrics"], vec!["status", "currentCPUUtilizationPercentage"]],
        ],
        "events.k8s.io/v1" => {
            event::RENAMED_FIELDS.map(|(stored, versioned)| [vec![stored], vec![versioned]]).into()
        }
        _ => Vec::new(),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    /// Updates through different API versions have separate entries.
    Update {
        api_version: String,
    },
}

/// The identity of an entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub manager: String,
    pub operation: Operation,
    pub subresource: String,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Entry {
    pub api_version: String,
    pub time: Option<Timestamp>,
    /// With the paths of the stored version.
    pub fields: FieldSet,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Entries(pub BTreeMap<Owner, Entry>);

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.manager)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }

        match &self.operation {
            Operation::Apply => Ok(()),
            Operation::Update { api_version } => write!(f, " using {api_version}"),
        }
    }
}

impl Entry {
    /// The fields with the paths of the entry's own version.
    pub fn into_versioned_fields(mut self) -> FieldSet {
        for [stored_path, versioned_path] in &renamed_paths(&self.api_version) {
            let subtree = self.fields.take(stored_path);
            self.fields.add(subtree.prefixed(versioned_path));
        }
        self.fields
    }
}

impl Entries {
    /// Empty if any entry is invalid.
    pub fn decode(list: &[Value], root: &Node) -> Entries {
        Entries(list.iter().map(|entry| decode(entry, root)).collect::<Option<_>>().unwrap_or_default())
    }

    /// Applies come first, and older entries before newer ones. `None` if nobody owns a field.
    pub fn encode(self) -> Option<Value> {
        let mut entries: Vec<_> = self.0.into_iter().filter(|(_, entry)| !entry.fields.is_empty()).collect();
        entries.sort_by_key(|(owner, entry)| (owner.operation != Operation::Apply, seconds(entry)));
        (!entries.is_empty())
            .then(|| entries.into_iter().map(|(owner, entry)| encode(owner, entry)).collect())
    }

    /// Takes fields away from all their owners.
    pub fn release(&mut self, fields: &FieldSet) {
        self.0.retain(|_, entry| {
            entry.fields.subtract(fields);
            !entry.fields.is_empty()
        });
    }

    /// Merges the oldest updates of each API version until the limit is met.
    pub fn limit_updates(&mut self) {
        let updates = || self.0.iter().filter(|(owner, _)| owner.operation != Operation::Apply);
        let mut excess = updates().count().saturating_sub(MAX_UPDATES);
        if excess == 0 {
            return;
        }

        let mut oldest_first: Vec<_> =
            updates().map(|(owner, entry)| (seconds(entry), owner.clone())).collect();
        oldest_first.sort();

        // Renaming the first entry of a version would not shorten the list, so it waits for a second one.
        let mut waiting: BTreeMap<Owner, Owner> = BTreeMap::new();
        for (_, owner) in oldest_first {
            let ancient_owner =
                Owner { manager: ANCIENT_MANAGER.into(), subresource: String::new(), ..owner.clone() };
            if excess == 0 || owner == ancient_owner {
                continue;
            }

            let first = if self.0.contains_key(&ancient_owner) {
                Some(ancient_owner.clone())
            } else {
                waiting.remove(&ancient_owner)
            };
            let Some(first) = first.and_then(|first| self.0.remove(&first)) else {
                waiting.insert(ancient_owner, owner);
                continue;
            };

            let mut merged = self.0.remove(&owner).unwrap_or_default();
            merged.fields.add(first.fields);
            self.0.insert(ancient_owner, merged);
            excess -= 1;
        }
    }
}

fn seconds(entry: &Entry) -> i64 {
    entry.time.map_or(0, Timestamp::as_second)
}

fn decode(value: &Value, root: &Node) -> Option<(Owner, Entry)> {
    let text = |name: &str| value[name].as_str().unwrap_or("");
    let manager = text("manager");
    let subresource = text("subresource");
    let api_version = text("apiVersion");
    let operation = match text("operation") {
        _ if api_version.is_empty() || text("fieldsType") != "FieldsV1" => return None,
        _ if manager.len().max(subresource.len()) > MAX_MANAGER_BYTES => return None,
        "Apply" => Operation::Apply,
        "Update" => Operation::Update { api_version: api_version.into() },
        _ => return None,
    };

    let mut fields = value.get("fieldsV1").map_or(Some(FieldSet::default()), FieldSet::decode)?;
    for [stored_path, versioned_path] in &renamed_paths(api_version) {
        let subtree = fields.take(versioned_path);
        fields.add(subtree.prefixed(stored_path));
    }

    fields.fit(root);
    let owner = Owner { manager: manager.into(), operation, subresource: subresource.into() };
    Some((owner, Entry { api_version: api_version.into(), time: text("time").parse().ok(), fields }))
}

fn encode(owner: Owner, entry: Entry) -> Value {
    let operation = if owner.operation == Operation::Apply { "Apply" } else { "Update" };
    let texts = [
        ("apiVersion", entry.api_version.clone()),
        ("fieldsType", "FieldsV1".into()),
        ("manager", owner.manager),
        ("operation", operation.into()),
        ("subresource", owner.subresource),
        ("time", entry.time.map(rfc3339).unwrap_or_default()),
    ];

    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let mut map: Map<String, Value> = texts.map(|(name, text)| (name.into(), Value::String(text))).collect();
    map.insert("fieldsV1".into(), entry.into_versioned_fields().encode());

    Value::Object(map)
}

/// Whether two encoded lists differ only in their times and order.
pub(super) fn are_equivalent(left: &[Value], right: &[Value]) -> bool {
    let without_times = |list| {
        let mut entries = Entries::decode(list, &Node::Untyped);
        for entry in entries.0.values_mut() {
            entry.time = None;
        }
        entries
    };

    left.len() == right.len() && without_times(left) == without_times(right)
}
