//! Text layout for `describe`: indented, labelled fields with aligned values.
//!
//! It knows nothing about objects.

use serde_json::Value;

use crate::output;

/// The lines of a description. They are aligned when it is converted to text.
#[derive(Debug, Default)]
pub struct Page(Vec<Line>);

#[derive(Debug)]
enum Line {
    /// Depth, label, and the value's lines.
    Field(usize, String, Vec<String>),
    /// The label of an indented section.
    Heading(usize, String),
    Text(usize, String),
}

impl Page {
    pub fn field(&mut self, depth: usize, label: &str, value: impl Into<String>) {
        self.list(depth, label, vec![value.into()]);
    }

    /// Adds a field, unless its value is empty.
    pub fn optional_field(&mut self, depth: usize, label: &str, value: &Value) {
        let text = plain(value);
        if !text.is_empty() {
            self.field(depth, label, text);
        }
    }

    /// Adds one value per line, or `<none>`.
    pub fn list(&mut self, depth: usize, label: &str, values: Vec<String>) {
        let values = if values.is_empty() { vec!["<none>".to_string()] } else { values };
        // Each line of a value is indented, so that it cannot pass for a field.
        let values = values
            .iter()
            .flat_map(|value| value.trim_end_matches('\n').split('\n'))
            .map(String::from)
            .collect();
        self.0.push(Line::Field(depth, label.into(), values));
    }

    pub fn heading(&mut self, depth: usize, label: &str) {
        self.0.push(Line::Heading(depth, label.into()));
    }

    /// `key=value` of a map.
    pub fn pairs(&mut self, depth: usize, label: &str, map: &Value) {
        self.list(depth, label, pairs(map));
    }

    /// A table under a label, its headers underlined.
    pub fn table(&mut self, depth: usize, label: &str, headers: &[&str], rows: &[Vec<String>]) {
        if rows.is_empty() {
            return self.field(depth, label, "<none>");
        }

        self.heading(depth, label);
        let line: Vec<String> = headers.iter().map(|header| "-".repeat(header.len())).collect();
        let body: Vec<Vec<String>> = std::iter::once(line).chain(rows.iter().cloned()).collect();
        let headers: Vec<String> = headers.iter().map(ToString::to_string).collect();
        let text = output::layout(&headers, &body);
        self.0.extend(text.lines().map(|line| Line::Text(depth + 1, line.to_string())));
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        for (position, line) in self.0.iter().enumerate() {
            match line {
                Line::Heading(depth, label) => text.push_str(&format!("{}{label}:\n", indent(*depth))),
                Line::Text(depth, line) => text.push_str(&format!("{}{line}\n", indent(*depth))),
                Line::Field(depth, label, values) => {
                    let width = self.width(position, *depth);
                    for (index, value) in values.iter().enumerate() {
                        let label = if index == 0 { format!("{label}:") } else { String::new() };
                        let line = format!("{}{}{value}", indent(*depth), output::padded(&label, width));
                        text.push_str(&format!("{}\n", line.trim_end()));
                    }
                }
            }
        }

        text
    }

    /// The label width of a run of adjacent fields at one depth.
    fn width(&self, position: usize, depth: usize) -> usize {
        let label = |line: &Line| match line {
            Line::Field(other, label, _) if *other == depth => Some(label.chars().count()),
            _ => None,
        };
        let before = self.0[..position].iter().rev().map_while(label).max().unwrap_or(0);
        let after = self.0[position..].iter().map_while(label).max().unwrap_or(0);

        before.max(after) + 3
    }
}

fn indent(depth: usize) -> String {
    "  ".repeat(depth)
}

/// `key=value` of each entry.
pub fn pairs(map: &Value) -> Vec<String> {
    let entries = map.as_object().into_iter().flatten();
    let shown = entries.filter(|(key, _)| !key.starts_with("kubectl.kubernetes.io/last-applied"));
    shown.map(|(key, value)| format!("{key}={}", plain(value))).collect()
}

/// A value without quotes; empty for null.
pub fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// `True` or `False`.
pub fn bool_text(value: bool) -> &'static str {
    if value { "True" } else { "False" }
}

/// The items of a list at a pointer.
pub fn items<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The text at a pointer.
pub fn text_at(object: &Value, pointer: &str) -> String {
    object.pointer(pointer).map(plain).unwrap_or_default()
}

/// The text at a pointer, or `default` if that is empty.
pub fn text_or(object: &Value, pointer: &str, default: &str) -> String {
    let text = text_at(object, pointer);
    if text.is_empty() { default.into() } else { text }
}

/// Adds the first fields of every description.
pub fn name_and_namespace(page: &mut Page, object: &Value) {
    page.field(0, "Name", text_at(object, "/metadata/name"));
    page.optional_field(0, "Namespace", &object["metadata"]["namespace"]);
}

pub fn labels(page: &mut Page, object: &Value) {
    page.pairs(0, "Labels", &object["metadata"]["labels"]);
    page.pairs(0, "Annotations", &object["metadata"]["annotations"]);
}

pub fn owner(page: &mut Page, object: &Value) {
    let owners = items(object, "/metadata/ownerReferences");
    if let Some(owner) = owners.iter().find(|owner| owner["controller"] == true) {
        page.field(0, "Controlled By", format!("{}/{}", plain(&owner["kind"]), plain(&owner["name"])));
    }
}

/// The conditions with the given fields as columns.
pub fn conditions(page: &mut Page, object: &Value, columns: &[(&str, &str)]) {
    let headers: Vec<&str> = columns.iter().map(|(header, _)| *header).collect();
    let row = |condition: &Value| columns.iter().map(|(_, field)| plain(&condition[*field])).collect();
    let rows: Vec<Vec<String>> = items(object, "/status/conditions").iter().map(row).collect();
    page.table(0, "Conditions", &headers, &rows);
}
