//! Reads restic's error output.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::ChildStderr;

use super::check;

/// How much of the error output goes into a message.
const MAX_ERROR_LINES: usize = 4;
const MAX_LINE_BYTES: u64 = 16 << 10;

/// Newer versions retry this error for 15 minutes. restic prints only the server's text, which varies.
pub(super) fn is_missing_bucket(line: &str) -> bool {
    let line = line.to_lowercase();
    line.contains("stat: ")
        && ["bucket does not exist", "bucket not found", "nosuchbucket"]
            .iter()
            .any(|text| line.contains(text))
}

/// The end of restic's error output.
#[derive(Default)]
pub(super) struct ErrorOutput {
    pub(super) lines: VecDeque<String>,
    /// Whether a file that still exists could not be read.
    pub(super) has_unreadable_file: bool,
    /// Only for `restic check`.
    pub(super) findings: Option<check::Findings>,
}

impl ErrorOutput {
    /// Breaks once it is pointless to let restic continue.
    pub(super) async fn read(&mut self, errors: ChildStderr) -> ControlFlow<()> {
        let mut errors = BufReader::new(errors);
        let mut line = Vec::new();
        while let Ok(1..) = (&mut errors).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await {
            let text = String::from_utf8_lossy(&line);
            self.add(&text);

            if text.starts_with("Stat(<config/") && is_missing_bucket(&text) {
                return ControlFlow::Break(());
            }
            if let Some(findings) = &mut self.findings {
                findings.add(text.trim())?;
            }
            line.clear();
        }

        ControlFlow::Continue(())
    }

    pub(super) fn add(&mut self, line: &str) {
        let json: Value = serde_json::from_str(line).unwrap_or_default();
        let error = &json["error"];
        let text = |value: &Value| value.as_str().map(String::from);
        let line = if json["message_type"] == "error" {
            // Older versions report the error's number, newer ones its text.
            let number = error["Err"].as_i64().map(|number| io::Error::from_raw_os_error(number as i32));
            let why = text(&error["message"]).or(number.map(|error| error.to_string())).unwrap_or_default();

            let is_gone = why.ends_with("no such file or directory") || error["Err"] == nix::libc::ENOENT;
            if is_gone || json["during"] == "scan" {
                return;
            }

            self.has_unreadable_file = true;
            format!("cannot read {}: {why}", text(&json["item"]).unwrap_or_default())
        } else {
            text(&json["message"]).unwrap_or_else(|| line.into())
        };

        // Older versions end some errors with a stack trace.
        let is_trace = line.starts_with(['\t'])
            || ["github.com/", "main.", "runtime."].iter().any(|start| line.starts_with(start));
        let line: String =
            line.trim().trim_start_matches("Fatal: ").replace('\n', " ").chars().take(400).collect();

        if !is_trace && !line.is_empty() && !self.lines.contains(&line) {
            self.lines.push_back(line);
            self.lines.drain(..self.lines.len().saturating_sub(MAX_ERROR_LINES));
        }
    }

    pub(super) fn text(&mut self) -> String {
        self.lines.make_contiguous().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::process::Command;

    use super::*;

    #[test]
    fn a_deleted_file_is_no_error_but_an_unreadable_one_is() {
        let report = |error: &str| {
            let mut messages = ErrorOutput::default();
            messages.add(&format!(
                r#"{{"message_type":"error","error":{error},"during":"archival","item":"v/a"}}"#
            ));
            (messages.has_unreadable_file, messages.text())
        };
        assert_eq!(report(r#"{"Op":"lstat","Path":"v/a","Err":2}"#), (false, String::new()));
        assert_eq!(report(r#"{"message":"lstat v/a: no such file or directory"}"#), (false, String::new()));
        assert_eq!(report(r#"{"Err":5}"#), (true, "cannot read v/a: Input/output error (os error 5)".into()));
        assert!(report(r#"{"message":"read v/a: input/output error"}"#).0 && report("{}").0);
    }

    #[test]
    fn only_the_end_of_a_long_error_output_is_kept() {
        let mut messages = ErrorOutput::default();
        for number in 0..100_000 {
            messages.add(&format!("Fatal: {number}\n"));
        }
        assert_eq!(messages.text(), "99996 99997 99998 99999");
    }

    #[tokio::test]
    async fn retries_for_a_missing_bucket_are_not_awaited() {
        let script = "echo 'Stat(<config/>) returned error, retrying after 961ms: Stat: The specified bucket does not \
                      exist' >&2; exec sleep 60";
        let mut child = Command::new("sh")
            .args(["-c", script])
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();

        let mut output = ErrorOutput::default();
        assert!(output.read(child.stderr.take().unwrap()).await.is_break());
        assert!(is_missing_bucket(&output.text()));
    }
}
