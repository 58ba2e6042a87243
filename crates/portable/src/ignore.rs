//! `.dockerignore` and path patterns. The last line that matches a path or one of its parent directories
//! wins.

use std::path::{Component, Path, PathBuf};

use glob::{MatchOptions, Pattern};

const MATCH_OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

#[derive(Default)]
pub struct Ignore(Vec<Rule>);

struct Rule {
    pattern: Pattern,
    /// Whether the line starts with `!`, and so includes files again.
    is_exception: bool,
}

impl Ignore {
    pub fn parse(text: &str) -> Result<Ignore, String> {
        let mut rules = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }

            let line = line.trim();
            let path = normalize_path(Path::new(line.strip_prefix('!').unwrap_or(line).trim()));
            rules.push(Rule {
                pattern: parse_pattern(&path.to_string_lossy())?,
                is_exception: line.starts_with('!'),
            });
        }

        Ok(Ignore(rules))
    }

    pub fn excludes(&self, path: &Path) -> bool {
        let ancestors = || path.ancestors().filter(|path| !path.as_os_str().is_empty());
        let matches = |pattern: &Pattern| {
            ancestors().any(|path| pattern.matches_with(&path.to_string_lossy(), MATCH_OPTIONS))
        };
        self.0.iter().rfind(|rule| matches(&rule.pattern)).is_some_and(|rule| !rule.is_exception)
    }

    /// Whether a `!` pattern could re-include something in an excluded directory.
    pub fn may_include_below(&self, directory: &Path) -> bool {
        let may_match =
            |(part, name): (&str, &std::ffi::OsStr)| part.contains(['*', '?', '[']) || name == part;
        self.0.iter().filter(|rule| rule.is_exception).map(|rule| rule.pattern.as_str()).any(|pattern| {
            let is_deeper = pattern.split('/').count() > directory.iter().count();
            pattern.contains("**") || is_deeper && pattern.split('/').zip(directory).all(may_match)
        })
    }
}

/// Parses a pattern in Docker's syntax, including `\` escapes, `[^…]`, and `**` within a name.
pub fn parse_pattern(text: &str) -> Result<Pattern, String> {
    let mut out = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' => out += &Pattern::escape(&chars.next().unwrap_or(c).to_string()),
            '^' if out.ends_with('[') => out.push('!'),
            '*' if chars.next_if_eq(&'*').is_some() => {
                let starts_name = out.is_empty() || out.ends_with('/');
                let ends_name = chars.peek().is_none_or(|c| *c == '/');
                out += if starts_name && ends_name {
                    "**"
                } else if starts_name {
                    "**/*"
                } else {
                    "*"
                };
            }
            _ => out.push(c),
        }
    }

    Pattern::new(&out).map_err(|error| format!("invalid pattern {text}: {}", error.msg))
}

/// Normalizes a path to be relative to the root, without `.` and `..`. A `..` at the root is dropped.
pub fn normalize_path(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir => {
                normalized.pop();
            }
            _ => {}
        }
    }

    normalized
}
