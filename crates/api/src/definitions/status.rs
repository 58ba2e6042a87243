//! The status of a CustomResourceDefinition: its accepted names, conditions and stored versions.

use serde_json::{Value, json};

use crate::Object;
use crate::typed::CustomResourceDefinition;

pub const ESTABLISHED: &str = "Established";
pub const TERMINATING: &str = "Terminating";
const NAMES_ACCEPTED: &str = "NamesAccepted";

/// The annotation that a definition in one of Kubernetes' own groups needs.
pub const APPROVAL: &str = "api-approved.kubernetes.io";

/// The names that must be unique in a group. Those with `true` share the namespace of kinds, and the others that of resources.
const UNIQUE_NAMES: [(&str, bool, &str); 5] = [
    ("plural", false, "PluralConflict"),
    ("singular", false, "SingularConflict"),
    ("shortNames", false, "ShortNamesConflict"),
    ("kind", true, "KindConflict"),
    ("listKind", true, "ListKindConflict"),
];

pub fn is_condition_true(definition: &Object, name: &str) -> bool {
    let mut conditions = CustomResourceDefinition::of(definition).status().conditions();
    conditions.any(|condition| condition.type_() == name && condition.status() == "True")
}

pub fn is_protected(group: &str) -> bool {
    let within =
        |domain| group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    within("k8s.io") || within("kubernetes.io")
}

/// Sets a condition, given as type, status, reason and message.
pub(super) fn set_condition(
    definition: &mut Object,
    (name, is_true, reason, message): (&str, bool, &str, &str),
    time: &str,
) {
    let status = if is_true { "True" } else { "False" };
    let mut new = json!({"type": name, "status": status, "reason": reason, "message": message, "lastTransitionTime": time});
    let mut conditions = definition.list("/status/conditions").to_vec();
    match conditions.iter_mut().find(|old| old["type"] == name) {
        Some(old) => {
            if old["status"] == status {
                new["lastTransitionTime"] = old["lastTransitionTime"].take();
            }
            *old = new;
        }
        None => conditions.push(new),
    }

    definition.set(&["status", "conditions"], conditions.into());
}

/// Adds the storage version to those in which objects may be stored.
pub fn record_storage_version(definition: &mut Object) {
    let Some(name) = super::storage_version(definition).map(|version| json!(version.name())) else { return };
    let mut stored_versions = definition.list("/status/storedVersions").to_vec();
    if !stored_versions.contains(&name) {
        stored_versions.push(name);
        definition.set(&["status", "storedVersions"], stored_versions.into());
    }
}

/// Accepts the names that no other definition of the group uses, and establishes the definition once all are accepted.
pub fn accept_names(definition: &mut Object, group: &[&Object], time: &str) {
    let requested_names = &definition.0["spec"]["names"];
    let mut accepted_names = json!({"kind": "", "plural": ""});
    let mut conflict = None;
    for (field, is_kind, reason) in UNIQUE_NAMES {
        let previous_value = &definition.0["status"]["acceptedNames"][field];
        let is_taken = |name: &&str| {
            // Definitions that were created at the same moment can both hold a name. The later one reports it.
            let is_held = names_in(previous_value).any(|held_name| held_name == *name);
            let rivals = group.iter().filter(|other| other.name() != definition.name());
            rivals
                .filter(|other| !is_held || creation_order(other) < creation_order(definition))
                .any(|other| has_accepted_name(other, is_kind, name))
        };

        let taken_name = names_in(&requested_names[field]).find(is_taken);
        conflict = taken_name.map(|name| (reason, format!("\"{name}\" is already in use"))).or(conflict);

        let value = if taken_name.is_some() { previous_value } else { &requested_names[field] };
        if names_in(value).next().is_some() {
            accepted_names[field] = value.clone();
        }
    }

    if names_in(&requested_names["categories"]).next().is_some() {
        accepted_names["categories"] = requested_names["categories"].clone();
    }

    definition.set(&["status", "acceptedNames"], accepted_names);
    report_approval(definition, time);

    let (reason, message) = conflict.clone().unwrap_or(("NoConflicts", "no conflicts found".into()));
    set_condition(definition, (NAMES_ACCEPTED, conflict.is_none(), reason, &message), time);

    if conflict.is_none() {
        set_condition(
            definition,
            (ESTABLISHED, true, "InitialNamesAccepted", "the initial names have been accepted"),
            time,
        );
    } else if !is_condition_true(definition, ESTABLISHED) {
        set_condition(definition, (ESTABLISHED, false, "NotAccepted", "not all names are accepted"), time);
    }
}

fn report_approval(definition: &mut Object, time: &str) {
    let is_protected = is_protected(definition.text("/spec/group"));
    let Some(approval) = definition.annotation(APPROVAL).filter(|_| is_protected) else { return };

    let (is_approved, reason, message) = if approval.starts_with("unapproved") {
        (false, "UnapprovedAnnotation", format!("not approved: {approval:?}"))
    } else {
        (true, "ApprovedAnnotation", format!("approved in {approval}"))
    };

    set_condition(definition, ("KubernetesAPIApprovalPolicyConformant", is_approved, reason, &message), time);
}

fn creation_order(definition: &Object) -> (&str, &str) {
    (definition.text("/metadata/creationTimestamp"), definition.name())
}

fn has_accepted_name(definition: &Object, is_kind: bool, name: &str) -> bool {
    let accepted_names = &definition.0["status"]["acceptedNames"];
    let fields = UNIQUE_NAMES.iter().filter(|(_, of_kind, _)| *of_kind == is_kind);
    fields.flat_map(|(field, ..)| names_in(&accepted_names[field])).any(|held_name| held_name == name)
}

/// A name, or the names in a list.
fn names_in(value: &Value) -> impl Iterator<Item = &str> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    items.iter().filter_map(Value::as_str).filter(|word| !word.is_empty())
}
