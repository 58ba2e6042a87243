//! Probes whether another node's agent, or at least its kernel, responds.
//!
//! Sends a ping datagram every 100 ms until the failure timeout, and also connects to the node's API port.
//! `agent_cores::liveness` interprets the result.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use agent_cluster::clock;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::Mesh;
use agent_cluster::mesh::wire::Datagram;
use agent_cores::liveness::ProbeResult;
use agent_cores::timing;
use api::network::ClusterNetwork;
use parking_lot::Mutex;
use raft_store::NodeId;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The pings that are waiting for a pong.
pub struct Pings {
    network: ClusterNetwork,
    waiting: Mutex<HashMap<u64, (NodeId, oneshot::Sender<()>)>>,
    /// The nodes whose kernel has stopped answering through the overlay, with their addresses at that time.
    lost_overlays: Mutex<BTreeMap<NodeId, IpAddr>>,
}

impl Pings {
    pub fn new(network: ClusterNetwork) -> Pings {
        Pings { network, waiting: Mutex::default(), lost_overlays: Mutex::default() }
    }

    /// Handles a pong. It counts only if it comes from the node that was pinged.
    pub fn handle_pong(&self, from: NodeId, number: u64) {
        let mut waiting = self.waiting.lock();
        if waiting.get(&number).is_some_and(|(pinged, _)| *pinged == from)
            && let Some((_, reply)) = waiting.remove(&number)
        {
            let _ = reply.send(());
        }
    }

    /// Probes a member's agent and kernel for the full probe duration.
    pub async fn probe(&self, mesh: &Mesh, member: &Member) -> ProbeResult {
        let api_address = SocketAddr::new(member.address.ip(), member.api_port);
        match tokio::join!(self.agent_responds(mesh, member.node_id()), kernel_responds(api_address)) {
            (true, _) => ProbeResult::Agent,
            (false, true) if !self.is_another_machine(mesh, member).await => ProbeResult::Kernel,
            (false, _) => ProbeResult::Nothing,
        }
    }

    pub fn set_lost_overlays(&self, nodes: BTreeMap<NodeId, IpAddr>) {
        *self.lost_overlays.lock() = nodes;
    }

    /// Whether something else answers at the member's address, for example after DHCP has reassigned it.
    async fn is_another_machine(&self, mesh: &Mesh, member: &Member) -> bool {
        let id = member.node_id();
        if mesh.is_address_reused(id) {
            return true;
        }

        let is_lost = self.lost_overlays.lock().get(&id) == Some(&member.address.ip());
        if !is_lost {
            return false;
        }

        // The set is a few seconds old, and the node may just have returned.
        let block = self.network.default_network().block(member.block);
        let Some(overlay) = block.map(api::network::node_address) else { return false };

        !kernel_responds((overlay, member.api_port).into()).await
    }

    /// Whether `node` answered at least one of the pings of a whole probe.
    pub async fn agent_responds(&self, mesh: &Mesh, node: NodeId) -> bool {
        let number = clock::random_u64();
        let (reply, mut pong) = oneshot::channel();
        self.waiting.lock().insert(number, (node, reply));

        let attempts = timing::DEATH_SILENCE.get().as_millis() / timing::DEATH_PROBE_INTERVAL.as_millis();
        let mut reached = false;
        for _ in 0..attempts {
            mesh.send_to_suspect(node, &Datagram::Ping(number));
            if tokio::time::timeout(timing::DEATH_PROBE_INTERVAL, &mut pong)
                .await
                .is_ok_and(|pong| pong.is_ok())
            {
                reached = true;
                break;
            }
        }

        self.waiting.lock().remove(&number);
        reached
    }
}

/// Whether a connection to this port is accepted or refused. Tries twice, because a packet may be lost.
pub async fn kernel_responds(address: SocketAddr) -> bool {
    for _ in 0..2 {
        match timeout(timing::DEATH_SILENCE.get() / 2, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            // An unreachable host may become reachable in a moment.
            Ok(Err(_)) => tokio::time::sleep(timing::DEATH_PROBE_INTERVAL).await,
            Err(_) => {}
        }
    }

    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_kernel_responds_by_accepting_or_refusing_a_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap();
        assert!(kernel_responds(port).await, "the kernel completes the handshake without an accept call");
        drop(listener);
        assert!(kernel_responds(port).await, "refused");
    }
}
