//! Explains a custom kind from the cluster's OpenAPI document.

use api::kinds::Kind;
use serde_json::Value;

use super::{heading, paragraph, table, unknown_field};
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::kubernetes::discovery::{Discovered, may_be_custom};

/// Bounds `--recursive`, in case references form a cycle.
const MAX_DEPTH: usize = 64;
const MAX_SUMMARY_CHARACTERS: usize = 100;

/// Splits a path into the longest start that names a custom kind, and the rest.
pub fn split<'a>(discovered: &Discovered, path: &'a str) -> Option<(&'static Kind, &'a str, &'a str)> {
    let ends = path.match_indices('.').map(|(at, _)| at).chain([path.len()]);
    let (word, fields) =
        ends.rev().map(|end| path.split_at(end)).find(|(word, _)| !discovered.matching(word).is_empty())?;
    Some((discovered.find(word).filter(|kind| may_be_custom(kind))?, word, fields))
}

/// The OpenAPI document of a kind's group version.
pub struct Document {
    kind: &'static Kind,
    schemas: Value,
}

impl Document {
    pub fn path(kind: &Kind) -> String {
        format!("/openapi/v3/{}", api::openapi::path_of(kind))
    }

    pub async fn fetch(client: &Client, kind: &'static Kind) -> Result<Document, CommandError> {
        Ok(Document::new(kind, client.get(&Document::path(kind)).await?))
    }

    pub fn new(kind: &'static Kind, mut document: Value) -> Document {
        Document {
            kind,
            schemas: document.pointer_mut("/components/schemas").map(Value::take).unwrap_or_default(),
        }
    }

    fn root(&self) -> &Value {
        let Kind { group, version, kind, .. } = *self.kind;
        let is_this_kind =
            |id: &Value| id["group"] == group && id["version"] == version && id["kind"] == kind;
        let mut schemas = self.schemas.as_object().into_iter().flat_map(|schemas| schemas.values());
        let root_schema = schemas.find(|schema| {
            schema["x-kubernetes-group-version-kind"]
                .as_array()
                .is_some_and(|ids| ids.iter().any(is_this_kind))
        });

        root_schema.unwrap_or(&Value::Null)
    }

    /// A built-in kind's `spec` is a reference to a named type, and a definition cannot contain references.
    pub fn is_built_in(&self) -> bool {
        reference(&self.root()["properties"]["spec"]).is_some()
    }

    /// The schema whose properties are the fields below this one.
    fn element_schema<'a>(&'a self, schema: &'a Value) -> &'a Value {
        match (reference(schema), element(schema)) {
            (Some(name), _) => &self.schemas[name],
            (_, Some(element)) => self.element_schema(element),
            _ => schema,
        }
    }

    fn fields<'a>(&'a self, schema: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.element_schema(schema)["properties"].as_object().into_iter().flatten()
    }

    /// The schema at a path such as `.spec.size`, and the cells of its last field.
    fn find(&self, word: &str, fields: &str) -> Result<(&Value, Option<Vec<String>>), CommandError> {
        let mut parent_path = word.to_string();
        let mut schema = self.root();
        let mut last_cells = None;
        for name in fields.split('.').filter(|name| !name.is_empty()) {
            let parent = self.element_schema(schema);
            let field_names = self.fields(schema).map(|(name, _)| name.as_str());
            schema = parent["properties"]
                .get(name)
                .ok_or_else(|| unknown_field(&parent_path, name, field_names))?;
            parent_path = format!("{parent_path}.{name}");
            last_cells = Some(cells(parent, name, schema, 0));
        }

        Ok((schema, last_cells))
    }

    pub fn child_paths(&self, word: &str, fields: &str) -> Vec<String> {
        let schema = self.find(word, fields).map_or(&Value::Null, |(schema, _)| schema);
        self.fields(schema).map(|(name, _)| format!("{word}{fields}.{name}")).collect()
    }

    pub fn page(&self, word: &str, fields: &str, recursive: bool) -> Result<String, CommandError> {
        let (schema, last) = self.find(word, fields)?;
        let mut page = heading(self.kind, last);
        if let Some(description) = schema["description"].as_str() {
            page += &paragraph(description);
        }

        let mut rows = Vec::new();
        self.list(schema, 1, if recursive { MAX_DEPTH } else { 1 }, &mut rows);
        Ok(if rows.is_empty() { page } else { page + &table(&rows) })
    }

    fn list(&self, schema: &Value, depth: usize, max_depth: usize, rows: &mut Vec<Vec<String>>) {
        for (name, field) in self.fields(schema) {
            rows.push(cells(self.element_schema(schema), name, field, depth));
            if depth < max_depth {
                self.list(field, depth + 1, max_depth, rows);
            }
        }
    }
}

fn reference(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str())?.rsplit('/').next()
}

/// The schema of a list's items or a map's values.
fn element(schema: &Value) -> Option<&Value> {
    [&schema["items"], &schema["additionalProperties"]].into_iter().find(|element| element.is_object())
}

/// In a list of fields, where `depth` is above zero, the notes end in the start of the description.
fn cells(parent: &Value, name: &str, field: &Value, depth: usize) -> Vec<String> {
    let is_required =
        parent["required"].as_array().is_some_and(|names| names.iter().any(|known| known == name));
    let choices = |values: &Vec<Value>| values.iter().map(Value::to_string).collect::<Vec<_>>().join(", ");
    let notes = [
        is_required.then(|| "required".into()),
        field.get("default").filter(|value| !value.is_object()).map(|value| format!("default {value}")),
        field["enum"].as_array().map(|values| format!("one of {}", choices(values))),
        field["description"].as_str().filter(|_| depth > 0).map(summary),
    ];

    let notes: Vec<String> = notes.into_iter().flatten().collect();
    vec!["  ".repeat(depth) + name, format!("<{}>", type_name(field)), notes.join("; ")]
}

pub(super) fn summary(description: &str) -> String {
    let text = description.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut ends = text.match_indices(". ").map(|(at, _)| &text[..=at]);
    let sentence = ends.find(|start| !start.ends_with("e.g.") && !start.ends_with("i.e.")).unwrap_or(&text);

    match sentence.char_indices().nth(MAX_SUMMARY_CHARACTERS) {
        Some((end, _)) => format!("{}…", &sentence[..end]),
        None => sentence.into(),
    }
}

fn type_name(schema: &Value) -> String {
    match (reference(schema), element(schema), schema["type"].as_str(), schema["format"].as_str()) {
        (Some(name), ..) => name.rsplit('.').next().unwrap_or(name).into(),
        (_, Some(item), Some("array"), _) => format!("[]{}", type_name(item)),
        (_, Some(value), ..) => format!("map[string]{}", type_name(value)),
        _ if schema["x-kubernetes-int-or-string"] == true => "integer or string".into(),
        (.., Some("byte")) => "base64".into(),
        (.., Some("date-time")) => "time".into(),
        (.., name, _) => name.unwrap_or("any").into(),
    }
}
