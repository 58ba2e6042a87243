//! Answers pings while this node's agent restarts, because voters that run the first release treat one second
//! of silence as a node failure.
//!
//! Peers use a node's newest connection, so the new agent takes over automatically. The stand-in must not
//! send anything else as the node, or write to its disk.

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;

use agent_cores::timing;
use futures_util::future::join_all;
use quinn::Endpoint;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::unknown_nodes::UnknownNodes;
use super::wire::{self, Datagram};
use super::{Class, listen_address, tls};
use crate::identity::Identity;
use crate::identity::credential::Credential;
use crate::identity::pki::SERVER_NAME;
use crate::identity::roster::Roster;

/// Runs until SIGTERM.
pub async fn run(data: &Path) -> Result<(), Box<dyn Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let identity = Identity::load(data)?.ok_or("this machine is not a cluster member")?;
    let roster = Roster::default();
    let mut endpoint = Endpoint::client(listen_address(0))?;
    roster.replace(identity.known.clone());

    let unknown_nodes = UnknownNodes::new(&identity.ca_certificate).into();
    let config = tls::client_config(
        &Credential::new(&identity)?,
        roster,
        unknown_nodes,
        Class::Control,
        identity.epoch,
    )?;
    endpoint.set_default_client_config(config);

    let agent_down = watch::Sender::new(false);
    let peers = identity.known.iter().filter(|member| member.id != identity.member.id);
    let responders = join_all(peers.map(|member| serve(&endpoint, member.address, agent_down.subscribe())));
    let poll_agent = async {
        while timeout(timing::RETRY_PAUSE, sigterm.recv()).await.is_err() {
            agent_down.send_replace(!is_bound(identity.member.address.port()));
        }
    };

    tokio::select! {
        () = poll_agent => {}
        _ = responders, if identity.known.len() > 1 => {}
    }

    endpoint.close(0u32.into(), b"closing");
    let _ = timeout(timing::MESH_CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    Ok(())
}

/// Reads `/proc` instead of binding the port, which could take it from a starting agent.
fn is_bound(port: u16) -> bool {
    std::fs::read_to_string("/proc/net/udp")
        .is_ok_and(|sockets| sockets.contains(&format!(": 00000000:{port:04X} ")))
}

/// Dials again whenever an agent has stopped, because that agent's connection is the newer one.
async fn serve(endpoint: &Endpoint, member: SocketAddr, mut agent_down: watch::Receiver<bool>) {
    while agent_down.wait_for(|agent_down| *agent_down).await.is_ok() {
        let restarted = async {
            let _ = agent_down.wait_for(|agent_down| !agent_down).await;
            let _ = agent_down.wait_for(|agent_down| *agent_down).await;
        };
        tokio::select! {
            _ = answer_pings(endpoint, member) => sleep(timing::RETRY_PAUSE).await,
            () = restarted => {}
        }
    }
}

/// Returns when the connection ends.
async fn answer_pings(endpoint: &Endpoint, member: SocketAddr) -> Result<(), Box<dyn Error>> {
    let connection = endpoint.connect(member, SERVER_NAME)?.await?;
    loop {
        if let Ok(Datagram::Ping(number)) = wire::decode(&connection.read_datagram().await?) {
            connection.send_datagram(wire::encode(&Datagram::Pong(number)).into())?;
        }
    }
}
