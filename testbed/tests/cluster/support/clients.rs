//! Connections that a test opens from inside a pod.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::waits::until_program_is_loaded;
use crate::support::world::{World, pod};

const COMMAND: &str = "sleep 424242";

/// A pod's network namespace. It works without the node's agent.
pub struct ClientPod(PathBuf);

impl ClientPod {
    pub fn manifest(world: &World, node: usize) -> Value {
        let mut client = pod("client", &format!("exec {COMMAND}"), "Always");
        client["metadata"]["labels"] = json!({"app": "client"});
        client["spec"]["nodeName"] = json!(world.host(node).name());
        client
    }

    pub fn start(world: &World, node: usize) -> ClientPod {
        ClientPod::start_from(world, node, &ClientPod::manifest(world, node))
    }

    pub fn start_from(world: &World, node: usize, manifest: &Value) -> ClientPod {
        world.apply(node, manifest);

        let pid = until_program_is_loaded(world, node, COMMAND);
        let init_pid = world.host(node).init_pid().unwrap();
        ClientPod(format!("/proc/{init_pid}/root/proc/{pid}/ns/net").into())
    }

    pub fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
        netfabric::inside(&self.0, move || TcpStream::connect_timeout(&to, timeout))
    }
}
