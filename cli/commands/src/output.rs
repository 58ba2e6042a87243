//! Prints tables, documents, warnings and errors. It makes no requests.
//!
//! A closed pipe is not an error, and does not keep a command from finishing its work.

pub mod capture;

use std::fmt::Arguments;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

/// How `get` prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    Wide,
    Json,
    Yaml,
    Name,
}

/// The standard macros panic on a closed pipe (`skein … | head`). These replace them in this crate.
macro_rules! println {
    () => { $crate::output::write(b"\n") };
    ($($text:tt)*) => { $crate::output::line(format_args!($($text)*)) };
}
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::output::error_line(format_args!($($text)*)) };
}
macro_rules! eprint {
    ($($text:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($text)*));
    }};
}
#[allow(unused_macros, reason = "it hides the standard macro")]
macro_rules! print {
    ($($text:tt)*) => { $crate::output::print(&format!($($text)*)) };
}

/// The error that ended writes to standard output.
static WRITE_ERROR: OnceLock<ErrorKind> = OnceLock::new();

/// Whether the command is one of Docker's.
static SPEAKS_OF_CONTAINERS: AtomicBool = AtomicBool::new(false);

/// Writes to standard output, unless an earlier write failed.
pub fn write(bytes: &[u8]) {
    if capture::intercept(bytes) {
        return;
    }

    let mut out = io::stdout().lock();
    if let (None, Err(error)) = (WRITE_ERROR.get(), out.write_all(bytes).and_then(|()| out.flush())) {
        let _ = WRITE_ERROR.set(error.kind());
    }
}

/// Whether the reader has closed the pipe, so that commands that only print can stop.
pub fn is_closed() -> bool {
    WRITE_ERROR.get().is_some()
}

/// Why the output is incomplete, as with a full disk. A closed pipe is not a failure.
pub fn failure() -> Option<String> {
    let kind = WRITE_ERROR.get().filter(|kind| **kind != ErrorKind::BrokenPipe)?;
    Some(format!("cannot write the output: {kind}"))
}

pub fn line(text: Arguments) {
    print(&format!("{text}\n"));
}

pub fn error_line(text: Arguments) {
    styled_error_line(&escaped(&text.to_string(), LAYOUT_CHARACTERS));
}

/// Writes a line with this program's own escape sequences to standard error.
pub fn styled_error_line(text: &str) {
    if capture::intercept(text.as_bytes()) {
        return;
    }

    // A failure to write to standard error cannot be reported.
    let _ = io::stderr().write_all(format!("{text}\n").as_bytes());
}

/// Prints human-readable text. Logs, documents and this program's own escape sequences go through
/// [`write()`].
pub fn print(text: &str) {
    write(escaped(text, LAYOUT_CHARACTERS).as_bytes());
}

/// Prints a document or a template's result unchanged.
pub fn raw(text: &str) {
    write(text.as_bytes());
}

/// The control characters that text may contain outside table cells.
const LAYOUT_CHARACTERS: &[char] = &['\n', '\t'];

/// Escapes all control characters, including line breaks.
pub fn one_line(text: &str) -> String {
    escaped(text, &[])
}

fn escaped(text: &str, allowed: &[char]) -> String {
    let mut escaped_text = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !character.is_control() || allowed.contains(&character) => escaped_text.push(character),
            '\n' | '\r' | '\t' => escaped_text.extend(character.escape_default()),
            _ => escaped_text.push_str(&format!("\\x{:02x}", u32::from(character))),
        }
    }

    escaped_text
}

