//! The descriptions of built-in types and fields, from the files in `crates/api/descriptions`. They are parsed when
//! the first OpenAPI document is built. What has no effect is added from [`crate::unsupported_fields`].

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::kinds::Kind;
use crate::schema::{Field, Schema};
use crate::unsupported_fields;

const FILES: [&str; 6] = [
    include_str!("../../descriptions/cluster.txt"),
    include_str!("../../descriptions/metadata.txt"),
    include_str!("../../descriptions/networking.txt"),
    include_str!("../../descriptions/pods.txt"),
    include_str!("../../descriptions/storage.txt"),
    include_str!("../../descriptions/workloads.txt"),
];

/// Stands for every type that has `metadata`.
const ANY_OBJECT: &str = "*";

static DESCRIPTIONS: LazyLock<Descriptions> = LazyLock::new(|| {
    let mut descriptions = Descriptions::default();
    for file in FILES {
        // The files are compiled in and a test parses them, so user input cannot cause this panic.
        descriptions.parse(file).expect("the compiled-in descriptions parse");
    }

    descriptions
});

#[derive(Default)]
struct Descriptions {
    types: BTreeMap<&'static str, &'static str>,
    /// By type, then by field.
    fields: BTreeMap<&'static str, BTreeMap<&'static str, &'static str>>,
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum LineError {
    #[error("expected `field: text` below a type: {0}")]
    Malformed(&'static str),
    #[error("already described: {0}")]
    Repeated(&'static str),
}

impl Descriptions {
    fn parse(&mut self, file: &'static str) -> Result<(), LineError> {
        let mut type_names = Vec::new();
        for line in file.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if line.starts_with(' ') {
                self.add_field(&type_names, line.trim_start())?;
            } else if let Some((type_name, text)) = line.split_once(": ") {
                if self.types.insert(type_name, text).is_some() {
                    return Err(LineError::Repeated(line));
                }
                type_names = vec![type_name];
            } else {
                type_names = line.split(' ').collect();
            }
        }

        Ok(())
    }

    fn add_field(&mut self, type_names: &[&'static str], line: &'static str) -> Result<(), LineError> {
        let (name, text) = line.split_once(": ").ok_or(LineError::Malformed(line))?;
        if type_names.is_empty() {
            return Err(LineError::Malformed(line));
        }

        for &type_name in type_names {
            if self.fields.entry(type_name).or_default().insert(name, text).is_some() {
                return Err(LineError::Repeated(line));
            }
        }

        Ok(())
    }

    fn field(&self, type_name: &str, name: &str) -> Option<&'static str> {
        self.fields.get(type_name)?.get(name).copied()
    }
}

pub fn of_type(type_name: &str) -> Option<&'static str> {
    DESCRIPTIONS.types.get(type_name).copied()
}

pub fn of_kind(type_name: &str, kind: &Kind) -> Option<String> {
    let note = unsupported_fields::of_kind(kind).map(|warning| format!("{warning}."));
    join(of_type(type_name), note)
}

pub fn of_field(type_name: &str, field: &Field) -> Option<String> {
    join(purpose(type_name, field), unsupported_fields::field_note(type_name, field))
}

/// What a field is for, without the note on whether it has an effect.
pub fn purpose(type_name: &str, field: &Field) -> Option<&'static str> {
    let is_object =
        Schema::get().lookup(type_name).is_some_and(|owner| owner.fields.contains_key("metadata"));

    match DESCRIPTIONS.field(type_name, &field.name) {
        None if is_object => of_standard_field(&field.name),
        text => text,
    }
}

/// Describes a field that means the same in all kinds, such as `apiVersion`.
pub fn of_standard_field(name: &str) -> Option<&'static str> {
    DESCRIPTIONS.field(ANY_OBJECT, name)
}

fn join(text: Option<&str>, note: Option<String>) -> Option<String> {
    match (text, note) {
        (Some(text), Some(note)) => Some(format!("{text} {note}")),
        (Some(text), None) => Some(text.into()),
        (None, note) => note,
    }
}

#[cfg(test)]
mod tests;
