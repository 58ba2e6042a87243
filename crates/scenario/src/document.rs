//! A YAML document whose values know their lines, with accessors that report errors at the right line.

use std::collections::BTreeMap;
use std::time::Duration;

use api::document::yaml::{self, YamlError};
use granit_parser::{Event, Parser};
use serde_json::Value;

const MAX_DURATION: Duration = Duration::from_secs(7 * 24 * 3600);

pub struct Document {
    value: Value,
    lines: BTreeMap<Vec<String>, usize>,
}

/// A value within a document.
#[derive(Clone)]
pub struct Field<'d> {
    pub value: &'d Value,
    path: Vec<String>,
    document: &'d Document,
}

/// An open collection: the next index of a list, or the current key of a mapping.
enum Level {
    List(usize),
    Map(Option<String>),
}

impl Document {
    pub fn parse(text: &str) -> Result<Document, YamlError> {
        let mut documents = yaml::read(text).into_iter().collect::<Result<Vec<_>, _>>()?;
        documents.retain(|(_, document)| !document.value.is_null());

        if let Some((line, _)) = documents.get(1) {
            let message = "a scenario is one YAML document: put manifests in files of their own".into();
            return Err(YamlError { line: *line, message });
        }

        let empty_error = || YamlError { line: 1, message: "the file is empty".into() };
        Ok(Document { value: documents.pop().ok_or_else(empty_error)?.1.value, lines: lines(text)? })
    }

    pub fn root(&self) -> Field<'_> {
        Field { value: &self.value, path: Vec::new(), document: self }
    }
}

/// The line of every key and list item.
fn lines(text: &str) -> Result<BTreeMap<Vec<String>, usize>, YamlError> {
    let mut lines = BTreeMap::new();
    let mut levels = Vec::<Level>::new();
    let path = |levels: &[Level]| -> Vec<String> {
        let step = |level: &Level| match level {
            Level::List(index) => index.to_string(),
            Level::Map(key) => key.clone().unwrap_or_default(),
        };
        levels.iter().map(step).collect()
    };

    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let line = span.start.line();
        if let (Event::Scalar { value, .. }, Some(Level::Map(key @ None))) = (&event, levels.last_mut()) {
            *key = Some(value.to_string());
            if lines.insert(path(&levels), line).is_some() {
                return Err(YamlError { line, message: format!("the key '{value}' appears twice") });
            }
            continue;
        }

        match event {
            Event::SequenceStart { .. } | Event::MappingStart { .. } => {
                lines.entry(path(&levels)).or_insert(line);
                let is_list = matches!(event, Event::SequenceStart { .. });
                levels.push(if is_list { Level::List(0) } else { Level::Map(None) });
                continue;
            }
            Event::Scalar { .. } | Event::Alias { .. } => {
                lines.entry(path(&levels)).or_insert(line);
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                levels.pop();
            }
            _ => continue,
        }

        match levels.last_mut() {
            Some(Level::List(index)) => *index += 1,
            Some(Level::Map(key)) => *key = None,
            None => {}
        }
    }

    Ok(lines)
}

impl<'d> Field<'d> {
    pub fn line(&self) -> usize {
        // A value that came through an alias has the line of the alias.
        let mut prefixes = (0..=self.path.len()).rev().map(|length| &self.path[..length]);
        prefixes.find_map(|path| self.document.lines.get(path)).copied().unwrap_or(1)
    }

    pub fn error(&self, message: impl Into<String>) -> YamlError {
        YamlError { line: self.line(), message: message.into() }
    }

    fn child(&self, step: &str, value: &'d Value) -> Field<'d> {
        let path = self.path.iter().cloned().chain([step.to_owned()]).collect();
        Field { value, path, document: self.document }
    }

    /// Requires a mapping that has no other keys than these.
    pub fn allow_only_keys(&self, keys: &[&str]) -> Result<(), YamlError> {
        let key_list = keys.join(", ");
        let map = self
            .value
            .as_object()
            .ok_or_else(|| self.error(format!("expected a mapping with the keys {key_list}")))?;

        match map.iter().find(|(key, _)| !keys.contains(&key.as_str())) {
            Some((key, value)) => {
                Err(self.child(key, value).error(format!("unknown key '{key}': use one of {key_list}")))
            }
            None => Ok(()),
        }
    }

    pub fn get(&self, key: &str) -> Option<Field<'d>> {
        self.value.get(key).map(|value| self.child(key, value))
    }

    pub fn required(&self, key: &str) -> Result<Field<'d>, YamlError> {
        self.get(key).ok_or_else(|| self.error(format!("the key '{key}' is missing")))
    }

    pub fn optional<T>(
        &self,
        key: &str,
        read: impl FnOnce(&Field<'d>) -> Result<T, YamlError>,
    ) -> Result<Option<T>, YamlError> {
        self.get(key).as_ref().map(read).transpose()
    }

    /// The items of the list under a key. A single value counts as a list of one.
    pub fn list(&self, key: &str) -> Vec<Field<'d>> {
        let Some(list) = self.get(key).filter(|list| !list.value.is_null()) else { return Vec::new() };
        match list.value.as_array() {
            Some(items) => {
                items.iter().enumerate().map(|(index, item)| list.child(&index.to_string(), item)).collect()
            }
            None => vec![list],
        }
    }

    pub fn text(&self) -> Result<String, YamlError> {
        match self.value {
            Value::String(text) if !text.trim().is_empty() => Ok(text.trim().to_owned()),
            Value::Number(number) => Ok(number.to_string()),
            Value::Null | Value::String(_) => Err(self.error("the value is missing")),
            _ => Err(self.error("expected text: put the value in quotes")),
        }
    }

    pub fn duration(&self) -> Result<Duration, YamlError> {
        parse_duration(&self.text()?).map_err(|message| self.error(message))
    }
}

/// Reads `0`, `500ms`, `1.5s`, `2m` or `1m30s`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    // jiff requires a unit.
    if text == "0" {
        return Ok(Duration::ZERO);
    }

    let span = text.parse::<jiff::SignedDuration>().ok().and_then(|signed| Duration::try_from(signed).ok());
    let span = span.filter(|duration| *duration <= MAX_DURATION);
    span.ok_or_else(|| format!("invalid duration '{text}': write it like 500ms, 5s or 1m30s, up to 168h"))
}
