//! Regular expressions in the syntax of Go (RE2), translated to that of the `regex` crates.

use std::sync::Arc;

use regex_automata::meta::Regex;
use regex_syntax::hir::{Hir, HirKind};

use super::shared::{Lazy, Pool};

const MAX_SOURCE_BYTES: usize = 16 << 10;
const MAX_COMPILED_BYTES: usize = 16 << 20;
const MAX_REPEAT: u32 = 1000;

/// A pattern in a schema or a rule.
#[derive(Clone)]
pub struct Pattern(Arc<Lazy<Matcher>>);

impl Pattern {
    pub fn new(source: &str) -> Pattern {
        static POOL: Pool<Matcher> = Pool::new();
        Pattern(POOL.share(source))
    }

    pub fn source(&self) -> &Arc<str> {
        &self.0.source
    }

    pub fn matcher(&self) -> Result<&Matcher, &str> {
        self.0.get(Matcher::compile)
    }
}

pub struct Matcher {
    pub regex: Regex,
    /// The most steps that matching takes for each byte of text.
    pub steps_per_byte: u64,
}

impl Matcher {
    pub fn compile(source: &str) -> Result<Matcher, String> {
        if source.len() > MAX_SOURCE_BYTES {
            return Err(format!("it is longer than {MAX_SOURCE_BYTES} bytes; shorten it"));
        }

        let mut parser = regex_syntax::ParserBuilder::new().octal(true).nest_limit(100).build();
        let hir = parser.parse(&translate(source)?).map_err(|error| match error {
            regex_syntax::Error::Parse(error) => error.kind().to_string(),
            regex_syntax::Error::Translate(error) => error.kind().to_string(),
            _ => "invalid syntax".into(),
        })?;

        let config = Regex::config()
            .nfa_size_limit(Some(MAX_COMPILED_BYTES))
            .hybrid_cache_capacity(256 << 10)
            .which_captures(regex_automata::nfa::thompson::WhichCaptures::Implicit)
            .onepass(false)
            .backtrack(false);

        let regex = Regex::builder().configure(config).build_from_hir(&hir);
        let regex = regex.map_err(|_| "it is too large; use maxLength instead of counted repetitions")?;
        Ok(Matcher { regex, steps_per_byte: positions(&hir) })
    }

    pub fn steps(&self, text: &str) -> u64 {
        self.steps_per_byte.saturating_mul(text.len() as u64 + 1)
    }
}

/// The size of the expression with its repetitions written out.
fn positions(hir: &Hir) -> u64 {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => 1,
        HirKind::Literal(literal) => literal.0.len() as u64,
        HirKind::Capture(capture) => positions(&capture.sub),
        HirKind::Repetition(repeat) => {
            positions(&repeat.sub).saturating_mul(repeat.max.unwrap_or(repeat.min).max(1).into())
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => {
            parts.iter().map(positions).fold(0, u64::saturating_add)
        }
    }
}

/// In Go, Perl classes are ASCII, a brace that starts no repetition is literal, and classes do not nest.
fn translate(source: &str) -> Result<String, String> {
    let mut rest = source;
    let mut out = String::new();
    while let Some(next) = take_char(&mut rest) {
        match next {
            '\\' if rest.starts_with('Q') => {
                let (quoted, after) = rest[1..].split_once("\\E").unwrap_or((&rest[1..], ""));
                out.push_str(&regex_syntax::escape(quoted));
                rest = after;
            }
            '\\' => out.push_str(&escape(&mut rest)?.0),
            '[' => translate_class(&mut rest, &mut out)?,
            '{' => match repetition_length(rest)? {
                Some(length) => {
                    out.extend(["{", &rest[..length]]);
                    rest = &rest[length..];
                }
                None => out.push_str("\\{"),
            },
            // Names are dropped, because Go allows more of them.
            '(' if rest.starts_with("?P<")
                || (rest.starts_with("?<") && !rest[2..].starts_with(['=', '!'])) =>
            {
                rest = rest.split_once('>').ok_or("unclosed group name")?.1;
                out.push('(');
            }
            other => out.push(other),
        }
    }

    Ok(out)
}

fn take_char(rest: &mut &str) -> Option<char> {
    let next = rest.chars().next()?;
    *rest = &rest[next.len_utf8()..];
    Some(next)
}

/// The length of `N}`, `N,}` or `N,M}` at the start of `rest`.
fn repetition_length(rest: &str) -> Result<Option<usize>, String> {
    let length = rest.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b',').count();
    let (min, max) = rest[..length].split_once(',').unwrap_or((&rest[..length], ""));
    if min.is_empty() || max.contains(',') || !rest[length..].starts_with('}') {
        return Ok(None);
    }

    let is_allowed =
        |count: &str| count.is_empty() || count.parse().is_ok_and(|count: u32| count <= MAX_REPEAT);
    if is_allowed(min) && is_allowed(max) {
        return Ok(Some(length + 1));
    }

    Err(format!("a repetition count exceeds {MAX_REPEAT}"))
}

