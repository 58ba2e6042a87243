//! Rules out "healthy" for an object of any kind, by what its status and its events say.
//!
//! It finds no root cause, and quotes the evidence instead.

use api::containers::lifecycle;
use api::skein_v1::Health;
use api::typed::{AnyObject, Condition, ConditionStatus, Namespace};
use api::{Kind, Object};

use crate::finding::{Cause, Finding, named_link};
use crate::reader::Reader;
use crate::warnings;

/// The conditions that describe an object as a whole.
const SUMMARIES: [&str; 7] =
    ["Ready", "Available", "Healthy", "Succeeded", "Accepted", "Programmed", "Established"];
/// The endings of the types of conditions that should be true.
const GOOD_ENDINGS: [&str; 11] = [
    "Ready",
    "Available",
    "Healthy",
    "Succeeded",
    "Accepted",
    "Programmed",
    "Established",
    "Synced",
    "Reconciled",
    "ResolvedRefs",
    "Valid",
];
/// The endings of those that should be false. They take precedence.
const BAD_ENDINGS: [&str; 11] = [
    "Failed",
    "Failure",
    "Error",
    "Degraded",
    "Stalled",
    "Unavailable",
    "Unhealthy",
    "NotReady",
    "Invalid",
    "Conflicted",
    "Problem",
];
/// The conditions that the rules of the built-in kinds interpret, and that are false in ordinary operation.
const INTERPRETED: [&str; 5] =
    ["Ready", "ContainersReady", "Available", api::ingress::READY, lifecycle::HEALTHY];
/// How long finalizers may delay a deletion.
const DELETION_SECONDS: i64 = 600;

/// Whether an object must be examined for a list. It depends on nothing but the object.
pub fn is_suspect(object: &Object) -> bool {
    object.is_deleting()
        || has_failed_phase(object)
        || has_false_ready_field(object)
        || conditions(object).any(|entry| condition_cause(entry).is_some())
}

/// Examines an object of a kind that has no rules of its own.
pub fn examine(reader: &Reader<'_>, kind: &Kind, object: &Object) -> Finding {
    let mut causes: Vec<Cause> = conditions(object).filter_map(condition_cause).collect();
    if has_failed_phase(object) {
        let message = format!("Its phase is {}. {}", phase(object), object.text("/status/message"));
        causes.push(Cause::failing("PhaseFailed", &message));
    }
    if has_false_ready_field(object) {
        causes.push(Cause::failing("NotReady", "Its status has 'ready: false'"));
    }

    causes.extend(deletion_cause(reader, kind, object));
    causes.extend(unobserved_cause(object));
    causes.extend(warnings::cause(reader, object, None));

    let summary = conditions(object).find(|entry| SUMMARIES.contains(&entry.type_()));
    let state = match summary {
        Some(entry) => format!("{} is {}", entry.type_(), entry.status().as_str()),
        None if !phase(object).is_empty() => phase(object).into(),
        None => "no summary".into(),
    };
    if causes.is_empty() {
        causes.extend(missing_evidence(object, summary));
    }

    let remedy = describe_remedy(kind, object);
    Finding::new(state, causes.into_iter().map(|cause| cause.or_remedy(&remedy)))
}

/// What contradicts the rules of a built-in kind when they have found nothing.
pub fn contradictions(reader: &Reader<'_>, kind: &Kind, object: &Object) -> Vec<Cause> {
    let mut causes = foreign_conditions(object);
    causes.extend(warnings::cause(reader, object, None));

    let remedy = describe_remedy(kind, object);
    causes.into_iter().map(|cause| cause.or_remedy(&remedy)).collect()
}

/// The failing conditions that other controllers have added to a built-in object.
pub fn foreign_conditions(object: &Object) -> Vec<Cause> {
    let foreign = conditions(object).filter(|entry| !INTERPRETED.contains(&entry.type_()));
    foreign.filter_map(condition_cause).map(Cause::at_most_degraded).collect()
}

pub fn describe_remedy(kind: &Kind, object: &Object) -> String {
    let namespace = if kind.namespaced { format!(" -n {}", object.namespace()) } else { String::new() };
    let group = if kind.is_custom() { format!(".{}", kind.group) } else { String::new() };

    format!("See 'skein describe {}{group} {}{namespace}'", kind.plural, object.name())
}

fn conditions(object: &Object) -> impl Iterator<Item = Condition<'_>> {
    AnyObject::of(object).status().conditions()
}

fn phase(object: &Object) -> &str {
    object.text("/status/phase")
}

fn has_failed_phase(object: &Object) -> bool {
    matches!(phase(object), "Failed" | "Error")
}

