//! What a route can require of a request: its path, method, headers and query parameters.

use std::borrow::Cow;
use std::cmp::Reverse;

use hyper::Method;
use hyper::header::HeaderName;
use hyper::http::request::Parts;
use percent_encoding::percent_decode_str;
use regex::bytes::Regex as BytesRegex;
use regex::{Regex, RegexBuilder};

use crate::entrance::Entrance;

/// The memory limit of one compiled regular expression.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// What routing reads of a request.
pub struct RequestKey<'a> {
    pub entrance: &'a Entrance,
    pub host: &'a str,
    pub port: u16,
    /// Normalized.
    pub path: &'a str,
    pub head: &'a Parts,
}

#[derive(Clone, Copy, PartialEq)]
pub enum PathKind {
    Exact,
    /// Matches a prefix of whole path segments. The path has no trailing slash.
    Prefix,
    /// Matches a prefix of characters.
    StringPrefix,
    /// Matches only by [`PathMatch::pattern`].
    Pattern,
}

#[derive(Clone)]
pub struct PathMatch {
    pub kind: PathKind,
    /// Normalized, unless it is a pattern.
    pub path: String,
    /// The path as written.
    pub text: String,
    /// Whether `text` is a regular expression without operators, which matches as a case-insensitive prefix.
    pub is_plain_pattern: bool,
    pub pattern: Option<Regex>,
}

impl PathMatch {
    pub fn literal(kind: PathKind, path: &str) -> PathMatch {
        let path = if kind == PathKind::Prefix { path.trim_end_matches('/') } else { path };
        PathMatch { kind, path: path.into(), text: path.into(), is_plain_pattern: false, pattern: None }
    }

    /// The length of `text` decides the precedence.
    pub fn pattern(text: &str, pattern: Regex) -> PathMatch {
        PathMatch { pattern: Some(pattern), ..PathMatch::literal(PathKind::Pattern, text) }
    }

    /// The sort key: exact paths first, then longer paths.
    pub fn rank(&self) -> (bool, Reverse<usize>) {
        (self.kind != PathKind::Exact, Reverse(self.path.len()))
    }

    pub fn is_same(&self, other: &PathMatch) -> bool {
        self.rank() == other.rank() && self.path == other.path
    }

    pub fn matches(&self, path: &str) -> bool {
        let matches_literally = match self.kind {
            PathKind::Exact => path == self.path,
            PathKind::Prefix => {
                path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            PathKind::StringPrefix => path.starts_with(&self.path),
            PathKind::Pattern => false,
        };

        matches_literally
            || self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(path))
            || self.is_plain_pattern
                && path.get(..self.text.len()).is_some_and(|start| start.eq_ignore_ascii_case(&self.text))
    }
}

/// Compiles a regular expression. The error is one line.
pub fn compile(expression: &str) -> Result<Regex, String> {
    RegexBuilder::new(expression).size_limit(MAX_PATTERN_BYTES).build().map_err(describe)
}

fn describe(error: regex::Error) -> String {
    error.to_string().lines().last().unwrap_or("").replace("error: ", "")
}

/// Matches the value of a header or a query parameter.
#[derive(Clone)]
pub enum ValueMatch {
    Exact(String),
    Prefix(&'static str),
    Pattern(BytesRegex),
}

impl ValueMatch {
    pub fn pattern(expression: &str) -> Result<ValueMatch, String> {
        let pattern = regex::bytes::RegexBuilder::new(expression).size_limit(MAX_PATTERN_BYTES).build();
        pattern.map(ValueMatch::Pattern).map_err(describe)
    }

    pub fn matches(&self, value: &[u8]) -> bool {
        match self {
            ValueMatch::Exact(expected) => value == expected.as_bytes(),
            ValueMatch::Prefix(prefix) => value.starts_with(prefix.as_bytes()),
            ValueMatch::Pattern(pattern) => pattern.is_match(value),
        }
    }
}

/// A request must meet all of them.
#[derive(Clone, Default)]
pub struct Conditions {
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, ValueMatch)>,
    pub query: Vec<(String, ValueMatch)>,
}

impl Conditions {
    pub fn is_empty(&self) -> bool {
        self.method.is_none() && self.headers.is_empty() && self.query.is_empty()
    }

    /// Among routes with equally long paths, the greater value takes precedence.
    pub fn specificity(&self) -> (bool, usize, usize) {
        (self.method.is_some(), self.headers.len(), self.query.len())
    }

    pub fn matches(&self, head: &Parts) -> bool {
        let has_header = |(name, expected): &(HeaderName, ValueMatch)| {
            head.headers.get_all(name).iter().any(|value| expected.matches(value.as_bytes()))
        };
        let has_parameter = |(name, expected): &(String, ValueMatch)| {
            first_parameter(head, name).is_some_and(|value| expected.matches(&value))
        };

        self.method.as_ref().is_none_or(|method| *method == head.method)
            && self.headers.iter().all(has_header)
            && self.query.iter().all(has_parameter)
    }
}

/// The decoded value of a query parameter.
fn first_parameter(head: &Parts, name: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| Cow::from(percent_decode_str(&text.replace('+', " "))).into_owned();

    let mut pairs = head.uri.query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let (_, value) = pairs.find(|(key, _)| decode(key) == name.as_bytes())?;

    Some(decode(value))
}
