//! Runs the programs that replicated volumes need.
//!
//! No command has a timeout. One that was abandoned could still take effect, after a later one.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use portable::packages::REPLICATION_PROGRAMS;

/// The kernel calls `drbdadm` with such a path, whatever the agent's is.
const SEARCH_PATH: &str = "/sbin:/usr/sbin:/bin:/usr/bin";

fn find(program: &str) -> Option<PathBuf> {
    SEARCH_PATH.split(':').map(|directory| Path::new(directory).join(program)).find(|path| path.exists())
}

/// The remedy if programs are not installed. It names every missing package.
pub fn missing_program() -> Option<String> {
    let mut missing = Vec::from(REPLICATION_PROGRAMS);
    missing.retain(|(program, _)| find(program).is_none());
    missing.dedup_by_key(|(_, package)| *package);

    let remedies =
        missing.iter().map(|(program, package)| format!("{program} is not installed: {}", package.advice()));
    (!missing.is_empty()).then(|| remedies.collect::<Vec<_>>().join("; "))
}

pub fn command(program: &str, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(find(program).unwrap_or_else(|| program.into()));
    command.args(arguments).env_clear().env("PATH", SEARCH_PATH).stdin(Stdio::null());
    command
}

/// Returns the standard output.
pub async fn run(command: Command) -> io::Result<String> {
    let name = program_name(&command);
    check(&name, tokio::process::Command::from(command).output().await)
}

/// Like [`run`], for helper processes.
pub fn run_blocking(mut command: Command) -> io::Result<String> {
    check(&program_name(&command), command.output())
}

fn program_name(command: &Command) -> String {
    Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn check(program: &str, result: io::Result<Output>) -> io::Result<String> {
    let output = result.map_err(|error| match missing_program() {
        Some(remedy) if error.kind() == ErrorKind::NotFound => io::Error::other(remedy),
        _ => io::Error::other(format!("cannot run {program}: {error}")),
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    // drbdadm ends by quoting the command that failed, which may contain the shared secret.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines = stderr.lines().filter(|line| !line.contains("secret"));
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();

    Err(io::Error::other(format!("{program} failed ({}): {}", output.status, words.join(" "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_the_reason_but_not_the_secret() {
        let script = "echo 'Address in use' >&2; echo \"Command 'connect --shared-secret=abc'\" >&2; exit 10";
        let error = run_blocking(command("sh", ["-c", script])).unwrap_err();

        assert_eq!(error.to_string(), "sh failed (exit status: 10): Address in use");
    }
}
