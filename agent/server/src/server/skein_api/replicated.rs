//! Requests below `/skein/v1/replicated-volumes`. They only record a user's wish, which the leader and the volume's
//! nodes carry out.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, Attempts, TransactError, TransactionBuilder};
use agent_objects::objects::{Freshness, Objects, Target, replicated, write_error};
use api::errors::ApiError;
use api::replication::{Record, ReplicaState, Request, Status};
use api::skein_v1::{DestinationRequest, PromoteRequest, ReplicatedVolume};
use api::typed::PersistentVolume;
use api::{Object, keys};
use control::Now;
use control::moves::{self, Readiness, destination};
use raft_store::View;

use crate::server::ApiServer;
use crate::server::http::{self, Reply};

/// The longest `timeoutSeconds` that a webhook can have.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn list(objects: &Objects) -> Reply {
    http::reply(200, &replicated::list(&objects.view(Freshness::Linearizable).await?))
}

/// Starts to move a volume and those that are mounted with it. Responds with all of them.
pub async fn set_destination(server: &ApiServer, name: &str, request: DestinationRequest) -> Reply {
    let ApiServer { cluster, objects, .. } = server;
    let network = *cluster.network();

    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = objects.view(Freshness::Linearizable).await?;
        let volume = find(&view, name)?;

        let now = Now { millis: clock::millis(), wall: clock::agreed() };
        let plan_view = view.clone();
        let node = request.node.clone();
        let plan =
            clock::blocking(move || destination::plan(&plan_view, now, network, &volume, node.as_deref()))
                .await;
        let plan =
            plan.map_err(|error| ApiError::Internal(error.to_string()))?.map_err(ApiError::BadRequest)?;

        let obstacles = objects.replacement_obstacles(&view, network, &plan.pods, WEBHOOK_TIMEOUT).await?;
        if let Readiness::Refused(reason) = moves::readiness(&plan.pods, &obstacles) {
            return Err(ApiError::BadRequest(reason));
        }

        let change = |record| Record { destination: Some(plan.node.clone()), ..record };
        if let Some(volumes) = write(objects, &view, &plan.volumes, change).await? {
            return http::reply(200, &volumes);
        }
    }

    Err(contention_error())
}

/// Cancels the move of a volume and of those that are mounted with it. Responds with those that were moving.
pub async fn clear_destination(objects: &Objects, name: &str) -> Reply {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = objects.view(Freshness::Linearizable).await?;
        let moving_volumes = destination::moving_with(&view, &find(&view, name)?);

        let change = |record| Record { destination: None, ..record };
        if let Some(volumes) = write(objects, &view, &moving_volumes, change).await? {
            return http::reply(200, &volumes);
        }
    }

    Err(contention_error())
}

pub async fn promote(objects: &Objects, name: &str, request: PromoteRequest) -> Reply {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = objects.view(Freshness::Linearizable).await?;
        let volume = find(&view, name)?;
        let description = replicated::describe(&view, &volume).ok_or_else(|| not_replicated(name))?;
        check_promotion(&description, &request).map_err(ApiError::BadRequest)?;

        let wish = Request::Promote(request.node.clone());
        let change = |record| Record { request: Some(wish.clone()), destination: None, ..record };
        if let Some(volumes) = write(objects, &view, &[volume], change).await? {
            tracing::warn!(volume = name, node = request.node, "a user has asked to promote a copy");
            return http::reply(200, &volumes);
        }
    }

    Err(contention_error())
}

/// Withdraws a pending promotion. Responds with the volume, or with an empty list if none is pending.
pub async fn cancel_promotion(objects: &Objects, name: &str) -> Reply {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = objects.view(Freshness::Linearizable).await?;
        let volume = find(&view, name)?;
        let is_pending = Record::of(&volume).is_some_and(|record| record.pending_promotion().is_some());
        let pending_volumes = if is_pending { vec![volume] } else { Vec::new() };

        let change = |record| Record { request: None, ..record };
        if let Some(volumes) = write(objects, &view, &pending_volumes, change).await? {
            return http::reply(200, &volumes);
        }
    }

    Err(contention_error())
}

fn find(view: &View, name: &str) -> Result<Object, ApiError> {
    let target = Target { kind: PersistentVolume::KIND, namespace: "", name };
    let volume = store::get(view, target.kind, "", name).ok_or_else(|| target.not_found())?;

    if Record::of(&volume).is_some() { Ok(volume) } else { Err(not_replicated(name)) }
}

fn not_replicated(name: &str) -> ApiError {
    ApiError::BadRequest(format!("the PersistentVolume {name} is not replicated"))
}

fn contention_error() -> ApiError {
    ApiError::Unavailable("the volume kept changing during the request: try again".into())
}

