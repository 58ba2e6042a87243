//! Collects a bounded number of causes of bounded size, with the reasons that Kubernetes uses.

use api::Cause;
use serde_json::Value;

use super::path::{Path, shorten};

const MAX_CAUSES: usize = 100;

/// The field that Kubernetes reports for a cause without one.
pub const NO_FIELD: &str = "<nil>";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Invalid,
    TypeInvalid,
    Required,
    Forbidden,
    Duplicate,
    NotSupported,
    TooLong,
    TooMany,
}

impl Reason {
    /// The name on the wire, and the start of a message.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Reason::Invalid => ("FieldValueInvalid", "Invalid value"),
            Reason::TypeInvalid => ("FieldValueTypeInvalid", "Invalid value"),
            Reason::Required => ("FieldValueRequired", "Required value"),
            Reason::Forbidden => ("FieldValueForbidden", "Forbidden"),
            Reason::Duplicate => ("FieldValueDuplicate", "Duplicate value"),
            Reason::NotSupported => ("FieldValueNotSupported", "Unsupported value"),
            Reason::TooLong => ("FieldValueTooLong", "Too long"),
            Reason::TooMany => ("FieldValueTooMany", "Too many"),
        }
    }

    /// The reason that a validation rule may name.
    pub fn of_rule(name: &str) -> Option<Reason> {
        let allowed = [Reason::Invalid, Reason::Forbidden, Reason::Required, Reason::Duplicate];
        allowed.into_iter().find(|reason| reason.texts().0 == name)
    }
}

#[derive(Default)]
pub struct Causes(Vec<(Reason, Cause)>);

impl Causes {
    pub fn add(&mut self, reason: Reason, path: &Path, detail: &str) {
        if self.is_full() {
            return;
        }

        let (name, start) = reason.texts();
        let message = if detail.is_empty() { start.into() } else { format!("{start}: {detail}") };
        let field = if path.is_empty() { NO_FIELD.into() } else { path.to_string() };
        self.0.push((reason, Cause { reason: name, message, field }));
    }

    pub fn with_value(&mut self, reason: Reason, path: &Path, value: &Value, why: &str) {
        self.add(reason, path, &format!("{}: {why}", brief(value)));
    }

    pub fn invalid(&mut self, path: &Path, value: &Value, why: &str) {
        self.with_value(Reason::Invalid, path, value, why);
    }

    pub fn required(&mut self, path: &Path, why: &str) {
        self.add(Reason::Required, path, why);
    }

    pub fn forbidden(&mut self, path: &Path, why: &str) {
        self.add(Reason::Forbidden, path, why);
    }

    pub fn not_supported(&mut self, path: &Path, value: &Value, supported: impl Iterator<Item = String>) {
        let list = supported.take(64).collect::<Vec<_>>().join(", ");
        self.with_value(Reason::NotSupported, path, value, &format!("supported values: {list}"));
    }

    /// Adds a cause that Kubernetes reports without a field.
    pub fn without_field(&mut self, why: &str) {
        self.add(Reason::Invalid, &Path::Root(""), why);
    }

    pub fn extend(&mut self, other: Causes) {
        self.0.extend(other.0);
        self.0.truncate(MAX_CAUSES);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.0.len() >= MAX_CAUSES
    }

    /// Whether the object lacks the types, fields or size limits that rules rely on.
    pub fn prevent_rules(&self) -> bool {
        self.0
            .iter()
            .any(|(reason, _)| !matches!(reason, Reason::Invalid | Reason::Forbidden | Reason::Duplicate))
    }

    pub fn into_vec(self) -> Vec<Cause> {
        self.0.into_iter().map(|(_, cause)| cause).collect()
    }
}

/// A value as messages show it: a scalar itself, otherwise its type.
pub fn brief(value: &Value) -> String {
    match value {
        Value::String(text) => Value::from(shorten(text)).to_string(),
        Value::Array(_) => "\"array\"".into(),
        Value::Object(_) => "\"object\"".into(),
        scalar => scalar.to_string(),
    }
}
