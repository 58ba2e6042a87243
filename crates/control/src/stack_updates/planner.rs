//! Decides the next step of an update. The leader stores the new record first, and acts only if that succeeds.
//!
//! All that a later leader needs is in the record. What the planner remembers only saves work, or restarts a timeout.

mod rollout;

use std::collections::BTreeSet;

use api::Object;
use api::skein_v1::{BackupPurpose, StackUpdate, UpdateKind, UpdatePhase};

use super::facts::{Facts, LostNode};
use super::{Plan, revision, stops_pods};
use crate::Now;

/// How often a task is tried while the update can still be aborted.
const MAX_ATTEMPTS: u32 = 3;
pub const RETRY_MS: u64 = 5_000;

const HALT_REASON: &str = "the cluster was recovered from a quorum loss, so the new revision may already have served \
    clients. Check the data, and end the update with 'skein stack update --abandon'";

/// Work that takes long. It ends when a step no longer asks for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Get the images of the target, and pin them.
    Pull,
    BackUp(BackupPurpose),
    /// Restore some of the claims that are left.
    Restore,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Done {
    Pulled,
    /// It has a new copy of each of these claims. There is no backup if none of them could be read any more.
    BackedUp {
        id: Option<String>,
        claims: BTreeSet<String>,
    },
    Restored(BTreeSet<String>),
}

#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    Create(Object),
    /// It has the resource version that was read.
    Replace(Object),
    Delete(Object),
    StopPod(Object),
    /// Scale this ReplicaSet to zero.
    Retire(Object),
}

/// What has become of the previous step.
#[derive(Debug, Clone, Default)]
pub struct Feedback {
    pub task: Option<Result<Done, String>>,
    /// The keys of the objects that were created or replaced.
    pub written: Vec<String>,
    pub write_error: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    pub update: StackUpdate,
    pub task: Option<Task>,
    pub writes: Vec<Write>,
}

/// What is remembered within one phase.
#[derive(Debug, Default)]
pub struct Planner {
    /// The update's ID and its phase.
    subject: Option<(String, UpdatePhase)>,
    /// When the phase last made progress.
    progress_ms: u64,
    failure_count: u32,
    retry_ms: u64,
    /// The UIDs of the pods that may have started before the stack was stopped.
    stopping_pods: Option<BTreeSet<String>>,
    written: BTreeSet<String>,
    /// Since when all services are ready, with these pods and restart counts.
    ready_since: Option<(u64, Vec<(String, i64)>)>,
}

impl Planner {
    /// `facts` must be from the view that has `update`.
    pub fn plan(
        &mut self,
        now: Now,
        update: &StackUpdate,
        plan: &Plan,
        facts: &Facts,
        mut feedback: Feedback,
    ) -> Step {
        let subject = Some((update.id.clone(), update.phase));
        if self.subject != subject {
            *self = Planner { subject, progress_ms: now.millis, ..Planner::default() };
            feedback = Feedback::default();
        }
        self.written.extend(feedback.written.drain(..));

        let step = Step { update: update.clone(), task: None, writes: Vec::new() };
        let mut pass = Pass { memory: self, now, plan, facts, feedback, step };
        pass.run();

        pass.step
    }
}

/// Whether a cancellation still has an effect.
pub fn is_cancellable(update: &StackUpdate) -> bool {
    match update.phase {
        UpdatePhase::Pulling | UpdatePhase::Copying | UpdatePhase::Stopping | UpdatePhase::Saving => true,
        UpdatePhase::Starting => update.kind != UpdateKind::Undo,
        _ => false,
    }
}

struct Pass<'a> {
    memory: &'a mut Planner,
    now: Now,
    plan: &'a Plan,
    facts: &'a Facts,
    feedback: Feedback,
    step: Step,
}

