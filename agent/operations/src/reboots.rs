//! Reboots nodes one at a time (docs/operate/reboots.md).
//!
//! A request only stores a run ([`crate::reboot_record`]). Whichever node leads carries it out: `survey` gathers the
//! `facts`, `planner` decides, and `leader` acts. [`machine`] is the side of the node that reboots, and this module
//! that of the node that a client talks to.

mod facts;
mod leader;
pub mod machine;
mod planner;
mod survey;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::read_members;
use agent_cluster::store::{Attempts, Store, TransactError, TransactionBuilder};
use agent_members::members::probe::Pings;
use agent_objects::objects::{no_leader, write_error};
use api::errors::ApiError;
use api::skein_v1::{
    PlannedReboot, REBOOT_TIMEOUT_SECONDS, RebootPlan, RebootRequest, RebootStatus, RebootTarget,
    RebootWindowSetting,
};
use futures_util::future::join_all;
use raft_store::View;
use serde_json::json;

use crate::reboot_record::{self, KEY, Record, WINDOW_KEY};
use facts::NodeFacts;
pub use leader::lead;

/// Checks a request and, unless it is a dry run, stores its run. `view` must be linearizable.
pub async fn start(
    cluster: &Cluster,
    pings: &Pings,
    view: &View,
    request: &RebootRequest,
    user: &str,
) -> Result<RebootPlan, ApiError> {
    if !REBOOT_TIMEOUT_SECONDS.contains(&request.options.timeout_seconds) {
        return Err(ApiError::BadRequest("the timeout must be from 1s to 1d".into()));
    }

    let last = Record::of(view);
    if last.as_ref().is_some_and(|last| last.run.is_running()) {
        return Err(already_running());
    }

    let id = clock::uuid();
    let plan = plan(cluster, pings, view, request, &id).await?;
    if request.dry_run || plan.nodes.is_empty() {
        return Ok(plan);
    }

    let nodes = plan.nodes.iter().map(|planned| planned.node.clone()).collect();
    let mut run = planner::new_run(id.clone(), Some(user.into()), clock::agreed(), request.options, nodes);
    run.skipped.clone_from(&plan.skipped);

    let record = Record::new(run, cluster.identity.epoch, last.and_then(|last| last.used_opening));
    match cluster.store.transact(put_record(view, &record).build(), None).await {
        Ok(_) => Ok(RebootPlan { id: Some(id), ..plan }),
        Err(TransactError::CompareFailed { .. }) => Err(already_running()),
        Err(error) => Err(write_error(error)),
    }
}

fn already_running() -> ApiError {
    ApiError::BadRequest(
        "a reboot is in progress: follow it with 'skein node reboot --wait', or stop it with --cancel".into(),
    )
}

async fn plan(
    cluster: &Cluster,
    pings: &Pings,
    view: &View,
    request: &RebootRequest,
    run_id: &str,
) -> Result<RebootPlan, ApiError> {
    let options = request.options;
    let mut nodes = nodes_in_order(cluster, view);
    if let RebootTarget::Node(name) = &request.target {
        nodes.retain(|node| node == name);
        if nodes.is_empty() {
            return Err(ApiError::BadRequest(format!(
                "\"{name:.253}\" is not a node of this cluster: list the nodes with 'skein node ls'"
            )));
        }
    }

    let reports =
        join_all(nodes.iter().map(|node| survey::boot_report(cluster, node, run_id, options.if_required)))
            .await;
    let all_facts = survey::facts(cluster, pings, view, nodes.clone()).await?;

    let mut plan = RebootPlan::default();
    for ((node, report), facts) in nodes.into_iter().zip(reports).zip(all_facts) {
        if report.as_ref().is_some_and(|report| report.is_required == Some(false)) {
            plan.skipped.push(node);
            continue;
        }

        let facts = NodeFacts { report, ..facts };
        if let Some(refusal) = facts.refusal(options) {
            return Err(ApiError::BadRequest(format!(
                "nothing was started, because {node} cannot be rebooted:\n  {refusal}"
            )));
        }
        plan.nodes.push(PlannedReboot { node, notes: facts.notes(options) });
    }

    Ok(plan)
}

fn nodes_in_order(cluster: &Cluster, view: &View) -> Vec<String> {
    let leader = cluster.store.leader().map(|id| cluster.mesh.name_of(id)).unwrap_or_default();
    planner::in_order(read_members(view).into_iter().map(|member| member.name).collect(), &leader)
}

/// The transaction fails if the record has changed since `view`.
fn put_record(view: &View, record: &Record) -> TransactionBuilder {
    TransactionBuilder::new()
        .expect_unchanged(KEY, view.get(KEY.as_bytes()))
        .put(KEY, json!(record).to_string())
}

pub async fn status(store: &Store) -> Result<RebootStatus, ApiError> {
    let view = store.linearizable_view().await.ok_or_else(no_leader)?;
    Ok(status_in(&view))
}

fn status_in(view: &View) -> RebootStatus {
    RebootStatus { window: reboot_record::window(view), run: Record::of(view).map(|record| record.run) }
}

/// Returns the status from before the cancellation.
pub async fn cancel(store: &Store, user: &str) -> Result<RebootStatus, ApiError> {
    let mut attempts = Attempts::default();
    loop {
        attempts.next().await;

        let view = store.linearizable_view().await.ok_or_else(no_leader)?;
        let Some(mut record) = Record::of(&view) else { return Ok(status_in(&view)) };
        planner::cancel(&mut record.run, user);

        match store.transact(put_record(&view, &record).build(), None).await {
            Ok(_) => return Ok(status_in(&view)),
            Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
            Err(error) => return Err(write_error(error)),
        }
    }
}

pub async fn set_window(store: &Store, setting: &RebootWindowSetting) -> Result<(), ApiError> {
    let transaction = match &setting.window {
        Some(window) => TransactionBuilder::new().put(WINDOW_KEY, json!(window).to_string()),
        None => TransactionBuilder::new().delete(WINDOW_KEY),
    };

    store.transact(transaction.build(), None).await.map(drop).map_err(write_error)
}
