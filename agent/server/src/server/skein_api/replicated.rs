//! Requests below `/skein/v1/replicated-volumes`. They only record a user's wish, which the leader and the volume's
//! nodes carry out.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, Attempts, TransactError, TransactionBuilder};
use agent_objects::objects::{Freshness, Objects, Target, replicated, write_error};
use api::errors::ApiError;
use api::replication::{Record, Repair, Request, VerificationEnd, VerificationOutcome};
use api::skein_v1::{DestinationRequest, KeepRequest, PromoteRequest, ReplicatedVolume};
use api::typed::PersistentVolume;
use api::{Object, keys};
use control::moves::{self, Readiness, destination};
use control::replication::{promotion, verification};
use control::{Now, directory, features};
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
        let record = &description.record;

        promotion::check(user_name(&description), record, &request, |node| {
            replicated::node_state(&view, node)
        })
        .map_err(ApiError::BadRequest)?;
        if record.replica_on(&request.node).is_none() {
            require_upgrade(&view, "the promotion of a replaced copy")?;
        }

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

/// Asks the primary to repair the file system, unless it is doing so. Responds with the volume.
pub async fn repair(objects: &Objects, name: &str) -> Reply {
    change_record(objects, name, "a repair", &|volume, description| {
        let record = &description.record;

        // A request that had to wait would kill the pods at an unexpected time.
        let is_served = record.primary.can_continue_alone(description.node_state(&record.primary.node));
        if !is_served || !record.is_formatted() || record.is_ending() || directory::is_moving(volume) {
            return Err(format!(
                "volume {0} cannot be repaired while its primary is unavailable, or while it is being created, converted or deleted: see 'skein volume inspect {0}'",
                user_name(description)
            ));
        }
        if record.mismatch.is_some() && !record.is_primary_chosen() {
            return Err(format!(
                "the copies of volume {0} differ, and a repair would also change the one that may be intact: first run 'skein volume verify {0} --keep NODE'",
                user_name(description)
            ));
        }

        let id = record.pending_repair().unwrap_or(record.epoch);
        Ok(Record { repair: Some(Repair { id, outcome: None }), ..record.clone() })
    })
    .await
}

/// Asks the primary to compare the copies, unless a user has done so already. Responds with the volume.
pub async fn verify(objects: &Objects, name: &str) -> Reply {
    change_record(objects, name, "a verification", &|_, volume| {
        let record = volume.record.clone();
        if record.pending_verification().is_some_and(|pending| pending.is_requested) {
            return Ok(record);
        }
        if !verification::is_comparable(volume) {
            return Err(format!(
                "volume {0} can be verified only while both copies are available and in sync: see 'skein volume inspect {0}'",
                user_name(volume)
            ));
        }

        Ok(verification::started(record, clock::agreed(), true))
    })
    .await
}

pub async fn cancel_verification(objects: &Objects, name: &str) -> Reply {
    change_record(objects, name, "a verification", &|_, volume| {
        let mut record = volume.record.clone();
        let Some(pending) = record.verification.as_mut().filter(|verification| verification.end.is_none())
        else {
            return Err(format!("volume {} is not being verified", user_name(volume)));
        };

        pending.end =
            Some(VerificationEnd { time: clock::agreed(), outcome: VerificationOutcome::Cancelled });
        Ok(record)
    })
    .await
}

/// Has the secondary rebuilt from a primary that differs from it.
pub async fn keep(objects: &Objects, name: &str, KeepRequest { node, dry_run }: KeepRequest) -> Reply {
    change_record(objects, name, "the choice of a copy", &|_, volume| {
        let name = user_name(volume);
        verification::check_choice(name, volume, &node)?;

        let mut record = volume.record.clone();
        if dry_run {
            return Ok(record);
        }
        if record.primary.node != node {
            return Err(format!(
                "the copy on {node} is not the primary: first run 'skein volume move {name} {node}'"
            ));
        }

        if let Some(mismatch) = &mut record.mismatch {
            mismatch.keep = Some(node.clone());
        }
        Ok(record)
    })
    .await
}

/// Returns a volume's next record, or why the request is refused.
type Decision<'a> = dyn Fn(&Object, &ReplicatedVolume) -> Result<Record, String> + Sync + 'a;

/// For the operations that need [`features::VOLUME_REPAIRS`]. Responds with a list of the one volume.
async fn change_record(objects: &Objects, name: &str, operation: &str, decide: &Decision<'_>) -> Reply {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = objects.view(Freshness::Linearizable).await?;
        require_upgrade(&view, operation)?;

        let volume = find(&view, name)?;
        let description = replicated::describe(&view, &volume).ok_or_else(|| not_replicated(name))?;
        let record = decide(&volume, &description).map_err(ApiError::BadRequest)?;
        if record == description.record {
            return http::reply(200, &[description]);
        }

        if let Some(volumes) = write(objects, &view, &[volume], |_| record.clone()).await? {
            return http::reply(200, &volumes);
        }
    }

    Err(contention_error())
}

/// The name that commands take.
fn user_name(volume: &ReplicatedVolume) -> &str {
    volume.claim.as_ref().map_or(&volume.volume, |claim| &claim.name)
}

fn require_upgrade(view: &View, operation: &str) -> Result<(), ApiError> {
    if view.version() < features::VOLUME_REPAIRS {
        return Err(ApiError::BadRequest(format!(
            "{operation} needs cluster version {}: upgrade the nodes that 'skein cluster status' lists",
            features::VOLUME_REPAIRS
        )));
    }

    Ok(())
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