fn has_false_ready_field(object: &Object) -> bool {
    object.0["status"]["ready"] == false
}

/// The status that a condition should have, if its type tells.
fn expected_status(type_: &str) -> Option<ConditionStatus<'static>> {
    if BAD_ENDINGS.iter().any(|ending| type_.ends_with(ending)) {
        return Some(ConditionStatus::False);
    }

    GOOD_ENDINGS.iter().any(|ending| type_.ends_with(ending)).then_some(ConditionStatus::True)
}

pub fn condition_cause(entry: Condition<'_>) -> Option<Cause> {
    let is_summary = SUMMARIES.contains(&entry.type_());
    let health = match (expected_status(entry.type_())?, entry.status()) {
        (ConditionStatus::True, ConditionStatus::False) if is_summary => Health::Failing,
        (ConditionStatus::True, ConditionStatus::Unknown) if is_summary => Health::Progressing,
        (ConditionStatus::False, ConditionStatus::True) if entry.type_() == "Failed" => Health::Failing,
        (ConditionStatus::True, ConditionStatus::False) | (ConditionStatus::False, ConditionStatus::True) => {
            Health::Degraded
        }
        _ => return None,
    };

    Some(quoted(health, entry))
}

/// A condition as a cause, with its own reason.
pub fn quoted(health: Health, entry: Condition<'_>) -> Cause {
    let reason = if entry.reason().is_empty() { entry.type_() } else { entry.reason() };
    let detail = if entry.message().is_empty() { entry.reason() } else { entry.message() };
    let state = format!("Its condition {} is {}", entry.type_(), entry.status().as_str());

    Cause::new(health, reason, &if detail.is_empty() { state } else { format!("{state}: {detail}") })
}

fn deletion_cause(reader: &Reader<'_>, kind: &Kind, object: &Object) -> Option<Cause> {
    let since = object.meta().deletion_timestamp().timestamp()?;
    if reader.is_within(DELETION_SECONDS, Some(since)) {
        return Some(Cause::progressing("Terminating", "It is being deleted"));
    }

    if kind == Namespace::KIND
        && let Some(cause) = blocking_content(reader, object.name())
    {
        return Some(cause);
    }

    let message = match object.finalizers().join(", ") {
        finalizers if finalizers.is_empty() => "Its deletion has not finished".into(),
        finalizers => format!("Its deletion waits for the finalizers {finalizers}"),
    };
    Some(Cause::degraded("BlockedByFinalizer", &message))
}

/// The first object whose finalizers keep its namespace from being deleted.
fn blocking_content(reader: &Reader<'_>, namespace: &str) -> Option<Cause> {
    reader.kinds(namespace).into_iter().find_map(|kind| {
        let index = reader.index(kind, namespace)?;
        let blocker = index.all().find(|summary| !summary.awaited_finalizers.is_empty())?;

        let message = format!(
            "Its deletion waits for {} {}, which has the finalizers {}",
            kind.kind, blocker.name, blocker.awaited_finalizers
        );
        let cause = Cause::degraded("BlockedByFinalizer", &message).remedy(
            "Start the controller that owns them, or remove them from that object's metadata.finalizers",
        );
        Some(cause.via(named_link(kind, namespace, &blocker.name, "Terminating")))
    })
}

/// The cause if the status describes an earlier version of the spec.
fn unobserved_cause(object: &Object) -> Option<Cause> {
    let of_conditions = object.list("/status/conditions").iter().map(|entry| &entry["observedGeneration"]);
    let generations = of_conditions.chain([&object.0["status"]["observedGeneration"]]);
    let observed = generations.filter_map(|generation| generation.as_i64()).max()?;

    (observed < object.generation())
        .then(|| Cause::progressing("NotObserved", "Its controller has not seen its last change yet"))
}

/// Why an object without a sign of a fault cannot be called healthy either.
fn missing_evidence(object: &Object, summary: Option<Condition<'_>>) -> Option<Cause> {
    if summary.is_some() {
        return None;
    }

    let is_unexplained = |entry: &Condition<'_>| {
        entry.status() == ConditionStatus::False && expected_status(entry.type_()).is_none()
    };
    if let Some(entry) = conditions(object).find(is_unexplained) {
        return Some(quoted(Health::Unknown, entry));
    }

    let is_confirmed = conditions(object).any(|entry| expected_status(entry.type_()).is_some())
        || matches!(phase(object), "Active" | "Available" | "Bound" | "Ready" | "Running" | "Succeeded");
    let message = "Its status does not tell whether it works, and no warning repeats";

    (!is_confirmed).then(|| Cause::new(Health::Unknown, "NoEvidence", message))
}
