//! Finds the stored built-in kinds by API group and name.

use std::sync::LazyLock;

use super::{GroupKind, KINDS, Kind};

/// A set of stored kinds. Within a group, names and plurals are unique.
#[derive(Debug, Clone)]
pub struct Registry(Vec<&'static Kind>);

impl Registry {
    pub fn builtin() -> &'static Registry {
        static BUILTIN: LazyLock<Registry> = LazyLock::new(|| Registry(KINDS.iter().collect()));
        &BUILTIN
    }

    /// All kinds, core group first.
    pub fn iter(&self) -> impl Iterator<Item = &'static Kind> {
        self.0.iter().copied()
    }

    pub fn get(&self, id: GroupKind<'_>) -> Option<&'static Kind> {
        self.iter().find(|kind| kind.id() == id)
    }

    pub fn by_plural(&self, group: &str, plural: &str) -> Option<&'static Kind> {
        self.iter().find(|kind| kind.group == group && kind.plural == plural)
    }
}
