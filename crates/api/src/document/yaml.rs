//! Reads and writes YAML as the Kubernetes tools do: YAML 1.1 booleans and numbers, merge keys, multiple
//! documents, and JSON.

mod scalar;
mod write;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use granit_parser::{Event, Parser, ScalarStyle, Span, StrInput, Tag};
use serde_json::{Map, Value};

use crate::document::{Document, RepeatedKey};
pub use write::to_string;

/// The maximum nesting depth, the same as for JSON.
const MAX_DEPTH: usize = 127;
/// The maximum number of bytes that aliases may expand to in one file. Nested aliases grow exponentially.
const MAX_ALIAS_BYTES: usize = 8 << 20;

/// The text is not valid YAML or JSON, or cannot be represented as JSON.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct YamlError {
    pub line: usize,
    pub message: String,
}

/// Parses the documents in a text, each with its starting line. Parsing stops at the first error.
pub fn read(text: &str) -> Vec<Result<(usize, Document), YamlError>> {
    if text.trim_start().starts_with('{')
        && let Some(documents) = read_json(text)
    {
        return documents.into_iter().map(Ok).collect();
    }

    let options = granit_parser::options! { emit_unresolved_aliases: false };
    let parser = Parser::new_from_str_with_options(text, options);
    let mut reader = Reader {
        text,
        parser,
        anchors: HashMap::new(),
        path: Vec::new(),
        duplicate_fields: Vec::new(),
        repeated_keys: Vec::new(),
        alias_bytes: 0,
    };

    let mut documents = Vec::new();
    while let Some(document) = reader.document().transpose() {
        let failed = document.is_err();
        documents.push(document);
        if failed {
            break;
        }
    }

    documents
}

/// Parses concatenated JSON documents. Returns `None` if the text contains anything else.
fn read_json(text: &str) -> Option<Vec<(usize, Document)>> {
    let mut documents = serde_json::Deserializer::from_str(text).into_iter::<Document>();
    let mut parsed_documents = Vec::new();
    let mut line = 1;
    let mut counted_bytes = 0;
    loop {
        let rest = text.get(documents.byte_offset()..)?;
        let begin = text.len() - rest.trim_start().len();
        line += text.get(counted_bytes..begin)?.matches('\n').count();
        counted_bytes = begin;

        match documents.next() {
            Some(document) => {
                let mut document = document.ok()?;
                scalar::convert_whole_floats(&mut document.value);
                parsed_documents.push((line, document));
            }
            None => return Some(parsed_documents),
        }
    }
}

/// One segment of the path to a value.
enum Step {
    Key(String),
    Index(usize),
}

struct Reader<'a> {
    text: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Value>,
    path: Vec<Step>,
    duplicate_fields: Vec<String>,
    repeated_keys: Vec<RepeatedKey>,
    alias_bytes: usize,
}

type Next<'a> = (Event<'a>, Span);

impl<'a> Reader<'a> {
    fn document(&mut self) -> Result<Option<(usize, Document)>, YamlError> {
        self.anchors.clear();

        loop {
            match self.next()? {
                None => return Ok(None),
                Some((
                    Event::StreamStart { .. } | Event::StreamEnd { .. } | Event::DocumentStart { .. },
                    _,
                )) => {}
                Some((Event::DocumentEnd { .. }, _)) => {}
                Some(next) => {
                    let line = next.1.start.line();
                    let value = self.value(next)?;

                    // Reading the next event detects invalid trailing content.
                    self.next()?;
                    let document = Document {
                        value,
                        duplicate_fields: std::mem::take(&mut self.duplicate_fields),
                        repeated_keys: std::mem::take(&mut self.repeated_keys),
                        ..Document::default()
                    };

                    return Ok(Some((line, document)));
                }
            }
        }
    }

