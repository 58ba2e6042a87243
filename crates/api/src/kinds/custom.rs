//! Kinds that a CustomResourceDefinition declares.
//!
//! Their names are interned, so that they are `&'static Kind` like the built-in ones. Each distinct set of names
//! stays in memory until the process ends, which costs about 1 kB. Schemas are not interned.
//!
//! Counting references instead would change every signature that takes a kind.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::Kind;
use super::rows::BASE;

/// The `type_name` of every custom kind. The built-in schema has no such type.
const TYPE_NAME: &str = "custom";

/// The names of one version of a custom kind, from its definition or from discovery.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Names {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub plural: String,
    pub singular: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub namespaced: bool,
    pub subresources: Vec<String>,
    pub selectable_fields: Vec<String>,
}

impl Names {
    pub fn intern(self) -> &'static Kind {
        static INTERNED: Mutex<BTreeMap<&'static Names, &'static Kind>> = Mutex::new(BTreeMap::new());

        let mut interned = INTERNED.lock();
        if let Some(kind) = interned.get(&self) {
            return kind;
        }

        let names: &'static Names = Box::leak(Box::new(self));
        let list = |items: &'static [String]| &*items.iter().map(String::as_str).collect::<Vec<_>>().leak();
        let kind = Box::leak(Box::new(Kind {
            group: &names.group,
            version: &names.version,
            kind: &names.kind,
            plural: &names.plural,
            singular: &names.singular,
            short_names: list(&names.short_names),
            categories: list(&names.categories),
            namespaced: names.namespaced,
            subresources: list(&names.subresources),
            selectable_fields: list(&names.selectable_fields),
            verbs: &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"],
            type_name: TYPE_NAME,
            counts_generation: true,
            ..BASE
        }));

        interned.insert(names, kind);
        kind
    }
}

impl Kind {
    /// Whether a CustomResourceDefinition declares it.
    pub fn is_custom(&self) -> bool {
        self.type_name == TYPE_NAME
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::typed::Service;

    #[test]
    fn custom_kinds_are_interned_apart_from_built_ins() {
        let names = Names {
            group: "a.test".into(),
            version: "v1".into(),
            kind: "Service".into(),
            ..Names::default()
        };

        let kind = names.clone().intern();
        assert!(std::ptr::eq(kind, names.intern()));
        assert!(kind.is_custom() && kind != Service::KIND && !Service::KIND.is_custom());
    }
}
