//! A scenario's session on a test cluster, where commands can also run on a chosen node.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rand::rngs::StdRng;
use scenario::cluster::Failure;
use scenario::session::interrupt;
pub use scenario::session::{
    COMMAND_LIMIT, EXIT_INTERRUPTED, RunError, StopOnDrop, json_items, repeat_until_stopped, text_at,
};
use serde_json::Value;

use crate::clock;
use crate::cluster::{Applied, Cluster, ClusterError, Fault, NodeState, NodeStatus};
use crate::process::Output;

/// Sets `$pid` to a process of the node's prober pod, or exits with [`NO_PROBER`]. The pod is entered with
/// nsenter, because `skein exec` needs the agent, which a fault may have stopped.
pub const FIND_PROBER_SCRIPT: &str = "pid=; for p in /proc/[0-9]*; do if [ -e $p/root/testbed-prober ] && \
    read -r name <$p/comm && [ \"$name\" = httpd ]; then pid=${p#/proc/}; break; fi; done; [ -n \"$pid\" ] || exit 77";
const NO_PROBER: i32 = 77;

pub type Session = scenario::session::Session<Cluster>;

impl From<ClusterError> for RunError {
    fn from(error: ClusterError) -> RunError {
        RunError::Cluster(error.into())
    }
}

/// A flag that Ctrl-C sets; a second one ends the process. Call this before any thread starts, so that all
/// threads inherit the signal mask.
pub fn on_interrupt() -> io::Result<Arc<AtomicBool>> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM].into_iter().collect();
    signals.thread_block()?;

    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    clock::thread("signals", move || {
        while signals.wait().is_ok() {
            interrupt(&flag);
        }
    })?;

    Ok(interrupted)
}

impl scenario::cluster::Cluster for Cluster {
    fn nodes(&self) -> Vec<NodeStatus> {
        Cluster::nodes(self)
    }

    fn leader(&self) -> Option<String> {
        Cluster::leader(self)
    }

    fn pods(&self, leader: &str, timeout: Duration) -> Result<Value, Failure> {
        Ok(json(self, leader, &["get", "pods", "-A"], timeout)?)
    }

    fn inject(&self, fault: &Fault, rng: &mut StdRng) -> Result<Applied, Failure> {
        Ok(Cluster::inject(self, fault, rng)?)
    }

    fn apply(&self, manifest: &str) -> Result<(), Failure> {
        skein(self, &["apply", "-f", "-"], manifest.as_bytes(), COMMAND_LIMIT)?;
        Ok(())
    }

    fn skein(&self, args: &[&str], timeout: Duration) -> Result<String, Failure> {
        Ok(skein(self, args, b"", timeout)?)
    }

    fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
        self.outside().connect(to, timeout)
    }

    fn run_outside(&self, argv: &[&str]) -> io::Result<Output> {
        let variables = self.client_environment();
        let env = ["env"].into_iter().chain(variables.iter().map(String::as_str));
        self.outside().run(env.chain(argv.iter().copied()))
    }

    fn run_inside(&self, node: &str, argv: &[&str], timeout: Duration) -> Result<Output, Failure> {
        let seconds = timeout.as_secs_f64();
        let script = format!(
            "{FIND_PROBER_SCRIPT}; exec timeout -s KILL {seconds} nsenter -t $pid -m -n -p -r -w /bin/busybox \"$@\""
        );
        let argv = [&["sh", "-c", &script, "probe"], argv].concat();

        match self.run(node, &argv, b"", timeout + Duration::from_secs(5))? {
            output if output.code() == Some(NO_PROBER) => {
                Err(format!("the prober pod is not running on {node}").into())
            }
            output => Ok(output),
        }
    }

    fn scaled(&self, timeout: Duration) -> Duration {
        Cluster::scaled(self, timeout)
    }
}