    fn next(&mut self) -> Result<Option<Next<'a>>, YamlError> {
        match self.parser.next() {
            None => Ok(None),
            Some(Ok(next)) => Ok(Some(next)),
            Some(Err(error)) => Err(explain_error(self.text, error.marker().line(), error.info())),
        }
    }

    /// The next event inside a collection. The end of the input is an error here.
    fn next_in_collection(&mut self, span: &Span) -> Result<Next<'a>, YamlError> {
        self.next()?.ok_or_else(|| error_at(span, "the value that starts here is not terminated"))
    }

    fn value(&mut self, (event, span): Next<'a>) -> Result<Value, YamlError> {
        if self.path.len() > MAX_DEPTH {
            return Err(error_at(&span, "the document is nested too deeply"));
        }

        let (value, anchor) = match event {
            Event::Alias { anchor_id, .. } => return self.expand_alias(anchor_id, &span),
            Event::Scalar { value, style, anchor_id, tag, .. } => (
                scalar(&value, style, tag.as_deref()).map_err(|message| error_at(&span, message))?,
                anchor_id,
            ),
            Event::SequenceStart { anchor_id, .. } => (self.sequence(&span)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.mapping(&span)?, anchor_id),
            _ => return Err(error_at(&span, "a value is missing here")),
        };

        if anchor != 0 {
            self.anchors.insert(anchor, value.clone());
        }

        Ok(value)
    }

    fn expand_alias(&mut self, anchor: usize, span: &Span) -> Result<Value, YamlError> {
        let value = self
            .anchors
            .get(&anchor)
            .ok_or_else(|| error_at(span, "this alias refers to a value that contains it"))?;
        let (bytes, depth) = measure(value);
        self.alias_bytes += bytes;

        if self.alias_bytes > MAX_ALIAS_BYTES || self.path.len() + depth > MAX_DEPTH {
            return Err(error_at(span, "the document contains excessive aliasing"));
        }

        Ok(value.clone())
    }

    fn sequence(&mut self, span: &Span) -> Result<Value, YamlError> {
        let mut items = Vec::new();
        loop {
            let next = self.next_in_collection(span)?;
            if matches!(next.0, Event::SequenceEnd { .. }) {
                return Ok(Value::Array(items));
            }

            self.path.push(Step::Index(items.len()));
            items.push(self.value(next)?);
            self.path.pop();
        }
    }

    fn mapping(&mut self, span: &Span) -> Result<Value, YamlError> {
        let mut map = Map::new();
        let mut explicit_keys = HashSet::new();
        loop {
            let next = self.next_in_collection(span)?;
            if matches!(next.0, Event::MappingEnd { .. }) {
                return Ok(Value::Object(map));
            }

            let key_span = next.1;
            let merges = is_merge(&next.0);
            let key = if merges {
                "<<".to_string()
            } else {
                key(self.value(next)?).map_err(|message| error_at(&key_span, message))?
            };

            self.path.push(Step::Key(key.clone()));
            let value = self.next_in_collection(span)?;
            let value = self.value(value)?;
            if merges {
                merge(&mut map, value).map_err(|message| error_at(&key_span, message))?;
            } else {
                if !explicit_keys.insert(key.clone()) {
                    let path = format_path(&self.path);
                    if !self.duplicate_fields.contains(&path) {
                        self.duplicate_fields.push(path);
                        self.repeated_keys
                            .push(RepeatedKey { line: key_span.start.line(), key: key.clone() });
                    }
                }

                map.insert(key, value);
            }

            self.path.pop();
        }
    }
}

