//! Gives a stack's services a revision in the order of their dependencies, and judges whether it works.

use std::collections::BTreeSet;

use api::Object;
use api::skein_v1::{UpdateKind, UpdatePhase};
use api::stacks::SERVICE;
use api::stacks::updates::{self, Milestone};

use super::{Pass, Write, is_cancellable};
use crate::conditions;
use crate::stack_updates::facts::restart_count;
use crate::stack_updates::{revision, stops_pods};

/// How long all services must be ready without a restart, as for `skein stack deploy --wait`.
pub const STABLE_MS: u64 = 5_000;
/// A container may fail a few times while a service that it needs starts.
const MAX_RESTARTS: i64 = 3;

fn service_of(workload: &Object) -> &str {
    workload.label(SERVICE).unwrap_or(workload.name())
}

impl Pass<'_> {
    pub(super) fn roll_out(&mut self) {
        let is_reverting = self.step.update.phase == UpdatePhase::Reverting;
        let wanted = if is_reverting { &self.plan.current } else { &self.plan.target }.objects();
        let (workloads, services): (Vec<&Object>, Vec<&Object>) =
            wanted.iter().partition(|object| revision::is_workload(object));

        // Deletions come first, because the others may need their ports.
        let unwanted = self.facts.objects.iter().filter(|live| revision::find(&wanted, live).is_none());
        self.step.writes.extend(unwanted.filter(|live| !live.is_deleting()).cloned().map(Write::Delete));
        for service in services {
            self.converge(service);
        }

        for workload in &workloads {
            self.release(workload, &workloads);
        }

        // A revision is not to blame for the loss of a node.
        let is_on_trial = is_cancellable(&self.step.update);
        if let Some(node) = &self.facts.lost_node
            && is_on_trial
            && stops_pods(&self.step.update)
        {
            self.memory.progress_ms = self.now.millis;
            self.memory.ready_since = None;
            return self.wait_for(node.with_remedy());
        }

        if is_on_trial { self.judge(&workloads) } else { self.complete(&workloads) }
    }

    /// Returns the stored object once it is as wanted.
    fn converge(&mut self, wanted: &Object) -> Option<Object> {
        let Some(live) = revision::find(&self.facts.objects, wanted) else {
            self.step.writes.push(Write::Create(wanted.clone()));
            return None;
        };

        // A webhook may have changed what was written.
        if self.memory.written.contains(&revision::key_of(wanted)) {
            return Some(live.clone());
        }

        let must_run_again = || !revision::has_spec_of(live, wanted) || self.had_failed_before(live);
        if revision::is_job(live) && must_run_again() {
            self.step.writes.push(Write::Delete(live.clone()));
        } else if !revision::matches(live, wanted) {
            self.step.writes.push(Write::Replace(revision::replaced(live, wanted)));
        } else {
            return Some(live.clone());
        }

        None
    }

    fn had_failed_before(&self, job: &Object) -> bool {
        self.step.update.phase == UpdatePhase::Starting
            && conditions::is_true(job, "Failed")
            && self.plan.current.objects().iter().any(|old| old.uid() == job.uid())
    }

    /// Writes a workload once its dependencies allow that, and then lets its pods start.
    fn release(&mut self, wanted: &Object, workloads: &[&Object]) {
        let service = service_of(wanted);
        if self.step.update.released.contains(service) {
            return;
        }

        // There is no way back from this revision, so it must start even if a dependency does not.
        let waives_order = self.has_timed_out() && !is_cancellable(&self.step.update);
        let is_unmet = |(name, milestone): (String, Milestone)| {
            let dependency = workloads.iter().find(|other| service_of(other) == name);
            dependency.is_some_and(|dependency| !self.has_reached(dependency, milestone))
        };
        if !waives_order && updates::dependencies(wanted).into_iter().any(is_unmet) {
            return;
        }

        let Some(live) = self.converge(wanted) else { return };
        if stops_pods(&self.step.update) && !self.facts.has_only_current_pods(&live) {
            // A rollout would keep a waiting pod of the other revision until the new one is available.
            self.step.writes.extend(self.facts.outdated_sets(&live).cloned().map(Write::Retire));
            return;
        }

        self.step.update.released.insert(service.into());
        if !waives_order {
            self.memory.progress_ms = self.now.millis;
        }
    }

    fn has_reached(&self, wanted: &Object, milestone: Milestone) -> bool {
        let live = revision::find(&self.facts.objects, wanted);

        self.step.update.released.contains(service_of(wanted))
            && live.is_some_and(|live| self.facts.has_reached(live, milestone))
    }

    /// A service that is not ready. One that is released comes first, because the others wait for it.
    fn first_unready<'a>(&self, workloads: &[&'a Object]) -> Option<&'a str> {
        let awaited: BTreeSet<String> = workloads
            .iter()
            .flat_map(|workload| updates::dependencies(workload))
            .filter_map(|(name, milestone)| (milestone == Milestone::Completed).then_some(name))
            .collect();

        let unready = workloads.iter().copied().filter(|workload| {
            let must_complete = awaited.contains(service_of(workload));
            !self.has_reached(workload, if must_complete { Milestone::Completed } else { Milestone::Healthy })
        });
        unready.map(service_of).min_by_key(|service| !self.step.update.released.contains(*service))
    }

    /// Why a service that was released will not become ready.
    fn defect(&self, wanted: &Object) -> Option<String> {
        let service = service_of(wanted);
        if !self.step.update.released.contains(service) {
            return None;
        }

        let live = revision::find(&self.facts.objects, wanted)?;
        // Pods that were left running have the restarts of their whole life.
        let crashes = self
            .facts
            .pods_of(live)
            .any(|pod| restart_count(pod) >= MAX_RESTARTS && !conditions::is_true(pod, "Ready"));

        let what = if conditions::is_true(live, "Failed") {
            "has failed"
        } else if !revision::has_template_of(live, wanted) {
            "was rolled back or changed"
        } else if crashes && self.facts.has_only_current_pods(live) {
            "keeps crashing"
        } else {
            return None;
        };
        Some(format!("service {service} {what}"))
    }

    fn delay(&mut self, workloads: &[&Object]) -> Option<String> {
        let unready = self.first_unready(workloads).map(|service| format!("service {service} is not ready"));
        let is_writing = || (!self.step.writes.is_empty()).then(|| "its objects are being changed".into());

        self.feedback.write_error.clone().or(unready).or_else(is_writing)
    }

    /// Admits the new revision, or turns back.
    fn judge(&mut self, workloads: &[&Object]) {
        if let Some(defect) = workloads.iter().find_map(|workload| self.defect(workload)) {
            return self.fail(defect);
        }

        if let Some(delay) = self.delay(workloads) {
            self.memory.ready_since = None;
            return if self.has_timed_out() {
                self.fail(format!("the timeout has passed, and {delay}"))
            } else {
                self.wait_for(delay)
            };
        }

        let pods =
            Vec::from_iter(self.facts.pods.iter().map(|pod| (pod.uid().to_owned(), restart_count(pod))));
        match &self.memory.ready_since {
            Some((since_ms, earlier)) if pods.iter().all(|pod| earlier.contains(pod)) => {
                if self.now.millis.saturating_sub(*since_ms) >= STABLE_MS {
                    self.enter(UpdatePhase::Admitted);
                }
            }
            Some(_) if self.has_timed_out() => self.fail("its services keep restarting".into()),
            _ => {
                self.memory.ready_since = Some((self.now.millis, pods));
                self.step.update.waiting_for = None;
            }
        }
    }

    /// Ends a rollback or an undo. It never ends while a pod of the other revision could start.
    fn complete(&mut self, workloads: &[&Object]) {
        let update = &self.step.update;
        let is_released = workloads.iter().all(|workload| update.released.contains(service_of(workload)));
        let has_started_target = update.backup.is_some() || update.claims.is_empty();

        let ending = match update.phase {
            UpdatePhase::Starting => UpdatePhase::Undone,
            _ if has_started_target && update.kind != UpdateKind::Undo => UpdatePhase::RolledBack,
            _ => UpdatePhase::Aborted,
        };

        match self.delay(workloads) {
            None => self.enter(ending),
            Some(delay) if is_released && self.step.writes.is_empty() && self.has_timed_out() => {
                let failure = self.step.update.failure.take();
                self.step.update.failure = Some(match failure {
                    Some(failure) => format!("{failure}. Afterwards, {delay}"),
                    None => delay,
                });
                self.enter(ending);
            }
            Some(delay) => self.wait_for(delay),
        }
    }
}
