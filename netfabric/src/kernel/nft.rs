//! Runs scripts in a long-lived `nft -i` process, where a change takes 0.3 ms instead of 18 ms.
//!
//! nft prints nothing on success, so each script is followed by a deliberately invalid line. Any output
//! before the error for that line is the script's result.
//!
//! Pitfalls of nft 1.0.6:
//!
//! - It keeps a history of all lines, in memory and in `$HOME`. So `HOME` does not exist, and the process is
//!   restarted after 8 MB.
//! - Errors go to stderr, which is unbuffered; stdout is buffered.
//! - Long lines are slow: 40,000 elements take 1.8 s through `-i` and 0.5 s through `nft -f -`, which large
//!   scripts use.
//! - It accepts `numgen` neither in a mark expression nor in a concatenation, so a `vmap` jumps to a chain
//!   for each endpoint slot.
//! - The JSON listing omits a table's comment, so the layout's version is the name of an empty chain.
//! - Its receive buffer is too small for the errors about 200 commands, but it enlarges the buffer for longer scripts.
//! - Priority names such as `dstnat` are rejected in the output hook.

mod isolation;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStderr, ChildStdin, Command, ExitStatus, Stdio};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde_json::json;

use crate::table::{TABLE_NAME, read};
pub use isolation::delete_table;
use isolation::{Isolated, isolate};

/// The timeout for an nft transaction.
const TIMEOUT_MS: u16 = 30_000;
/// nft keeps every line in its in-memory history, so the process is replaced after this many bytes.
const MAX_HISTORY_BYTES: usize = 8 << 20;
/// After a crash, this many scripts run in isolation before the faster normal mode is tried again.
const ISOLATED_SCRIPTS: u64 = 1000;
/// What nft reports instead of the kernel's errors if these overflow its receive buffer.
const OVERFLOW_MESSAGE: &str = "No buffer space available";
/// With so many commands, nft enlarges that buffer beyond Linux's default of 208 KiB.
const PADDING_COMMANDS: usize = 256;

/// Why a script had no effect.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The program is missing.
    #[error("cannot run nft: {0}; {advice}", advice = portable::packages::Package::Nftables.advice())]
    Start(#[source] io::Error),
    /// nft or the kernel rejected the script. Nothing was changed.
    #[error("nft failed: {0}")]
    Refused(String),
    /// The process exited or hung. The transaction may or may not have taken effect.
    #[error("nft stopped responding: {0}")]
    Lost(String),
    /// The process crashed, with this signal.
    #[error("nft crashed with signal {0}: upgrade the nftables package")]
    Crashed(i32),
}

fn check_for_crash(status: ExitStatus) -> Result<(), NftError> {
    match status.signal() {
        Some(signal @ (libc::SIGSEGV | libc::SIGABRT | libc::SIGBUS)) => Err(NftError::Crashed(signal)),
        _ => Ok(()),
    }
}

/// An `nft` command that cannot outlive the agent and change the rules without the next agent's knowledge.
fn nft() -> Command {
    let mut command = Command::new("nft");
    crate::sys::kill_with_thread(&mut command);
    command
}

/// The process, started when first needed.
#[derive(Debug, Default)]
pub struct Session {
    process: Option<Process>,
    script_count: u64,
    /// The number of upcoming scripts that are isolated from other programs' tables.
    isolated_scripts_left: u64,
    /// The netlink port IDs of the processes that ran scripts. The port ID of nft's only socket is its process ID.
    ports: BTreeSet<u32>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    input: ChildStdin,
    errors: ChildStderr,
    bytes_sent: usize,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Session {
    /// Runs a script of one line: one transaction.
    pub fn run(&mut self, script: &str) -> Result<(), NftError> {
        match self.run_with_crash_fallback(script, Self::run_interactively) {
            Err(NftError::Refused(error)) if error.contains(OVERFLOW_MESSAGE) => {
                // The unread errors would make this process fail its next script.
                self.process = None;

                // The transaction has failed. A longer one with the same effect reveals why.
                let padding = format!("; add table inet {TABLE_NAME}").repeat(PADDING_COMMANDS);
                self.run_in_new_process(&format!("{}{padding}", script.trim_end()))
            }
            result => result,
        }
    }

    /// Runs the script, in isolation if nft crashes or has crashed recently. It crashes before it changes anything.
    fn run_with_crash_fallback(
        &mut self,
        script: &str,
        mut run: impl FnMut(&mut Self, &str) -> Result<(), NftError>,
    ) -> Result<(), NftError> {
        if self.isolated_scripts_left == 0 {
            match run(self, script) {
                Err(NftError::Crashed(signal)) => {
                    tracing::warn!(signal, "nft crashed; retrying without other programs' tables");
                    self.isolated_scripts_left = ISOLATED_SCRIPTS;
                }
                result => return result,
            }
        }

        self.isolated_scripts_left -= 1;
        match isolate(script) {
            Isolated::Script(script) => run(self, &script),
            Isolated::Deletion(family) => {
                delete_table(family, TABLE_NAME).map_err(|error| NftError::Refused(error.to_string()))
            }
        }
    }

    fn run_interactively(&mut self, script: &str) -> Result<(), NftError> {
        if self.process.as_ref().is_some_and(|process| process.bytes_sent > MAX_HISTORY_BYTES) {
            self.process = None;
        }

        let mut process = match self.process.take() {
            Some(process) => process,
            None => Process::start().map_err(NftError::Start)?,
        };
        self.script_count += 1;
        self.ports.insert(process.child.id());

        let output = process.execute(script, &format!("@done{}", self.script_count))?;
        self.process = Some(process);

        match script_error(&output) {
            None => Ok(()),
            Some(error) => Err(NftError::Refused(error)),
        }
    }

    /// Runs a script with any number of lines as one transaction, in a separate process.
    pub fn run_in_new_process(&mut self, script: &str) -> Result<(), NftError> {
        self.run_with_crash_fallback(script, |session, script| {
            run_file(script, |process| {
                session.ports.insert(process);
            })
        })
    }

    /// The netlink ports that made our changes since the last call.
    pub fn take_ports(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.ports)
    }
}

