//! The shim's state for one container: its process, output and exit. On exit, it flushes the output, then
//! writes the exit file, then sends the event.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::PollFlags;
use nix::unistd::{Pid, pipe2};

use super::log::{LineBuffer, LogFile, Stream};
use super::protocol::{ContainerReport, Create};
use super::viewers::Viewers;
use crate::cgroup::was_oom_killed;
use crate::clock::{self, Timestamp};
use crate::logs;
use crate::paths::{MESSAGE_FILE, oci_id};
use crate::state::{Exit, Started};
use images::durable;

/// The size limit for a container's termination message, as in Kubernetes.
const MAX_TERMINATION_MESSAGE_BYTES: u64 = 4 << 10;
/// The maximum number of reads from one pipe before the others are served.
const MAX_READS_PER_TURN: usize = 8;

pub(super) struct Container {
    pub create: Create,
    pub pid: Option<Pid>,
    pub started_at: Option<Timestamp>,
    pub exit: Option<Exit>,
    output: Option<Output>,
    /// The write end of its standard input: a pipe, or its terminal.
    input: Option<OwnedFd>,
    viewers: Viewers,
}

struct Output {
    file: LogFile,
    /// Both arrays are in the order of `STREAMS`.
    pipes: [Option<File>; 2],
    lines: [LineBuffer; 2],
}

const STREAMS: [Stream; 2] = [Stream::Stdout, Stream::Stderr];

impl Container {
    /// Creates the container's state and stdio pipes. The returned descriptors are for the OCI runtime.
    pub fn new(create: Create) -> io::Result<(Self, [OwnedFd; 3])> {
        let file = LogFile::open(&create.log, create.log_max_bytes, create.log_max_files)?;
        let (stdout_read, stdout_write) = output_pipe()?;
        let (stderr_read, stderr_write) = output_pipe()?;
        let output =
            Output { file, pipes: [Some(stdout_read), Some(stderr_read)], lines: Default::default() };
        let (stdin, input) = if create.stdin && !create.tty {
            pipe2(OFlag::O_CLOEXEC).map(|(read, write)| (read, Some(write)))?
        } else {
            (File::open("/dev/null")?.into(), None)
        };

        let output = Some(output);
        let viewers = Viewers::default();
        let container = Self { create, pid: None, started_at: None, exit: None, output, input, viewers };

        Ok((container, [stdin, stdout_write, stderr_write]))
    }

    /// Switches the container's input and output to its terminal.
    pub fn set_terminal(&mut self, terminal: OwnedFd) -> io::Result<()> {
        self.input = Some(terminal.try_clone()?);
        if let Some(output) = &mut self.output {
            // A terminal's output counts as stdout.
            output.pipes[0] = Some(terminal.into());
        }
        Ok(())
    }

    /// Also copies the output to these pipes. Returns the input descriptor, if there is one and it is
    /// requested or a terminal.
    pub fn attach(&mut self, pipes: [OwnedFd; 2], stdin: bool) -> io::Result<Option<OwnedFd>> {
        self.create.awaits_viewer = false;
        if self.viewers.holds_output() {
            self.viewers.hand_over(pipes);
            return Ok(None);
        }

        for (index, pipe) in pipes.into_iter().enumerate() {
            let is_open = self.output.as_ref().is_some_and(|output| output.pipes[index].is_some());
            if is_open {
                self.viewers.add(index, pipe);
            }
        }

        match &self.input {
            Some(input) if stdin || self.create.tty => input.try_clone().map(Some),
            _ => Ok(None),
        }
    }

    /// Handles the end of an attached client's input.
    pub fn close_input(&mut self) {
        if self.create.stdin_once && !self.create.tty {
            self.input = None;
        }
    }

    /// The container's ID in the OCI runtime. It is unique per attempt, so leftover state never conflicts.
    pub fn id(&self) -> String {
        oci_id(&self.create.name, self.create.attempt)
    }

    pub fn is_running(&self) -> bool {
        self.pid.is_some() && self.exit.is_none()
    }

