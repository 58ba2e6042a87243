//! Queries the surviving nodes, and orders the one with the newest log to start the recovery.
//!
//! [`super::plan`] makes the decision, first on the node that received the command and again on the one that
//! executes it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::read_members;
use agent_cluster::identity::stores::{SpaceError, Stores};
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::restart::restart_soon;
use agent_cluster::store::read_json;
use agent_cores::timing;
use raft_store::{NodeId, View};
use serde_json::{Value, json};

use super::claim::{AlreadyClaimed, ClaimGuard, Claimant};
use super::order::{self, Order};
use super::{RECOVERY_AUDIT_PREFIX, RecoverError, RecoveryRecord, Survivor, Verdict, plan};
use crate::recovery::Recovery;

/// How long a survivor waits for a leader before it reports that there is none.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The advice for when there is no leader and other nodes reject this node's key.
pub const REMOVED_ADVICE: &str = "other nodes are reachable but reject this node's key. Run 'skein cluster status' on one of them. If it \
 shows a leader, this node was removed from the cluster while it was unreachable: do not recover here, but \
 run 'skein node reset' and join again. If it shows none, they may have been down when this node joined, \
 and this node has the newer state: do not reset it, but start the remaining nodes";

/// This node's report on its own store.
pub async fn own_report(recovery: &Recovery) -> Option<Survivor> {
    let has_leader = matches!(
        tokio::time::timeout(LEADER_TIMEOUT, recovery.cluster.store.linearizable_view()).await,
        Ok(Some(_))
    );
    own_report_with(recovery, has_leader).await
}

/// Like [`own_report`], when it is already known whether there is a leader.
pub async fn own_report_with(recovery: &Recovery, has_leader: bool) -> Option<Survivor> {
    let cluster = &recovery.cluster;
    let status = cluster.store.status().await?;

    let awaits = recovery.claim.claimant();
    if has_leader && awaits.as_ref().is_some_and(|claimant| claimant.name != cluster.name()) {
        recovery.claim.release();
    }

    Some(Survivor {
        name: cluster.name().into(),
        epoch: cluster.identity.epoch,
        led: has_leader,
        last: (status.last_term, status.last_index),
        commit: status.commit,
        awaits,
        failed: order::last_failure(&cluster.config.data),
        recoveries: recoveries(&cluster.store.view()),
    })
}

/// The past recoveries, from their audit records.
fn recoveries(view: &View) -> Vec<RecoveryRecord> {
    let read = |entry: &raft_store::Entry| {
        let number =
            std::str::from_utf8(entry.key()).ok()?.strip_prefix(RECOVERY_AUDIT_PREFIX)?.parse().ok()?;
        let audit: Value = read_json(entry)?;
        Some(RecoveryRecord {
            number,
            from: audit["from"].as_str()?.into(),
            last: (audit["lastTerm"].as_u64()?, audit["lastIndex"].as_u64()?),
            lost: serde_json::from_value(audit["lost"].clone()).ok()?,
        })
    };

    view.prefix(RECOVERY_AUDIT_PREFIX.as_bytes(), None).filter_map(read).collect()
}

/// The voters' names, in two sets during a membership change. A voter that is no longer a member is named by its ID.
pub fn voter_names(view: &View) -> Vec<Vec<String>> {
    let records = read_members(view);
    let name = |id: &NodeId| {
        let record = records.iter().find(|member| member.node_id() == *id);
        record.map_or_else(|| id.to_string(), |member| member.name.clone())
    };
    let raft = view.members();
    let sets = [&raft.voters, &raft.voters_outgoing].into_iter().filter(|set| !set.is_empty());

    sets.map(|set| set.iter().map(name).collect()).collect()
}

