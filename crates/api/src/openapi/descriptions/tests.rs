//! Checks the descriptions against the schema.

use serde_json::json;

use super::*;
use crate::kinds::builtin;
use crate::openapi::types::{Types, Version, type_name_of};

#[test]
fn every_description_names_an_existing_type_or_field() {
    for &type_name in DESCRIPTIONS.types.keys() {
        let is_kind = builtin().any(|kind| type_name_of(kind) == type_name);
        assert!(is_kind || Schema::get().lookup(type_name).is_some(), "no type {type_name}");
    }

    for (&type_name, fields) in &DESCRIPTIONS.fields {
        let type_name = if type_name == ANY_OBJECT { "core.v1.Pod" } else { type_name };
        let owner = Schema::get().lookup(type_name).unwrap_or_else(|| panic!("no type {type_name}"));
        for &name in fields.keys() {
            assert!(owner.fields.contains_key(name), "{type_name} has no field {name}");
        }
    }
}

#[test]
fn every_served_kind_is_described_and_says_if_it_has_no_effect() {
    for version in [Version::V2, Version::V3] {
        let mut types = Types::new(version);
        for kind in builtin() {
            let type_name = type_name_of(kind);
            let text = of_type(&type_name).unwrap_or_else(|| panic!("describe {type_name}"));

            let name = types.add_kind(kind);
            let published = types.schemas[&name]["description"].as_str().unwrap();
            assert!(published.starts_with(text), "{name}: {published}");
            assert_eq!(published.contains("has no effect"), kind.is_inert, "{name}: {published}");
        }
    }
}

#[test]
fn every_field_of_the_metadata_is_described() {
    let type_name = "meta.v1.ObjectMeta";
    for field in Schema::get().lookup(type_name).unwrap().fields.values() {
        assert!(of_field(type_name, field).is_some(), "{}", field.name);
    }
}

#[test]
fn a_field_is_described_as_ignored_exactly_if_setting_it_causes_that_warning() {
    for (type_name, owner) in Schema::get().types() {
        for (name, field) in &owner.fields {
            let text = of_field(type_name, field).unwrap_or_default();
            if unsupported_fields::is_rejected_source(type_name, field) {
                assert!(text.contains("rejects"), "{type_name}.{name}: {text}");
                continue;
            }

            let warnings = unsupported_fields::warnings(type_name, &json!({name.as_str(): "set"})).concat();

            for phrase in ["release ignores", "cannot start"] {
                assert_eq!(text.contains(phrase), warnings.contains(phrase), "{type_name}.{name}: {text}");
            }
        }
    }
}

#[test]
fn a_note_names_the_values_that_work() {
    for (type_name, name, expected) in [
        ("core.v1.SecurityContext", "procMount", "other than Default"),
        ("core.v1.EmptyDirVolumeSource", "medium", "other than Memory"),
        ("core.v1.PersistentVolumeSpec", "csi", crate::replication::PROVISIONER),
    ] {
        let field = &Schema::get().lookup(type_name).unwrap().fields[name];
        let text = of_field(type_name, field).unwrap();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn malformed_and_repeated_lines_are_rejected() {
    for (file, error) in [
        ("  c: Text.", LineError::Malformed("c: Text.")),
        ("a.B\n  c", LineError::Malformed("c")),
        ("a.B: One.\na.B: Two.", LineError::Repeated("a.B: Two.")),
        ("a.A a.B\n  c: One.\na.B\n  c: Two.", LineError::Repeated("c: Two.")),
    ] {
        assert_eq!(Descriptions::default().parse(file), Err(error));
    }
}
