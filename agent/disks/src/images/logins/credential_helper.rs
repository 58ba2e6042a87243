//! Runs `docker-credential-NAME get`.
//!
//! Errors reach the events of pods, so they contain none of the program's output: even a failure may print a secret.

use std::io::{self, ErrorKind};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use images::registry::logins::Account;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

const MAX_OUTPUT_BYTES: u64 = 64 << 10;

/// A program, and the server that it is asked about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Helper {
    program: String,
    server: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelperError {
    #[error("{program} is not on the agent's PATH: install it in /usr/local/bin")]
    Missing { program: String },
    #[error("{program} {failure}: to see why, run 'echo {server} | {program} get' as root on that node")]
    Failed { program: String, server: String, failure: Failure },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("cannot be run ({0})")]
    Io(ErrorKind),
    #[error("did not finish within {0:?}")]
    Timeout(Duration),
    #[error("printed more than {} KiB", MAX_OUTPUT_BYTES >> 10)]
    TooLong,
    #[error("failed ({0})")]
    Exit(ExitStatus),
    #[error("printed no JSON object with Username and Secret")]
    InvalidOutput,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Io(error.kind())
    }
}

/// Kills an unfinished helper together with its children, since many helpers are scripts.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // A child has an ID only until it is reaped, so the ID cannot have been reused.
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

impl Helper {
    pub fn new(name: &str, server: &str) -> Helper {
        // The name under which `docker login` stores Docker Hub.
        let server = if server == "docker.io" { "https://index.docker.io/v1/" } else { server };
        Helper { program: format!("docker-credential-{name}"), server: server.into() }
    }

    pub async fn get(&self, timeout: Duration) -> Result<Account, HelperError> {
        let mut command = Command::new(&self.program);
        command.arg("get").env_remove("NOTIFY_SOCKET");

        // systemd sets none, and helpers keep their configuration there.
        if std::env::var_os("HOME").is_none() {
            command.env("HOME", "/root");
        }

        let program = self.program.clone();
        run(command, &self.server, timeout).await.map_err(|failure| match failure {
            Failure::Io(ErrorKind::NotFound) => HelperError::Missing { program },
            failure => HelperError::Failed { program, server: self.server.clone(), failure },
        })
    }
}

async fn run(mut command: Command, server: &str, timeout: Duration) -> Result<Account, Failure> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let mut group = ProcessGroup(command.spawn()?);

    let result = tokio::time::timeout(timeout, exchange(&mut group.0, server)).await;
    result.unwrap_or(Err(Failure::Timeout(timeout)))
}

async fn exchange(child: &mut Child, server: &str) -> Result<Account, Failure> {
    if let Some(mut stdin) = child.stdin.take() {
        // A helper for a single registry need not read its input.
        let _ = stdin.write_all(server.as_bytes()).await;
    }

    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut output).await?;
    }
    if output.len() as u64 > MAX_OUTPUT_BYTES {
        return Err(Failure::TooLong);
    }

    let status = child.wait().await?;
    if !status.success() {
        return Err(Failure::Exit(status));
    }

    Account::from_helper_output(&output).ok_or(Failure::InvalidOutput)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn failures_are_bounded_and_repeat_no_output() {
        for (script, timeout, expected) in [
            ("echo hunter2; echo hunter2 >&2; exit 3", LONG, "failed (exit status: 3)"),
            ("echo hunter2", LONG, "printed no JSON object with Username and Secret"),
            ("yes hunter2", LONG, "printed more than 64 KiB"),
            ("sleep 600", Duration::from_millis(10), "did not finish within 10ms"),
        ] {
            let failure = run(shell(script), "r.test", timeout).await.err().unwrap();
            assert_eq!(failure.to_string(), expected);
        }
    }

    #[tokio::test]
    async fn abandoned_helper_is_killed_with_its_children() {
        let mut child =
            shell("sleep 600 & echo; wait").stdout(Stdio::piped()).process_group(0).spawn().unwrap();
        let mut stdout = child.stdout.take().unwrap();
        stdout.read_u8().await.unwrap();

        drop(ProcessGroup(child));

        let end = tokio::time::timeout(LONG, stdout.read_u8()).await.unwrap();
        assert_eq!(end.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