/// Recovering failed.
#[derive(Debug, thiserror::Error)]
pub enum SurveyError {
    #[error(transparent)]
    Plan(#[from] RecoverError),
    #[error("{0} has the newest log but refused to start the recovery: {1}")]
    OrderRejected(String, String),
    #[error(
        "{0} has the newest log and was asked to start the recovery, but did not respond: {1}. It may still \
         start: check 'skein cluster status' in a few seconds, and retry only if the epoch has not changed"
    )]
    Unanswered(String, String),
    #[error(transparent)]
    Space(#[from] SpaceError),
    #[error("{0}; nothing was changed, try again in a few seconds")]
    RecoveryClaim(#[from] AlreadyClaimed),
    #[error(
        "{0} did not confirm that {1} may start the recovery: {2}. Nothing was changed, try again in a few seconds"
    )]
    Unconfirmed(String, String, String),
    #[error(transparent)]
    Order(#[from] order::OrderError),
    #[error("{0} is in cluster epoch {1}, which this node is not joining: {2}")]
    NotJoining(String, u64, String),
    #[error("{REMOVED_ADVICE}. If those are lost: {0}")]
    Refused(RecoverError),
    #[error("{advice}. If the quorum is permanently lost: {unreached}")]
    UnknownNodes { advice: String, unreached: RecoverError },
    #[error("this node is already joining a new cluster epoch: watch 'skein cluster status'")]
    AlreadyJoining,
    #[error("the store has stopped")]
    Stopped,
}

/// Queries all members and plans the recovery.
pub async fn survey(recovery: &Recovery, lost: &[String]) -> Result<Verdict, SurveyError> {
    let cluster = &recovery.cluster;
    let view = cluster.store.view();
    let records = read_members(&view);
    let members: Vec<String> = records.iter().map(|member| member.name.clone()).collect();

    let peer_ids = records.iter().map(|member| member.node_id()).filter(|id| *id != cluster.me());
    let requests: Vec<_> = peer_ids
        .map(|id| {
            let mesh = cluster.mesh.clone();
            clock::spawn(async move { mesh.request(id, Request::Survey).await })
        })
        .collect();

    let mut survivors = vec![own_report(recovery).await.ok_or(SurveyError::Stopped)?];
    for request in requests {
        if let Ok(Ok(Response::Survey(text))) = request.await
            && let Ok(survivor) = serde_json::from_slice(&text)
        {
            survivors.push(survivor);
        }
    }

    let refusal = recovery.refused_epoch.lock().clone();
    match (plan(cluster.identity.epoch, &voter_names(&view), &members, &survivors, lost), refusal) {
        (Err(RecoverError::NewerEpoch(node, epoch)), Some(why)) => {
            Err(SurveyError::NotJoining(node, epoch, why))
        }
        (Err(unreached @ RecoverError::Unreached(..)), _) if cluster.mesh.is_key_refused() => {
            Err(SurveyError::Refused(unreached))
        }
        (Err(unreached @ RecoverError::Unreached(..)), _)
            if let Some(advice) = cluster.outdated_members_advice() =>
        {
            Err(SurveyError::UnknownNodes { advice, unreached })
        }
        (planned, _) => Ok(planned?),
    }
}

/// Returns the recovery plan and, if `execute` is set, has the node with the newest log carry it out.
pub async fn recover(recovery: &Recovery, lost: &[String], execute: bool) -> Result<Value, SurveyError> {
    let cluster = &recovery.cluster;
    let verdict = survey(recovery, lost).await?;
    let mut result = json!(verdict);
    result["done"] = json!(execute);

    if !execute {
        return Ok(result);
    }

    if verdict.best.name == cluster.name() {
        begin_recovery(recovery, &verdict).await?;
        return Ok(result);
    }

    let best = cluster.roster.by_name(&verdict.best.name).map(|member| member.node_id());
    let order = Request::Recover { lost: lost.to_vec() };
    let response = match best {
        Some(best) => cluster.mesh.request_with_timeout(best, order, timing::RECOVERY_ORDER.get()).await,
        None => Ok(Response::Refused("the node is not a cluster member".into())),
    };

    match response {
        Ok(Response::Done) => Ok(result),
        Ok(Response::Refused(why)) => Err(SurveyError::OrderRejected(verdict.best.name, why)),
        Ok(_) => {
            Err(SurveyError::OrderRejected(verdict.best.name, "the node sent an invalid response".into()))
        }
        Err(error) => Err(SurveyError::Unanswered(verdict.best.name, error.to_string())),
    }
}