    pub fn report(&self) -> ContainerReport {
        ContainerReport {
            name: self.create.name.clone(),
            attempt: self.create.attempt,
            started: self.started(),
            exit: self.exit.clone(),
        }
    }

    pub fn started(&self) -> Option<Started> {
        Some(Started { pid: self.pid?.as_raw(), started_at: self.started_at? })
    }

    pub fn viewers(&mut self) -> &mut Viewers {
        &mut self.viewers
    }

    pub fn viewer_poll_fds(&self) -> impl Iterator<Item = (PollFlags, BorrowedFd<'_>)> {
        self.viewers.poll_fds()
    }

    /// The open pipes, to be polled.
    pub fn pipes(&self) -> impl Iterator<Item = (usize, BorrowedFd<'_>)> {
        let output = self.output.iter().filter(|_| !self.viewers.is_behind() && !self.create.awaits_viewer);
        let pipes = output.flat_map(|output| output.pipes.iter().enumerate());
        pipes.filter_map(|(index, pipe)| Some((index, pipe.as_ref()?.as_fd())))
    }

    pub fn read_pipe(&mut self, index: usize, buffer: &mut [u8]) {
        if let Some(output) = &mut self.output {
            output.read(index, buffer, MAX_READS_PER_TURN, &mut self.viewers);
        }
    }

    /// Records the exit of the reaped main process. With its own PID namespace, all its processes are dead
    /// and the pipes hold all the output. With a shared one, later output from surviving processes is
    /// discarded.
    pub fn record_exit(&mut self, code: i32, signal: Option<i32>, buffer: &mut [u8]) -> Exit {
        if self.create.awaits_viewer {
            self.viewers.hold_output();
        }
        if let Some(mut output) = self.output.take() {
            output.drain(buffer, &mut self.viewers);
        }

        self.input = None;
        let oom = self.create.oom_file.as_deref().is_some_and(was_oom_killed);
        let mut exit = Exit::of_process(code, signal, oom, self.started_at, clock::wall());
        exit.message = termination_message(&self.create.exit_file.with_file_name(MESSAGE_FILE));

        if exit.message.is_empty() && code != 0 && self.create.message_from_log {
            exit.message = logs::read_tail(&self.create.log).unwrap_or_default();
        }

        // If the write fails, the shim still has the exit status in memory.
        let _ = durable::write_json(&self.create.exit_file, &exit);
        self.exit = Some(exit.clone());

        exit
    }
}

/// Reads the start of the termination message file. Empty if the container has none.
fn termination_message(file: &Path) -> String {
    let mut bytes = Vec::new();
    if let Ok(file) = File::open(file) {
        let _ = file.take(MAX_TERMINATION_MESSAGE_BYTES).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

impl Output {
    fn drain(&mut self, buffer: &mut [u8], viewers: &mut Viewers) {
        for index in 0..STREAMS.len() {
            self.read(index, buffer, usize::MAX, viewers);
            self.close(index, viewers);
        }
    }

    fn read(&mut self, index: usize, buffer: &mut [u8], max_reads: usize, viewers: &mut Viewers) {
        let mut lines = Vec::new();
        for _ in 0..max_reads {
            let Some(pipe) = &mut self.pipes[index] else { return };
            match pipe.read(buffer) {
                Ok(0) => return self.close(index, viewers),
                Ok(count) => {
                    lines.clear();
                    self.lines[index].feed(STREAMS[index], clock::wall(), &buffer[..count], &mut lines);
                    self.file.append(&lines);
                    viewers.broadcast(index, &buffer[..count]);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // A closed terminal returns an error instead of EOF.
                Err(_) => return self.close(index, viewers),
            }
        }
    }

    fn close(&mut self, index: usize, viewers: &mut Viewers) {
        let mut lines = Vec::new();
        self.lines[index].end(STREAMS[index], clock::wall(), &mut lines);
        self.file.append(&lines);
        self.pipes[index] = None;
        viewers.end(index);
    }
}

fn output_pipe() -> io::Result<(File, OwnedFd)> {
    let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
    // Only the read end is non-blocking, because programs fail on EAGAIN from their standard output.
    fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(|error: Errno| io::Error::from(error))?;
    Ok((File::from(read), write))
}
