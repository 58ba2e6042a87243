//! The patterns of `${A#…}`, `${A%…}` and `${A/…/…}`. They become regular expressions, which take linear time.

use regex::Regex;

use super::{MAX_EXPANDED_BYTES, TOO_LONG};

/// The limit on the value's length times the pattern's, which bounds the time of a search.
const MAX_STEPS: usize = 1 << 28;
const TOO_COSTLY: &str = "the pattern is too long for this value: shorten it, or use a RUN instruction";

const LONGEST_TEXT: &str = ".*";
const SHORTEST_TEXT: &str = ".*?";

pub fn trim_prefix<'a>(value: &'a str, pattern: &str, is_longest: bool) -> Result<&'a str, String> {
    let star = if is_longest { LONGEST_TEXT } else { SHORTEST_TEXT };
    let regex = compile(value, pattern, star, |pattern| format!("^{pattern}"))?;
    let prefix = regex.and_then(|regex| regex.find(value));

    Ok(prefix.map_or(value, |prefix| &value[prefix.end()..]))
}

pub fn trim_suffix<'a>(value: &'a str, pattern: &str, is_longest: bool) -> Result<&'a str, String> {
    let rest = if is_longest { SHORTEST_TEXT } else { LONGEST_TEXT };
    let regex = compile(value, pattern, LONGEST_TEXT, |pattern| format!("^({rest}){pattern}$"))?;
    let rest = regex.and_then(|regex| regex.captures(value)?.get(1));

    Ok(rest.map_or(value, |rest| rest.as_str()))
}

pub fn replace(value: &str, pattern: &str, new: &str, replaces_all: bool) -> Result<String, String> {
    let Some(regex) = compile(value, pattern, LONGEST_TEXT, str::to_owned)? else { return Ok(value.into()) };
    let limit = if replaces_all { usize::MAX } else { 1 };

    let mut out = String::new();
    let mut end = 0;
    for found in regex.find_iter(value).filter(|found| !found.is_empty()).take(limit) {
        if out.len() > MAX_EXPANDED_BYTES {
            return Err(TOO_LONG.into());
        }

        out += &value[end..found.start()];
        out += new;
        end = found.end();
    }

    Ok(out + &value[end..])
}

/// `None` if the pattern is invalid. It then matches nothing.
fn compile(
    value: &str,
    pattern: &str,
    star: &str,
    surround: impl Fn(&str) -> String,
) -> Result<Option<Regex>, String> {
    if value.len().saturating_mul(pattern.len()) > MAX_STEPS {
        return Err(TOO_COSTLY.into());
    }

    let Some(translated) = translate(pattern, star) else { return Ok(None) };
    match Regex::new(&format!("(?s){}", surround(&translated))) {
        Ok(regex) => Ok(Some(regex)),
        Err(regex::Error::CompiledTooBig(_)) => Err(TOO_COSTLY.into()),
        Err(_) => Ok(None),
    }
}

fn translate(pattern: &str, star: &str) -> Option<String> {
    let mut out = String::new();
    let mut rest = pattern.chars();

    while let Some(c) = rest.next() {
        match c {
            '*' => out += star,
            '?' => out.push('.'),
            '[' => {
                let (class, after) = translate_class(rest.as_str())?;
                out += &class;
                rest = after.chars();
            }
            _ => out += &literal(c),
        }
    }

    Some(out)
}

/// Translates what follows a `[`, and returns the text after the `]`. A `]` in the first place is a member.
fn translate_class(text: &str) -> Option<(String, &str)> {
    let (opening, text) = text.strip_prefix('!').map_or(("[", text), |text| ("[^", text));
    let (end, _) = text.char_indices().skip(1).find(|(_, c)| *c == ']')?;

    let members: Vec<char> = text[..end].chars().collect();
    let mut rest = members.as_slice();
    let mut class = String::from(opening);
    loop {
        rest = match rest {
            [first, '-', last, rest @ ..] => {
                class += &format!("{}-{}", literal(*first), literal(*last));
                rest
            }
            [member, rest @ ..] => {
                class += &literal(*member);
                rest
            }
            [] => return Some((class + "]", &text[end + 1..])),
        };
    }
}

fn literal(c: char) -> String {
    regex::escape(c.encode_utf8(&mut [0; 4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trimming_agrees_with_a_search_over_all_splits() {
        let values = ["", "a", "ab.ab.c", "é.a-b]", "a\nb.a", "b/a/b"];
        let parts = ["", "*", "?", "a", ".", "b", "[a-b]", "[!a]", "[]-]", "é", "["];
        let patterns = parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}")));

        for pattern in patterns.flat_map(|start| ["", "*b"].map(|end| format!("{start}{end}"))) {
            // That crate reads two stars as a path.
            if pattern.contains("**") {
                continue;
            }
            let matches = |text: &str| glob::Pattern::new(&pattern).is_ok_and(|glob| glob.matches(text));

            for value in values {
                let splits = Vec::from_iter((0..=value.len()).filter_map(|at| value.split_at_checked(at)));
                let backs =
                    Vec::from_iter(splits.iter().filter(|split| matches(split.0)).map(|split| split.1));
                let fronts =
                    Vec::from_iter(splits.iter().filter(|split| matches(split.1)).map(|split| split.0));
                let expected = [backs.first(), backs.last(), fronts.last(), fronts.first()];

                let trimmed = [
                    trim_prefix(value, &pattern, false),
                    trim_prefix(value, &pattern, true),
                    trim_suffix(value, &pattern, false),
                    trim_suffix(value, &pattern, true),
                ];
                assert_eq!(trimmed, expected.map(|rest| Ok(*rest.unwrap_or(&value))), "{pattern} in {value}");
            }
        }
    }

    #[test]
    fn long_value_is_searched_and_long_pattern_is_refused() {
        let value = "a".repeat(MAX_EXPANDED_BYTES);

        assert_eq!(replace(&value, "*a*a*b", "c", true).unwrap(), value);
        assert_eq!(trim_prefix(&value, &"?".repeat(300), true), Err(TOO_COSTLY.into()));
    }
}
