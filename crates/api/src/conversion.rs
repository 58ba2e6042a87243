//! Converts objects between the stored version of a kind and its other versions, which are listed in
//! [`crate::kinds::OLDER`].

mod autoscaler;
pub(crate) mod event;

use serde_json::Value;

use crate::errors::ApiError;
use crate::kinds::{GroupKind, Kind, OLDER};
use crate::object::Object;
use crate::typed::Event;

/// The group and name under which objects of this kind are stored.
pub fn stored_id(kind: &Kind) -> GroupKind<'static> {
    if kind.id() == event::ID { Event::ID } else { kind.id() }
}

/// A stored object in the version of this kind.
pub fn in_version_of(kind: &Kind, object: Object) -> Object {
    if OLDER.iter().any(|older| std::ptr::eq(older, kind)) {
        Object(from_storage_version(object.0))
    } else {
        object
    }
}

/// Converts a stored document to the other version of its kind.
pub fn from_storage_version(document: Value) -> Value {
    if document["kind"] == Event::KIND.kind {
        event::from_storage_version(document)
    } else {
        autoscaler::from_storage_version(document)
    }
}

/// Converts a document of the version `requested` to the stored one. `before` is the stored object that it updates.
/// Fails if the document breaks a rule that only its own version has.
pub fn to_storage_version(
    requested: &Kind,
    document: Value,
    before: Option<&Value>,
) -> Result<Value, ApiError> {
    if !document.is_object() {
        return Err(ApiError::BadRequest("the body must be a JSON object".into()));
    }
    if requested.id() != event::ID {
        return Ok(autoscaler::to_storage_version(document, before));
    }

    let new = Object(document);
    let old = before.map(|before| Object(event::from_storage_version(before.clone())));
    crate::validate::reject_if_any(
        requested,
        &new,
        crate::validate::event::check_structured(old.as_ref(), &new),
    )?;

    Ok(event::to_storage_version(new.0))
}
