//! A connection between two machines that have the same node key (`agent_members::recovery::copies`).
//!
//! It has its own protocol and is never entered in the table of connections, so it changes nothing about how either
//! end or any other member reaches the node. The end that dials does not listen on the mesh's port.

use std::error::Error;

use agent_cores::timing;
use quinn::{Connection, Endpoint, VarInt};
use tokio::time::timeout;

use super::unknown_nodes::UnknownNodes;
use super::wire::{self, Request, Response};
use super::{Mesh, connection, listen_address, tls};
use crate::identity::Identity;
use crate::identity::credential::Credential;
use crate::identity::pki::SERVER_NAME;
use crate::identity::roster::Roster;

/// Sends a request to this node's own listed address. Only an agent with this node's key can respond.
pub async fn request(
    identity: &Identity,
    request: &Request,
) -> Result<Response, Box<dyn Error + Send + Sync>> {
    let only_this_node = Roster::default();
    only_this_node.replace(vec![identity.member.clone()]);

    let unknown_nodes = UnknownNodes::new(&identity.ca_certificate).into();
    let config = tls::original_client_config(&Credential::new(identity)?, only_this_node, unknown_nodes)?;
    let endpoint = Endpoint::client(listen_address(0))?;

    let connection = endpoint.connect_with(config, identity.member.address, SERVER_NAME)?.await?;
    let (mut send, mut receive) = connection.open_bi().await?;
    wire::write_frame(&mut send, request).await?;

    Ok(wire::read_frame(&mut receive).await?)
}

/// Passes on the one request of a peer that has authenticated with this node's own key.
pub(super) async fn serve(mesh: Mesh, connection: Connection) {
    let exchange = async {
        if let Ok(streams) = connection.accept_bi().await {
            connection::read_request(mesh.clone(), mesh.me(), streams, Default::default()).await;
            connection.closed().await;
        }
    };

    let _ = timeout(timing::COPY_CHECK_TIMEOUT.get(), exchange).await;
    connection.close(VarInt::from_u32(0), b"done");
}
