//! Splits an instruction into words, handling quotes, escapes and variables as in Docker's reference. A
//! variable's value is not expanded again.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

mod patterns;

/// The nesting limit for expansions such as `${A:-${B:-…}}`.
const MAX_DEPTH: usize = 32;
/// The limit on expanded text, which stops variables from growing exponentially.
const MAX_EXPANDED_BYTES: usize = 1 << 20;
const TOO_LONG: &str = "the text is too long after variable expansion";

pub type Variables = BTreeMap<String, String>;

/// Splits off the first word, unexpanded, from the rest. Whitespace within quotes does not end a word.
pub fn split_first(text: &str, escape: char) -> (&str, &str) {
    let mut quote = None;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            // An escaped character has no special meaning.
            _ if std::mem::take(&mut is_escaped) => {}
            _ if c == escape && quote != Some('\'') => is_escaped = true,
            _ if quote == Some(c) => quote = None,
            _ if quote.is_some() => {}
            '"' | '\'' => quote = Some(c),
            _ if c.is_whitespace() => return (&text[..at], text[at..].trim_start()),
            _ => {}
        }
    }

    (text, "")
}

pub fn split(text: &str, escape: char) -> Vec<&str> {
    let splits =
        std::iter::successors(Some(split_first(text, escape)), |(_, rest)| Some(split_first(rest, escape)));
    splits.map(|(word, _)| word).take_while(|word| !word.is_empty()).collect()
}

/// The form `["a", "b"]`.
pub fn parse_json_list(text: &str) -> Option<Vec<String>> {
    serde_json::from_str(text).ok()
}

pub struct Scope {
    pub variables: Variables,
    pub escape: char,
}

/// The quoting context of the text being read.
#[derive(Clone, Copy, PartialEq)]
enum Quoting {
    Word,
    Quotes,
    Braces,
    Heredoc,
}

type Text<'a> = Peekable<Chars<'a>>;

impl Scope {
    pub fn expand_word(&self, text: &str) -> Result<String, String> {
        self.expand(&mut text.chars().peekable(), Quoting::Word, 0)
    }

    /// Expands variables in a heredoc body, where quotes are literal.
    pub fn expand_heredoc(&self, text: &str) -> Result<String, String> {
        self.expand(&mut text.chars().peekable(), Quoting::Heredoc, 0)
    }

    /// Expands whitespace-separated words or a JSON list.
    pub fn expand_list(&self, text: &str) -> Result<Vec<String>, String> {
        match parse_json_list(text) {
            Some(words) => words.iter().map(|word| self.expand_heredoc(word)).collect(),
            None => split(text, self.escape).into_iter().map(|word| self.expand_word(word)).collect(),
        }
    }

    /// `A=1 B=2`, or the older `A all the rest`.
    pub fn expand_pairs(&self, text: &str) -> Result<Vec<(String, String)>, String> {
        let (name, value) = split_first(text, self.escape);
        if !name.contains('=') && !value.is_empty() {
            return Ok(vec![(self.expand_word(name)?, self.expand_word(value)?)]);
        }

        let pairs = split(text, self.escape).into_iter().map(|word| match word.split_once('=') {
            Some((name, value)) if !name.is_empty() => {
                Ok((self.expand_word(name)?, self.expand_word(value)?))
            }
            _ => Err(format!("{word} is not NAME=VALUE: quote values that contain spaces")),
        });

        pairs.collect()
    }

    fn expand(&self, text: &mut Text<'_>, quoting: Quoting, depth: usize) -> Result<String, String> {
        let mut out = String::new();
        let is_bare = matches!(quoting, Quoting::Word | Quoting::Braces);
        while let Some(c) = text.next() {
            match (c, quoting) {
                _ if depth > MAX_DEPTH || out.len() > MAX_EXPANDED_BYTES => {
                    return Err(TOO_LONG.into());
                }
                ('"', Quoting::Quotes) | ('}', Quoting::Braces) => return Ok(out),
                ('$', _) => out += &self.expand_variable(text, depth + 1)?,
                ('"', _) if is_bare => out += &self.expand(text, Quoting::Quotes, depth + 1)?,
                ('\'', _) if is_bare && !text.clone().any(|c| c == '\'') => {
                    return Err("unterminated single quote".into());
                }
                ('\'', _) if is_bare => out.extend(text.by_ref().take_while(|c| *c != '\'')),
                _ if c == self.escape => {
                    let is_special = |next: &char| {
                        is_bare || [c, '$'].contains(next) || (*next, quoting) == ('"', Quoting::Quotes)
                    };
                    out.push(text.next_if(is_special).unwrap_or(c));
                }
                _ => out.push(c),
            }
        }

        match quoting {
            Quoting::Quotes => Err("unterminated double quote".into()),
            Quoting::Braces => Err("unterminated ${".into()),
            Quoting::Word | Quoting::Heredoc => Ok(out),
        }
    }

    /// Expands the variable reference that follows a `$`.
    fn expand_variable(&self, text: &mut Text<'_>, depth: usize) -> Result<String, String> {
        let has_braces = text.next_if_eq(&'{').is_some();
        let name: String =
            std::iter::from_fn(|| text.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
        let definition = self.variables.get(&name);
        let value = definition.cloned().unwrap_or_default();

        if !has_braces || text.next_if_eq(&'}').is_some() {
            return Ok(if name.is_empty() { "$".into() } else { value });
        }

        // With a colon, as in `${A:-b}`, an empty variable counts as unset.
        let is_set = if text.next_if_eq(&':').is_some() { !value.is_empty() } else { definition.is_some() };
        let operator = text.next().unwrap_or('}');
        let is_double = "#%/".contains(operator) && text.next_if_eq(&operator).is_some();
        let word = self.expand(text, Quoting::Braces, depth)?;
        Ok(match (operator, is_set) {
            ('-' | '?', true) => value,
            ('-', false) | ('+', true) => word,
            ('+', false) => String::new(),
            ('?', false) => return Err(format!("{name} is not set: {word}")),
            ('#', _) => patterns::trim_prefix(&value, &word, is_double)?.into(),
            ('%', _) => patterns::trim_suffix(&value, &word, is_double)?.into(),
            ('/', _) => {
                let (old, new) = word.split_once('/').unwrap_or((&word, ""));
                patterns::replace(&value, old, new, is_double)?
            }
            _ => return Err(format!("unsupported modifier in ${{{name}…}}: use :- :+ :? # % or /")),
        })
    }
}