impl Process {
    fn start() -> io::Result<Self> {
        let mut child = nft()
            .arg("-i")
            // Otherwise nft would read and write a history file in the home directory.
            .env("HOME", "/nonexistent")
            .env("TERM", "dumb")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;

        let no_pipes = || io::Error::other("the nft process has no pipes");
        let input = child.stdin.take().ok_or_else(no_pipes)?;
        let errors = child.stderr.take().ok_or_else(no_pipes)?;

        Ok(Self { child, input, errors, bytes_sent: 0 })
    }

    /// Sends the script and the invalid marker line, and reads up to nft's error about the marker.
    fn execute(&mut self, script: &str, marker: &str) -> Result<String, NftError> {
        let line = format!("{script}\n{marker}\n");
        self.bytes_sent += line.len();
        self.input.write_all(line.as_bytes()).map_err(|error| NftError::Lost(error.to_string()))?;

        let end = format!("{marker}\n^\n");
        let mut output = Vec::new();
        let mut chunk = [0; 16 * 1024];
        while !output.ends_with(end.as_bytes()) {
            let mut ready = [PollFd::new(self.errors.as_fd(), PollFlags::POLLIN)];
            match poll(&mut ready, PollTimeout::from(TIMEOUT_MS)) {
                Ok(0) => return Err(NftError::Lost(format!("no output for {TIMEOUT_MS} ms"))),
                Err(nix::errno::Errno::EINTR) => continue,
                Err(error) => return Err(NftError::Lost(error.to_string())),
                Ok(_) => {}
            }

            let length = self.errors.read(&mut chunk).map_err(|error| NftError::Lost(error.to_string()))?;
            if length == 0 {
                self.child.wait().map_or(Ok(()), check_for_crash)?;
                return Err(NftError::Lost(format!(
                    "the process exited: {}",
                    String::from_utf8_lossy(&output).trim()
                )));
            }

            output.extend_from_slice(chunk.get(..length).unwrap_or_default());
        }

        let script_output_len = output.len() - end.len();
        Ok(String::from_utf8_lossy(output.get(..script_output_len).unwrap_or_default()).into_owned())
    }
}

/// The first error in the output, other than the last one, which is about the marker line.
fn script_error(output: &str) -> Option<String> {
    let mut errors = output.lines().filter(|line| line.contains("Error:"));
    let first = errors.next()?;
    // A single error is the marker's.
    errors.next().map(|_| first.trim().to_owned())
}

/// Runs nft once on a script with any number of lines. `on_start` receives the process ID.
pub fn run_once(script: &str, mut on_start: impl FnMut(u32)) -> Result<(), NftError> {
    Session::default().run_with_crash_fallback(script, |_, script| run_file(script, &mut on_start))
}

/// Runs nft once on a script for a table in a pod's network namespace, which the calling thread must be in.
pub fn run_in_pod(script: &str) -> Result<(), NftError> {
    run_file(script, |_| {})
}

fn run_file(script: &str, on_start: impl FnOnce(u32)) -> Result<(), NftError> {
    let mut child = nft()
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(NftError::Start)?;

    on_start(child.id());

    if let Some(mut input) = child.stdin.take() {
        // A child that exits early reports why on its standard error.
        let _ = input.write_all(script.as_bytes());
    }

    let output = child.wait_with_output().map_err(NftError::Start)?;
    check_for_crash(output.status)?;
    if output.status.success() { Ok(()) } else { Err(error_from_stderr(&output.stderr)) }
}

