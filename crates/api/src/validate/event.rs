//! Validates Events. Writes through events.k8s.io/v1 follow stricter rules than those of the core version.

use serde_json::{Value, json};

use super::values::check_one_of;
use crate::errors::Cause;
use crate::names;
use crate::object::Object;
use crate::typed::{Event, EventsEvent};

const MAX_NOTE_BYTES: usize = 1024;
const MAX_WORD_BYTES: usize = 128;

fn deprecated_fields(event: EventsEvent<'_>) -> [(&'static str, &Value); 4] {
    [
        ("deprecatedFirstTimestamp", event.deprecated_first_timestamp().json()),
        ("deprecatedLastTimestamp", event.deprecated_last_timestamp().json()),
        ("deprecatedCount", event.deprecated_count_json()),
        ("deprecatedSource", event.deprecated_source().json()),
    ]
}

fn immutable_fields(event: EventsEvent<'_>) -> impl Iterator<Item = (&'static str, &Value)> {
    let fields = [
        ("action", event.action_json()),
        ("eventTime", event.event_time().json()),
        ("note", event.note_json()),
        ("reason", event.reason_json()),
        ("regarding", event.regarding().json()),
        ("related", event.related().json()),
        ("reportingController", event.reporting_controller_json()),
        ("reportingInstance", event.reporting_instance_json()),
        ("type", event.type_json()),
    ];
    fields.into_iter().chain(deprecated_fields(event))
}

fn is_unset(value: &Value) -> bool {
    value.is_null()
        || *value == 0
        || *value == ""
        || value.as_object().is_some_and(|map| map.values().all(is_unset))
}

/// An event is in the namespace of its object, or in `default` if that has none.
pub fn check(object: &Object) -> Vec<Cause> {
    let event = Event::of(object);
    let mut causes = Vec::new();

    let namespace = object.namespace();
    let involved_namespace = event.involved_object().namespace();
    let is_structured = event.event_time().exists();
    let is_valid = match involved_namespace {
        "" => namespace == "default" || (is_structured && namespace == "kube-system"),
        _ => namespace == involved_namespace || is_structured,
    };
    if !is_valid {
        let why =
            "must be the event's namespace. Events of cluster-wide objects belong in the namespace default";
        causes.push(Cause::invalid("involvedObject.namespace", &json!(involved_namespace), why));
    }

    for (field, value) in [
        ("reportingComponent", event.reporting_component()),
        ("reportingInstance", event.reporting_instance()),
        ("action", event.action()),
        ("reason", event.reason()),
    ] {
        if is_structured && value.is_empty() {
            causes.push(Cause::required(field, ""));
        }
    }

    causes
}

/// Both events are in the form of events.k8s.io/v1. An update may change only the metadata and the series.
pub fn check_structured(old: Option<&Object>, new: &Object) -> Vec<Cause> {
    let old = old.map(EventsEvent::of);
    let new = EventsEvent::of(new);
    let mut causes = Vec::new();

    let series = new.series();
    if series.exists() && old.is_none_or(|old| old.series().json() != series.json()) {
        if series.count() < 2 {
            causes.push(Cause::invalid("series.count", series.count_json(), "must be at least 2"));
        }
        if !series.last_observed_time().exists() {
            causes.push(Cause::required("series.lastObservedTime", ""));
        }
    }

    match old {
        None => check_new(new, &mut causes),
        Some(old) => {
            for ((field, before), (_, after)) in immutable_fields(old).zip(immutable_fields(new)) {
                if !is_same(before, after) {
                    causes.push(Cause::invalid(field, after, "field is immutable"));
                }
            }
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

fn check_new(event: EventsEvent<'_>, causes: &mut Vec<Cause>) {
    for (field, value) in [
        ("eventTime", event.event_time().as_str()),
        ("type", event.type_()),
        ("reportingController", event.reporting_controller()),
        ("reportingInstance", event.reporting_instance()),
        ("action", event.action()),
        ("reason", event.reason()),
    ] {
        if value.is_empty() {
            causes.push(Cause::required(field, ""));
        }
    }

    if !event.type_().is_empty() {
        check_one_of("", "type", event.type_(), &["Normal", "Warning"], causes);
    }

    let controller = event.reporting_controller();
    if !controller.is_empty() && !names::is_label_key(controller) {
        let why = "must be PREFIX/NAME or NAME, where NAME has at most 63 characters";
        causes.push(Cause::invalid("reportingController", &json!(controller), why));
    }

    for (field, text, max) in [
        ("reportingInstance", event.reporting_instance(), MAX_WORD_BYTES),
        ("action", event.action(), MAX_WORD_BYTES),
        ("reason", event.reason(), MAX_WORD_BYTES),
        ("note", event.note(), MAX_NOTE_BYTES),
    ] {
        if text.len() > max {
            causes.push(Cause::invalid(field, &json!(""), &format!("may have at most {max} bytes")));
        }
    }

    for (field, value) in deprecated_fields(event) {
        if !is_unset(value) {
            causes.push(Cause::invalid(field, value, "must be unset: it only shows events of the core API"));
        }
    }
}