/// Changes the records of these volumes in one transaction. Returns `None` if one has changed since `view`.
async fn write(
    objects: &Objects,
    view: &View,
    volumes: &[Object],
    change: impl Fn(Record) -> Record,
) -> Result<Option<Vec<ReplicatedVolume>>, ApiError> {
    if volumes.is_empty() {
        return Ok(Some(Vec::new()));
    }

    let mut transaction = TransactionBuilder::new();
    let mut descriptions = Vec::new();
    for old in volumes {
        let record = Record::of(old).ok_or_else(|| not_replicated(old.name()))?;
        let mut new = old.clone().without_resource_version();
        control::replication::write(&mut new, &change(record));
        api::managed::system::record(PersistentVolume::KIND, old, &mut new, clock::agreed());

        let key = keys::object(PersistentVolume::KIND, "", old.name());
        transaction = transaction.expect_unchanged(&key, view.get(key.as_bytes())).put(&key, new.to_vec());
        descriptions.extend(replicated::describe(view, &new));
    }

    match objects.store.transact(transaction.build(), None).await {
        Ok(_) => Ok(Some(descriptions)),
        Err(TransactError::CompareFailed { .. }) => Ok(None),
        Err(error) => Err(write_error(error)),
    }
}

/// Allows a promotion only if nothing else can make the volume usable, and the user accepts the loss.
fn check_promotion(volume: &ReplicatedVolume, request: &PromoteRequest) -> Result<(), String> {
    let record = &volume.record;
    let node = request.node.as_str();
    let name = volume.claim.as_ref().map_or(&volume.volume, |claim| &claim.name);

    if record.is_ending() {
        return Err(format!("volume {name} is being deleted"));
    }
    let (Some(own), Some(other)) = (record.replica_on(node), record.peer_of(node)) else {
        return Err(format!(
            "{node} has no copy of volume {name}: its copies are on {} and {}",
            record.primary.node, record.secondary.node
        ));
    };

    let other_node = &other.node;
    let is_primary = record.primary.node == node;
    let is_other_usable = other.is_usable() && !volume.is_down(other_node);

    let refusal = if own.state == ReplicaState::New {
        format!("the copy of volume {name} on {node} is empty: bring {other_node} back, or restore a backup")
    } else if volume.is_down(node) {
        format!("{node} is down, so its copy cannot be promoted: start it first")
    } else if volume.status() == Status::Healthy {
        format!("volume {name} is healthy: to use it on another node, run 'skein volume move {name} NODE'")
    } else if own.state == ReplicaState::InSync && is_primary {
        format!(
            "the copy on {node} is the primary already, and has every write: see 'skein volume inspect {name}'"
        )
    } else if own.state == ReplicaState::InSync {
        format!(
            "the copy on {node} has every write, so volume {name} fails over without a promotion when a pod needs it. If a pod stays pending, see 'skein describe pod'"
        )
    } else if is_other_usable {
        format!(
            "{other_node} is up, and its copy of volume {name} has every write: a promotion would only lose data"
        )
    } else if !request.accept_data_loss {
        describe_loss(name, node, own.state, other_node)
    } else {
        return Ok(());
    };

    Err(refusal)
}

fn describe_loss(name: &str, node: &str, state: ReplicaState, other_node: &str) -> String {
    let loss = if state == ReplicaState::Stale {
        "lacks everything that was written since it lost its connection"
    } else {
        "may lack recent writes"
    };

    format!(
        "nothing was changed. The copy of volume {name} on {node} {loss}. A promotion loses those writes permanently, because it overwrites the copy on {other_node}. If {other_node} can be repaired, do that instead. To proceed, add --accept-data-loss"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaState::{InSync, New, Stale, Unverified};

    /// The primary is on `a`, and the secondary on `b`.
    fn volume(primary: ReplicaState, secondary: ReplicaState, down_node: &str) -> ReplicatedVolume {
        let mut record = Record::new(0, 1, "a", "b");
        record.file_system_size = 1;
        record.primary.state = primary;
        record.secondary.state = secondary;

        ReplicatedVolume { volume: "db".into(), claim: None, record, down_nodes: vec![down_node.into()] }
    }

    fn request(node: &str, accept_data_loss: bool) -> PromoteRequest {
        PromoteRequest { node: node.into(), accept_data_loss }
    }

    #[test]
    fn a_promotion_is_refused_unless_it_is_the_last_resort() {
        for (primary, secondary, down_node, node, words) in [
            (InSync, Stale, "a", "c", "has no copy"),
            (InSync, New, "a", "b", "is empty"),
            (InSync, Stale, "b", "b", "is down"),
            (InSync, InSync, "", "b", "is healthy"),
            (InSync, InSync, "a", "b", "fails over"),
            (InSync, Stale, "b", "a", "primary already"),
            (InSync, Stale, "", "b", "would only lose data"),
            (Unverified, InSync, "", "a", "would only lose data"),
        ] {
            let error =
                check_promotion(&volume(primary, secondary, down_node), &request(node, true)).unwrap_err();
            assert!(error.contains(words), "{words}: {error}");
        }
    }

    #[test]
    fn the_last_copy_is_promoted_once_the_loss_is_accepted() {
        for (volume, node) in [(volume(InSync, Stale, "a"), "b"), (volume(Unverified, Unverified, "b"), "a")]
        {
            assert!(
                check_promotion(&volume, &request(node, false)).unwrap_err().contains("--accept-data-loss")
            );
            assert_eq!(check_promotion(&volume, &request(node, true)), Ok(()));
        }
    }
}
