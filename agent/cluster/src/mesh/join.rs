//! The transport of join requests over the mesh port, on both sides. `agent_members::members::join` decides who may
//! join.
//!
//! The joining node sends nothing until it has verified the CA by its hash. It learns the cluster's network
//! settings before it asks to join, so that it can withdraw if they do not fit.

use std::net::{IpAddr, SocketAddr};

use agent_cores::timing;
use api::network::ClusterNetwork;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use raft_store::{Supported, Version};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;

use super::wire::{self, JoinRequest, JoinResponse, SupportedVersions};
use super::{Incoming, Mesh, tls};
use crate::identity::pki::{self, Token};

/// The join request failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("no response from {address} within 5 s: {}", unreachable_advice(*address))]
    Unreachable { address: SocketAddr },
    #[error("cannot verify the node at {address}: {why}; check that the token belongs to that cluster")]
    Untrusted { address: SocketAddr, why: String },
    #[error("{0}")]
    Refused(String),
    #[error("joining through {address} was interrupted: {why}; try again")]
    Broken { address: SocketAddr, why: String },
}

/// Advice for when this address does not respond.
pub fn unreachable_advice(address: SocketAddr) -> String {
    match address.port() {
        port @ crate::config::API_PORT => {
            format!("{port} is the API port: use {} without a port", address.ip())
        }
        port => format!(
            "check the address, that an agent is running there, and that UDP port {port} is open (run 'skein doctor' there)"
        ),
    }
}

/// What a member tells a node before it asks to join.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Greeting {
    /// The settings that this node must use if it joins.
    #[serde(flatten)]
    pub network: ClusterNetwork,
    pub timeout_factor: Option<u32>,
    /// The source address with which the node's packets arrive.
    pub seen_as: Option<IpAddr>,
    /// The member's listed address, and whether it is behind NAT.
    pub listed_as: Option<SocketAddr>,
    pub is_behind_nat: bool,
    /// Not empty if the cluster encrypts pod traffic.
    pub wireguard_ports: Vec<u16>,
    /// Whether the member knows [`wire::NO_VOTER_PREFIX`].
    pub accepts_no_voter: bool,
    /// Whether it knows [`wire::WITNESS_PREFIX`].
    pub accepts_witness: bool,
}

/// A connection to a member, on which the cluster has not been asked to change anything yet.
pub struct Joining {
    pub greeting: Greeting,
    address: SocketAddr,
    endpoint: Endpoint,
    connection: Connection,
    send: SendStream,
    receive: RecvStream,
}

/// Connects to the member at `address`, and learns the cluster's network settings.
pub async fn connect(address: SocketAddr, token: &Token, supported: Supported) -> Result<Joining, JoinError> {
    connect_with(address, token, supported, &[tls::JOIN_ALPN, tls::OLD_JOIN_ALPN]).await
}

pub(super) async fn connect_with(
    address: SocketAddr,
    token: &Token,
    supported: Supported,
    protocols: &[&[u8]],
) -> Result<Joining, JoinError> {
    let config = tls::joining_client_config(token.ca_hash, protocols).map_err(broken_error(address))?;
    let local_address = SocketAddr::new(std::net::Ipv4Addr::UNSPECIFIED.into(), 0);
    let endpoint = Endpoint::client(local_address).map_err(broken_error(address))?;
    let dialling = endpoint.connect_with(config, address, pki::SERVER_NAME).map_err(broken_error(address))?;
    let connection = match tokio::time::timeout(timing::JOIN_CONNECT_TIMEOUT.get(), dialling).await {
        Err(_) | Ok(Err(quinn::ConnectionError::TimedOut)) => return Err(JoinError::Unreachable { address }),
        Ok(Err(error)) => return Err(JoinError::Untrusted { address, why: error.to_string() }),
        Ok(Ok(connection)) => connection,
    };

    let (mut send, mut receive) = connection.open_bi().await.map_err(broken_error(address))?;
    let versions = SupportedVersions { oldest: supported.oldest.0, newest: supported.newest.0 };
    wire::write_frame(&mut send, &versions).await.map_err(broken_error(address))?;

    // An older member can only be in a cluster with the default ranges and port.
    let greeting = if uses_old_protocol(&connection) {
        Greeting::default()
    } else {
        match read_response(&mut receive, address).await? {
            JoinResponse::Network(text) => serde_json::from_str(&text).map_err(broken_error(address))?,
            _ => return Err(broken_error(address)("the network settings are missing")),
        }
    };

    Ok(Joining { greeting, address, endpoint, connection, send, receive })
}

