//! Protected updates of stacks (docs/run/protected-updates.md).
//!
//! A request only stores an update, after `preparation` has planned it and `protection` has found that it can be undone.
//! Whichever node leads carries it out: [`control::stack_updates`] decides, and `leader` and `tasks` act. `digests`
//! asks the registries, and `automatic` acts on the stacks' policies.

mod automatic;
mod digests;
mod kept_images;
mod leader;
mod preparation;
mod protection;
mod records;
mod tasks;

use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{Attempts, TransactError, TransactionBuilder};
use agent_disks::images::Images;
use agent_members::members::probe::Pings;
use agent_objects::access::Caller;
use agent_objects::objects::{Freshness, Objects, write_error};
use agent_storage::backups::Backups;
use agent_storage::volume_moves::Mover;
use api::errors::ApiError;
use api::skein_v1::{
    ImageCheck, MAX_MINIMUM_AGE_SECONDS, PlannedUpdate, StackUpdate, StackUpdateStatus,
    UPDATE_TIMEOUT_SECONDS, UpdateGoal, UpdatePhase, UpdatePolicy, UpdateRequest,
};
use control::stack_updates::planner::is_cancellable;
use control::stack_updates::{self, POLICY_PREFIX, UndoPoint, revision};
use control::{features, moves};
use raft_store::{Epoch, View};
use serde_json::json;

use crate::problems::Inspector;
use preparation::{Goal, Order};

/// Names a stack.
#[derive(Debug, Clone, Copy)]
pub struct StackId<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> StackId<'a> {
    fn of(update: &'a StackUpdate) -> StackId<'a> {
        StackId { namespace: &update.namespace, name: &update.stack }
    }

    fn key(self, prefix: &str) -> String {
        stack_updates::key(prefix, self.namespace, self.name)
    }

    fn running_update(self, view: &View) -> Option<StackUpdate> {
        stack_updates::running(view).filter(|update| update.is_of(self.namespace, self.name))
    }

    fn policy(self, view: &View) -> Option<UpdatePolicy> {
        stack_updates::read(view, &self.key(POLICY_PREFIX))
    }

    fn workloads(self, view: &View) -> Vec<api::Object> {
        let kinds = revision::WORKLOAD_KINDS.iter();
        kinds.flat_map(|kind| stack_updates::objects_of(view, kind, self.namespace, self.name)).collect()
    }

    fn check_exists(self, view: &View) -> Result<(), ApiError> {
        if self.workloads(view).is_empty() && self.running_update(view).is_none() {
            return Err(ApiError::NotFound { resource: "stack".into(), name: format!("{:.63}", self.name) });
        }

        Ok(())
    }
}

pub struct Updater {
    pub images: Arc<Images>,
    pub backups: Arc<Backups>,
    pub mover: Arc<Mover>,
    pub pings: Arc<Pings>,
    pub inspector: Arc<Inspector>,
}

impl Updater {
    fn cluster(&self) -> &Cluster {
        &self.images.cluster
    }

    fn objects(&self) -> &Objects {
        &self.images.objects
    }

    async fn view(&self) -> Result<View, ApiError> {
        let view = self.objects().view(Freshness::Linearizable).await?;
        if view.version() < features::STACK_UPDATES {
            let message =
                "protected updates are available once all nodes run skein 0.5.0: see 'skein cluster status'";
            return Err(ApiError::BadRequest(message.into()));
        }

        Ok(view)
    }

    /// Plans a transaction on the newest state, and commits it. Without one, nothing is written.
    async fn commit<T>(
        &self,
        plan: impl Fn(&View) -> Result<(Option<TransactionBuilder>, T), ApiError>,
    ) -> Result<T, ApiError> {
        let mut attempts = Attempts::default();
        loop {
            attempts.next().await;

            let (transaction, result) = plan(&self.view().await?)?;
            let Some(transaction) = transaction else { return Ok(result) };

            match self.cluster().store.transact(transaction.build(), None).await {
                Ok(_) => return Ok(result),
                Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
                Err(error) => return Err(write_error(error)),
            }
        }
    }

    /// Runs on the leader until the store stops.
    pub async fn lead(&self, epoch: Epoch) {
        tokio::select! {
            () = Box::pin(leader::run(self, epoch)) => {}
            () = Box::pin(automatic::run(self, epoch)) => {}
        }
    }

    pub async fn status(&self, stack: StackId<'_>) -> Result<StackUpdateStatus, ApiError> {
        let view = self.view().await?;
        let state = records::state(&view, stack);
        let update = stack.running_update(&view).or(state.last.clone());
        if update.is_none() {
            stack.check_exists(&view)?;
        }

        let undo_point = UndoPoint::of(&view, stack.namespace, stack.name);
        Ok(StackUpdateStatus {
            update,
            undoable: undo_point
                .filter(|point| !point.has_expired(clock::agreed()))
                .map(|point| point.update),
            policy: stack.policy(&view),
            check: digests::remembered(&view, stack, &state),
            kept_images: kept_images::in_effect(&view, stack, &state),
        })
    }

