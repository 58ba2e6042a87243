//! Updates the conditions in a status. A condition's transition time changes only when its status does.

use api::Object;
use api::typed::ConditionStatus::True;
use api::typed::{self, AnyObject, ConditionStatus, Time};
use serde_json::Value;

/// The condition of an owner that cannot create its pods.
pub const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The desired state of a condition.
#[derive(Debug, Clone, Copy)]
pub struct Condition<'a> {
    pub name: &'a str,
    pub status: ConditionStatus<'a>,
    /// Omitted if empty, like the message.
    pub reason: &'a str,
    pub message: &'a str,
}

pub fn get<'a>(object: &'a Object, name: &str) -> Option<typed::Condition<'a>> {
    AnyObject::of(object).status().conditions().find(|condition| condition.type_() == name)
}

pub fn is_true(object: &Object, name: &str) -> bool {
    get(object, name).is_some_and(|condition| condition.status() == True)
}

/// Whether an object already has this condition, with the same status, reason and message.
pub fn is_current(object: &Object, desired: &Condition<'_>) -> bool {
    let fields = (desired.status, desired.reason, desired.message);
    get(object, desired.name).is_some_and(|old| (old.status(), old.reason(), old.message()) == fields)
}

/// Sets a condition, keeping its position in the list. Returns whether it changed.
pub fn set(object: &mut Object, desired: &Condition<'_>, time: &str) -> bool {
    if is_current(object, desired) {
        return false;
    }

    let old = get(object, desired.name);
    let since = old.filter(|old| old.status() == desired.status).map(|old| old.last_transition_time());

    let mut new = Value::Null;
    let mut edit = typed::Condition::edit_json(&mut new);
    edit.type_().set(desired.name);
    edit.status().set(desired.status);
    edit.last_transition_time().set(since.filter(|since| since.exists()).map_or(time, Time::as_str));
    edit.reason().set_or_omit(desired.reason);
    edit.message().set_or_omit(desired.message);

    if old.is_none() {
        AnyObject::edit(object).status().conditions().push(new);
    } else if let Some(mut old) =
        AnyObject::edit(object).status().conditions().items().find(|old| old.view().type_() == desired.name)
    {
        old.set_json(new);
    }

    true
}

pub fn remove(object: &mut Object, name: &str) {
    AnyObject::edit(object).status().conditions().retain(|condition| condition.type_() != name);
}
