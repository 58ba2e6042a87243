//! Converts Events to and from events.k8s.io/v1, which differs from the core version only in the names of fields.

use serde_json::{Value, json};

use crate::kind::GroupKind;

pub const ID: GroupKind<'static> = GroupKind { group: "events.k8s.io", kind: "Event" };
const API_VERSION: &str = "events.k8s.io/v1";

/// The names in the core version and in events.k8s.io.
pub const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
];

/// Converts a core Event to events.k8s.io/v1.
pub fn from_storage_version(document: Value) -> Value {
    let mut document = swap_names(document);
    document["apiVersion"] = json!(API_VERSION);

    if let Some(fields) = document.as_object_mut() {
        // Kubernetes never omits these, and generated clients require `eventTime`.
        for time in ["eventTime", "deprecatedFirstTimestamp", "deprecatedLastTimestamp"] {
            fields.entry(time).or_insert(Value::Null);
        }

        fields.retain(|_, value| value != "");
        fields.entry("deprecatedSource").or_insert(json!({}));
    }

    document
}

/// Converts an Event of events.k8s.io/v1 to the core version.
pub fn to_storage_version(document: Value) -> Value {
    let mut document = swap_names(document);
    document["apiVersion"] = json!("v1");

    if let Some(fields) = document.as_object_mut() {
        fields.entry("involvedObject").or_insert(json!({}));
    }
    document
}

/// A field that has the other version's name stays unknown.
fn swap_names(mut document: Value) -> Value {
    let Some(fields) = document.as_object_mut() else { return document };
    for (core, structured) in RENAMED_FIELDS {
        let swapped_fields = [(structured, fields.remove(core)), (core, fields.remove(structured))];
        fields
            .extend(swapped_fields.into_iter().filter_map(|(name, value)| Some((name.to_string(), value?))));
    }
    document
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::{Decoded, decode};

    #[test]
    fn conversion_between_versions_loses_nothing() {
        let time = "2020-01-01T00:00:00Z";
        let core = json!({
            "apiVersion": "v1", "kind": "Event", "involvedObject": {"name": "p"}, "message": "m", "count": 2, "reason": "R",
            "reportingComponent": "c", "source": {"host": "h"}, "firstTimestamp": time, "lastTimestamp": time,
        });

        let mut structured = from_storage_version(core.clone());
        assert_eq!(decode("events.v1.Event", &mut structured), Decoded::default());
        assert_eq!((&structured["note"], &structured["regarding"]["name"]), (&json!("m"), &json!("p")));
        assert_eq!(to_storage_version(structured), core);
    }
}
