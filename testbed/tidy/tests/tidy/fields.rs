//! Checks that every field that users can set is either read by some code or marked as having no effect.
//!
//! The check is approximate: a field counts as read if its name appears in a string literal or JSON pointer,
//! or if a method with the name of its accessor in `api::typed` is called.

use std::collections::BTreeSet;

use api::kinds::KINDS;
use api::schema::{Schema, Shape};

/// Written by the cluster itself, or ordinary metadata.
const IGNORED_FIELDS: [&str; 4] = ["metadata", "status", "apiVersion", "kind"];

pub fn unread(code: &str) -> Vec<String> {
    let cluster_managed = ["Node", "Event", "EndpointSlice", "Lease"];
    let kinds = KINDS.iter().filter(|kind| !cluster_managed.contains(&kind.kind) && !kind.is_inert);
    let mut types: Vec<&str> = kinds.map(|kind| kind.type_name).collect();

    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    while let Some(name) = types.pop() {
        let Some(kind) = Schema::get().lookup(name) else { continue };
        if !seen.insert(name) {
            continue;
        }

        let fields = kind.fields.values().filter(|field| !IGNORED_FIELDS.contains(&field.name.as_str()));
        for field in fields.filter(|field| field.ignored.is_none()) {
            if is_named(code, &field.name) {
                types.extend(type_of(&field.shape))
            } else {
                found.push(format!("{name}.{}", field.name))
            }
        }
    }

    found
}

fn type_of(shape: &Shape) -> Option<&str> {
    match shape {
        Shape::Type(name) => Some(name),
        Shape::List(item) | Shape::Map(item) => type_of(item),
        _ => None,
    }
}

fn is_named(code: &str, field: &str) -> bool {
    let quoted = |(at, _): (usize, &str)| {
        let before = &code[..at];
        let after = &code[at + field.len()..];
        before.ends_with(['"', '/', '.']) && after.starts_with(['"', '/', '.', '[', '\\', ' '])
    };
    code.match_indices(field).any(quoted) || code.contains(&format!(".{}()", accessor(field)))
}

/// `podIPs` becomes `pod_ips`, and `type` becomes `type_`.
fn accessor(field: &str) -> String {
    let mut name = String::new();
    for (letter, previous) in field.chars().zip("_".chars().chain(field.chars())) {
        if letter.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    if name == "type" { "type_".into() } else { name }
}

#[test]
fn a_field_is_read_where_its_accessor_is_called() {
    assert!(is_named("spec.external_ips()", "externalIPs"));
    assert!(!is_named("let external_ips = 1;", "externalIPs"));
}

#[test]
fn a_field_is_read_where_a_string_names_it() {
    for code in ["spec[\"tty\"]", "(\"/spec/tty\")", "\"/tty/x\"", "\"spec.tty[0]\""] {
        assert!(is_named(code, "tty"), "{code}");
    }
    assert!(!is_named("let tty = 1; \"ttys\"", "tty"));
}
