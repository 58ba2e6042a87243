//! The description of one kind. [`crate::kinds`] has the table of them.

use jiff::Timestamp;
use serde_json::Value;

use crate::errors::Cause;
use crate::names::NameForm;
use crate::object::Object;

/// A column of the kind's table. `wide` columns are printed by `-o wide` only.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    pub name: &'static str,
    pub format: &'static str,
    pub kind: &'static str,
    pub wide: bool,
}

/// The identity of a kind. The same name can occur in several API groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupKind<'a> {
    /// Empty for the core group.
    pub group: &'a str,
    pub kind: &'a str,
}

/// One version of a kind.
#[derive(Debug)]
pub struct Kind {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub singular: &'static str,
    pub short_names: &'static [&'static str],
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    pub verbs: &'static [&'static str],
    /// The subresource path segments, such as `status`, `scale`, `log` and `exec`.
    pub subresources: &'static [&'static str],
    pub name_form: NameForm,
    /// Name of the type in [`crate::schema`].
    pub type_name: &'static str,
    /// Fields that field selectors may use in addition to `metadata.name` and `metadata.namespace`.
    pub selectable_fields: &'static [&'static str],
    /// Whether `metadata.generation` counts changes of `spec`.
    pub counts_generation: bool,
    /// The kind is stored and served but has no effect. Creating one returns a warning.
    pub is_inert: bool,
    pub columns: &'static [Column],
    pub cells: fn(&Object, Timestamp) -> Vec<Value>,
    /// Checks a new object.
    pub validate: fn(&Object) -> Vec<Cause>,
    /// Checks the immutable fields: (old, new).
    pub validate_update: fn(&Object, &Object) -> Vec<Cause>,
}

impl Kind {
    pub const fn id(&self) -> GroupKind<'static> {
        GroupKind { group: self.group, kind: self.kind }
    }

    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// The group-qualified plural used in errors: `deployments.apps`.
    pub fn resource(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_string()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// The path of the collection: `/apis/apps/v1/namespaces/default/deployments`.
    pub fn path(&self, namespace: Option<&str>) -> String {
        let root = if self.group.is_empty() {
            "/api/v1".to_string()
        } else {
            format!("/apis/{}/{}", self.group, self.version)
        };

        match namespace {
            Some(namespace) if self.namespaced => format!("{root}/namespaces/{namespace}/{}", self.plural),
            _ => format!("{root}/{}", self.plural),
        }
    }

    pub fn has_status(&self) -> bool {
        self.subresources.contains(&"status")
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Kind) -> bool {
        self.id() == other.id() && self.version == other.version
    }
}

impl Eq for Kind {}