/// Builds the error for a line, replacing the parser's message with advice for common mistakes.
fn explain_error(text: &str, line: usize, message: String) -> YamlError {
    let line_text = |line: usize| line.checked_sub(1).and_then(|index| text.lines().nth(index)).unwrap_or("");
    let is_tab_indented = |line: &usize| {
        let line = line_text(*line);
        line[..line.len() - line.trim_start().len()].contains('\t')
    };

    // The parser may stop one line before or after the tab.
    if let Some(line) = [line, line + 1, line.saturating_sub(1)].into_iter().find(is_tab_indented) {
        return YamlError { line, message: "this line is indented with a tab: YAML requires spaces".into() };
    }

    let nearby_text = format!("{}\n{}", line_text(line), line_text(line.saturating_sub(1)));
    let advice = if nearby_text.contains("{{") {
        " (this looks like a template: render it first, and apply the output)"
    } else if nearby_text.contains("```") {
        " (lines with ``` are Markdown code fences: remove them)"
    } else if nearby_text.contains('\u{a0}') {
        " (this line contains a no-break space: replace it with a normal space)"
    } else if ["anchor", "`@", "``", "`%"].iter().any(|cause| message.contains(cause)) {
        " (a string that starts with one of * & @ ` % must be quoted)"
    } else {
        ""
    };

    YamlError { line, message: message + advice }
}

fn error_at(span: &Span, message: impl Into<String>) -> YamlError {
    YamlError { line: span.start.line(), message: message.into() }
}

/// Formats a path, such as `spec.containers[0].image`.
fn format_path(path: &[Step]) -> String {
    let mut text = String::new();
    for step in path {
        match step {
            Step::Key(key) if text.is_empty() => text.push_str(key),
            Step::Key(key) => text.push_str(&format!(".{key}")),
            Step::Index(index) => text.push_str(&format!("[{index}]")),
        }
    }

    text
}

fn is_merge(event: &Event) -> bool {
    let Event::Scalar { value, style, tag, .. } = event else { return false };
    value == "<<"
        && matches!(style, ScalarStyle::Plain { .. })
        && tag.as_ref().is_none_or(|tag| standard_name(tag).as_deref() == Some("merge"))
}

/// Merges in the entries of a map, or of a list of maps in which earlier maps take precedence. As in the Kubernetes
/// tools, later keys in the document override earlier ones, whether merged or explicit.
fn merge(map: &mut Map<String, Value>, from: Value) -> Result<(), &'static str> {
    let sources = match from {
        Value::Array(items) => items.into_iter().rev().collect(),
        single => vec![single],
    };
    for source in sources {
        let Value::Object(entries) = source else {
            return Err("the merge key '<<' requires a map or a list of maps");
        };
        map.extend(entries);
    }

    Ok(())
}

fn key(value: Value) -> Result<String, &'static str> {
    match value {
        Value::String(text) => Ok(text),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        Value::Null => Err("a key is missing or null: put it in quotes"),
        _ => Err("a key cannot be a list or a map: a string in curly braces must be quoted"),
    }
}

/// The name of a standard YAML tag, such as `str` for `!!str`.
fn standard_name<'a>(tag: &'a Tag) -> Option<Cow<'a, str>> {
    tag.suffix_in_namespace("tag:yaml.org,2002:")
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, String> {
    match tag.and_then(standard_name) {
        Some(name) => scalar::tagged(text, &name),
        None if tag.is_none() && matches!(style, ScalarStyle::Plain { .. }) => scalar::plain(text),
        None => Ok(text.into()),
    }
}

/// A value's approximate size in bytes, and its nesting depth.
fn measure(value: &Value) -> (usize, usize) {
    const BYTES_PER_NODE: usize = 100;

    let collection_size = |sizes: &mut dyn Iterator<Item = (usize, usize)>| {
        sizes.fold((BYTES_PER_NODE, 0), |(bytes, depth), (item_bytes, item_depth)| {
            (bytes + item_bytes, depth.max(item_depth + 1))
        })
    };
    match value {
        Value::Array(items) => collection_size(&mut items.iter().map(measure)),
        Value::Object(entries) => collection_size(&mut entries.iter().map(|(key, value)| {
            let (bytes, depth) = measure(value);
            (bytes + key.len(), depth)
        })),
        Value::String(text) => (BYTES_PER_NODE + text.len(), 0),
        _ => (BYTES_PER_NODE, 0),
    }
}

#[cfg(test)]
mod tests;
