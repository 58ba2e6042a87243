//! The shim's event loop: it serves requests, reaps children, copies output and sends events.
//!
//! A child is an OCI runtime call, a container's main process, an exec process, or an orphan that only needs
//! reaping. The loop is single-threaded and blocks only in `poll`.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::signalfd::SignalFd;
use nix::sys::socket::{SockFlag, accept4};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::container::Container;
use super::operation::{self, Caller, OciCall, Operation, OperationKind};
use super::pause::Pause;
use super::protocol::{self, Answer, Call, Create, MAX_MESSAGE_BYTES, Message, Refusal, Request};
use crate::clock;
use crate::ids::ContainerName;
use crate::paths::SHARED_PID_LINK;

/// After being idle for this long, the shim returns reclaimable memory to the kernel.
const IDLE_TIME: Duration = Duration::from_millis(100);

pub(super) struct Server {
    dir: PathBuf,
    oci_runtime: Option<PathBuf>,
    listener: OwnedFd,
    child_signals: SignalFd,
    connections: BTreeMap<u64, OwnedFd>,
    next_connection: u64,
    containers: BTreeMap<ContainerName, Container>,
    operations: BTreeMap<Pid, Operation>,
    sessions: BTreeMap<Pid, Session>,
    /// The pause process, if the containers share a PID namespace.
    pause: Option<Pause>,
    /// Exits of processes whose PID no finished runtime call has reported yet. Cleared when no call is in
    /// progress.
    early_exits: Vec<(Pid, ProcessExit)>,
    buffer: Vec<u8>,
    should_quit: bool,
}

struct Session {
    connection: u64,
    session: u64,
}

#[derive(Clone, Copy)]
struct ProcessExit {
    code: i32,
    signal: Option<i32>,
}

enum Ready {
    Children,
    Listener,
    Connection(u64),
    Pipe(ContainerName, usize),
    Viewer(ContainerName),
    ViewerGone(ContainerName, RawFd),
}

/// A response, with an optional file descriptor.
struct Response {
    answer: Answer,
    fd: Option<OwnedFd>,
}

impl From<Answer> for Response {
    fn from(answer: Answer) -> Response {
        Response { answer, fd: None }
    }
}

impl Server {
    pub fn new(dir: PathBuf, program: Option<PathBuf>, listener: OwnedFd, children: SignalFd) -> Self {
        Self {
            dir,
            oci_runtime: program,
            listener,
            child_signals: children,
            connections: BTreeMap::new(),
            next_connection: 0,
            containers: BTreeMap::new(),
            operations: BTreeMap::new(),
            sessions: BTreeMap::new(),
            pause: None,
            early_exits: Vec::new(),
            buffer: vec![0; MAX_MESSAGE_BYTES],
            should_quit: false,
        }
    }

    pub fn run(&mut self) -> io::Result<()> {
        while !self.should_quit {
            for ready in self.wait()? {
                match ready {
                    Ready::Children => self.reap()?,
                    Ready::Listener => self.accept(),
                    Ready::Connection(id) => self.read_request(id),
                    Ready::Pipe(name, index) => {
                        if let Some(container) = self.containers.get_mut(&name) {
                            container.read_pipe(index, &mut self.buffer);
                        }
                    }
                    Ready::Viewer(name) => {
                        if let Some(container) = self.containers.get_mut(&name) {
                            container.viewers().flush();
                        }
                    }
                    Ready::ViewerGone(name, pipe) => {
                        if let Some(container) = self.containers.get_mut(&name) {
                            container.viewers().hang_up(pipe);
                        }
                    }
                }
            }

            let now = clock::monotonic();
            for (pid, operation) in &mut self.operations {
                operation.enforce_deadline(*pid, now);
            }
        }

        Ok(())
    }

