//! Reads and writes the text of a cluster file, and finds the line of a problem.

#[cfg(test)]
mod tests;

use std::io::{self, Read};
use std::path::Path;

use api::document::yaml::{self, YamlError};
use granit_parser::{Event, Parser};
use serde_json::json;

use super::fields::{self, Field, Problem};
use super::model::Document;
use super::secrets::{self, Secrets};
use super::values::Kind;
use crate::commands::CommandError;

const KEY_ORDER: [&str; 9] = [
    "apiVersion",
    "kind",
    "name",
    "id",
    "machines",
    "replicatedVolumes",
    "network",
    "addressPools",
    "settings",
];

/// A valid file. The references of its document have been moved to `secrets`.
pub struct ClusterFile {
    pub document: Document,
    pub secrets: Secrets,
    title: String,
    text: String,
}

impl ClusterFile {
    pub fn load(path: &Path) -> Result<ClusterFile, CommandError> {
        let is_stdin = path == Path::new("-");
        let title = if is_stdin { "standard input".into() } else { path.display().to_string() };
        let bytes = if is_stdin { read_stdin() } else { std::fs::read(path) };
        let bytes = bytes.map_err(|cause| CommandError::File { path: path.into(), cause })?;
        let text = api::manifest::to_text(&bytes);
        let text = text.map_err(|error| CommandError::Failed(format!("{title}: {error}")))?.into_owned();

        let invalid = |error: YamlError| CommandError::Failed(format!("{title}: {error}"));
        let mut document = parse(&text).map_err(invalid)?;

        let directory = path.parent().unwrap_or(Path::new(""));
        let secrets = Secrets::take(&mut document, &|reference| secrets::read(reference, directory));
        let secrets = secrets.map_err(|problem| invalid(locate(&text, problem)))?;

        Ok(ClusterFile { document, secrets, title, text })
    }

    pub fn error(&self, problem: Problem) -> CommandError {
        CommandError::Failed(format!("{}: {}", self.title, locate(&self.text, problem)))
    }
}

fn read_stdin() -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub fn parse(text: &str) -> Result<Document, YamlError> {
    let mut documents = yaml::read(text).into_iter().collect::<Result<Vec<_>, _>>()?;
    documents.retain(|(_, document)| !document.value.is_null());

    let error = |line: usize, message: &str| Err(YamlError { line, message: message.into() });
    let source = match documents.as_slice() {
        [] => return error(1, "the file is empty: 'skein cluster export' prints one to start from"),
        [(_, only)] => only,
        [_, (line, _), ..] => return error(*line, "a cluster file has only one document"),
    };

    if let Some(path) = source.duplicate_fields.first() {
        let line = source.repeated_keys.first().map_or(1, |key| key.line);
        return error(line, &format!("{path}: this key is set twice"));
    }

    read(&source.value).map_err(|problem| locate(text, problem))
}

fn read(value: &serde_json::Value) -> Result<Document, Problem> {
    // First, because a manifest has many unknown keys.
    fields::read_key::<Option<Kind>>(value, "kind")?;

    let document = Document::read(value)?;
    document.check()?;
    Ok(document)
}

pub fn to_yaml(document: &Document) -> String {
    let value = document.write();
    let entries = KEY_ORDER.into_iter().filter_map(|key| Some(json!({key: value.get(key)?})));
    entries.map(|entry| yaml::to_string(&entry)).collect()
}

fn locate(text: &str, Problem { path, message }: Problem) -> YamlError {
    let format_step =
        |step: &String| if step.parse::<usize>().is_ok() { format!("[{step}]") } else { format!(".{step}") };
    let place: String = path.iter().map(format_step).collect();

    let message =
        if place.is_empty() { message } else { format!("{}: {message}", place.trim_start_matches('.')) };
    YamlError { line: line_of(text, &path), message }
}

/// A collection that the parser is in.
struct Level {
    is_mapping: bool,
    /// The nodes that have begun in it. In a mapping, keys and values alternate.
    nodes: usize,
    /// The current key or index.
    step: String,
}

/// The line of a key or item. For one that is missing, or comes from an alias, it is that of its nearest parent.
fn line_of(text: &str, path: &[String]) -> usize {
    let mut levels: Vec<Level> = Vec::new();
    let mut line = 1;

    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let key = match &event {
            Event::Scalar { value, .. } => value.to_string(),
            Event::Alias { .. } | Event::MappingStart { .. } | Event::SequenceStart { .. } => String::new(),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                levels.pop();
                continue;
            }
            _ => continue,
        };

        let begins_entry = levels.last_mut().is_some_and(|level| level.advance(key));
        if begins_entry && levels.iter().map(|level| &level.step).eq(path.iter().take(levels.len())) {
            line = span.start.line();
        }

        let is_mapping = matches!(event, Event::MappingStart { .. });
        if is_mapping || matches!(event, Event::SequenceStart { .. }) {
            levels.push(Level { is_mapping, nodes: 0, step: String::new() });
        }
    }

    line
}

impl Level {
    /// Counts a node. Returns whether it is a key or an item.
    fn advance(&mut self, text: String) -> bool {
        let begins_entry = !self.is_mapping || self.nodes.is_multiple_of(2);
        if begins_entry {
            self.step = if self.is_mapping { text } else { self.nodes.to_string() };
        }

        self.nodes += 1;
        begins_entry
    }
}
