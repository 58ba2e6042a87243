//! Finds warning events that keep repeating. It goes by their reasons, and only quotes their messages.

use std::collections::BTreeMap;
use std::rc::Rc;

use api::Object;
use api::typed::{Event, Pod};
use jiff::Timestamp;

use crate::finding::Cause;
use crate::reader::Reader;

const MIN_COUNT: i64 = 3;
/// Several nodes can report one incident at the same time.
const MIN_SPAN_SECONDS: i64 = 10;
/// An older event belongs to another incident.
const MAX_AGE_SECONDS: i64 = 600;
/// The bounds on the silence after which a warning no longer counts as repeating.
const MIN_SILENCE_SECONDS: i64 = 30;
const MAX_SILENCE_SECONDS: i64 = 300;

/// The warnings that have rules of their own, or for which a status tells whether the fault lasts.
const INTERPRETED: [&str; 32] = [
    "AddressPending",
    "AgentAway",
    "BackOff",
    "CannotStartPods",
    "ClientLimitReached",
    "DrillStarted",
    "Failed",
    "FailedCreate",
    "FailedCreatePodSandBox",
    "FailedDaemonPod",
    "FailedScheduling",
    "Invalid",
    "MissSchedule",
    "NoBackend",
    "NodeDead",
    "NodeNotReady",
    "NodeUnfit",
    "OrderFailed",
    "PathNotLent",
    "PortTaken",
    "ProvisioningFailed",
    "RebootFailed",
    "RolledBack",
    "RulesNotApplied",
    "SelfCheckFailed",
    "Shadowed",
    "SharedHost",
    "Thawed",
    "UnknownClass",
    "Unprotected",
    "VolumeDegraded",
    "VolumeFailover",
];
/// The warnings that can quote a container's output.
const QUOTING: [&str; 5] =
    ["FailedBackupHook", "FailedPostStartHook", "FailedPreStopHook", "ProbeWarning", "Unhealthy"];

pub struct Warning {
    pub kind: String,
    pub name: String,
    pub reason: String,
    pub message: String,
    pub count: i64,
    pub first: Timestamp,
    pub last: Timestamp,
}

impl Warning {
    /// Also reads the fields that `events.k8s.io` sets instead.
    fn of(object: &Object) -> Option<Warning> {
        let event = Event::of(object);
        let time = |pointers: &[&str]| pointers.iter().find_map(|pointer| object.text(pointer).parse().ok());
        let last = time(&["/series/lastObservedTime", "/lastTimestamp", "/eventTime"])?;

        Some(Warning {
            kind: event.involved_object().kind().into(),
            name: event.involved_object().name().into(),
            reason: event.reason().into(),
            message: event.message().into(),
            count: object.0["series"]["count"].as_i64().unwrap_or(event.count()).max(1),
            first: time(&["/firstTimestamp", "/eventTime"]).unwrap_or(last),
            last,
        })
    }
}

/// The recent warnings of a namespace, by the UID of their object.
type Recent = BTreeMap<String, Vec<Warning>>;

/// The events of cluster-wide objects are in `default`.
pub fn recent(reader: &Reader<'_>, namespace: &str) -> Rc<Recent> {
    let namespace = if namespace.is_empty() { "default" } else { namespace };

    reader.memo(namespace.into(), || {
        let mut recent = Recent::new();
        for event in reader.warning_events(namespace) {
            let Some(warning) = Warning::of(&event) else { continue };
            if reader.is_within(MAX_AGE_SECONDS, Some(warning.last)) {
                recent.entry(Event::of(&event).involved_object().uid().into()).or_default().push(warning);
            }
        }

        recent.remove("");
        recent
    })
}

/// Whether an object may have a repeating warning.
pub fn is_suspect(reader: &Reader<'_>, namespace: &str, uid: &str) -> bool {
    let recent = recent(reader, namespace);
    recent.get(uid).into_iter().flatten().any(|warning| !INTERPRETED.contains(&warning.reason.as_str()))
}

/// A warning of an object that still repeats. Those that ended before `since` do not count.
pub fn cause(reader: &Reader<'_>, object: &Object, since: Option<Timestamp>) -> Option<Cause> {
    let recent = recent(reader, object.namespace());

    let mut by_reason: BTreeMap<&str, Vec<&Warning>> = BTreeMap::new();
    for warning in recent.get(object.uid())? {
        if Some(warning.last) > since && !INTERPRETED.contains(&warning.reason.as_str()) {
            by_reason.entry(&warning.reason).or_default().push(warning);
        }
    }

    let newest = by_reason.values().find_map(|warnings| repeating(reader, warnings, MIN_COUNT))?;
    let mut message = format!("The warning {} keeps repeating", newest.reason);
    if reader.may_quote_output() || !QUOTING.contains(&newest.reason.as_str()) {
        message.push_str(&format!(": {}", newest.message));
    }

    Some(Cause::degraded("RepeatingWarning", &message))
}

/// The last eviction, if the pods of a controller keep being evicted. Events outlast the pods.
pub fn eviction(reader: &Reader<'_>, namespace: &str, controller_name: &str) -> Option<(String, String)> {
    let is_own_eviction = |warning: &&Warning| {
        let controller = warning.name.rsplit_once('-').map(|(controller, _)| controller);
        warning.reason == "Evicted" && warning.kind == Pod::KIND.kind && controller == Some(controller_name)
    };

    let recent = recent(reader, namespace);
    let evictions: Vec<&Warning> = recent.values().flatten().filter(is_own_eviction).collect();
    let newest = repeating(reader, &evictions, 2)?;

    Some((newest.name.clone(), newest.message.clone()))
}

/// The newest of these warnings, if they are frequent enough and another one is to be expected.
fn repeating<'a>(reader: &Reader<'_>, warnings: &[&'a Warning], min_count: i64) -> Option<&'a Warning> {
    let newest = warnings.iter().copied().max_by_key(|warning| warning.last)?;
    let first = warnings.iter().map(|warning| warning.first).min()?;
    let count = warnings.iter().map(|warning| warning.count).fold(0, i64::saturating_add);

    let span_seconds = newest.last.duration_since(first).as_secs();
    if count < min_count || span_seconds < MIN_SPAN_SECONDS {
        return None;
    }

    // Kubernetes' client library reports a long series less and less often.
    let interval_seconds = span_seconds / (count - 1);
    let silence_seconds = (2 * interval_seconds).max(span_seconds / 2);

    reader
        .is_within(silence_seconds.clamp(MIN_SILENCE_SECONDS, MAX_SILENCE_SECONDS), Some(newest.last))
        .then_some(newest)
}