/// Lists an object as JSON; `None` if it does not exist.
///
/// If nft crashes on the whole ruleset, the result has our table and the readable ones that filter packets.
pub fn list(what: &[&str]) -> Result<Option<String>, NftError> {
    match what {
        ["ruleset"] => list_foreign(what).or_else(|_| list_by_table().map(Some)),
        _ => list_once(what),
    }
}

/// The items of the whole ruleset, or `None` if nft cannot list all of them.
pub fn complete_ruleset() -> Option<Vec<serde_json::Value>> {
    read::items(&list_foreign(&["ruleset"]).ok()??)
}

/// Like `list_once`, but never repeats a listing that has crashed on this thread: each crash may dump core.
fn list_foreign(what: &[&str]) -> Result<Option<String>, NftError> {
    thread_local!(static CRASHED: RefCell<BTreeSet<String>> = RefCell::default());
    if CRASHED.with_borrow(|crashed| crashed.contains(&what.join(" "))) {
        return Err(NftError::Crashed(libc::SIGSEGV));
    }

    let listing = list_once(what);
    if let Err(NftError::Crashed(_)) = listing {
        CRASHED.with_borrow_mut(|crashed| crashed.insert(what.join(" ")));
    }

    listing
}

fn list_by_table() -> Result<String, NftError> {
    let mut listings = Vec::from_iter(list_once(&["table", "inet", TABLE_NAME])?);
    for (family, name) in filtering_tables()? {
        listings.extend(list_foreign(&["table", &family, &name]).ok().flatten());
    }

    let items: Vec<_> = listings.iter().filter_map(|text| read::items(text)).flatten().collect();
    Ok(json!({"nftables": items}).to_string())
}

/// The families and names of other programs' tables with input or forward chains. Listing chains reads no sets.
pub fn filtering_tables() -> Result<BTreeSet<(String, String)>, NftError> {
    let items = list_once(&["chains"])?.and_then(|text| read::items(&text)).unwrap_or_default();
    let chains = items.iter().map(|item| &item["chain"]);
    let tables = chains
        .filter(|chain| matches!(chain["hook"].as_str(), Some("input" | "forward")))
        .filter_map(|chain| Some((chain["family"].as_str()?, chain["table"].as_str()?)))
        .filter(|table| matches!(table.0, "ip" | "inet") && *table != ("inet", TABLE_NAME));

    Ok(tables.map(|(family, name)| (family.into(), name.into())).collect())
}

/// The program's version, such as `1.0.6`.
pub fn version() -> Option<String> {
    let output = nft().arg("--version").stdin(Stdio::null()).output().ok()?;
    // The output is like `nftables v1.0.6 (Lester Gooch #5)`.
    Some(String::from_utf8_lossy(&output.stdout).split_whitespace().nth(1)?.strip_prefix('v')?.into())
}

fn list_once(what: &[&str]) -> Result<Option<String>, NftError> {
    let mut command = nft();
    command.args(["-j", "list"]).args(what).stdin(Stdio::null());
    let output = command.output().map_err(NftError::Start)?;
    check_for_crash(output.status)?;

    if output.status.success() {
        return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
    }

    match error_from_stderr(&output.stderr) {
        NftError::Refused(text) if text.contains("No such file or directory") => Ok(None),
        error => Err(error),
    }
}

fn error_from_stderr(stderr: &[u8]) -> NftError {
    let text = String::from_utf8_lossy(stderr);
    let line = text.lines().find(|line| line.contains("Error:")).or_else(|| text.lines().next());
    NftError::Refused(line.unwrap_or("no error message").trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_about_only_the_marker_means_success() {
        assert_eq!(script_error("Error: syntax error, unexpected @\n"), None);
        let refused = "Error: Could not process rule: File exists\nadd element …\n   ^^^\nError: syntax error, unexpected @\n";
        assert_eq!(script_error(refused).as_deref(), Some("Error: Could not process rule: File exists"));
    }

    #[test]
    fn the_reason_is_reported_for_a_script_of_any_length_needs_root() {
        // Only this thread, and the processes that it starts, enter the namespace.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();

        let mut owner = Session::default();
        owner.run("add table inet skein { flags owner; }").unwrap();

        let mut session = Session::default();
        for count in (100..=260).step_by(20) {
            let rules = "; add rule inet skein c ip saddr 192.0.2.1 tcp dport 80 accept".repeat(count);
            let error = session.run(&format!("add chain inet skein c{rules}")).unwrap_err().to_string();
            assert!(error.ends_with("Operation not permitted"), "{count} rules: {error}");
        }
    }
}
