//! Prints build progress to standard error.
//!
//! A terminal shows one line per step and the latest output of the running step; otherwise all output is printed. A
//! failed step shows its last output in every style.

use std::collections::VecDeque;

use api::skein_v1::BuildEvent;
use clap::ValueEnum;
use portable::clock::millis;

/// The number of output lines shown for a running step, and for a failed one.
const RUNNING_STEP_LINES: usize = 6;
const FAILED_STEP_LINES: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Style {
    Auto,
    Tty,
    Plain,
    #[value(alias = "none")]
    Quiet,
}

pub struct Progress {
    style: Style,
    number: usize,
    title: String,
    started_ms: u64,
    is_cached: bool,
    output: VecDeque<String>,
    /// Lines on the terminal that are redrawn.
    drawn_lines: usize,
}

fn columns() -> Option<usize> {
    let (width, _) = portable::terminal_size(std::io::stderr()).ok()?;
    (width > 20 && std::env::var("TERM").is_ok_and(|term| term != "dumb")).then_some(width.into())
}

impl Progress {
    pub fn new(style: Style) -> Progress {
        let style = if style == Style::Auto { columns().map_or(Style::Plain, |_| Style::Tty) } else { style };
        Progress {
            style,
            number: 0,
            title: String::new(),
            started_ms: 0,
            is_cached: false,
            output: VecDeque::new(),
            drawn_lines: 0,
        }
    }

    pub fn show(&mut self, event: BuildEvent) {
        match event {
            BuildEvent::Output(text) => {
                self.print_plain(&format!("{:.3} {text}", self.seconds()));
                self.output.drain(..self.output.len().saturating_sub(FAILED_STEP_LINES - 1));
                self.output.push_back(text);
            }
            BuildEvent::Step(title) => {
                self.end(false);
                *self = Progress {
                    number: self.number + 1,
                    title,
                    started_ms: millis(),
                    ..Progress::new(self.style)
                };
                self.print_plain(&self.title);
            }
            BuildEvent::Cached(is_cached) => self.is_cached = is_cached,
        }
    }

    /// Updates the running step's time and output on a terminal.
    pub fn redraw(&mut self) {
        self.draw("", "0", RUNNING_STEP_LINES);
    }

    fn seconds(&self) -> f64 {
        (millis() - self.started_ms) as f64 / 1000.0
    }

    /// Ends the current step.
    pub fn end(&mut self, has_failed: bool) {
        let label = if has_failed {
            "ERROR "
        } else if self.is_cached {
            "CACHED "
        } else {
            ""
        };

        self.print_plain(&format!(
            "{}{:.1}s\n",
            if label.is_empty() { "DONE " } else { label },
            self.seconds()
        ));
        // The ANSI colors red and blue.
        self.draw(label, if has_failed { "31" } else { "34" }, 0);

        if has_failed && self.style != Style::Plain {
            for text in self.output.iter() {
                crate::output::styled_error_line(text);
            }
        }
    }

    fn print_plain(&self, text: &str) {
        if self.style == Style::Plain && self.number > 0 {
            crate::output::styled_error_line(&format!("#{} {text}", self.number));
        }
    }

    fn draw(&mut self, label: &str, color: &str, max_lines: usize) {
        if self.style != Style::Tty || self.number == 0 {
            return;
        }

        let width = columns().unwrap_or(80) - 13;
        let title = printable(&format!("{label}{}", self.title));

        // Move the cursor back to the start, and disable wrapping so that wide characters cannot add lines.
        let mut text = format!(
            "{}\x1b[J\x1b[?7l\x1b[{color}m => {title:width$.width$} {:>6.1}s\x1b[0m",
            "\x1b[A".repeat(self.drawn_lines),
            self.seconds()
        );

        let last_lines = self.output.range(self.output.len().saturating_sub(max_lines)..);
        self.drawn_lines = 1 + last_lines.len();
        text.extend(last_lines.map(|line| format!("\n\x1b[2m => => # {:.width$}\x1b[0m", printable(line))));
        crate::output::styled_error_line(&format!("{text}\x1b[?7h"));
    }
}

/// The final visible text of a line, without colors and cursor movements.
fn printable(line: &str) -> String {
    let mut parts = line.trim_end().rsplit('\r').next().unwrap_or(line).split('\x1b');
    let first = parts.next().unwrap_or("");
    let rest = parts.filter_map(|part| Some(part.split_once(|c: char| c.is_ascii_alphabetic())?.1));
    [first].into_iter().chain(rest).collect::<String>().replace(char::is_control, " ")
}