impl Pass<'_> {
    fn run(&mut self) {
        let update = &self.step.update;

        if self.facts.is_namespace_deleted {
            return self.enter(UpdatePhase::Abandoned);
        }
        if update.epoch != self.facts.epoch && update.phase != UpdatePhase::Halted {
            return self.halt();
        }
        if let Some(user) = &update.cancelled_by
            && is_cancellable(update)
        {
            return self.fail(format!("{user} has cancelled it"));
        }

        match update.phase {
            UpdatePhase::Pulling => self.pull(),
            UpdatePhase::Copying => self.copy(),
            UpdatePhase::Stopping => self.stop(),
            UpdatePhase::Saving => self.save(),
            UpdatePhase::Starting | UpdatePhase::Reverting => self.roll_out(),
            UpdatePhase::Discarding => self.discard(),
            UpdatePhase::SavingDiscarded => self.save_discarded(),
            UpdatePhase::Restoring => self.restore(),
            UpdatePhase::Halted => _ = self.stop_pods(),
            UpdatePhase::Admitted
            | UpdatePhase::Undone
            | UpdatePhase::RolledBack
            | UpdatePhase::Aborted
            | UpdatePhase::Abandoned => {}
        }
    }

    fn enter(&mut self, phase: UpdatePhase) {
        let update = &mut self.step.update;
        update.phase = phase;
        update.waiting_for = None;
        update.released.clear();
        update.ended_at = phase.has_ended().then_some(self.now.wall);

        self.step.task = None;
        self.step.writes.clear();
    }

    /// The recovered state may lack any later phase, including the admission. So nothing may be restored or started.
    fn halt(&mut self) {
        if self.step.update.claims.is_empty() {
            return self.enter(UpdatePhase::Abandoned);
        }

        self.enter(UpdatePhase::Halted);
        self.step.update.waiting_for = Some(HALT_REASON.into());
    }

    /// Turns back, in a phase that [`is_cancellable`].
    fn fail(&mut self, reason: String) {
        let update = &mut self.step.update;
        update.failure = Some(format!("{reason:.1000}"));

        let phase = match update.phase {
            UpdatePhase::Pulling | UpdatePhase::Copying => UpdatePhase::Aborted,
            UpdatePhase::Starting if stops_pods(update) => UpdatePhase::Discarding,
            _ => UpdatePhase::Reverting,
        };
        if update.phase != UpdatePhase::Starting {
            update.restored_backup = None;
            update.unrestored.clear();
        }

        self.enter(phase);
    }

    fn wait_for(&mut self, reason: String) {
        self.step.update.waiting_for = Some(format!("{reason:.1000}"));
    }

    fn has_timed_out(&self) -> bool {
        self.now.millis.saturating_sub(self.memory.progress_ms) >= self.step.update.timeout_seconds * 1_000
    }

    /// Asks for a task until it has succeeded.
    fn perform(&mut self, task: Task) -> Option<Done> {
        match self.feedback.task.take() {
            Some(Ok(done)) => return Some(done),
            Some(Err(error)) => {
                self.memory.failure_count += 1;
                self.memory.retry_ms = self.now.millis + RETRY_MS;

                if self.memory.failure_count >= MAX_ATTEMPTS && is_cancellable(&self.step.update) {
                    self.fail(error);
                } else {
                    self.wait_for(error);
                }
            }
            None if self.now.millis >= self.memory.retry_ms => self.step.task = Some(task),
            None => {}
        }

        None
    }

    fn pull(&mut self) {
        if self.perform(Task::Pull).is_some() {
            let has_data = !self.step.update.claims.is_empty();
            self.enter(if has_data { UpdatePhase::Copying } else { UpdatePhase::Starting });
        }
    }

    fn copy(&mut self) {
        if self.perform(Task::BackUp(BackupPurpose::Preliminary)).is_some() {
            self.enter(UpdatePhase::Stopping);
            self.step.update.stopped_at = Some(self.now.wall);
        }
    }

    /// Returns a pod that may still run. Those that were created after the phase had begun cannot start.
    fn stop_pods(&mut self) -> Option<String> {
        let pods = &self.facts.pods;
        let uids = self
            .memory
            .stopping_pods
            .get_or_insert_with(|| pods.iter().map(|pod| pod.uid().into()).collect());
        let remaining: Vec<&Object> = pods.iter().filter(|pod| uids.contains(pod.uid())).collect();

        for pod in remaining.iter().filter(|pod| !pod.is_deleting()) {
            self.step.writes.push(Write::StopPod((*pod).clone()));
        }

        remaining.first().map(|pod| pod.name().into())
    }

    /// Why a pod has not stopped, if more is known than that it takes time.
    fn stop_obstacle(&mut self) -> Option<String> {
        let outage = self.facts.lost_node.as_ref().map(LostNode::with_remedy);
        outage.or(self.feedback.write_error.take())
    }

    fn stop(&mut self) {
        let Some(pod) = self.stop_pods() else { return self.enter(UpdatePhase::Saving) };
        let obstacle = self.stop_obstacle();

        if self.has_timed_out() {
            self.fail(obstacle.unwrap_or_else(|| format!("pod {pod} did not stop in time")));
        } else if let Some(obstacle) = obstacle {
            self.wait_for(obstacle);
        }
    }

    fn save(&mut self) {
        let is_undo = self.step.update.kind == UpdateKind::Undo;
        let purpose = if is_undo { BackupPurpose::BeforeUndo } else { BackupPurpose::BeforeUpdate };
        let Some(Done::BackedUp { id, claims }) = self.perform(Task::BackUp(purpose)) else { return };

        self.step.update.backup = id;
        self.step.update.claims.extend(claims);
        self.enter(if is_undo { UpdatePhase::Restoring } else { UpdatePhase::Starting });
    }

    fn discard(&mut self) {
        // A restore refuses to stop the last attempt of a Job.
        let earlier = self.plan.current.objects();
        let is_new =
            |job: &&Object| revision::find(&earlier, job).is_none_or(|old| !revision::has_spec_of(job, old));
        let new_jobs = self.facts.objects.iter().filter(|object| revision::is_job(object)).filter(is_new);
        self.step.writes.extend(new_jobs.cloned().map(Write::Delete));

        if self.stop_pods().is_none() && self.step.writes.is_empty() {
            self.enter(UpdatePhase::SavingDiscarded);
        } else if let Some(obstacle) = self.stop_obstacle() {
            self.wait_for(obstacle);
        }
    }

    fn save_discarded(&mut self) {
        let Some(Done::BackedUp { id, .. }) = self.perform(Task::BackUp(BackupPurpose::FailedUpdate)) else {
            return;
        };

        let update = &mut self.step.update;
        update.discarded_backup = id;
        update.restored_backup.clone_from(&update.backup);
        update.unrestored.clone_from(&update.claims);
        self.enter(UpdatePhase::Restoring);
    }

    fn restore(&mut self) {
        let Some(Done::Restored(claims)) = self.perform(Task::Restore) else { return };

        let update = &mut self.step.update;
        update.unrestored.retain(|claim| !claims.contains(claim));
        update.waiting_for = None;

        if update.unrestored.is_empty() {
            let is_undo = update.kind == UpdateKind::Undo;
            self.enter(if is_undo { UpdatePhase::Starting } else { UpdatePhase::Reverting });
        }
    }
}