    fn wait(&self) -> io::Result<Vec<Ready>> {
        let mut sources = vec![Ready::Children, Ready::Listener];
        let mut fds = vec![
            PollFd::new(self.child_signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
        ];

        for (id, connection) in &self.connections {
            sources.push(Ready::Connection(*id));
            fds.push(PollFd::new(connection.as_fd(), PollFlags::POLLIN));
        }

        for (name, container) in &self.containers {
            for (index, pipe) in container.pipes() {
                sources.push(Ready::Pipe(name.clone(), index));
                fds.push(PollFd::new(pipe, PollFlags::POLLIN));
            }

            for (flags, viewer) in container.viewer_poll_fds() {
                sources.push(Ready::Viewer(name.clone()));
                fds.push(PollFd::new(viewer, flags));
            }
        }

        let mut poll_result = poll(&mut fds, self.poll_timeout());
        if poll_result == Ok(0) && self.operations.is_empty() {
            // Every pod has a shim and most are idle, so release memory just before a long wait.
            crate::sys::release_memory();
            poll_result = poll(&mut fds, PollTimeout::NONE);
        }

        match poll_result {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }

        let ready = sources.into_iter().zip(&fds).filter(|(_, fd)| fd.any() == Some(true));
        let ready = ready.map(|(source, fd)| match source {
            Ready::Viewer(name) if fd.revents().is_some_and(|events| events.contains(PollFlags::POLLERR)) => {
                Ready::ViewerGone(name, fd.as_fd().as_raw_fd())
            }
            source => source,
        });

        Ok(ready.collect())
    }

    fn poll_timeout(&self) -> PollTimeout {
        let Some(next) = self.operations.values().map(|operation| operation.deadline).min() else {
            return PollTimeout::try_from(IDLE_TIME).unwrap_or(PollTimeout::MAX);
        };

        let remaining = next.saturating_duration_since(clock::monotonic());
        // A call that was killed on timeout is reaped soon. Do not busy-wait until then.
        PollTimeout::try_from(remaining.max(Duration::from_millis(20))).unwrap_or(PollTimeout::MAX)
    }

    fn accept(&mut self) {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        if let Ok(fd) = accept4(&self.listener, flags) {
            self.connections.insert(self.next_connection, fd);
            self.next_connection += 1;
        }
    }

    fn read_request(&mut self, connection: u64) {
        let Some(socket) = self.connections.get(&connection) else { return };
        match protocol::receive::<Request>(socket, &mut self.buffer) {
            Ok(Some((request, fds))) => {
                let caller = Caller { connection, request: request.id };
                match self.handle_call(caller, request.call, fds) {
                    // The response is sent when the runtime call finishes.
                    Ok(None) => {}
                    Ok(Some(answer)) => self.reply(caller, Ok(answer)),
                    Err(refusal) => self.reply(caller, Err(refusal)),
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(None) | Err(_) => self.disconnect(connection),
        }
    }

    /// Handles an agent's disconnect, after which nobody reads the output of its exec processes.
    fn disconnect(&mut self, connection: u64) {
        self.connections.remove(&connection);
        for (pid, session) in &self.sessions {
            if session.connection == connection && session.session != protocol::DETACHED_SESSION {
                let _ = kill(*pid, Signal::SIGKILL);
            }
        }
    }

    /// `Ok(None)` means that the response follows when the OCI runtime has finished.
    fn handle_call(
        &mut self,
        caller: Caller,
        call: Call,
        fds: Vec<OwnedFd>,
    ) -> Result<Option<Response>, Refusal> {
        match call {
            Call::Create(create) => self.create(caller, create),
            Call::Start { name, limit_ms } => {
                let container = self.container(&name)?;
                container.started_at = Some(clock::wall());
                let id = container.id();
                let kind = OperationKind::Start { name };
                let plan = OciCall { kind, id, input: None, stdio: None, tty: false, limit_ms };
                self.spawn(caller, plan)
            }
            Call::Exec { name, session, process, limit_ms, tty } => {
                let container = self.container(&name)?;
                if !container.is_running() {
                    return Err(Refusal::NotRunning);
                }

                let id = container.id();
                let stdio = fds.try_into().map_err(|_| Refusal::Io("exec needs three descriptors".into()))?;
                let kind = OperationKind::Exec { session };

                self.spawn(
                    caller,
                    OciCall { kind, id, input: Some(&process), stdio: Some(stdio), tty, limit_ms },
                )
            }
            Call::Attach { name, stdin } => {
                let container = self.container(&name)?;
                if !container.is_running() && !container.viewers().holds_output() {
                    return Err(Refusal::NotRunning);
                }

                let pipes = fds.try_into().map_err(|_| Refusal::Io("attach needs two descriptors".into()))?;
                let fd = container.attach(pipes, stdin).map_err(|error| Refusal::Io(error.to_string()))?;
                Ok(Some(Response { answer: Answer::Done, fd }))
            }
            Call::CloseInput { name } => {
                self.container(&name)?.close_input();
                Ok(Some(Answer::Done.into()))
            }
            Call::Signal { name, signal } => {
                let container = self.container(&name)?;
                if container.exit.is_some() {
                    return Err(Refusal::NotRunning);
                }

                let pid = container.pid.ok_or(Refusal::NotRunning)?;
                send_signal(pid, signal)
            }
            Call::SignalSession { session, signal } => {
                let entry = self.sessions.iter().find(|(_, candidate)| candidate.session == session);
                let pid = *entry.ok_or(Refusal::NotRunning)?.0;

                if signal == libc::SIGKILL {
                    // Kill the whole process group, as closing a terminal would.
                    let _ = nix::sys::signal::killpg(pid, Signal::SIGKILL);
                }

                send_signal(pid, signal)
            }
            Call::Delete { name, limit_ms } => {
                let id = self.container(&name)?.id();
                let kind = OperationKind::Delete { name };
                let plan = OciCall { kind, id, input: None, stdio: None, tty: false, limit_ms };
                self.spawn(caller, plan)
            }
            Call::Status => {
                let containers = self.containers.values().map(Container::report);
                Ok(Some(Answer::Containers(containers.collect()).into()))
            }
            Call::Quit if self.containers.values().any(Container::is_running) => Err(Refusal::StillRunning),
            Call::Quit => {
                self.should_quit = true;
                Ok(Some(Answer::Done.into()))
            }
        }
    }

    fn container(&mut self, name: &ContainerName) -> Result<&mut Container, Refusal> {
        self.containers.get_mut(name).ok_or(Refusal::UnknownContainer)
    }

    fn create(&mut self, caller: Caller, create: Create) -> Result<Option<Response>, Refusal> {
        if self.containers.contains_key(&create.name) {
            return Err(Refusal::Exists);
        }

        let name = create.name.clone();
        let bundle = create.bundle.clone();
        let limit_ms = create.limit_ms;
        let io_refusal = |error: io::Error| Refusal::Io(error.to_string());

        if create.shared_pid && self.pause.is_none() {
            self.pause = Some(Pause::spawn(&self.dir.join(SHARED_PID_LINK)).map_err(io_refusal)?);
        }

        let tty = create.tty;
        let (container, stdio) = Container::new(create).map_err(io_refusal)?;
        let kind = OperationKind::Create { name: name.clone() };
        let id = container.id();
        let stdio = Some(stdio);
        let result = self.spawn(caller, OciCall { kind, id, input: Some(&bundle), stdio, tty, limit_ms });
        self.containers.insert(name, container);

        result
    }

    fn spawn(&mut self, caller: Caller, plan: OciCall) -> Result<Option<Response>, Refusal> {
        let result = operation::spawn(&self.dir, self.oci_runtime.as_deref(), plan, caller);
        let (pid, operation) = result.map_err(|error| Refusal::Io(error.to_string()))?;
        self.operations.insert(pid, operation);
        Ok(None)
    }

    fn reap(&mut self) -> io::Result<()> {
        // Signals coalesce, so they are only drained. `waitpid` finds every child that has exited.
        while self.child_signals.read_signal()?.is_some() {}

        loop {
            let (pid, process_exit) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, ProcessExit { code, signal: None }),
                Ok(WaitStatus::Signaled(pid, signal, _)) => {
                    let signal = signal as i32;
                    (pid, ProcessExit { code: 128 + signal, signal: Some(signal) })
                }
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => break,
                Ok(_) | Err(Errno::EINTR) => continue,
                Err(error) => return Err(error.into()),
            };

            match self.operations.remove(&pid) {
                Some(operation) => self.handle_operation_exit(&operation, process_exit),
                None => self.handle_process_exit(pid, process_exit),
            }
        }

        if self.operations.is_empty() {
            self.early_exits.clear();
        }

        Ok(())
    }

    fn handle_operation_exit(&mut self, operation: &Operation, process_exit: ProcessExit) {
        let outcome = operation.finish(process_exit.code);
        let pid = *outcome.as_ref().unwrap_or(&None);
        let answer = outcome.and_then(|pid| {
            let answer = self.apply_operation(operation, pid);
            let terminal = operation.terminal()?;
            match (&operation.kind, terminal) {
                (OperationKind::Create { name }, Some(terminal)) => {
                    let result = self.container(name)?.set_terminal(terminal);
                    result.map_err(|error| Refusal::Io(error.to_string()))?;
                    Ok(answer.into())
                }
                (_, fd) => Ok(Response { answer, fd }),
            }
        });

        if let (Err(_), OperationKind::Delete { name }) = (&answer, &operation.kind) {
            // The agent removes any state that the runtime left behind before it reuses the ID.
            self.containers.retain(|other_name, container| other_name != name || container.is_running());
        }

        // Respond before sending the exit event, because the process may already have exited.
        self.reply(operation.caller, answer);

        if let Some(pid) = pid {
            self.handle_early_exit(pid);
        }
    }

    fn apply_operation(&mut self, operation: &Operation, pid: Option<Pid>) -> Answer {
        match (&operation.kind, pid) {
            (OperationKind::Create { name }, Some(pid)) => {
                if let Some(container) = self.containers.get_mut(name) {
                    container.pid = Some(pid);
                }
                Answer::Pid(pid.as_raw())
            }
            (OperationKind::Exec { session }, Some(pid)) => {
                let connection = operation.caller.connection;
                let session = *session;
                self.sessions.insert(pid, Session { connection, session });

                if !self.connections.contains_key(&connection) {
                    let _ = kill(pid, Signal::SIGKILL);
                }

                Answer::Pid(pid.as_raw())
            }
            (OperationKind::Start { name }, _) => {
                self.containers.get(name).and_then(Container::started).map_or(Answer::Done, Answer::Started)
            }
            (OperationKind::Delete { name }, _) => {
                self.containers.remove(name);
                Answer::Done
            }
            _ => Answer::Done,
        }
    }

    /// Handles a process that exited before its PID was known.
    fn handle_early_exit(&mut self, pid: Pid) {
        if let Some(index) = self.early_exits.iter().position(|(exited_pid, _)| *exited_pid == pid) {
            let (_, process_exit) = self.early_exits.remove(index);
            self.handle_process_exit(pid, process_exit);
        }
    }

    fn handle_process_exit(&mut self, pid: Pid, process_exit: ProcessExit) {
        if let Some(Session { connection, session }) = self.sessions.remove(&pid) {
            self.send_message(connection, &Message::SessionExited { session, code: process_exit.code });
            return;
        }

        // The containers die with the pause process, and the next container needs a new one.
        if self.pause.take_if(|pause| pause.pid == pid).is_some() {
            return;
        }

        let owner = self.containers.values_mut().find(|container| container.pid == Some(pid));
        let Some(container) = owner else {
            self.early_exits.push((pid, process_exit));
            return;
        };

        let exit = container.record_exit(process_exit.code, process_exit.signal, &mut self.buffer);
        let name = container.create.name.clone();
        let attempt = container.create.attempt;
        let message = Message::Exited { name, attempt, exit };
        let connections: Vec<u64> = self.connections.keys().copied().collect();
        for connection in connections {
            self.send_message(connection, &message);
        }
    }

    fn reply(&mut self, caller: Caller, response: Result<Response, Refusal>) {
        let (answer, fd) = match response {
            Ok(Response { answer, fd }) => (Ok(answer), fd),
            Err(refusal) => (Err(refusal), None),
        };
        let fds: Vec<BorrowedFd> = fd.iter().map(AsFd::as_fd).collect();
        self.send_message_with(caller.connection, &Message::Reply { id: caller.request, answer }, &fds);
    }

    /// Sends a message. An agent that does not read is disconnected, and resynchronizes with `Status`.
    fn send_message(&mut self, connection: u64, message: &Message) {
        self.send_message_with(connection, message, &[]);
    }

    fn send_message_with(&mut self, connection: u64, message: &Message, fds: &[BorrowedFd]) {
        let Some(socket) = self.connections.get(&connection) else { return };
        if protocol::send(socket, message, fds).is_err() {
            self.disconnect(connection);
        }
    }
}

fn send_signal(pid: Pid, signal: i32) -> Result<Option<Response>, Refusal> {
    match crate::sys::send_signal(pid, signal) {
        Ok(()) => Ok(Some(Answer::Done.into())),
        Err(error) if error.raw_os_error() == Some(Errno::ESRCH as i32) => Err(Refusal::NotRunning),
        Err(error) => Err(Refusal::Io(error.to_string())),
    }
}
