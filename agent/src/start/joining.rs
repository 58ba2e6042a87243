//! Joins an existing cluster, and starts this node as its member.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::config::Config;
use agent_cluster::identity::pki::{self, Token};
use agent_cluster::identity::{self, Identity};
use agent_cluster::mesh::join;
use agent_cluster::mesh::wire::{JoinRequest, JoinResponse};
use agent_cluster::store::OpenMode;
use agent_cores::timing;
use agent_members::members::address::{mismatch, selection};
use agent_members::members::join::JoinError;
use agent_members::members::{advertised, timeout_factor};
use agent_server::server::ApiServer;
use api::skein_v1::AddressSelector;

use super::host_network::{self, Origin};
use super::wiring::start;
use super::{RunError, SetupResponse, base_response, node_name};
use agent_members::members::join::Role;

pub(super) struct JoinOptions {
    /// The mesh address of any member.
    pub address: SocketAddr,
    pub token: Token,
    pub name: Option<String>,
    pub selector: Option<AddressSelector>,
    pub role: Role,
    /// The cluster's timeout factor, if the caller knows it. A slow machine needs it for its first connection.
    pub timeout_factor: Option<u32>,
}

pub(super) async fn join_cluster(
    config: &Config,
    JoinOptions { address, token, name, selector, role, timeout_factor }: JoinOptions,
) -> Result<(Arc<ApiServer>, SetupResponse), RunError> {
    let name = node_name(config, name)?;
    let choice = selection::choose(config, selector.as_ref(), Some(address))?;

    timing::set_factor(timeout_factor.unwrap_or(1));

    // Two connections, because a member waits only briefly for the request, and the steps between may be slow.
    let connect = || join::connect(address, &token, raft_store::Supported::OURS);
    let greeting = connect().await?.greeting;
    timing::set_factor(greeting.timeout_factor.unwrap_or(1));

    if role == Role::Witness && !greeting.accepts_witness {
        return Err(join::JoinError::Refused(JoinError::WitnessUnsupported.to_string()).into());
    }
    if role == Role::NoVoter && !greeting.accepts_no_voter {
        return Err(join::JoinError::Refused(JoinError::NoVoterUnsupported.to_string()).into());
    }

    let (node_address, local_address) = advertised::addresses(config, choice.address);
    advertised::check_join(address, &greeting, &token, node_address).await?;

    let network = greeting.network;
    let mut warnings = host_network::check(network, Origin::Cluster).await?;

    if !greeting.wireguard_ports.is_empty() {
        let encryption_check = agent_members::members::encryption::check_machine(&greeting.wireguard_ports);
        encryption_check.await.map_err(RunError::CannotJoinEncrypted)?;
    }

    // Ask to join, with a key that the cluster is to sign.
    let key = identity::joining_key(&config.data, &token.ca_hash)?;
    let signing_request = pki::signing_request(&key)?;
    let request = JoinRequest {
        secret: format!("{}{}", role.prefix(), token.secret),
        name,
        address: SocketAddr::new(node_address, config.mesh_port),
        api_port: config.api_port,
        signing_request,
    };

    let response = connect().await?.send_request(&request).await?;
    let JoinResponse::Welcome { cluster, epoch, certificate, ca_certificate, member, members, .. } = response
    else {
        return Err(RunError::InvalidResponse("refused".into()));
    };

    let to_error = |error: serde_json::Error| RunError::InvalidResponse(error.to_string());
    let identity = Identity {
        cluster,
        epoch,
        member: serde_json::from_str(&member).map_err(to_error)?,
        local_address,
        network,
        key,
        certificate,
        ca_certificate,
        known: serde_json::from_str(&members).map_err(to_error)?,
    };

    // Save the identity, and start as a member.
    agent_network::network::encryption::prepare_join(&config.data)?;
    choice.save(&config.data)?;
    identity.save(&config.data)?;
    timeout_factor::apply(&config.data, greeting.timeout_factor.unwrap_or(1));

    let server = start(config, identity, OpenMode::Joining).await?;
    identity::remove_joining_keys(&config.data);

    // Only a warning, because the networks may be routed to each other.
    let mismatch = mismatch::check_join(&server.cluster.identity, address, &greeting, &token).await;
    warnings.extend(mismatch.map(|mismatch| mismatch.message));

    let response = SetupResponse { warnings, ..base_response(&server.cluster) };
    Ok((server, response))
}
