//! Requests about one node below `/skein/v1/nodes`: its data, copying its images away, and its removal.

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster;
use agent_cluster::store::{Attempts, Store, TransactError, TransactionBuilder};
use agent_disks::images::Images;
use agent_disks::images::copies::repair;
use agent_disks::images::copies::report;
use agent_disks::images::copies::survey;
use agent_disks::images::copies::survey::Survey;
use agent_members::members::address::{self, MoveError};
use agent_members::members::eviction_pause;
use agent_members::members::join::{self, RemoveError};
use agent_objects::objects::{Freshness, no_leader, write_error};
use agent_operations::obstacles;
use api::errors::ApiError;
use api::skein_v1::obstacles::{ObstacleKind, Operation};
use api::skein_v1::{LocatedNode, NodeData, RemovedNode, SetNodeAddress};
use control::obstacles::{NodeObservations, Survey as ObstacleSurvey};
use raft_store::View;

use crate::server::ApiServer;
use crate::server::http::{self, Reply};

/// The data that only this node has. Works from the local state, so also without a quorum.
pub async fn last_copies(images: &Images, name: &str) -> Reply {
    let cluster = &images.cluster;
    let has_leader = cluster.store.leader().is_some();
    let view = if has_leader { cluster.store.linearizable_view().await } else { None };
    let is_current = view.is_some();
    let view = view.unwrap_or_else(|| cluster.store.view());
    check_member(&view, name)?;

    let last_copies = report::last_copies(&Survey::of(images, view).await, name);
    http::reply(200, &NodeData { is_current, last_copies })
}

pub async fn obstacles(server: &ApiServer, name: &str, operation: Option<&str>) -> Reply {
    let Some(operation) = operation.and_then(Operation::parse) else {
        let names = Operation::ALL.map(Operation::as_str).join(", ");
        return Err(ApiError::BadRequest(format!("the parameter 'operation' must be one of {names}")));
    };

    http::reply(200, &obstacles::of_node(&server.images, &server.pings, name, operation).await?)
}

/// Connects to the member at an address that the member list lacks.
pub async fn locate(cluster: &Cluster, address: &str) -> Reply {
    let with_own_port = |ip| std::net::SocketAddr::new(ip, cluster.identity.member.address.port());
    let socket_address = address.parse().or_else(|_| address.parse().map(with_own_port));
    let socket_address = socket_address
        .map_err(|_| ApiError::BadRequest(format!("invalid address \"{address}\": use IP or IP:PORT")))?;
    let id = cluster.mesh.locate(socket_address).await.map_err(|why| {
        if let Some(advice) = cluster.outdated_members_advice() {
            return ApiError::BadRequest(format!("no known node was found at {socket_address}; {advice}"));
        }

        ApiError::BadRequest(format!(
            "no other node of this cluster was found at {socket_address} ({why}): check the address, and that its agent is running"
        ))
    })?;

    http::reply(200, &LocatedNode { name: cluster.mesh.name_of(id) })
}

/// Changes this node's own address. If it differs from the one in use, the agent then restarts.
pub async fn set_address(cluster: &Cluster, credential: &Credential, request: SetNodeAddress) -> Reply {
    match address::set(cluster, credential, request.selector).await {
        Ok(address) => http::reply(200, &address),
        Err(MoveError::Store(error)) => Err(write_error(error)),
        Err(MoveError::Identity(error)) => Err(ApiError::Internal(error.to_string())),
        Err(error) => Err(ApiError::BadRequest(error.to_string())),
    }
}

/// One round of a drain; the client repeats it until no image remains.
pub async fn copy_images(images: &Images, name: &str) -> Reply {
    let view = images.objects.view(Freshness::Linearizable).await?;
    check_member(&view, name)?;

    if survey::nodes(&view, &images.cluster.suspects()).0.get(name).is_some_and(|node| !node.is_cordoned) {
        return Err(ApiError::BadRequest(format!(
            "node \"{name}\" is not cordoned, so it keeps its images: run 'skein node drain {name}'"
        )));
    }

    http::reply(200, &repair::drain(images, view, name).await)
}

pub async fn remove(server: &ApiServer, name: &str, force: bool) -> Reply {
    let ApiServer { images, fabric, .. } = server;
    if !force {
        check_replicated_volumes(server, name).await?;
    }

    match join::remove(&images.cluster, name, force).await {
        Ok(()) => {}
        Err(RemoveError::Write(error)) => return Err(agent_objects::objects::write_error(error)),
        Err(error) => return Err(ApiError::BadRequest(error.to_string())),
    }

    // The leader corrects whatever this misses. A node that removed itself can no longer write.
    if name != images.cluster.name() {
        let _ = tokio::time::timeout(
            agent_cores::timing::REQUEST_DEADLINE.get(),
            repair::correct_holders(images),
        )
        .await;
    }

    let still_trusted_by = super::encryption::members_still_trusting(&images.cluster, fabric).await;
    http::reply(200, &RemovedNode { removed: name.into(), still_trusted_by })
}

/// The quorum is checked later, together with the removal's transaction.
async fn check_replicated_volumes(server: &ApiServer, name: &str) -> Result<(), ApiError> {
    let view = server.objects.view(Freshness::Linearizable).await?;
    check_member(&view, name)?;

    let node = name.to_owned();
    let list = move |survey: &ObstacleSurvey<'_>| survey.obstacles(&node, &NodeObservations::default());
    let obstacles = obstacles::ask(&server.cluster, &server.pings, &view, Operation::Removal, list).await?;

    let only_copies = obstacles.into_iter().filter(|obstacle| obstacle.kind == ObstacleKind::OnlyGoodCopy);
    let volumes: Vec<String> = only_copies.map(|obstacle| obstacle.subject).collect();
    if volumes.is_empty() {
        return Ok(());
    }

    Err(ApiError::BadRequest(format!(
        "node \"{name}\" has the only good copy of these replicated volumes: {}. Keep it running until 'skein volume ls' shows them as healthy, or add --force to give up their data",
        volumes.join(", ")
    )))
}

fn check_member(view: &View, name: &str) -> Result<(), ApiError> {
    match view.get(roster::key(name).as_bytes()) {
        Some(_) => Ok(()),
        None => Err(ApiError::BadRequest(RemoveError::Unknown(name.into()).to_string())),
    }
}

/// Ends the eviction pause at an operator's request. Returns whether it was on.
pub async fn confirm_dead(store: &Store) -> Result<bool, ApiError> {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = store.linearizable_view().await.ok_or_else(no_leader)?;
        let Some(entry) = view.get(eviction_pause::KEY.as_bytes()).filter(|_| eviction_pause::is_on(&view))
        else {
            return Ok(false);
        };

        let plan = TransactionBuilder::new()
            .expect_revision(eviction_pause::KEY, entry.mod_revision().0)
            .put(eviction_pause::KEY, eviction_pause::record(false));
        match store.transact(plan.build(), None).await {
            Ok(_) => return Ok(true),
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(write_error(error)),
        }
    }

    Err(ApiError::Unavailable("the eviction pause was changed concurrently; try again".into()))
}
