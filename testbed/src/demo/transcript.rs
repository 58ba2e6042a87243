//! The demo's output: one line per step with its result and duration, coloured only on a terminal.

use std::time::{Duration, Instant};

use super::DemoError;
use crate::clock;
use crate::report::span;
use crate::report::terminal::{BOLD, DIM, GREEN, RED, paint, print};

const STEP_WIDTH: usize = 46;

/// Prints to standard output.
#[derive(Debug)]
pub struct Transcript {
    started_at: Instant,
}

impl Transcript {
    pub fn on_stdout(started_at: Instant) -> Transcript {
        Transcript { started_at }
    }

    /// Runs a step and prints its result. The caller that ends the demo prints the details of a failure.
    pub fn step<T>(
        &self,
        what: &str,
        action: impl FnOnce() -> Result<(String, T), DemoError>,
    ) -> Result<T, DemoError> {
        let started_at = clock::now();
        let (outcome, value) = action().inspect_err(|error| {
            if !matches!(error, DemoError::Interrupted) {
                print(&format!("  {} {what}", paint(RED, "✗")));
            }
        })?;

        let time = paint(DIM, &format!("{:>7}", format_duration(started_at.elapsed())));
        print(&format!("  {} {what:STEP_WIDTH$} {time}  {outcome}", paint(GREEN, "✓")));
        Ok(value)
    }

    pub fn title(&self, text: &str) {
        let timestamp = paint(DIM, &format!("[{:.1} s]", self.started_at.elapsed().as_secs_f64()));
        print(&format!("\n{} {timestamp}", paint(BOLD, text)));
    }

    /// Prints a detail of the previous step.
    pub fn line(&self, text: &str) {
        print(&format!("      {text}"));
    }

    pub fn note(&self, text: &str) {
        print(&paint(DIM, text));
    }

    pub fn done(&self, text: &str) {
        print(&format!("\n{} {text}", paint(GREEN, "✓")));
    }

    pub fn failed(&self, reason: &str) {
        print(&format!("\n{} {reason}", paint(RED, "✗")));
    }

    pub fn log(&self, title: &str, lines: &[&str]) {
        print(&format!("\n{}", paint(BOLD, title)));
        for line in lines {
            self.line(line);
        }
    }
}

pub fn format_duration(time: Duration) -> String {
    span(time.as_millis() as u64)
}
