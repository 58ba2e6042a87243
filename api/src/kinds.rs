//! The table of the kinds that the API serves: names, scope, subresources, and the functions that validate
//! and print each kind.
//!
//! A new kind needs a row in `rows`, its types in `api/schema`, and a controller, but never a special case in
//! the API server.

pub mod custom;
mod registry;
mod rows;

use jiff::Timestamp;
use serde_json::Value;

use crate::errors::Cause;
use crate::names::NameForm;
use crate::object::Object;
pub use registry::Registry;
pub use rows::{KINDS, METRICS, OLDER, REVIEWS, TOKEN_REQUEST};

/// Every built-in kind that is served, in each of its versions.
pub fn builtin() -> impl Iterator<Item = &'static Kind> + Clone {
    KINDS.iter().chain(&REVIEWS).chain(&OLDER).chain(&METRICS)
}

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
    pub idle: bool,
    pub columns: &'static [Column],
    pub cells: fn(&Object, Timestamp) -> Vec<Value>,
    /// Checks a new object.
    pub validate: fn(&Object) -> Vec<Cause>,
    /// Checks the immutable fields: (old, new).
    pub validate_update: fn(&Object, &Object) -> Vec<Cause>,
}

impl Kind {
    /// The built-in kind with this schema type. Only for constants, where an unknown type fails the build.
    pub(crate) const fn builtin(type_name: &str) -> &'static Kind {
        let mut at = 0;
        while !KINDS[at].type_name.eq_ignore_ascii_case(type_name) {
            at += 1;
        }
        &KINDS[at]
    }

    pub const fn id(&self) -> GroupKind<'static> {
        GroupKind { group: self.group, kind: self.kind }
    }

    /// The built-in kind with this name (`Pod`), in any group. Prefer a constant such as `typed::Pod::KIND`.
    pub fn by_name(kind: &str) -> Option<&'static Kind> {
        KINDS.iter().find(|row| row.kind == kind)
    }

    /// Looks up a kind by the parts of a path: group (empty for core), version and plural.
    pub fn by_path(group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
        let mut rows = KINDS.iter().chain(&OLDER).chain(&METRICS);
        rows.find(|row| row.group == group && row.version == version && row.plural == plural)
    }

    /// Looks up a document's kind by its `apiVersion` and `kind`.
    pub fn of(api_version: &str, kind: &str) -> Option<&'static Kind> {
        KINDS.iter().chain(&OLDER).find(|row| row.api_version() == api_version && row.kind == kind)
    }

    /// The storage version, if this is an older one.
    pub fn newer(&self) -> Option<&'static Kind> {
        Registry::builtin().get(crate::older::stored_id(self)).filter(|row| *row != self && !self.is_custom())
    }

    /// Resolves a plural, singular or short name, optionally with its group (`deployments.apps`).
    pub fn by_user_word(word: &str) -> Option<&'static Kind> {
        let word = word.to_lowercase();
        let (name, group) =
            word.split_once('.').map_or((word.as_str(), None), |(name, group)| (name, Some(group)));
        KINDS.iter().find(|row| {
            let named = row.plural == name || row.singular == name || row.short_names.contains(&name);
            named && group.is_none_or(|group| row.group == group || group.is_empty())
        })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Schema;

    #[test]
    fn every_kind_has_its_type_and_as_many_cells_as_columns() {
        for row in KINDS.iter().chain(&REVIEWS).chain(&OLDER) {
            assert!(Schema::get().lookup(row.type_name).is_some(), "{}", row.kind);
        }
        for row in &KINDS {
            let cells = (row.cells)(&Object(serde_json::json!({})), Timestamp::UNIX_EPOCH);
            assert_eq!(cells.len(), row.columns.len(), "{}", row.kind);
        }
    }

    #[test]
    fn short_and_qualified_names_resolve() {
        assert_eq!(Kind::by_user_word("po").unwrap().kind, "Pod");
        assert_eq!(Kind::by_user_word("Deployment").unwrap().kind, "Deployment");
        assert_eq!(Kind::by_user_word("deployments.apps").unwrap().kind, "Deployment");
        assert!(Kind::by_user_word("pods.apps").is_none());
    }
}
