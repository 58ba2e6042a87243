//! Collects a command's output and exit status, and describes failures.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clock;

/// How long output may still trickle in from grandchildren after a command ended.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// What a pipe holds by default, so that one read empties it.
const PIPE_BYTES: usize = 64 << 10;

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    Code(i32),
    Signal(i32),
}

/// A command that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub command: String,
    pub end: End,
    pub stdout: String,
    pub stderr: String,
    pub took: Duration,
    /// It was killed at its timeout.
    pub timed_out: bool,
}

/// A command failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("`{command}` {how}{detail}")]
pub struct CommandFailed {
    pub command: String,
    pub how: String,
    /// A line break and what it printed.
    pub detail: String,
}

impl Output {
    pub fn success(&self) -> bool {
        self.end == End::Code(0)
    }

    pub fn code(&self) -> Option<i32> {
        if let End::Code(code) = self.end { Some(code) } else { None }
    }

    /// Standard output of a command that succeeded.
    pub fn ok(self) -> Result<String, CommandFailed> {
        if self.success() {
            return Ok(self.stdout);
        }

        let how =
            if self.timed_out { format!("was killed after {:.1?}", self.took) } else { self.end.to_string() };
        let message = if self.stderr.trim().is_empty() { self.stdout.trim() } else { self.stderr.trim() };
        let detail = if message.is_empty() { String::new() } else { format!(":\n{message}") };

        Err(CommandFailed { command: self.command, how, detail })
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Code(code) => write!(f, "exited with code {code}"),
            End::Signal(signal) => write!(f, "was killed by signal {signal}"),
        }
    }
}

/// Runs a local command to completion, or kills it at the timeout. `name` describes it in errors.
pub fn run(command: Command, name: String, input: &[u8], timeout: Duration) -> io::Result<Output> {
    run_until(command, name, input, timeout, || false)
}

/// Like [`run`], but also kills the command once `is_cancelled` returns true.
pub fn run_until(
    mut command: Command,
    name: String,
    input: &[u8],
    timeout: Duration,
    is_cancelled: impl Fn() -> bool,
) -> io::Result<Output> {
    let (stdout_fd, stdout) = Collector::pipe()?;
    let (stderr_fd, stderr) = Collector::pipe()?;
    command
        .stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() })
        .stdout(stdout_fd)
        .stderr(stderr_fd);

    let started = clock::now();
    let mut child = command.spawn()?;

    // It holds the write ends of the pipes.
    drop(command);

    if let Some(pipe) = child.stdin.take() {
        feed_stdin(pipe, input.to_vec())?;
    }

    // `Some(false)` once the command has exited, and `Some(true)` if it is cancelled.
    let check = || child.try_wait().ok().flatten().map(|_| false).or(is_cancelled().then_some(true));
    let timed_out = clock::poll(timeout, Duration::from_millis(2), check).unwrap_or(true);
    if timed_out {
        child.kill()?;
    }

    let status = child.wait()?;
    let end = status.code().map(End::Code).or(status.signal().map(End::Signal)).unwrap_or(End::Code(-1));
    let took = started.elapsed();

    Ok(Output { command: name, end, stdout: stdout.finish(), stderr: stderr.finish(), took, timed_out })
}

/// Collects one stream of a command while it runs.
#[derive(Debug)]
pub struct Collector {
    bytes: Arc<Mutex<Vec<u8>>>,
    stream: Arc<File>,
    thread: JoinHandle<()>,
}

impl Collector {
    /// The descriptor to give to the command, and the collector of what it writes there.
    pub fn pipe() -> io::Result<(OwnedFd, Collector)> {
        let (reader, writer) = io::pipe()?;
        Ok((writer.into(), Collector::of(OwnedFd::from(reader))?))
    }

    pub fn of(stream: OwnedFd) -> io::Result<Collector> {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let thread_bytes = Arc::clone(&bytes);
        let stream = Arc::new(File::from(stream));
        let thread_stream = Arc::clone(&stream);

        let thread = clock::thread("output", move || collect(&thread_stream, &thread_bytes))?;
        Ok(Collector { bytes, stream, thread })
    }

    /// The output so far.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock()).into_owned()
    }

    /// All that the command has written, and what its grandchildren add soon after.
    pub fn finish(&self) -> String {
        clock::poll(DRAIN_TIMEOUT, Duration::from_millis(1), || self.thread.is_finished().then_some(()));

        // On a busy machine, the thread may not have run yet.
        let _ = read_available(&self.stream, &self.bytes);
        self.text()
    }
}

fn collect(stream: &File, bytes: &Mutex<Vec<u8>>) {
    while read_available(stream, bytes).is_continue() {
        is_readable(stream, PollTimeout::NONE);
    }
}

/// Appends what the stream holds, without waiting for more. Breaks at its end.
fn read_available(mut stream: &File, bytes: &Mutex<Vec<u8>>) -> ControlFlow<()> {
    // With the lock, no other thread can empty the stream, or has bytes that it has yet to append.
    let mut bytes = bytes.lock();
    if !is_readable(stream, PollTimeout::ZERO) {
        return ControlFlow::Continue(());
    }

    let mut buffer = vec![0; PIPE_BYTES];
    match stream.read(&mut buffer) {
        Ok(0) => ControlFlow::Break(()),
        Ok(length) => {
            bytes.extend_from_slice(buffer.get(..length).unwrap_or_default());
            ControlFlow::Continue(())
        }
        Err(error) if error.kind() == io::ErrorKind::Interrupted => ControlFlow::Continue(()),
        Err(_) => ControlFlow::Break(()),
    }
}

/// Whether a read would return at once, with bytes or at the stream's end.
fn is_readable(stream: &File, timeout: PollTimeout) -> bool {
    let mut descriptors = [PollFd::new(stream.as_fd(), PollFlags::POLLIN)];
    poll(&mut descriptors, timeout).is_ok_and(|ready_count| ready_count > 0)
}

/// Feeds a command's standard input without waiting for it to read.
pub fn feed_stdin(mut input: impl Write + Send + 'static, bytes: Vec<u8>) -> io::Result<()> {
    clock::thread("input", move || {
        // A command may exit without reading all its input. Its exit code reports any failure.
        let _ = input.write_all(&bytes);
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_complete_although_the_thread_never_read_and_the_pipe_is_open() {
        let (reader, mut writer) = io::pipe().unwrap();
        let stream = Arc::new(File::from(OwnedFd::from(reader)));
        let thread = clock::thread("idle", || ()).unwrap();
        let collector = Collector { bytes: Arc::default(), stream, thread };

        writer.write_all(b"200").unwrap();

        assert_eq!(collector.finish(), "200");
    }

    #[test]
    fn output_may_exceed_the_pipe() {
        let mut command = Command::new("head");
        command.args(["-c", "1000000", "/dev/zero"]);

        let output = run(command, "head".into(), &[], Duration::from_secs(60)).unwrap();

        assert_eq!(output.ok().unwrap().len(), 1_000_000);
    }
}