impl Joining {
    /// Sends the join request.
    pub async fn send_request(mut self, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
        wire::write_frame(&mut self.send, request).await.map_err(broken_error(self.address))?;
        let response = read_response(&mut self.receive, self.address).await;
        self.connection.close(0u32.into(), b"done");
        self.endpoint.wait_idle().await;
        response
    }
}

async fn read_response(receive: &mut RecvStream, address: SocketAddr) -> Result<JoinResponse, JoinError> {
    let read = tokio::time::timeout(timing::JOIN_REQUEST_TIMEOUT, wire::read_frame(receive)).await;
    match read.map_err(|_| broken_error(address)("request timed out"))?.map_err(broken_error(address))? {
        JoinResponse::Refused(why) => Err(JoinError::Refused(why)),
        response => Ok(response),
    }
}

fn broken_error<E: ToString>(address: SocketAddr) -> impl Fn(E) -> JoinError {
    move |error| JoinError::Broken { address, why: error.to_string() }
}

fn uses_old_protocol(connection: &Connection) -> bool {
    super::connection::protocol(connection).as_deref() == Some(tls::OLD_JOIN_ALPN)
}

impl Mesh {
    /// Tells joining nodes from now on that they need WireGuard on these ports, if there are any.
    pub fn set_wireguard_ports(&self, ports: Vec<u16>) {
        self.0.wireguard_ports.send_replace(ports);
    }
}

impl SupportedVersions {
    fn supported(&self) -> Supported {
        Supported { oldest: Version(self.oldest), newest: Version(self.newest) }
    }
}

/// Reads the single request that a joining node may send, within a short timeout: it is unauthenticated until
/// it presents its token.
pub async fn serve(mesh: Mesh, connection: Connection, permit: OwnedSemaphorePermit) {
    let network = mesh.0.network;
    let greeting = Greeting {
        network,
        timeout_factor: Some(timing::factor()),
        seen_as: Some(connection.remote_address().ip().to_canonical()),
        listed_as: mesh.0.roster.get(mesh.me()).map(|member| member.address),
        is_behind_nat: mesh.0.is_behind_nat,
        wireguard_ports: mesh.0.wireguard_ports.borrow().clone(),
        accepts_no_voter: true,
        accepts_witness: true,
    };

    let receive_request = async {
        let (mut send, mut receive) = connection.accept_bi().await.ok()?;
        let supported = wire::read_frame::<SupportedVersions>(&mut receive).await.ok()?.supported();

        if !uses_old_protocol(&connection) {
            let response = JoinResponse::Network(serde_json::to_string(&greeting).ok()?);
            wire::write_frame(&mut send, &response).await.ok()?;
        }

        Some((send, wire::read_frame::<JoinRequest>(&mut receive).await.ok()?, supported))
    };

    // Datagrams would be buffered unread, and a joining node sends none.
    let receive_request = async {
        tokio::select! {
            request = receive_request => request,
            _ = connection.read_datagram() => None,
        }
    };

    let Ok(Some((mut send, request, supported))) =
        tokio::time::timeout(timing::UNAUTHENTICATED_TIMEOUT.get(), receive_request).await
    else {
        return connection.close(2u32.into(), b"no join request");
    };

    if uses_old_protocol(&connection) && !network.has_default_addressing() {
        let why = "the cluster has its own pod range, Service range or VXLAN port, and the binary on this machine is too old for that: upgrade skein on this machine, then join again";
        let _ = wire::write_frame(&mut send, &JoinResponse::Refused(why.into())).await;
    } else {
        // The dispatcher sends the response.
        let _ = mesh.0.incoming.send(Incoming::Join { request, supported, send }).await;
    }

    // Wait until the connection ends, or the peer has taken too long to read it.
    let _ = tokio::time::timeout(timing::JOIN_REQUEST_TIMEOUT, connection.read_datagram()).await;
    connection.close(0u32.into(), b"answered");
    drop(permit);
}
