//! Parses a Compose file, and writes it in a form that YAML parsers agree on: one line of ASCII, without comments,
//! aliases, merge keys or tags.
//!
//! Compose gets that form, because its parser could find a key in the original that this one does not. For example,
//! U+2028 ends a comment only in YAML 1.1. `api::document::yaml` would change the file's meaning: it reads
//! `restart: no` as a boolean, and lets a merged key override an explicit one.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter, Write};

use granit_parser::{Event, Parser, ScalarStyle, StrInput};

use super::UploadError;

const MAX_DEPTH: usize = 64;
/// The approximate memory of a node without its text.
const NODE_BYTES: usize = 100;
/// What a mapping takes in addition, because it allocates eleven entries at a time.
const MAPPING_BYTES: usize = 600;
/// The most memory that anchors and aliases may add.
const MAX_COPIED_BYTES: usize = 8 << 20;
/// YAML limits a key without `?` to 1,024 characters, and an escape has ten.
const MAX_IMPLICIT_KEY_BYTES: usize = 100;
const MERGE_KEY: &str = "<<";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Node {
    /// An unquoted word, whose type Compose decides.
    Word(String),
    Text(String),
    Sequence(Vec<Node>),
    Mapping(BTreeMap<String, Node>),
}

impl Node {
    /// Empty unless it is a mapping.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Node)> {
        let entries = if let Node::Mapping(entries) = self { Some(entries) } else { None };
        entries.into_iter().flatten().map(|(key, value)| (key.as_str(), value))
    }

    pub fn has(&self, key: &str) -> bool {
        matches!(self, Node::Mapping(entries) if entries.contains_key(key))
    }

    fn unquoted(text: &str) -> Node {
        let is_word = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte))
            && text.bytes().any(|byte| byte.is_ascii_alphanumeric());

        match text {
            "" | "~" => Node::Word("null".into()),
            _ if is_word => Node::Word(text.into()),
            _ => Node::Text(text.into()),
        }
    }

    /// Its approximate size. `None` if it would be nested too deeply at `depth`.
    fn bytes_at(&self, depth: usize) -> Option<usize> {
        let content: Option<usize> = match self {
            _ if depth > MAX_DEPTH => None,
            Node::Word(text) | Node::Text(text) => Some(text.len()),
            Node::Sequence(items) => items.iter().map(|item| item.bytes_at(depth + 1)).sum(),
            Node::Mapping(entries) => {
                let sizes = entries.iter().map(|(key, value)| Some(key.len() + value.bytes_at(depth + 1)?));
                sizes.chain([Some(MAPPING_BYTES)]).sum()
            }
        };

        Some(NODE_BYTES + content?)
    }
}

impl Display for Node {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Node::Word(word) => out.write_str(word),
            Node::Text(text) => write_quoted(out, text),
            Node::Sequence(items) => {
                out.write_char('[')?;
                for item in items {
                    write!(out, "{item}, ")?;
                }
                out.write_char(']')
            }
            Node::Mapping(entries) => {
                out.write_char('{')?;
                for (key, value) in entries {
                    if key.len() > MAX_IMPLICIT_KEY_BYTES {
                        out.write_str("? ")?;
                    }
                    write_quoted(out, key)?;
                    write!(out, ": {value}, ")?;
                }
                out.write_char('}')
            }
        }
    }
}

fn write_quoted(out: &mut Formatter<'_>, text: &str) -> fmt::Result {
    out.write_char('"')?;
    for character in text.chars() {
        match character {
            '"' | '\\' => write!(out, "\\{character}")?,
            ' '..='~' => out.write_char(character)?,
            _ => write!(out, "\\U{:08x}", u32::from(character))?,
        }
    }
    out.write_char('"')
}

