//! Checks of single values, shared by all kinds. The caller reads the value through a view, and names the field only
//! for the message.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::typed::{List, Read};

pub(super) const PORT_RULE: &str = "must be between 1 and 65535, inclusive";

pub(super) fn is_port(number: i64) -> bool {
    (1..=65_535).contains(&number)
}

/// The items of the list in `field`, with their paths.
pub(super) fn items_with_paths<'a, T: Read<'a>>(
    at: &str,
    field: &str,
    list: List<'a, T>,
) -> impl Iterator<Item = (String, T)> + use<'a, T> {
    let at = format!("{at}.{field}");
    list.enumerate().map(move |(index, item)| (format!("{at}[{index}]"), item))
}

/// An absent value is valid, whereas an empty one must be among `allowed`.
pub(super) fn check_one_of(
    at: &str,
    field: &str,
    value: impl Into<Value>,
    allowed: &[&str],
    causes: &mut Vec<Cause>,
) {
    if let Value::String(value) = value.into()
        && !allowed.contains(&value.as_str())
    {
        causes.push(Cause::not_supported(format!("{at}.{field}").trim_start_matches('.'), &value, allowed));
    }
}

pub(super) fn check_not_negative(
    at: &str,
    field: &str,
    value: impl Into<Option<i64>>,
    causes: &mut Vec<Cause>,
) {
    if let Some(number @ ..0) = value.into() {
        let why = "must be greater than or equal to 0";
        causes.push(Cause::invalid(format!("{at}.{field}").trim_start_matches('.'), &json!(number), why));
    }
}

pub(super) fn check_name(at: &str, name: &str, form: NameForm, causes: &mut Vec<Cause>) {
    if let Some(why) = names::problem(form, name) {
        causes.push(Cause::invalid(at, &json!(name), why));
    }
}

/// Reports each repetition among these values, which come with their paths.
pub(super) fn check_unique<'a>(values: impl IntoIterator<Item = (String, &'a str)>, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, value) in values {
        if !seen.insert(value) {
            causes.push(Cause::duplicate(&at, value));
        }
    }
}

/// The cause if an update changes the field at `path`.
pub(super) fn check_immutable(path: &str, old: &Value, new: &Value) -> Option<Cause> {
    (old != new).then(|| Cause::invalid(path, new, "field is immutable"))
}

/// The causes for those of these top-level fields that an update changes, for an object of any kind.
pub fn immutable_fields(old: &Object, new: &Object, fields: &[&str]) -> Vec<Cause> {
    fields.iter().filter_map(|field| check_immutable(field, &old.0[*field], &new.0[*field])).collect()
}