/// Translates what follows a backslash. The flag is set for a single character.
fn escape(rest: &mut &str) -> Result<(String, bool), String> {
    let letter = take_char(rest).ok_or("trailing backslash")?;
    let class = match letter {
        'd' => "[0-9]",
        'D' => "[^0-9]",
        'w' => "[0-9A-Za-z_]",
        'W' => "[^0-9A-Za-z_]",
        's' => "[\\t\\n\\f\\r ]",
        'S' => "[^\\t\\n\\f\\r ]",
        'b' => "(?-u:\\b)",
        'B' => "(?-u:\\B)",
        'A' => "\\A",
        'z' => "\\z",
        'p' | 'P' | 'x' => {
            let length = if rest.starts_with('{') {
                rest.find('}').map(|end| end + 1)
            } else {
                Some(if letter == 'x' { 2 } else { 1 })
            };

            let (name, after) = length.and_then(|at| rest.split_at_checked(at)).ok_or("incomplete escape")?;
            *rest = after;
            return Ok(match name.strip_prefix("{^") {
                Some(name) => (format!("[^\\{letter}{{{name}]"), false),
                None => (format!("\\{letter}{name}"), letter == 'x'),
            });
        }
        '0'..='7' if letter == '0' || rest.starts_with(|next: char| next.is_digit(8)) => {
            let length = rest.chars().take(2).take_while(|next| next.is_digit(8)).count();
            let digits;
            (digits, *rest) = rest.split_at(length);
            return Ok((format!("\\{letter}{digits}"), true));
        }
        'a' | 'f' | 'n' | 'r' | 't' | 'v' => return Ok((format!("\\{letter}"), true)),
        _ if letter.is_ascii() && !letter.is_ascii_alphanumeric() => {
            return Ok((escaped_literal(letter), true));
        }
        _ => return Err(format!("invalid escape \\{letter}")),
    };

    Ok((class.into(), false))
}

fn escaped_literal(letter: char) -> String {
    format!("\\x{{{:x}}}", u32::from(letter))
}

fn translate_class(rest: &mut &str, out: &mut String) -> Result<(), String> {
    let member = |rest: &mut &str| match take_char(rest) {
        None => Err("unclosed character class".to_string()),
        Some('\\') => escape(rest),
        Some(letter) => Ok((escaped_literal(letter), true)),
    };

    out.push('[');
    if let Some(after) = rest.strip_prefix('^') {
        *rest = after;
        out.push('^');
    }

    loop {
        let posix_class = rest.strip_prefix("[:").and_then(|after| after.split_once(":]"));
        // The longest name of a POSIX class is `^xdigit`.
        if let Some((name, after)) = posix_class.filter(|(name, _)| name.len() <= 7) {
            out.extend(["[:", name, ":]"]);
            *rest = after;
        } else {
            let (first, is_single) = member(rest)?;
            out.push_str(&first);

            if is_single && rest.starts_with('-') && !rest.starts_with("-]") {
                *rest = &rest[1..];
                out.extend(["-", &member(rest)?.0]);
            }
        }

        if let Some(after) = rest.strip_prefix(']') {
            *rest = after;
            out.push(']');
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, good, bad) in [
            (r"^\d+\w\s$", "12a ", "١٢a "),
            (r"^{.*}$", "{a}", "a"),
            (r"^a{,2}b{2}$", "a{,2}bb", "abb"),
            (r"^[\w-.]+$", "a-.", "a,"),
            (r"^[][a&&b~~]+$", "[]&~", "c"),
            (r"^[+--]$", ",", "."),
            (r"^\<\Qa.b\E\>\/$", "<a.b>/", "<axb>/"),
            (r"^[[:alpha:]\x30-\x{32}]\p{^L}\pN\101$", "1-2A", "3-2A"),
            (r"(?i)^(?P<a>x)(?P<a>y)\b", "XY", "XYZ"),
        ] {
            let matcher = Matcher::compile(pattern).unwrap();
            assert!(matcher.regex.is_match(good) && !matcher.regex.is_match(bad), "{pattern}");
        }

        for pattern in ["(?=a)", "(?<!a)b>", r"(a)\1", "a{1001}", "[a", "\\", r"\u0041", r"\xé", r"\p{", "("]
        {
            assert!(Matcher::compile(pattern).is_err(), "{pattern}");
        }
    }
}