    /// `logins` is the text of Docker's `config.json`, or empty.
    pub async fn check(&self, stack: StackId<'_>, logins: &str) -> Result<ImageCheck, ApiError> {
        stack.check_exists(&self.view().await?)?;
        digests::check(self, stack, logins).await
    }

    pub async fn start(
        &self,
        stack: StackId<'_>,
        request: UpdateRequest,
        caller: &Arc<Caller>,
    ) -> Result<PlannedUpdate, ApiError> {
        check_timeout(request.timeout_seconds)?;
        stack.check_exists(&self.view().await?)?;

        let goal = match request.goal {
            UpdateGoal::Deploy { objects } => Goal::Deploy(objects),
            UpdateGoal::Undo { with_data } => Goal::Undo { with_data },
            UpdateGoal::Images { logins } => {
                let check = digests::check(self, stack, &logins).await?;
                if let Some(error) = check.errors.first() {
                    return Err(ApiError::BadRequest(format!("nothing was updated, because {error}")));
                }
                Goal::Images(check.newer)
            }
        };

        let order = Order {
            stack,
            goal,
            caller: Some(caller),
            timeout_seconds: request.timeout_seconds,
            opening: None,
        };
        Box::pin(order.start(self, request.dry_run)).await
    }

    /// Returns the update as it is afterwards.
    pub async fn cancel(
        &self,
        stack: StackId<'_>,
        user: &str,
        abandons: bool,
    ) -> Result<StackUpdate, ApiError> {
        self.commit(|view| {
            let none_running = || ApiError::BadRequest(format!("stack {:.63} is not being updated", stack.name));
            let mut update = stack.running_update(view).ok_or_else(none_running)?;

            if abandons {
                check_no_restore(view, &update)?;
                update.phase = UpdatePhase::Abandoned;
                update.waiting_for = None;
                update.ended_at = Some(clock::agreed());
            } else if !is_cancellable(&update) {
                return Err(ApiError::BadRequest(format!(
                    "the {} cannot be cancelled, because it is already {}: let it finish, or end it as it is with --abandon",
                    update.noun(),
                    update.phase
                )));
            }

            update.cancelled_by = Some(user.into());
            Ok((Some(records::progress(view, &update)), update))
        })
        .await
    }

    pub async fn set_policy(
        &self,
        stack: StackId<'_>,
        policy: Option<&UpdatePolicy>,
    ) -> Result<(), ApiError> {
        if let Some(policy) = policy {
            check_timeout(policy.timeout_seconds)?;
            if policy.minimum_age_seconds > MAX_MINIMUM_AGE_SECONDS {
                return Err(ApiError::BadRequest("the minimum age must be at most 365d".into()));
            }

            let view = self.view().await?;
            stack.check_exists(&view)?;
            if policy.window.is_some() {
                protection::examine(&view, stack, stack.workloads(&view)).await?;
            }
        }

        self.commit(|view| {
            let key = stack.key(POLICY_PREFIX);
            let transaction = match policy {
                Some(policy) => TransactionBuilder::new().put(&key, json!(policy).to_string()),
                None => TransactionBuilder::new().delete(&key),
            };

            let mut state = records::state(view, stack);
            state.used_opening = None;
            if policy.is_none() {
                stack.check_exists(view)?;
                state.record_check(&Default::default(), clock::agreed());
            }

            Ok((Some(records::put_state(transaction, view, stack, &state)), ()))
        })
        .await
    }
}

fn check_timeout(seconds: u64) -> Result<(), ApiError> {
    if UPDATE_TIMEOUT_SECONDS.contains(&seconds) {
        Ok(())
    } else {
        Err(ApiError::BadRequest("the timeout must be from 10s to 1d".into()))
    }
}

/// A restore that outlived its update would discard what clients write afterwards.
fn check_no_restore(view: &View, update: &StackUpdate) -> Result<(), ApiError> {
    let moves = moves::all_records(view)
        .filter(|record| record.namespace == update.namespace && !record.phase.has_ended());
    let mut claims = moves.flat_map(|record| record.volumes).map(|volume| volume.claim);

    match claims.find(|claim| update.claims.contains(claim)) {
        Some(claim) => Err(ApiError::BadRequest(format!(
            "volume {claim} is being restored: wait, or run 'skein volume move --cancel {claim}' first"
        ))),
        None => Ok(()),
    }
}
