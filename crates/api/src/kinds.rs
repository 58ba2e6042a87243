//! The table of the kinds that the API serves: names, scope, subresources, and the functions that validate
//! and print each kind.
//!
//! A new kind needs a row in `rows`, its types in `crates/api/schema`, and a controller, but never a special case in
//! the API server.

pub mod custom;
mod registry;
mod rows;

pub use crate::kind::{Column, GroupKind, Kind};
pub use registry::Registry;
pub use rows::{KINDS, METRICS, OLDER, REVIEWS, TOKEN_REQUEST};

/// Every built-in kind that is served, in each of its versions.
pub fn builtin() -> impl Iterator<Item = &'static Kind> + Clone {
    KINDS.iter().chain(&REVIEWS).chain(&OLDER).chain(&METRICS)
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
    pub fn storage_version(&self) -> Option<&'static Kind> {
        Registry::builtin()
            .get(crate::conversion::stored_id(self))
            .filter(|row| *row != self && !self.is_custom())
    }

    /// Resolves a plural, singular or short name, optionally with its group (`deployments.apps`).
    pub fn by_resource_name(word: &str) -> Option<&'static Kind> {
        let word = word.to_lowercase();
        let (name, group) =
            word.split_once('.').map_or((word.as_str(), None), |(name, group)| (name, Some(group)));

        KINDS.iter().find(|row| {
            let has_name = row.plural == name || row.singular == name || row.short_names.contains(&name);
            has_name && group.is_none_or(|group| row.group == group || group.is_empty())
        })
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::Object;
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
        assert_eq!(Kind::by_resource_name("po").unwrap().kind, "Pod");
        assert_eq!(Kind::by_resource_name("Deployment").unwrap().kind, "Deployment");
        assert_eq!(Kind::by_resource_name("deployments.apps").unwrap().kind, "Deployment");
        assert!(Kind::by_resource_name("pods.apps").is_none());
    }
}
