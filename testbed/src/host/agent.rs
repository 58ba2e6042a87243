//! Starts, kills, stops and waits for a host's agent. The host's init restarts it, as systemd would.

use std::fs;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::init_connection::{AgentState, InitConnection};
use super::{Host, HostError, SKEIN_PATH};
use crate::wire::End;

const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

impl Host {
    /// Starts the agent. If it dies, it is restarted after 0.2 s, as systemd would do.
    pub fn start_agent(&self) -> Result<i32, HostError> {
        self.start_agent_with(&[], true)
    }

    pub fn start_agent_with(&self, flags: &[&str], restart: bool) -> Result<i32, HostError> {
        if self.shared.skein.is_none() {
            return Err(HostError::NoSkein { host: self.name.clone() });
        }

        let cgroup_parent = self.cgroup_parent();
        let base_argv = [SKEIN_PATH, "agent", "--cgroup-parent", &cgroup_parent];
        let argv = base_argv.iter().chain(flags).map(|argument| (*argument).to_owned()).collect();

        self.start_program_as_agent(argv, restart)
    }

    /// Starts an arbitrary program in place of the agent.
    pub fn start_program_as_agent(&self, argv: Vec<String>, restart: bool) -> Result<i32, HostError> {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log_path());
        let log = log.map_err(|source| self.io_error("opening the agent's log", source))?;
        let connection = self.init_connection()?;
        let start_result =
            connection.start_agent(argv, self.shared.config.env.clone(), restart, log.as_fd(), AGENT_TIMEOUT);
        start_result.map_err(|reason| HostError::Agent { host: self.name.clone(), reason })
    }

    /// Signals the agent, disables its restart, and waits for it to exit. `None` if it was not running.
    pub fn stop_agent(&self, signal: Signal) -> Result<Option<End>, HostError> {
        let connection = self.init_connection()?;
        let pid = connection.agent().pid;
        connection
            .signal_agent(signal, true)
            .map_err(|source| self.io_error("signalling the agent", source))?;
        let Some(pid) = pid else { return Ok(None) };
        self.wait_for_agent_exit(&connection, pid).map(Some)
    }

    /// Kills the agent as a crash would: the init restarts it if it was started with `restart`.
    pub fn kill_agent(&self, signal: Signal) -> Result<(), HostError> {
        let connection = self.init_connection()?;
        let Some(pid) = connection.agent().pid else { return Ok(()) };
        connection
            .signal_agent(signal, false)
            .map_err(|source| self.io_error("signalling the agent", source))?;
        self.wait_for_agent_exit(&connection, pid).map(drop)
    }

    /// Waits until an agent other than `previous` runs.
    pub fn wait_for_new_agent(&self, previous: Option<i32>, timeout: Duration) -> Result<i32, HostError> {
        let connection = self.init_connection()?;
        let new_pid = connection.wait_agent(timeout, |agent| agent.pid.filter(|pid| Some(*pid) != previous));
        new_pid.ok_or_else(|| HostError::Timeout {
            host: self.name.clone(),
            what: "restart its agent",
            timeout,
        })
    }

    /// The agent's pid inside the host.
    pub fn agent_pid(&self) -> Result<Option<i32>, HostError> {
        Ok(self.init_connection()?.agent().pid)
    }

    /// The agent's PID, number of starts and last exit.
    pub fn agent(&self) -> Result<AgentState, HostError> {
        Ok(self.init_connection()?.agent())
    }

    fn wait_for_agent_exit(&self, connection: &InitConnection, pid: i32) -> Result<End, HostError> {
        let ended =
            connection.wait_agent(AGENT_TIMEOUT, |agent| agent.last_exit.filter(|(ended, _)| *ended == pid));
        let timeout_error = || HostError::Timeout {
            host: self.name.clone(),
            what: "see its agent exit",
            timeout: AGENT_TIMEOUT,
        };
        ended.map(|(_, end)| end).ok_or_else(timeout_error)
    }
}
