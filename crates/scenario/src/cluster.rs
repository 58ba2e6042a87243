//! What a scenario needs from the cluster that it runs on.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::fault::Fault;
use crate::process::Output;

/// Why a cluster could not do something. It is only ever printed.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A test cluster or an installed one. All methods block, and are called from many threads.
pub trait Cluster: Sync {
    /// Called for every attempt of a probe, so it must not wait for the network.
    fn nodes(&self) -> Vec<NodeStatus>;

    fn leader(&self) -> Option<String>;

    /// The list of all pods.
    fn pods(&self, leader: &str, limit: Duration) -> Result<Value, Failure>;

    /// `rng` resolves the targets `random` and `follower`.
    fn inject(&self, fault: &Fault, rng: &mut StdRng) -> Result<Applied, Failure>;

    fn apply(&self, manifest: &str) -> Result<(), Failure>;

    /// The standard output of `skein ARGS`, which must succeed.
    fn skein(&self, args: &[&str], limit: Duration) -> Result<String, Failure>;

    /// Connects as a client outside the cluster.
    fn connect(&self, to: SocketAddr, limit: Duration) -> io::Result<TcpStream>;

    /// Runs one of this machine's programs as a client outside the cluster. The program limits its own time.
    fn run_outside(&self, argv: &[&str]) -> io::Result<Output>;

    /// Runs a BusyBox applet in the node's prober pod, and kills it at the limit.
    fn run_inside(&self, node: &str, argv: &[&str], limit: Duration) -> Result<Output, Failure>;

    /// Whether [`Cluster::run_inside`] can reach a node that is up.
    fn can_run_inside(&self, _node: &str) -> bool {
        true
    }

    /// Whether the leader and the pods can be queried from here at the moment.
    fn is_observable(&self) -> bool {
        true
    }

    /// Whether a fault takes effect when [`Cluster::inject`] returns, rather than when it is called.
    fn injects_late(&self) -> bool {
        false
    }

    /// The namespace of the prober pods.
    fn namespace(&self) -> &str {
        "default"
    }

    /// The time to allow on this cluster for what usually takes `limit`.
    fn scaled(&self, limit: Duration) -> Duration {
        limit
    }
}

/// A fault that was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The fault with its targets resolved, such as "kill host2".
    pub description: String,
    pub nodes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    Running,
    AgentStopped,
    Paused,
    Down,
    Removed,
}

impl std::fmt::Display for NodeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            NodeState::Running => "running",
            NodeState::AgentStopped => "agent-stopped",
            NodeState::Paused => "paused",
            NodeState::Down => "down",
            NodeState::Removed => "removed",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub address: Ipv4Addr,
    pub state: NodeState,
}
