//! The testbed's end of the socket to a host's init: it sends requests and tracks the reported state of
//! commands and the agent. One thread per boot reads the socket until the init exits.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::wire::{self, End, Report, Request};
use crate::{clock, slowdown};

const HOST_GONE: &str = "the host is gone";

/// The last reported state of a host's agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentState {
    /// The PID inside the host; `None` while the agent is not running.
    pub pid: Option<i32>,
    pub starts: u64,
    /// The PID and exit status of the last agent process that exited.
    pub last_exit: Option<(i32, End)>,
    start_error: Option<String>,
}

#[derive(Debug, Clone)]
pub enum CommandState {
    Requested,
    Running(i32),
    FailedToStart(String),
    Exited(End),
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    commands: BTreeMap<u64, CommandState>,
    agent: AgentState,
    ready: Option<Result<(), String>>,
    is_closed: bool,
}

/// The connection to a host's init. It lives as long as the host.
#[derive(Debug)]
pub struct InitConnection {
    socket: OwnedFd,
    state: Mutex<State>,
    changed: Condvar,
}

impl InitConnection {
    pub fn new(socket: OwnedFd) -> io::Result<Arc<InitConnection>> {
        let reader = socket.try_clone()?;
        let connection =
            Arc::new(InitConnection { socket, state: Mutex::default(), changed: Condvar::new() });

        let weak = Arc::downgrade(&connection);
        clock::thread("testbed-link", move || {
            loop {
                let report = wire::recv::<Report>(reader.as_fd());
                let Some(connection) = weak.upgrade() else { return };

                match report {
                    Ok(Some((report, _))) => connection.lock().apply(report),
                    Ok(None) | Err(_) => connection.lock().is_closed = true,
                }

                connection.changed.notify_all();
                if connection.lock().is_closed {
                    return;
                }
            }
        })?;

        Ok(connection)
    }

    /// Waits until the init has built the root filesystem.
    pub fn wait_until_ready(&self, timeout: Duration) -> Result<(), String> {
        let ready = self.wait(timeout, |state| {
            state.ready.clone().or(state.is_closed.then(|| Err(HOST_GONE.to_owned())))
        });
        ready.unwrap_or_else(|| Err(format!("its init was not ready within {timeout:?}")))
    }

    /// Starts a command with these standard input, output and error descriptors, and waits until it runs.
    pub fn start(
        &self,
        argv: Vec<String>,
        env: Vec<(String, String)>,
        fds: [BorrowedFd<'_>; 3],
        timeout: Duration,
    ) -> Result<(u64, i32), String> {
        let id = self.lock().register_command();
        wire::send(self.socket.as_fd(), &Request::Run { id, argv, env }, &fds)
            .map_err(|error| error.to_string())?;

        let outcome = self.wait(timeout, |state| match state.commands.get(&id) {
            Some(CommandState::Requested) if !state.is_closed => None,
            Some(CommandState::Running(pid)) => Some(Ok((id, *pid))),
            // It exited before we saw it running.
            Some(CommandState::Exited(_)) => Some(Ok((id, 0))),
            Some(CommandState::FailedToStart(reason)) => Some(Err(reason.clone())),
            Some(CommandState::Requested) | None => Some(Err(HOST_GONE.to_owned())),
        });

        outcome.unwrap_or_else(|| Err(format!("its init did not respond within {timeout:?}")))
    }

    /// Waits for a command to exit; `None` on timeout. If the host died, the command is reported as killed by SIGKILL.
    pub fn wait_for_exit(&self, id: u64, timeout: Duration) -> Option<End> {
        self.wait(timeout, |state| match state.commands.get(&id) {
            Some(CommandState::Exited(end)) => Some(*end),
            _ => state.is_closed.then_some(End::Signal(Signal::SIGKILL as i32)),
        })
    }

    pub fn forget(&self, id: u64) {
        self.lock().commands.remove(&id);
    }

    pub fn signal(&self, id: u64, signal: Signal) -> io::Result<()> {
        wire::send(self.socket.as_fd(), &Request::Signal { id, signal: signal as i32 }, &[])
    }

    pub fn start_agent(
        &self,
        argv: Vec<String>,
        env: Vec<(String, String)>,
        restart: bool,
        log: BorrowedFd<'_>,
        timeout: Duration,
    ) -> Result<i32, String> {
        let earlier_starts = {
            let mut state = self.lock();
            state.agent.start_error = None;
            state.agent.starts
        };

        wire::send(self.socket.as_fd(), &Request::StartAgent { argv, env, restart }, &[log])
            .map_err(|error| error.to_string())?;

        let outcome = self.wait(timeout, |state| match (&state.agent.start_error, state.agent.pid) {
            (Some(reason), _) => Some(Err(reason.clone())),
            (None, Some(pid)) if state.agent.starts > earlier_starts => Some(Ok(pid)),
            (None, None) if state.agent.starts > earlier_starts => {
                Some(Err("it exited immediately: see its log".to_owned()))
            }
            _ => state.is_closed.then(|| Err(HOST_GONE.to_owned())),
        });

        outcome.unwrap_or_else(|| Err(format!("its init did not respond within {timeout:?}")))
    }

    pub fn signal_agent(&self, signal: Signal, disable_restart: bool) -> io::Result<()> {
        wire::send(self.socket.as_fd(), &Request::SignalAgent { signal: signal as i32, disable_restart }, &[])
    }

    pub fn agent(&self) -> AgentState {
        self.lock().agent.clone()
    }

    pub fn wait_agent<T>(&self, timeout: Duration, check: impl Fn(&AgentState) -> Option<T>) -> Option<T> {
        self.wait(timeout, |state| check(&state.agent))
    }

    fn wait<T>(&self, timeout: Duration, check: impl Fn(&State) -> Option<T>) -> Option<T> {
        let deadline = clock::now() + slowdown::stretch(timeout);
        let mut state = self.lock();
        loop {
            if let Some(value) = check(&state) {
                return Some(value);
            }

            let remaining = deadline.saturating_duration_since(clock::now());
            if remaining.is_zero() {
                return None;
            }

            self.changed.wait_for(&mut state, remaining);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn register_command(&mut self) -> u64 {
        self.last_id += 1;
        self.commands.insert(self.last_id, CommandState::Requested);
        self.last_id
    }

    fn apply(&mut self, report: Report) {
        match report {
            Report::Ready => self.ready = Some(Ok(())),
            Report::Failed { reason } => self.ready = Some(Err(reason)),
            Report::Started { id, pid } => self.update_command(id, CommandState::Running(pid)),
            Report::NotStarted { id, reason } => self.update_command(id, CommandState::FailedToStart(reason)),
            Report::Exited { id, end } => self.update_command(id, CommandState::Exited(end)),
            Report::AgentStarted { pid } => {
                self.agent.pid = Some(pid);
                self.agent.starts += 1;
            }
            Report::AgentNotStarted { reason } => self.agent.start_error = Some(reason),
            Report::AgentExited { pid, end } => {
                self.agent.pid = None;
                self.agent.last_exit = Some((pid, end));
            }
        }
    }

    /// Updates a command's state. Reports for commands that are no longer tracked are ignored.
    fn update_command(&mut self, id: u64, new_state: CommandState) {
        self.commands.entry(id).and_modify(|state| *state = new_state);
    }
}