pub fn parse(text: &str) -> Result<Node, UploadError> {
    let options = granit_parser::options! { emit_unresolved_aliases: false };
    let parser = Parser::new_from_str_with_options(text, options);
    let mut reader = Reader { parser, line: 1, anchors: BTreeMap::new(), bytes_left: MAX_COPIED_BYTES };

    let mut root = None;
    loop {
        match reader.next()? {
            Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. } => {}
            Event::StreamEnd { .. } => return root.ok_or(UploadError::NotAProject),
            event if root.is_none() => root = Some(reader.node(event, 0)?),
            _ => return Err(reader.error("the console reads only one document: use 'skein stack deploy'")),
        }
    }
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// Of the last event.
    line: usize,
    anchors: BTreeMap<usize, Node>,
    /// For the copies that anchors and aliases need.
    bytes_left: usize,
}

impl<'a> Reader<'a> {
    fn error(&self, message: &str) -> UploadError {
        UploadError::Syntax { line: self.line, message: message.into() }
    }

    fn next(&mut self) -> Result<Event<'a>, UploadError> {
        let next = self.parser.next().ok_or_else(|| self.error("unexpected end of the file"))?;
        let (event, span) =
            next.map_err(|error| UploadError::Syntax { line: error.marker().line(), message: error.info() })?;

        self.line = span.start.line();
        Ok(event)
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Node, UploadError> {
        let (node, anchor) = match event {
            _ if depth > MAX_DEPTH => return Err(self.error("the file is nested too deeply")),
            Event::Alias { anchor_id, .. } => return self.expand_alias(anchor_id, depth),
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, anchor_id, tag: None, .. } => {
                (Node::unquoted(&value), anchor_id)
            }
            Event::Scalar { value, anchor_id, tag: None, .. } => (Node::Text(value.to_string()), anchor_id),
            Event::SequenceStart { anchor_id, tag: None, .. } => (self.sequence(depth)?, anchor_id),
            Event::MappingStart { anchor_id, tag: None, .. } => (self.mapping(depth)?, anchor_id),
            _ => return Err(self.error("the console does not accept YAML tags: use 'skein stack deploy'")),
        };

        if anchor != 0 {
            self.count_copy(&node, depth)?;
            self.anchors.insert(anchor, node.clone());
        }

        Ok(node)
    }

    fn expand_alias(&mut self, anchor: usize, depth: usize) -> Result<Node, UploadError> {
        let Some(node) = self.anchors.get(&anchor).cloned() else {
            return Err(self.error("this alias refers to a value that contains it"));
        };

        self.count_copy(&node, depth)?;
        Ok(node)
    }

    fn count_copy(&mut self, node: &Node, depth: usize) -> Result<(), UploadError> {
        let bytes_left = node.bytes_at(depth).and_then(|bytes| self.bytes_left.checked_sub(bytes));
        self.bytes_left = bytes_left.ok_or(UploadError::ExcessiveExpansion)?;
        Ok(())
    }

    fn sequence(&mut self, depth: usize) -> Result<Node, UploadError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd { .. } => return Ok(Node::Sequence(items)),
                event => items.push(self.node(event, depth + 1)?),
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Node, UploadError> {
        let mut entries = BTreeMap::new();
        let mut merge_line = self.line;
        loop {
            let key = match self.next()? {
                Event::MappingEnd { .. } => return merge(entries, merge_line),
                event => self.node(event, depth + 1)?,
            };
            let (Node::Word(key) | Node::Text(key)) = key else {
                return Err(self.error("a key cannot be a list or a mapping"));
            };
            if entries.contains_key(&key) {
                return Err(self.error(&format!("duplicate key {key:?}")));
            }
            if key == MERGE_KEY {
                merge_line = self.line;
            }

            let event = self.next()?;
            entries.insert(key, self.node(event, depth + 1)?);
        }
    }
}

/// Resolves the merge key, which is on `line`. Explicit keys take precedence, and then those of earlier mappings.
fn merge(mut entries: BTreeMap<String, Node>, line: usize) -> Result<Node, UploadError> {
    let sources = match entries.remove(MERGE_KEY) {
        Some(Node::Sequence(sources)) => sources,
        source => Vec::from_iter(source),
    };

    for source in sources {
        let Node::Mapping(defaults) = source else {
            let message = "the merge key '<<' requires a mapping or a list of mappings".into();
            return Err(UploadError::Syntax { line, message });
        };
        for (key, value) in defaults {
            entries.entry(key).or_insert(value);
        }
    }

    Ok(Node::Mapping(entries))
}