/// Handles another member's order to recover, after checking the plan again from this node.
pub async fn handle_order(recovery: &Recovery, lost: &[String]) -> Response {
    match survey(recovery, lost).await {
        Ok(verdict) if verdict.best.name == recovery.cluster.name() => {
            match begin_recovery(recovery, &verdict).await {
                Ok(()) => Response::Done,
                Err(error) => Response::Refused(error.to_string()),
            }
        }
        Ok(verdict) => Response::Refused(format!("{} has a newer log", verdict.best.name)),
        Err(error) => Response::Refused(error.to_string()),
    }
}

/// Claims the recovery on every survivor, saves the order, and restarts the agent to execute it.
async fn begin_recovery(recovery: &Recovery, verdict: &Verdict) -> Result<(), SurveyError> {
    let cluster = &recovery.cluster;
    let epoch = super::next_epoch(cluster.identity.epoch, clock::random_u64());
    Stores::in_data_dir(&cluster.config.data).check_space_for_another()?;

    // These claimants were declared lost, or their attempts failed.
    let claimants = verdict.survivors.iter().filter_map(|survivor| survivor.awaits.as_ref());
    let instead_of: Vec<u64> = claimants.map(|claimant| claimant.epoch).collect();
    let own_claim = Claimant { name: cluster.name().into(), epoch };
    let guard = ClaimGuard::take(&recovery.claim, &own_claim, &instead_of)?;
    claim_on_survivors(cluster, verdict, epoch, &instead_of).await?;
    tracing::warn!(lost = ?verdict.lost, unconfirmed = verdict.unconfirmed, "recovering the cluster from this node's log");

    let order = Order::Lead {
        epoch,
        lost: verdict.lost.clone(),
        last: verdict.best.last,
        commit: verdict.best.commit,
        at: api::duration::rfc3339(clock::wall()),
    };

    if recovery.leaving_epoch.swap(true, Ordering::SeqCst) {
        return Err(SurveyError::AlreadyJoining);
    }

    if let Err(error) = order::save(&cluster.config.data, &order) {
        recovery.leaving_epoch.store(false, Ordering::SeqCst);
        return Err(error.into());
    }

    guard.keep();
    restart_soon(|| {});
    Ok(())
}

async fn claim_on_survivors(
    cluster: &Cluster,
    verdict: &Verdict,
    epoch: u64,
    instead_of: &[u64],
) -> Result<(), SurveyError> {
    let own_name = cluster.name();
    let others = verdict
        .survivors
        .iter()
        .filter(|survivor| survivor.name != own_name && survivor.epoch == cluster.identity.epoch);
    let requests: Vec<_> = others
        .map(|other| {
            let name = other.name.clone();
            let mesh = cluster.mesh.clone();
            let id = cluster.roster.by_name(&name).map(|member| member.node_id());
            let request = Request::ClaimEpoch { epoch, instead_of: instead_of.to_vec() };
            let response = clock::spawn(async move {
                match id {
                    Some(id) => mesh.request(id, request).await.map_err(|error| error.to_string()),
                    None => Err("the node is not a cluster member".into()),
                }
            });

            (name, response)
        })
        .collect();

    for (name, response) in requests {
        let why = match response.await {
            Ok(Ok(Response::Done)) => continue,
            Ok(Ok(Response::Refused(why)) | Err(why)) => why,
            Ok(Ok(_)) => "the node sent an invalid response".into(),
            Err(error) => error.to_string(),
        };

        return Err(SurveyError::Unconfirmed(name, own_name.into(), why));
    }

    Ok(())
}

/// Accepts another member's claim. This node then waits for that epoch and starts none itself.
pub fn accept_claim(recovery: &Recovery, from: NodeId, epoch: u64, instead_of: &[u64]) -> Response {
    let Some(member) = recovery.cluster.roster.get(from) else {
        return Response::Refused("the node is not a cluster member".into());
    };
    if super::epoch_number(epoch) <= super::epoch_number(recovery.cluster.identity.epoch) {
        return Response::Refused("the node is already in that cluster epoch or a newer one".into());
    }
    if recovery.leaving_epoch.load(Ordering::SeqCst) {
        return Response::Refused("the node is about to join a different new cluster epoch".into());
    }

    match recovery.claim.accept(&Claimant { name: member.name, epoch }, instead_of) {
        Ok(()) => Response::Done,
        Err(error) => Response::Refused(error.to_string()),
    }
}
