//! Drives the [`Planner`] on the leader while an update is stored.

use std::time::Duration;

use agent_cluster::clock;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Target, WriteOptions};
use api::Object;
use api::errors::ApiError;
use api::skein_v1::StackUpdate;
use api::typed::{Job, Pod, ReplicaSet, Workload};
use control::Now;
use control::stack_updates::facts::Facts;
use control::stack_updates::planner::{Done, Feedback, Planner, Task, Write};
use control::stack_updates::{self, PLAN_KEY, Plan, RUN_KEY, revision};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raft_store::{Epoch, View};
use tracing::{debug, info};

use super::tasks::Work;
use super::{Updater, records};

/// Each step reads the stack's objects, and clients wait for it while the stack is stopped.
const STEP_INTERVAL: Duration = Duration::from_millis(150);
/// The interval while the update waits for a node or an operator, or a write has failed.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(updater: &Updater, epoch: Epoch) {
    let mut changes = updater.cluster().store.subscribe().key(RUN_KEY);

    while changes.wait_for(|view| view.get(RUN_KEY.as_bytes()).is_some()).await.is_ok() {
        let mut driver =
            Driver { updater, epoch, planner: Planner::default(), task: None, feedback: Feedback::default() };
        while let Some(interval) = driver.step().await {
            driver.pause(interval).await;
        }
    }
}

struct Driver<'a> {
    updater: &'a Updater,
    epoch: Epoch,
    planner: Planner,
    task: Option<(Task, BoxFuture<'a, Result<Done, String>>)>,
    feedback: Feedback,
}

impl Driver<'_> {
    /// The task makes progress only here.
    async fn pause(&mut self, interval: Duration) {
        let Some((_, work)) = &mut self.task else { return tokio::time::sleep(interval).await };

        if let Ok(result) = tokio::time::timeout(interval.max(SLOW_INTERVAL), work).await {
            self.feedback.task = Some(result);
            self.task = None;
        }
    }

    /// Returns when the next step is due, or `None` once the update has ended. Whatever fails is planned again.
    async fn step(&mut self) -> Option<Duration> {
        let cluster = self.updater.cluster();
        let Some(view) = cluster.store.linearizable_view().await else { return Some(SLOW_INTERVAL) };
        view.get(RUN_KEY.as_bytes())?;

        // A record that cannot be read stays for a build that can.
        let stored = stack_updates::running(&view).zip(stack_updates::read::<Plan>(&view, PLAN_KEY));
        let Some((update, plan)) = stored else { return Some(SLOW_INTERVAL) };

        let facts = Facts::of(&view, &update, cluster.identity.epoch);
        let now = Now { millis: clock::millis(), wall: clock::agreed() };
        let step = self.planner.plan(now, &update, &plan, &facts, std::mem::take(&mut self.feedback));

        if step.update.phase != update.phase || step.task != self.task.as_ref().map(|(task, _)| *task) {
            self.task = None;
        }
        if step.update != update && !self.commit(&view, &update, &step.update).await {
            return Some(STEP_INTERVAL);
        }
        if step.update.phase != update.phase {
            return Some(Duration::ZERO);
        }

        if let Some(task) = step.task
            && self.task.is_none()
        {
            let work = Work { updater: self.updater, epoch: self.epoch, update: step.update, plan };
            self.task = Some((task, work.perform(task).boxed()));
        }

        for write in step.writes {
            self.write(write).await;
        }

        let is_delayed = facts.lost_node.is_some() || self.feedback.write_error.is_some();
        Some(if is_delayed { SLOW_INTERVAL } else { STEP_INTERVAL })
    }

    async fn commit(&mut self, view: &View, old: &StackUpdate, new: &StackUpdate) -> bool {
        let transaction = records::progress(view, new).build();
        if let Err(error) = self.updater.cluster().store.transact(transaction, Some(self.epoch)).await {
            debug!(%error, "cannot record the progress of a stack's update");
            return false;
        }

        if new.phase != old.phase {
            info!(stack = new.subject(), failure = new.failure, "phase of the {}: {}", new.noun(), new.phase);
        }
        true
    }

    async fn write(&mut self, write: Write) {
        let objects = self.updater.objects();
        // The objects of a plan come with their managed fields.
        let options = WriteOptions { is_apply: true, ..WriteOptions::default() };

        let (object, result) = match &write {
            Write::Create(new) => {
                let body = revision::for_creation(new).into();
                (new, objects.create(revision::kind_of(new), new.namespace(), body, options).await.map(drop))
            }
            Write::Replace(new) => {
                let target = Target::of(revision::kind_of(new), new);
                (new, objects.change(target, options, |_| Ok(new.clone())).await.map(drop))
            }
            Write::Delete(old) => {
                let options = DeleteOptions {
                    propagation: Some("Background".into()),
                    ..DeleteOptions::with_uid_of(old)
                };
                (old, objects.delete(Target::of(revision::kind_of(old), old), &options).await.map(drop))
            }
            Write::StopPod(pod) => {
                // A Job counts a deletion as a failure, but not an eviction.
                let evicts = pod.meta().owner_references().any(|owner| owner.is(Job::KIND));
                let options = DeleteOptions { evicts, ..DeleteOptions::with_uid_of(pod) };
                (pod, objects.delete(Target::of(Pod::KIND, pod), &options).await.map(drop))
            }
            Write::Retire(set) => {
                let retired = |_: &Object| Ok(without_replicas(set));
                (
                    set,
                    objects
                        .change(Target::of(ReplicaSet::KIND, set), WriteOptions::default(), retired)
                        .await
                        .map(drop),
                )
            }
        };

        match result {
            Ok(()) if matches!(write, Write::Create(_) | Write::Replace(_)) => {
                self.feedback.written.push(revision::key_of(object))
            }
            // The object has changed since it was read.
            Ok(()) | Err(ApiError::Conflict { .. } | ApiError::NotFound { .. }) => {}
            Err(error) => {
                let title = format!("{} {}", object.kind().to_lowercase(), object.name());
                self.feedback.write_error = Some(format!("{title} cannot be changed: {error}"));
            }
        }
    }
}

fn without_replicas(set: &Object) -> Object {
    let mut set = set.clone();
    Workload::edit(&mut set).spec().replicas().set(0);
    set
}
