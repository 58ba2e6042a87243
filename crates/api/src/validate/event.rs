//! Validates Events. Writes through events.k8s.io/v1 follow stricter rules than those of the core version.

use serde_json::{Value, json};

use super::pod::one_of;
use crate::errors::Cause;
use crate::names;
use crate::object::Object;

const MAX_NOTE_BYTES: usize = 1024;
const MAX_WORD_BYTES: usize = 128;
const DEPRECATED: [&str; 4] =
    ["deprecatedFirstTimestamp", "deprecatedLastTimestamp", "deprecatedCount", "deprecatedSource"];
const FIXED: [&str; 9] = [
    "action",
    "eventTime",
    "note",
    "reason",
    "regarding",
    "related",
    "reportingController",
    "reportingInstance",
    "type",
];

fn is_unset(value: &Value) -> bool {
    value.is_null()
        || *value == 0
        || *value == ""
        || value.as_object().is_some_and(|map| map.values().all(is_unset))
}

/// An event is in the namespace of its object, or in `default` if that has none.
pub fn check(event: &Object) -> Vec<Cause> {
    let own = event.namespace();
    let other = event.text("/involvedObject/namespace");

    let is_structured = !event.0["eventTime"].is_null();
    let fits = match other {
        "" => own == "default" || (is_structured && own == "kube-system"),
        _ => own == other || is_structured,
    };
    let why = "must be the event's namespace. Events of cluster-wide objects belong in the namespace default";
    let mut causes =
        Vec::from_iter((!fits).then(|| Cause::invalid("involvedObject.namespace", &json!(other), why)));

    for field in ["reportingComponent", "reportingInstance", "action", "reason"] {
        causes.extend((is_structured && is_unset(&event.0[field])).then(|| Cause::required(field, "")));
    }

    causes
}

/// Both events are in the form of events.k8s.io/v1. An update may change only the metadata and the series.
pub fn check_structured(old: Option<&Object>, new: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    let series = &new.0["series"];
    if !series.is_null() && old.is_none_or(|old| old.0["series"] != *series) {
        if series["count"].as_i64().unwrap_or(0) < 2 {
            causes.push(Cause::invalid("series.count", &series["count"], "must be at least 2"));
        }

        causes.extend(
            series["lastObservedTime"].is_null().then(|| Cause::required("series.lastObservedTime", "")),
        );
    }

    match old {
        None => check_new(new, &mut causes),
        Some(old) => {
            let changed =
                FIXED.iter().chain(&DEPRECATED).filter(|field| !is_same(&old.0[**field], &new.0[**field]));
            causes.extend(changed.map(|field| Cause::invalid(field, &new.0[*field], "field is immutable")));
        }
    }

    causes
}

fn is_same(old: &Value, new: &Value) -> bool {
    if let (Some(before), Some(after)) = (old.as_object(), new.as_object()) {
        return before.keys().chain(after.keys()).all(|key| is_same(&old[key], &new[key]));
    }

    let time = |value: &Value| value.as_str()?.parse::<jiff::Timestamp>().ok();
    old == new || (is_unset(old) && is_unset(new)) || time(old).is_some_and(|old| Some(old) == time(new))
}

fn check_new(event: &Object, causes: &mut Vec<Cause>) {
    let fields = &event.0;
    for field in ["eventTime", "type", "reportingController", "reportingInstance", "action", "reason"] {
        causes.extend(is_unset(&fields[field]).then(|| Cause::required(field, "")));
    }

    if !is_unset(&fields["type"]) {
        one_of("", fields, "type", &["Normal", "Warning"], causes);
    }

    let controller = event.text("/reportingController");
    if !controller.is_empty() && !names::is_label_key(controller) {
        let why = "must be PREFIX/NAME or NAME, where NAME has at most 63 characters";
        causes.push(Cause::invalid("reportingController", &json!(controller), why));
    }

    let words = ["reportingInstance", "action", "reason"].map(|field| (field, MAX_WORD_BYTES));
    for (field, most) in words.into_iter().chain([("note", MAX_NOTE_BYTES)]) {
        if fields[field].as_str().is_some_and(|text| text.len() > most) {
            causes.push(Cause::invalid(field, &json!(""), &format!("may have at most {most} bytes")));
        }
    }

    for field in DEPRECATED.into_iter().filter(|field| !is_unset(&fields[*field])) {
        causes.push(Cause::invalid(
            field,
            &fields[field],
            "must be unset: it only shows events of the core API",
        ));
    }
}
