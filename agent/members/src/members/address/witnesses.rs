//! Asks other members whether they reach this node at an address, before it moves there.

use std::net::IpAddr;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::pki::Token;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::join;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cores::timing;
use futures_util::future::join_all;
use raft_store::{NodeId, Supported};
use tokio::net::TcpStream;

use crate::members::join::authority_hash;

const MAX_WITNESSES: usize = 3;

/// What a peer must confirm.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    /// It can connect to the address. The peer itself may still be listed in another network.
    Inbound,
    /// This node's packets also reach it from that address.
    BothWays,
}

/// A node without peers needs no confirmation.
pub(super) async fn confirm(cluster: &Cluster, ip: IpAddr, proof: Proof) -> bool {
    let suspects = cluster.suspects();
    let mut peers = cluster.roster.all();
    peers.retain(|member| member.node_id() != cluster.me());
    peers.sort_by_key(|member| suspects.contains(&member.node_id()));

    let verdicts = join_all(peers.iter().take(MAX_WITNESSES).map(|peer| ask(cluster, peer, ip, proof))).await;
    verdicts.is_empty() || verdicts.contains(&true)
}

async fn ask(cluster: &Cluster, peer: &Member, ip: IpAddr, proof: Proof) -> bool {
    if proof == Proof::BothWays && seen_as(cluster, peer).await != Some(ip) {
        return false;
    }

    // Older peers cannot be asked to connect. The handshake shows that their responses arrive.
    if cluster.store.view().version() < control::features::RELEASE_0_4 {
        return true;
    }

    let response = cluster.mesh.request(peer.node_id(), Request::ConnectBack { ip }).await;
    matches!(response, Ok(Response::Reached(true)))
}

async fn seen_as(cluster: &Cluster, peer: &Member) -> Option<IpAddr> {
    let token =
        Token { ca_hash: authority_hash(cluster, &cluster.store.view()).ok()?, secret: String::new() };
    let address = cluster.mesh.address_hint(peer.node_id()).unwrap_or(peer.address);

    join::connect(address, &token, Supported::OURS).await.ok()?.greeting.seen_as
}

/// Uses the API port, because a firewall would pass packets to the mesh port as responses.
pub async fn connect_back(cluster: &Cluster, from: NodeId, ip: IpAddr) -> Response {
    let Some(member) = cluster.roster.get(from) else { return Response::Reached(false) };
    let connection = TcpStream::connect((ip, member.api_port));

    Response::Reached(matches!(tokio::time::timeout(timing::DIAL_TIMEOUT.get(), connection).await, Ok(Ok(_))))
}
