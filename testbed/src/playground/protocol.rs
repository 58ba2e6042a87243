//! The messages between the commands and a cluster's owner process: one line of JSON each way.

use std::fmt;
use std::io::{self, BufRead, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterConfig, DriverKind, Fault, NodeStatus};

pub const CONTROL_SOCKET: &str = "control.sock";

/// What `up` asks the owner to start.
#[derive(Debug, Serialize, Deserialize)]
pub struct Launch {
    pub config: ClusterConfig,
    pub bare: bool,
}

/// Each is answered with a `Result<T, String>`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Status,
    Kubeconfig,
    /// Answered with the command line to execute.
    Shell {
        node: String,
        command: Vec<String>,
    },
    Forward {
        port: u16,
        address: Option<Ipv4Addr>,
        local: Option<u16>,
    },
    Inject(Fault),
    /// Answered with the owner's pid, before it stops.
    Down,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Status {
    pub directory: PathBuf,
    pub driver: DriverKind,
    /// The owner process.
    pub pid: u32,
    pub leader: Option<String>,
    pub nodes: Vec<NodeStatus>,
    pub faults: Vec<String>,
    /// For SKEIN_SOCKET.
    pub socket: PathBuf,
    pub forwards: Vec<Endpoint>,
}

/// A forwarded loopback port.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Endpoint {
    pub name: String,
    pub local: SocketAddr,
    /// None means any running node.
    pub address: Option<Ipv4Addr>,
    pub port: u16,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "NODE     ADDRESS      STATE")?;
        for NodeStatus { name, address, state } in &self.nodes {
            let role = if self.leader.as_ref() == Some(name) { " (leader)" } else { "" };
            writeln!(f, "{name:<8} {address:<12} {state}{role}")?;
        }

        if !self.faults.is_empty() {
            writeln!(f, "\nFAULTS\n{}", self.faults.join("\n"))?;
        }
        if !self.forwards.is_empty() {
            writeln!(f, "\nLOCAL             REMOTE              FORWARD")?;
        }

        for Endpoint { name, local, address, port } in &self.forwards {
            let remote =
                format!("{}:{port}", address.map_or("any node".to_owned(), |address| address.to_string()));
            writeln!(f, "{local:<17} {remote:<19} {name}")?;
        }

        Ok(())
    }
}

pub fn send(mut to: impl Write, message: &impl Serialize) -> io::Result<()> {
    to.write_all((serde_json::to_string(message)? + "\n").as_bytes())?;
    to.flush()
}

pub fn receive<T: DeserializeOwned>(from: &mut impl BufRead) -> io::Result<T> {
    let mut line = String::new();
    if from.read_line(&mut line)? == 0 {
        return Err(io::Error::other("the cluster's process exited without an answer"));
    }
    Ok(serde_json::from_str(&line)?)
}
