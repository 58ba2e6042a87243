//! Parses the part of Go's template language that `--format` and the files of stacks use.
//!
//! It checks only the syntax. Each user has its own fields and functions.

use std::iter::Peekable;

use serde_json::Value;

/// How deeply blocks may be nested.
const MAX_DEPTH: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Text(String),
    Output(Term),
    /// The first branch whose term is true applies. All but the first follow an `else`.
    Block {
        branches: Vec<Branch>,
        otherwise: Vec<Part>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Branch {
    pub keyword: Keyword,
    /// The variables that it sets.
    pub names: Vec<String>,
    pub term: Term,
    pub body: Vec<Part>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keyword {
    If,
    Range,
    With,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Term {
    Literal(Value),
    /// `$name`, `$`, or the empty name for the dot.
    Variable(String),
    /// The path has at least one name.
    Field(Box<Term>, Vec<String>),
    Call(String, Vec<Term>),
}

/// What follows the parts of a branch.
enum Ending {
    Text,
    End,
    Else,
    /// As in `else if`. Its body is still to be read.
    NextBranch(Branch),
}

struct Parser<'a> {
    rest: &'a str,
    max_words: usize,
}

type Words<'a> = Peekable<std::vec::IntoIter<&'a str>>;

/// `max_words` limits each action, and with it the depth of its term. An error is a message for the user.
pub fn parse(text: &str, max_words: usize) -> Result<Vec<Part>, String> {
    let mut parser = Parser { rest: text, max_words };

    match parser.parts(MAX_DEPTH)? {
        (parts, Ending::Text) => Ok(parts),
        (_, Ending::End) => Err("{{end}} without a matching 'if' or 'range'".into()),
        (_, Ending::Else | Ending::NextBranch(_)) => {
            Err("{{else}} without a matching 'if' or 'range'".into())
        }
    }
}

impl<'a> Parser<'a> {
    /// Reads up to the next `end` or `else`.
    fn parts(&mut self, depth: usize) -> Result<(Vec<Part>, Ending), String> {
        let depth = depth.checked_sub(1).ok_or("blocks are nested too deeply")?;
        let mut parts = Vec::new();

        while let Some((text, action)) = self.next_action()? {
            parts.push(Part::Text(text.into()));

            let (word, head) = split_word(action);
            if let Some(branch) = self.branch(action)? {
                parts.push(self.block(word, branch, depth)?);
            } else if action == "end" {
                return Ok((parts, Ending::End));
            } else if action == "else" {
                return Ok((parts, Ending::Else));
            } else if word == "else" {
                let branch = self.branch(head)?.ok_or_else(|| syntax_error(action))?;
                return Ok((parts, Ending::NextBranch(branch)));
            } else if !action.starts_with("/*") {
                parts.push(Part::Output(self.term(action)?));
            }
        }

        parts.push(Part::Text(self.rest.into()));
        Ok((parts, Ending::Text))
    }

    /// Returns the text before the next action, and the action without its braces.
    fn next_action(&mut self) -> Result<Option<(&'a str, &'a str)>, String> {
        let Some((mut before, inside)) = self.rest.split_once("{{") else { return Ok(None) };
        let length = action_length(inside).ok_or("unclosed '{{'")?;
        let mut action = &inside[..length];
        self.rest = &inside[length + "}}".len()..];

        if let Some(trimmed) = action.strip_prefix("- ") {
            action = trimmed;
            before = before.trim_end();
        }
        if let Some(trimmed) = action.strip_suffix(" -") {
            action = trimmed;
            self.rest = self.rest.trim_start();
        }

        Ok(Some((before, action.trim())))
    }

    /// The branch that an action begins, without its body.
    fn branch(&self, action: &str) -> Result<Option<Branch>, String> {
        let (word, mut head) = split_word(action);
        let keyword = match word {
            "if" => Keyword::If,
            "range" => Keyword::Range,
            "with" => Keyword::With,
            _ => return Ok(None),
        };

        let mut names = Vec::new();
        if let Some((declaration, value)) = head.split_once(":=")
            && !declaration.contains(['"', '`'])
        {
            names = declaration.split_terminator(',').map(|name| name.trim().into()).collect();
            head = value;
        }

        Ok(Some(Branch { keyword, names, term: self.term(head)?, body: Vec::new() }))
    }

    /// Reads from the body of the first branch to the block's `end`.
    fn block(&mut self, word: &str, mut branch: Branch, depth: usize) -> Result<Part, String> {
        let mut branches = Vec::new();

        loop {
            let (body, ending) = self.parts(depth)?;
            branches.push(Branch { body, ..branch });

            let (otherwise, ending) = match ending {
                Ending::NextBranch(next) => {
                    branch = next;
                    continue;
                }
                Ending::Else => self.parts(depth)?,
                ending => (Vec::new(), ending),
            };

            return match ending {
                Ending::End => Ok(Part::Block { branches, otherwise }),
                _ => Err(format!("'{word}' without a matching {{{{end}}}}")),
            };
        }
    }

    fn term(&self, text: &str) -> Result<Term, String> {
        let words = split_words(text).ok_or_else(|| syntax_error(text))?;
        if words.len() > self.max_words {
            return Err(format!("an action has more than {} words", self.max_words));
        }

        let mut words = words.into_iter().peekable();
        match pipeline(&mut words) {
            Some(term) if words.peek().is_none() => Ok(term),
            _ => Err(syntax_error(text)),
        }
    }
}

fn syntax_error(action: &str) -> String {
    let beginning: String = action.chars().take(100).collect();
    format!(
        "cannot parse {beginning:?}: write a field as .Name, put text in quotes, and close each parenthesis"
    )
}

/// The position of the first `}}` outside strings and comments.
fn action_length(text: &str) -> Option<usize> {
    let mut rest = text;
    while !rest.starts_with("}}") {
        let length = match rest.chars().next()? {
            '"' | '`' => string_length(rest)?,
            '/' if rest.starts_with("/*") => rest.find("*/")? + "*/".len(),
            other => other.len_utf8(),
        };
        rest = &rest[length..];
    }

    Some(text.len() - rest.len())
}

/// The length of the quoted string with which a text begins.
fn string_length(text: &str) -> Option<usize> {
    let mut characters = text.char_indices();
    let (_, quote) = characters.next()?;

    loop {
        match characters.next()? {
            (index, character) if character == quote => return Some(index + 1),
            (_, '\\') if quote == '"' => _ = characters.next(),
            _ => {}
        }
    }
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || "()|".contains(character)
}

fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_at(text.find(is_separator).unwrap_or(text.len()));
    (word, rest.trim_start())
}

/// A closing parenthesis and the fields after it form one word.
fn split_words(text: &str) -> Option<Vec<&str>> {
    let mut words = Vec::new();
    let mut rest = text.trim_start();

    while let Some(first) = rest.chars().next() {
        let length = match first {
            ')' if rest.starts_with(").") => 1 + split_word(&rest[1..]).0.len(),
            '(' | ')' | '|' => 1,
            '"' | '`' => string_length(rest)?,
            _ => split_word(rest).0.len(),
        };

        words.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }

    Some(words)
}

fn pipeline(words: &mut Words<'_>) -> Option<Term> {
    let mut piped = None;
    loop {
        let function = words.next_if(|word| word.starts_with(char::is_alphabetic));
        let mut terms = Vec::new();
        while words.peek().is_some_and(|word| !word.starts_with(['|', ')'])) {
            terms.push(operand(words)?);
        }
        terms.extend(piped);

        piped = match function {
            Some(name) => Some(Term::Call(name.into(), terms)),
            None if terms.len() == 1 => terms.pop(),
            None => return None,
        };
        if words.next_if_eq(&"|").is_none() {
            return piped;
        }
    }
}

fn operand(words: &mut Words<'_>) -> Option<Term> {
    let (base, path) = match words.next()? {
        "(" => (pipeline(words)?, words.next()?.strip_prefix(')')?),
        word if word.starts_with(['.', '$']) => {
            let (name, path) = word.split_once('.').unwrap_or((word, ""));
            (Term::Variable(name.into()), path)
        }
        word => return literal(word).map(Term::Literal),
    };

    let names: Vec<String> = path.split('.').filter(|name| !name.is_empty()).map(String::from).collect();
    Some(if names.is_empty() { base } else { Term::Field(Box::new(base), names) })
}

fn literal(word: &str) -> Option<Value> {
    if let Some(raw) = word.strip_prefix('`') {
        return raw.strip_suffix('`').map(Value::from);
    }

    // JSON has Go's usual escapes, but allows no literal tab or line break.
    let escaped = word.replace('\t', "\\t").replace('\n', "\\n").replace('\r', "\\r");
    serde_json::from_str(&escaped).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_chains_are_flat_and_deep_nesting_is_an_error() {
        let chain = format!("{{{{if .a}}}}{}{{{{end}}}}", "{{else if .b}}".repeat(10_000));
        let path = format!("{{{{{}}}}}", ".a".repeat(100_000));
        assert!(parse(&chain, 64).is_ok() && parse(&path, 64).is_ok());

        let blocks = "{{if .a}}".repeat(10_000);
        let pipes = format!("{{{{.a{}}}}}", " | not".repeat(10_000));
        assert_eq!(parse(&blocks, 64).unwrap_err(), "blocks are nested too deeply");
        assert_eq!(parse(&pipes, 64).unwrap_err(), "an action has more than 64 words");
    }

    #[test]
    fn strings_hide_the_syntax_inside_them() {
        for (quoted, value) in [(r#""a:=}}\"""#, "a:=}}\""), (r"`|)\`", r"|)\"), ("\"\t\\u00e9\"", "\té")] {
            let parts = parse(&format!("{{{{if({quoted})}}}}{{{{end}}}}"), 64).unwrap();
            let Part::Block { branches, .. } = &parts[1] else { panic!("{parts:?}") };

            assert_eq!(branches[0].term, Term::Literal(value.into()));
        }
    }
}