fn json(cluster: &Cluster, node: &str, args: &[&str], timeout: Duration) -> Result<Value, RunError> {
    let argv = [&["skein"], args, &["-o", "json"]].concat();
    let output = cluster.run(node, &argv, b"", timeout)?.ok()?;
    serde_json::from_str(&output)
        .map_err(|error| RunError::expected(format!("JSON from `{}`", argv.join(" ")), error.to_string()))
}

fn api_node(cluster: &Cluster) -> Result<String, RunError> {
    let running_nodes = cluster.nodes().into_iter().filter(|node| node.state == NodeState::Running);
    let running_nodes: Vec<String> = running_nodes.map(|node| node.name).collect();
    let node =
        cluster.leader().filter(|leader| running_nodes.contains(leader)).or(running_nodes.first().cloned());
    node.ok_or_else(|| RunError::expected("a node with a running agent", "there is none"))
}

fn skein(cluster: &Cluster, args: &[&str], stdin: &[u8], timeout: Duration) -> Result<String, RunError> {
    Ok(cluster.run(&api_node(cluster)?, &[&["skein"], args].concat(), stdin, timeout)?.ok()?)
}

/// Commands on the nodes of a session's cluster.
pub trait OnNodes {
    /// The standard output of a command that must succeed.
    fn ok(&self, node: &str, argv: &[&str]) -> Result<String, RunError>;

    /// The output of `skein ARGS -o json` on a node.
    fn json(&self, node: &str, args: &[&str]) -> Result<Value, RunError> {
        self.json_within(node, args, COMMAND_LIMIT)
    }

    fn json_within(&self, node: &str, args: &[&str], timeout: Duration) -> Result<Value, RunError>;

    /// The node to send commands to: the leader, or else any node with a running agent.
    fn api_node(&self) -> Result<String, RunError>;

    fn skein(&self, args: &[&str], stdin: &[u8], timeout: Duration) -> Result<String, RunError>;

    /// Saves the agents' logs and the state that routes requests, because the nodes are about to be destroyed.
    fn save_diagnostics(&self, directory: &Path) -> io::Result<()>;
}

impl OnNodes for Session {
    fn ok(&self, node: &str, argv: &[&str]) -> Result<String, RunError> {
        Ok(self.cluster.run(node, argv, b"", COMMAND_LIMIT)?.ok()?)
    }

    fn json_within(&self, node: &str, args: &[&str], timeout: Duration) -> Result<Value, RunError> {
        json(&self.cluster, node, args, timeout)
    }

    fn api_node(&self) -> Result<String, RunError> {
        api_node(&self.cluster)
    }

    fn skein(&self, args: &[&str], stdin: &[u8], timeout: Duration) -> Result<String, RunError> {
        skein(&self.cluster, args, stdin, timeout)
    }

    fn save_diagnostics(&self, directory: &Path) -> io::Result<()> {
        const DIAGNOSTIC_COMMANDS: [&str; 10] = [
            "skein cluster status",
            "skein why -A",
            "skein get pods -A -o wide",
            "skein events -A",
            "skein get endpointslices -A -o yaml",
            "nft list table inet skein",
            "ip -d addr",
            "ip route show table all",
            "ip neigh; bridge fdb",
            "conntrack -L",
        ];

        let awake_nodes = self.nodes_in(&[NodeState::Running, NodeState::AgentStopped]);
        for node in self.cluster.nodes() {
            if let Ok(log) = self.cluster.log(&node.name) {
                std::fs::write(directory.join(format!("{}.log", node.name)), log)?;
            }
            if !awake_nodes.contains(&node.name) {
                continue;
            }

            let state = DIAGNOSTIC_COMMANDS.map(|line| {
                let output = self.cluster.run(&node.name, &["sh", "-c", line], b"", Duration::from_secs(5));
                format!(
                    "--- {line}\n{}\n",
                    output.map_or_else(|error| error.to_string(), |o| o.stdout + &o.stderr)
                )
            });
            std::fs::write(directory.join(format!("{}.txt", node.name)), state.concat())?;
        }

        Ok(())
    }
}
