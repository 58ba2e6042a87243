//! API handlers for the overlay's encryption. The leader and the nodes carry a change out.

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::{Member, read_members};
use agent_cluster::store::{Attempts, TransactError};
use agent_cores::timing;
use agent_members::members::encryption::{self, phases};
use agent_network::network::{FabricHandle, draining};
use agent_objects::objects::{no_leader, write_error};
use api::errors::ApiError;
use api::skein_v1::{EncryptionAction, EncryptionRequest};
use control::features;
use futures_util::future::join_all;
use hyper::Request;
use hyper::body::Incoming;

use crate::server::http::{self, Reply};

pub async fn status(cluster: &Cluster) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    http::reply(200, &encryption::status(&view, cluster.network()))
}

pub async fn change(cluster: &Cluster, request: Request<Incoming>) -> Reply {
    let EncryptionRequest { action, port } = super::read_json(request).await?;
    if port.is_some() && action != EncryptionAction::On {
        return Err(ApiError::BadRequest("a port can be chosen only when encryption is turned on".into()));
    }

    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = super::view_supporting(cluster, features::ENCRYPTION, "encryption is").await?;

        let old_setting = encryption::setting(&view);
        let new_setting =
            old_setting.request(action, port).map_err(|refusal| ApiError::BadRequest(refusal.to_string()))?;
        if new_setting == old_setting {
            return status(cluster).await;
        }
        if old_setting.ports().is_empty() {
            check_port(
                port.unwrap_or(phases::DEFAULT_PORT),
                cluster.network().vxlan_port,
                &read_members(&view),
            )?;
        }

        match cluster.store.transact(encryption::replace_setting(&view, &new_setting), None).await {
            Ok(_) => return status(cluster).await,
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(write_error(error)),
        }
    }

    Err(ApiError::Unavailable("the setting was changed concurrently; try again".into()))
}

fn check_port(first_port: u16, vxlan_port: u16, members: &[Member]) -> Result<(), ApiError> {
    let mut used_ports = members.iter().map(|member| member.address.port()).chain([vxlan_port]);
    let why = match first_port {
        0 | u16::MAX => "WireGuard needs two consecutive ports between 1 and 65535",
        _ if used_ports.any(|port| [first_port, first_port + 1].contains(&port)) => {
            "the cluster already uses it or the next one"
        }
        _ => return Ok(()),
    };

    Err(ApiError::BadRequest(format!("cannot use port {first_port}: {why}; choose another with --port")))
}

/// After a node's removal, the members that do not confirm in time that they have deleted its key.
pub async fn members_still_trusting(cluster: &Cluster, fabric: &FabricHandle) -> Vec<String> {
    let view = cluster.store.view();
    if encryption::setting(&view).ports().is_empty() {
        return Vec::new();
    }

    let checks = read_members(&view).into_iter().map(async |member| {
        let confirmation = draining::wait_for_revision(cluster, fabric, member.node_id(), view.revision());
        tokio::time::timeout(timing::REQUEST_DEADLINE.get(), confirmation)
            .await
            .is_err()
            .then_some(member.name)
    });

    join_all(checks).await.into_iter().flatten().collect()
}