/// Asks for confirmation before a permanent deletion.
pub fn is_confirmed(what: &str) -> io::Result<bool> {
    print(&format!("WARNING! {what}\nAre you sure you want to continue? [y/N] "));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;

    if !answer.ends_with('\n') {
        println!();
    }

    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Prints a warning to standard error.
pub fn warn(text: &str) {
    styled_error_line(&format!("{} {}", colored("Warning:", "\x1b[33m"), escaped(text, LAYOUT_CHARACTERS)));
}

/// From now on, errors speak of containers instead of pods.
pub fn speak_of_containers() {
    SPEAKS_OF_CONTAINERS.store(true, Ordering::Relaxed);
}

/// Prints an error to standard error.
pub fn error(error: &dyn std::fmt::Display) {
    let mut message = error.to_string();
    if SPEAKS_OF_CONTAINERS.load(Ordering::Relaxed) {
        message = docker_compat::wording::for_containers(&message);
    }

    styled_error_line(&format!("{} {}", colored("error:", "\x1b[31m"), escaped(&message, LAYOUT_CHARACTERS)));
}

/// Colors the word on a terminal, unless the user has disabled color (<https://no-color.org>).
fn colored(word: &str, color: &str) -> String {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if std::io::stderr().is_terminal() && !is_disabled {
        format!("{color}{word}\x1b[0m")
    } else {
        word.into()
    }
}

/// Pads text with spaces to `width` characters. `format!` panics on a width above 65,535.
pub fn padded(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.chars().count())))
}

/// Lays out rows under headers, columns three spaces apart.
pub fn layout(headers: &[String], rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| one_line(cell)).collect()).collect();

    let mut widths: Vec<usize> = headers.iter().map(|header| header.chars().count()).collect();
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let line = |cells: &[String]| {
        let cells: Vec<String> =
            cells.iter().zip(&widths).map(|(cell, width)| padded(cell, *width)).collect();
        format!("{}\n", cells.join("   ").trim_end())
    };

    let mut text = if headers.is_empty() { String::new() } else { line(headers) };
    for row in rows.iter() {
        text.push_str(&line(row));
    }

    text
}

/// Which columns of a table document are shown.
fn visible_columns(table: &Value, wide: bool) -> Vec<(usize, String)> {
    let definitions = table["columnDefinitions"].as_array().into_iter().flatten().enumerate();
    definitions
        .filter(|(_, column)| wide || column["priority"] == 0)
        .map(|(index, column)| (index, column["name"].as_str().unwrap_or("").to_uppercase()))
        .collect()
}

fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// A `Table` document as text. `namespaces` adds a first column.
pub fn table(table: &Value, wide: bool, namespaces: bool) -> String {
    let columns = visible_columns(table, wide);
    let mut headers: Vec<String> = columns.iter().map(|(_, name)| name.clone()).collect();
    if namespaces {
        headers.insert(0, "NAMESPACE".into());
    }
    layout(&headers, &rows(table, &columns, namespaces))
}

/// The rows of a table with as many cells as `columns` names.
fn rows(table: &Value, columns: &[(usize, String)], namespaces: bool) -> Vec<Vec<String>> {
    let rows = table["rows"].as_array().into_iter().flatten();
    rows.map(|row| {
        let mut cells: Vec<String> = columns.iter().map(|(index, _)| cell(&row["cells"][*index])).collect();
        if namespaces {
            cells.insert(0, cell(&row["object"]["metadata"]["namespace"]));
        }
        cells
    })
    .collect()
}

/// A document as YAML.
pub fn yaml(value: &Value) -> String {
    api::document::yaml::to_string(value)
}

/// A document as indented JSON.
pub fn json(value: &Value) -> String {
    format!("{}\n", serde_json::to_string_pretty(value).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_cell_can_neither_add_a_row_nor_control_the_terminal() {
        assert_eq!(layout(&["A".into()], &[vec!["a\nb\x1b[2J\u{9b}".into()]]), "A\na\\nb\\x1b[2J\\x9b\n");
    }

    #[test]
    fn a_cell_may_have_any_width() {
        let wide = "x".repeat(70_000);
        let text = layout(&["A".into(), "B".into()], &[vec![wide.clone(), "ä".into()]]);
        assert_eq!(text, format!("A{}B\n{wide}   ä\n", " ".repeat(70_002)));
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let document = json!({
            "columnDefinitions": [{"name": "Name", "priority": 0}, {"name": "Ready", "priority": 0}, {"name": "IP", "priority": 1}],
            "rows": [{"cells": ["a-long-name", "1/1", "10.42.0.2"]}, {"cells": ["b", "0/1", null]}],
        });
        assert_eq!(
            table(&document, false, false),
            "NAME          READY\na-long-name   1/1\nb             0/1\n"
        );
        assert!(table(&document, true, false).contains("10.42.0.2"));
    }
}
