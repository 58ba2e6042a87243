//! Runs a command inside a host, with input, output and a timeout. The process is a child of the host's init
//! and dies with the host.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::init_connection::InitConnection;
use super::{Host, HostError};
use crate::clock;
use crate::process::{Collector, Output, feed_stdin};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A command that has not been started.
#[derive(Debug)]
pub struct Command<'h> {
    host: &'h Host,
    argv: Vec<String>,
    env: Vec<(String, String)>,
    input: Option<Vec<u8>>,
    timeout: Duration,
}

impl<'h> Command<'h> {
    pub(super) fn new(host: &'h Host, argv: Vec<String>) -> Command<'h> {
        Command { host, argv, env: host.environment().to_vec(), input: None, timeout: DEFAULT_TIMEOUT }
    }

    pub fn stdin(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.input = Some(input.into());
        self
    }

    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets the timeout, after which the command and its process group are killed.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub fn run(self) -> Result<Output, HostError> {
        let timeout = self.timeout;
        self.spawn()?.wait(timeout)
    }

    /// Standard output of a command that must succeed.
    pub fn run_ok(self) -> Result<String, HostError> {
        let host = self.host.name().to_owned();
        self.run()?.ok().map_err(|failed| HostError::Command { host, failed })
    }

    pub fn spawn(self) -> Result<Process, HostError> {
        let host = self.host;
        let pipe_error = |source| host.io_error("creating pipes", source);
        let input = input(self.input).map_err(pipe_error)?;
        let (stdout_writer, stdout) = Collector::pipe().map_err(pipe_error)?;
        let (stderr_writer, stderr) = Collector::pipe().map_err(pipe_error)?;

        let link = host.init_connection()?;
        let command = self.argv.join(" ");
        let started_at = clock::now();
        let start_result = link.start(
            self.argv,
            self.env,
            [input.as_fd(), stdout_writer.as_fd(), stderr_writer.as_fd()],
            START_TIMEOUT,
        );
        let start_error =
            |reason| HostError::NotStarted { host: host.name().to_owned(), command: command.clone(), reason };
        let (id, pid) = start_result.map_err(start_error)?;

        Ok(Process {
            host: host.name().to_owned(),
            command,
            connection: link,
            id,
            pid,
            started_at,
            stdout,
            stderr,
        })
    }
}

fn input(bytes: Option<Vec<u8>>) -> io::Result<OwnedFd> {
    let Some(bytes) = bytes else { return Ok(std::fs::File::open("/dev/null")?.into()) };
    let (reader, writer) = io::pipe()?;
    feed_stdin(writer, bytes)?;
    Ok(reader.into())
}

/// A command that runs inside a host. Dropping it kills its process group.
#[derive(Debug)]
pub struct Process {
    host: String,
    command: String,
    connection: Arc<InitConnection>,
    id: u64,
    pid: i32,
    started_at: Instant,
    stdout: Collector,
    stderr: Collector,
}

impl Process {
    /// The PID inside the host; zero if the command exited immediately.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// The standard output so far.
    pub fn stdout(&self) -> String {
        self.stdout.text()
    }

    /// The standard error so far.
    pub fn stderr(&self) -> String {
        self.stderr.text()
    }

    /// Sends a signal to the command's process group.
    pub fn signal(&self, signal: Signal) -> Result<(), HostError> {
        let signal_error =
            |source| HostError::Io { host: self.host.clone(), what: "signalling a command", source };
        self.connection.signal(self.id, signal).map_err(signal_error)
    }

    /// Waits for the command to exit, and kills it on timeout.
    pub fn wait(self, timeout: Duration) -> Result<Output, HostError> {
        let end_in_time = self.connection.wait_for_exit(self.id, timeout);
        let timed_out = end_in_time.is_none();
        if timed_out {
            self.signal(Signal::SIGKILL)?;
        }

        let not_reaped = || HostError::Timeout {
            host: self.host.clone(),
            what: "reap a killed command",
            timeout: KILL_TIMEOUT,
        };
        let end = end_in_time
            .or_else(|| self.connection.wait_for_exit(self.id, KILL_TIMEOUT))
            .ok_or_else(not_reaped)?;
        let took = self.started_at.elapsed();
        let stdout = self.stdout.finish();
        let stderr = self.stderr.finish();

        Ok(Output { command: self.command.clone(), end, stdout, stderr, took, timed_out })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.connection.wait_for_exit(self.id, Duration::ZERO).is_none() {
            let _ = self.connection.signal(self.id, Signal::SIGKILL);
        }
        self.connection.forget(self.id);
    }
}
