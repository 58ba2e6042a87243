//! Parses Go templates. It checks only the syntax; functions are evaluated in the parent module.

use std::iter::Peekable;

use serde_json::Value;

/// The maximum nesting depth of blocks and parentheses.
const MAX_DEPTH: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Text(String),
    Output(Term),
    /// `range`, `if` or `with`, the variables that it sets, and the parts before and after its `else`.
    Block {
        word: String,
        names: Vec<String>,
        term: Term,
        body: Vec<Part>,
        other: Vec<Part>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Term {
    Literal(Value),
    /// `$name`, `$`, or the empty name for the dot.
    Variable(String),
    Field(Box<Term>, String),
    Call(String, Vec<Term>),
}

type Tokens<'a> = Peekable<std::vec::IntoIter<&'a str>>;

pub fn parse(mut text: &str) -> Result<Vec<Part>, String> {
    match parse_parts(&mut text, MAX_DEPTH)? {
        (parts, None) => Ok(parts),
        (_, Some(word)) => Err(format!("'{word}' without a matching 'range' or 'if'")),
    }
}

/// Parses up to the next `end` or `else`, which is returned with the parts.
fn parse_parts<'a>(rest: &mut &'a str, depth: usize) -> Result<(Vec<Part>, Option<&'a str>), String> {
    let depth = depth.checked_sub(1).ok_or("blocks are nested too deeply")?;
    let plain = |text: &str| Part::Text(text.replace("\\t", "\t").replace("\\n", "\n"));

    let mut parts = Vec::new();
    while let Some((before, from)) = rest.split_once("{{") {
        let (before, from) = from.strip_prefix("- ").map_or((before, from), |from| (before.trim_end(), from));
        let (action, after) = from.split_once("}}").ok_or("unclosed '{{'")?;
        let (action, after) =
            action.strip_suffix(" -").map_or((action, after), |action| (action, after.trim_start()));
        *rest = after;
        parts.push(plain(before));

        match action.trim().split_once(' ').unwrap_or((action.trim(), "")) {
            (word @ ("end" | "else"), "") => return Ok((parts, Some(word))),
            (word @ ("range" | "if" | "with"), head) => {
                let (names, head) = head.split_once(":=").unwrap_or(("", head));
                let names = names.split_terminator(',').map(|name| name.trim().into()).collect();
                let (body, terminator) = parse_parts(rest, depth)?;

                let (other, terminator) = if terminator == Some("else") {
                    parse_parts(rest, depth)?
                } else {
                    (Vec::new(), terminator)
                };
                if terminator != Some("end") {
                    return Err(format!("'{word}' without a matching {{{{end}}}}"));
                }

                parts.push(Part::Block { word: word.into(), names, term: term(head)?, body, other });
            }
            _ => parts.push(Part::Output(term(action)?)),
        }
    }

    parts.push(plain(rest));
    Ok((parts, None))
}

fn term(text: &str) -> Result<Term, String> {
    let mut words = tokenize(text).into_iter().peekable();
    let term = pipeline(&mut words, MAX_DEPTH).filter(|_| words.next().is_none());
    term.ok_or_else(|| {
        format!("cannot parse {text:?}: use {{{{.Field}}}}, {{{{json .Field}}}} or {{{{index .Field 0}}}}")
    })
}

/// Splits text into tokens. A closing parenthesis and the field accesses after it form one token.
fn tokenize(text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let mut later_chars = rest.char_indices().skip(1);
        let mut is_escaped = false;
        let mut is_closing_quote = |c: char| {
            let was_escaped = is_escaped;
            is_escaped = c == '\\' && !was_escaped;
            c == '"' && !was_escaped
        };

        let end = match first {
            '(' | '|' => Some(1),
            '"' => later_chars.find(|(_, c)| is_closing_quote(*c)).map(|(at, _)| at + 1),
            _ => later_chars.find(|(_, c)| c.is_whitespace() || "()|".contains(*c)).map(|(at, _)| at),
        };

        let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
        tokens.push(word);
        rest = after.trim_start();
    }

    tokens
}

fn pipeline(words: &mut Tokens<'_>, depth: usize) -> Option<Term> {
    let mut piped_term = None;
    loop {
        let function = words.next_if(|word| word.starts_with(char::is_alphabetic));
        let mut terms = Vec::new();
        while words.peek().is_some_and(|word| !word.starts_with(['|', ')'])) {
            terms.push(operand(words, depth.checked_sub(1)?)?);
        }

        terms.extend(piped_term);
        piped_term = Some(match function {
            Some(name) => Term::Call(name.into(), terms),
            None => terms.pop().filter(|_| terms.is_empty())?,
        });

        if words.next_if_eq(&"|").is_none() {
            return piped_term;
        }
    }
}

fn operand(words: &mut Tokens<'_>, depth: usize) -> Option<Term> {
    let (base, path) = match words.next()? {
        "(" => (pipeline(words, depth)?, words.next()?.strip_prefix(')')?),
        word if word.starts_with(['.', '$']) => {
            let (name, path) = word.split_once('.').unwrap_or((word, ""));
            (Term::Variable(name.into()), path)
        }
        word => return serde_json::from_str(word).ok().map(Term::Literal),
    };

    let names = path.split('.').filter(|name| !name.is_empty());
    Some(names.fold(base, |parent, name| Term::Field(Box::new(parent), name.into())))
}
