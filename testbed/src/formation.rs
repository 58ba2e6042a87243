//! The steps that form a cluster from booted hosts: start the agents, run `init`, join the others, and wait.
//!
//! Tests, benchmarks, chaos runs and [`Cluster`](crate::cluster::Cluster) share them. They differ in how they
//! reach a host, how long they wait, and how they report a failure.

use std::fmt::Display;

use serde_json::Value;

use crate::{Host, HostError, slowdown};

/// The path of the agent's socket inside a host.
pub const AGENT_SOCKET: &str = "/run/skein/agent.sock";

/// The command that creates a cluster with the default timeouts.
pub const DEFAULT_INIT: &[&str] = &["skein", "init"];

/// The command that creates a cluster. A very slow machine also needs longer timeouts between the nodes.
pub fn init_command() -> Vec<&'static str> {
    match slowdown::factor() {
        Ok(5..) => [DEFAULT_INIT, &["--timeout-factor", "3"]].concat(),
        _ => DEFAULT_INIT.to_vec(),
    }
}

/// A fixture that forms a cluster.
pub trait Formation {
    type Error: From<HostError> + Display;

    /// Repeats `attempt` until it succeeds or the fixture's timeout expires. An attempt fails with what it saw.
    fn retry(&self, what: &str, attempt: impl Fn() -> Result<(), String>) -> Result<(), Self::Error>;

    /// The cluster's status as a host reports it, if its agent responds.
    fn status_on(&self, host: &Host) -> Option<Value>;

    /// The error for a command that succeeded with the wrong output.
    fn unexpected_output(message: String) -> Self::Error;

    /// The standard output of a command that must succeed.
    fn run_on(&self, host: &Host, argv: &[&str]) -> Result<String, Self::Error> {
        Ok(host.run_ok(argv)?)
    }

    /// Called after a host has joined.
    fn report_joined(&self, _host: &Host) {}

    /// Waits until a host's agent has created its socket.
    fn wait_for_agent(&self, host: &Host) -> Result<(), Self::Error> {
        let what = format!("the agent on {} (see {})", host.name(), host.log_path().display());
        self.retry(&what, || {
            self.run_on(host, &["test", "-S", AGENT_SOCKET]).map(drop).map_err(|error| error.to_string())
        })
    }

    /// Starts an agent with the default flags on each host, then waits for all of them.
    fn start_agents(&self, hosts: &[Host]) -> Result<(), Self::Error> {
        for host in hosts {
            host.start_agent()?;
        }
        for host in hosts {
            self.wait_for_agent(host)?;
        }

        Ok(())
    }

    /// Runs `init` on the first host, and joins the others one by one. Their agents must be running.
    fn init_and_join(&self, hosts: &[Host], init: &[&str]) -> Result<(), Self::Error> {
        let Some((first, others)) = hosts.split_first() else { return Ok(()) };
        self.run_on(first, init)?;

        for host in others {
            self.join_through(first, host, &[])?;
        }

        Ok(())
    }

    /// Creates a token on `member`, and returns the `skein join` command that uses it.
    fn create_join_command(&self, member: &Host, token_flags: &[&str]) -> Result<Vec<String>, Self::Error> {
        let output = self.run_on(member, &[&["skein", "token", "create"], token_flags].concat())?;

        match output.lines().map(str::trim).find(|line| line.starts_with("skein join ")) {
            Some(line) => Ok(line.split_whitespace().map(String::from).collect()),
            None => Err(Self::unexpected_output(format!("no join command in {output:?}"))),
        }
    }

    /// Joins `host` to the cluster of `member`, with a new token.
    fn join_through(&self, member: &Host, host: &Host, token_flags: &[&str]) -> Result<(), Self::Error> {
        let command = self.create_join_command(member, token_flags)?;
        let argv: Vec<&str> = command.iter().map(String::as_str).collect();
        self.run_on(host, &argv)?;

        self.report_joined(host);
        Ok(())
    }

    /// Waits until a host reports exactly this many voters.
    fn wait_for_voter_count(&self, host: &Host, count: usize) -> Result<(), Self::Error> {
        self.retry(&format!("{count} voters"), || expect_count(self.status_on(host), "voters", count))
    }

    /// Waits until each of these hosts reports as many members as there are hosts.
    fn wait_for_members(&self, hosts: &[Host]) -> Result<(), Self::Error> {
        for host in hosts {
            let what = format!("{} to know all members", host.name());
            self.retry(&what, || expect_count(self.status_on(host), "members", hosts.len()))?;
        }

        Ok(())
    }
}

/// Checks the length of a list in a status.
fn expect_count(status: Option<Value>, list: &str, expected: usize) -> Result<(), String> {
    let count = status.unwrap_or_default()[list].as_array().map_or(0, Vec::len);
    if count == expected { Ok(()) } else { Err(format!("{count} {list}")) }
}
