//! Runs each operation on a volume's file system in a child process, `skein volume-helper`.
//!
//! A call on a stalled file system blocks beyond the reach of SIGKILL. A thread of the agent in that state would keep
//! it from restarting, whereas a child can be abandoned. This module is the agent's side, and [`child`] the other.
//!
//! Both exchange lines of JSON over a socket, which is the child's standard input. A second socket, its standard
//! output, carries bulk data. They are the same binary, so the messages have no version.
//!
//! An operation has no deadline, because changing a million files takes long: it fails when its thread has
//! not run for 20 seconds. A killed helper can still complete one call, so no other starts on the same path
//! until it has exited. The target of a move also locks its directory, against a helper of the previous
//! agent. The cost is a process per operation, and one more copy of a move's data.

pub mod child;

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::LazyLock;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::sync::watch;

/// The subcommand of `skein`.
pub const COMMAND: &str = "volume-helper";
/// How long a job waits for a killed helper with the same subject to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The process IDs and subjects of the helpers that were killed, but have not exited.
static ABANDONED_HELPERS: LazyLock<watch::Sender<Vec<(u32, String)>>> = LazyLock::new(watch::Sender::default);

/// An operation that runs in a helper. It may be killed at any point, so it must be safe to repeat.
pub trait Job: Serialize + DeserializeOwned {
    /// Identifies the job on the helper's command line.
    const NAME: &'static str;
    type Output: Serialize + DeserializeOwned;

    /// What the job works on, for messages. No job starts while an abandoned one with the same subject exists, so
    /// retries do not pile up blocked processes, and the late call of a killed job cannot undo a newer one.
    fn subject(&self) -> String;

    fn run(self) -> io::Result<Self::Output>;
}

/// A message from a helper.
#[derive(Serialize, Deserialize)]
enum Reply<T> {
    Value(T),
    Failed { errno: Option<i32>, message: String },
    Stalled,
}

/// Runs a job to its end. It fails with [`ErrorKind::TimedOut`] if the file system stalls.
pub async fn run<J: Job>(executable: &Path, job: &J) -> io::Result<J::Output> {
    let (mut helper, _) = Helper::start(executable, job).await?;
    helper.finish().await
}

/// A running helper. Dropping it kills the process.
pub struct Helper {
    process: Option<Child>,
    messages: Lines<BufReader<UnixStream>>,
    subject: String,
    has_finished: bool,
}

impl Helper {
    /// Also returns the other end of the job's [`child::Stream`].
    pub async fn start<J: Job>(executable: &Path, job: &J) -> io::Result<(Helper, UnixStream)> {
        let subject = job.subject();
        wait_for_abandoned(&subject).await?;

        let (messages, stdin) = socket_pair()?;
        let (stream, stdout) = socket_pair()?;
        let process = Command::new(executable)
            .arg0("skein")
            .args([COMMAND, J::NAME])
            .stdin(stdin)
            .stdout(stdout)
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot start the volume helper: {error}")))?;

        let messages = BufReader::new(messages).lines();
        let mut helper = Helper { process: Some(process), messages, subject, has_finished: false };
        helper.send(job).await?;
        Ok((helper, stream))
    }

    /// Sends what the job reads with [`child::receive`].
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = json_line(message)?;
        self.messages.get_mut().write_all(&line).await
    }

    /// Receives what the job has sent with [`child::send`], or its error. Cancel-safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let Ok(Some(line)) = self.messages.next_line().await else {
            return Err(io::Error::other("the volume helper exited unexpectedly"));
        };

        match serde_json::from_str(&line)? {
            Reply::Value(value) => Ok(value),
            Reply::Failed { errno, message } => {
                self.has_finished = true;
                Err(errno.map_or_else(|| io::Error::other(message), io::Error::from_raw_os_error))
            }
            Reply::Stalled => {
                tracing::warn!(volume = self.subject, "a volume does not respond");
                Err(stalled(&self.subject))
            }
        }
    }

    /// Receives the job's output. Cancel-safe.
    pub async fn finish<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let output = self.receive().await?;
        self.has_finished = true;
        Ok(output)
    }
}

impl Drop for Helper {
    #[expect(clippy::disallowed_methods, reason = "the thread ends with the helper, which may never exit")]
    fn drop(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        let pid = process.id();
        let _ = process.kill();
        if !self.has_finished {
            ABANDONED_HELPERS.send_modify(|helpers| helpers.push((pid, self.subject.clone())));
        }

        let forget = move || {
            ABANDONED_HELPERS.send_modify(|helpers| helpers.retain(|(other_pid, _)| *other_pid != pid))
        };
        let reaper = std::thread::Builder::new().name("helper-reaper".into()).spawn(move || {
            let _ = process.wait();
            forget();
        });
        if reaper.is_err() {
            forget();
        }
    }
}

async fn wait_for_abandoned(subject: &str) -> io::Result<()> {
    let mut abandoned = ABANDONED_HELPERS.subscribe();
    let exit =
        abandoned.wait_for(|helpers| helpers.iter().all(|(_, other_subject)| other_subject != subject));
    tokio::time::timeout(EXIT_TIMEOUT, exit).await.map(drop).map_err(|_| stalled(subject))
}

/// The error for a file system that does not respond.
pub fn stalled(subject: &str) -> io::Error {
    io::Error::new(ErrorKind::TimedOut, format!("{subject} does not respond: check its disk or file server"))
}

/// The agent's end and the helper's.
fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

fn json_line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}
