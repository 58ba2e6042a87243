//! Writes YAML, quoting strings where needed so that YAML 1.1 and 1.2 parsers read the same value.

use serde_json::Value;

use super::scalar;

/// In bytes. Parsers look for a key's colon only within 1024 characters.
const MAX_KEY_BYTES: usize = 1000;

/// Serializes a document as YAML. Keys stay in order, and lists have the same indentation as their key.
pub fn to_string(value: &Value) -> String {
    let mut out = String::new();
    match value {
        Value::Object(map) if !map.is_empty() => write_collection(&mut out, value, 0),
        Value::Array(items) if !items.is_empty() => write_collection(&mut out, value, 0),
        _ => {
            write_scalar(&mut out, value, 0);
            out.push('\n');
        }
    }

    out
}

/// Writes a non-empty map or list. The caller has already indented the first line.
fn write_collection(out: &mut String, value: &Value, indent: usize) {
    let write_margin = |out: &mut String, is_first: bool| {
        if !is_first {
            out.extend(std::iter::repeat_n(' ', indent));
        }
    };

    match value {
        Value::Object(map) => {
            for (index, (key, value)) in map.iter().enumerate() {
                write_margin(out, index == 0);
                let key = single_line(key);
                // A longer key needs the explicit form: `? KEY`, with the colon on the next line.
                if key.len() > MAX_KEY_BYTES {
                    out.push_str("? ");
                }

                out.push_str(&key);
                if key.len() > MAX_KEY_BYTES {
                    out.push('\n');
                    write_margin(out, false);
                }

                out.push(':');

                match value {
                    Value::Object(map) if !map.is_empty() => write_nested(out, value, indent + 2),
                    Value::Array(items) if !items.is_empty() => write_nested(out, value, indent),
                    _ => {
                        out.push(' ');
                        write_scalar(out, value, indent + 2);
                        out.push('\n');
                    }
                }
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                write_margin(out, index == 0);
                out.push_str("- ");

                match item {
                    Value::Object(map) if !map.is_empty() => write_collection(out, item, indent + 2),
                    Value::Array(items) if !items.is_empty() => write_collection(out, item, indent + 2),
                    _ => {
                        write_scalar(out, item, indent + 2);
                        out.push('\n');
                    }
                }
            }
        }
        _ => {}
    }
}

fn write_nested(out: &mut String, value: &Value, indent: usize) {
    out.push('\n');
    out.extend(std::iter::repeat_n(' ', indent));
    write_collection(out, value, indent);
}

/// Writes a scalar or an empty collection.
fn write_scalar(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::String(text) => match literal_block(text, indent) {
            Some(block) => out.push_str(&block),
            None => out.push_str(&single_line(text)),
        },
        Value::Object(_) => out.push_str("{}"),
        Value::Array(_) => out.push_str("[]"),
        other => out.push_str(&other.to_string()),
    }
}

/// Whether a character needs no escaping. The others are invalid, or line breaks to some parsers.
fn is_printable(c: char) -> bool {
    !c.is_control() && !matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Formats a multi-line string as a literal block, without the final newline. `None` if that would be lossy.
fn literal_block(text: &str, indent: usize) -> Option<String> {
    let is_lossless = text.contains('\n') && text.chars().all(|c| is_printable(c) || c == '\n' || c == '\t');
    let is_lossless = is_lossless && text.split('\n').all(|line| line.is_empty() || !line.trim().is_empty());
    if !is_lossless || text.starts_with(['\n', ' ', '\t']) {
        return None;
    }

    let (header, body) = match text.strip_suffix('\n') {
        None => ("|-", text),
        Some(body) if body.ends_with('\n') => ("|+", body),
        Some(body) => ("|", body),
    };

    let margin = " ".repeat(indent);
    let lines = body
        .split('\n')
        .map(|line| if line.is_empty() { String::new() } else { format!("\n{margin}{line}") });

    Some(
        header.to_string()
            + &lines.map(|line| if line.is_empty() { "\n".into() } else { line }).collect::<String>(),
    )
}

/// Formats a string on one line, quoted if necessary.
fn single_line(text: &str) -> String {
    if !text.chars().all(is_printable) {
        return escaped(text);
    }

    let mut characters = text.chars();
    let has_plain_start = match characters.next() {
        None => false,
        Some('-' | '?' | ':') => characters.next().is_some_and(|c| c.is_alphanumeric() || c == '/'),
        Some(first) => !" ,[]{}#&*!|>'\"%@`".contains(first),
    };

    let has_plain_start = has_plain_start
        || (text.starts_with("--") && !text.starts_with("---") && text.len() > 2 && !text.starts_with("-- "));
    let has_plain_end = !text.ends_with([' ', ':']);
    let is_plain = has_plain_start
        && has_plain_end
        && !text.contains(": ")
        && !text.contains(" #")
        && !scalar::is_ambiguous(text);
    if is_plain { text.into() } else { format!("'{}'", text.replace('\'', "''")) }
}

fn escaped(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            c if is_printable(c) => out.push(c),
            c => out.push_str(&format!("\\u{:04X}", u32::from(c))),
        }
    }

    out + "\""
}
