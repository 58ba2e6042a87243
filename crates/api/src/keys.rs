//! Storage keys of objects: `o/GROUP/PLURAL/NAMESPACE/NAME`, with `core` for the empty group. No other module
//! may build these keys.

use crate::kinds::{Kind, Registry};

/// The prefix of all object keys.
pub const OBJECTS: &str = "o/";

fn collection(kind: &Kind) -> String {
    let group =
        Some(crate::conversion::stored_id(kind).group).filter(|group| !group.is_empty()).unwrap_or("core");
    format!("{OBJECTS}{group}/{}/", kind.plural)
}

/// The key of one object.
pub fn object(kind: &Kind, namespace: &str, name: &str) -> String {
    if kind.namespaced {
        format!("{}{namespace}/{name}", collection(kind))
    } else {
        format!("{}{name}", collection(kind))
    }
}

/// The prefix of a collection, of one namespace or of all.
pub fn prefix(kind: &Kind, namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) if kind.namespaced => format!("{}{namespace}/", collection(kind)),
        _ => collection(kind),
    }
}

/// The prefix of a resource in one namespace. The resource need not be served.
pub fn prefix_of_resource(group: &str, plural: &str, namespace: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    format!("{OBJECTS}{group}/{plural}/{namespace}/")
}

/// The namespace in the key of a namespaced object, whatever its kind.
pub fn namespace_of(key: &str) -> Option<&str> {
    // Skip the group and the plural. What follows is a namespace only if a name comes after it.
    let mut parts = key.strip_prefix(OBJECTS)?.splitn(4, '/').skip(2);
    parts.next().filter(|_| parts.next().is_some())
}

/// The group and plural in the key of a custom object.
pub fn resource(key: &str) -> Option<(&str, &str)> {
    let mut parts = key.strip_prefix(OBJECTS)?.split('/');
    Some((parts.next()?, parts.next()?))
}

/// The kind, namespace and name in a key; `None` if it is not the key of a built-in object.
pub fn parse(key: &str) -> Option<(&'static Kind, &str, &str)> {
    let mut parts = key.strip_prefix(OBJECTS)?.splitn(3, '/');
    let group = parts.next()?;
    let plural = parts.next()?;
    let rest = parts.next()?;

    let group = if group == "core" { "" } else { group };
    let kind = Registry::builtin().by_plural(group, plural)?;
    if kind.namespaced {
        let (namespace, name) = rest.split_once('/')?;
        Some((kind, namespace, name))
    } else {
        Some((kind, "", rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        for row in Registry::builtin().iter() {
            let namespace = if row.namespaced { "ns" } else { "" };
            let key = object(row, namespace, "name");
            assert_eq!(parse(&key), Some((row, namespace, "name")));
            assert!(key.starts_with(&prefix(row, Some("ns"))));
        }

        assert_eq!(parse("m/host1"), None);
    }
}
