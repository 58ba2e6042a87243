//! Runs each [`Launch`] in a task of its own, and tracks the starts that are in flight or wait for a retry.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::clock;
use agent_cores::pods::plan::{self, Activity};
use api::Object;
use runtime::spec::ContainerSpec;
use runtime::state::{ContainerState, ContainerStatus, ExitReason, PodState};
use tokio::sync::watch;
use tracing::debug;

use super::hooks::HookKind;
use super::launch::{Launch, Outcome};
use super::observing::run_time_ms;
use super::pulling::Puller;
use super::{ActionError, PodTask, retry_delay};
use crate::pods::start_check::SLOW_START;
use crate::pods::status;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Start { attempt: u32 },
    Discard,
}

pub(super) struct StartResult {
    launch: Launch,
    outcome: Outcome,
}

struct InFlight {
    work: Work,
    /// The container's state when the start began.
    previous_state: Option<ContainerState>,
    cancel: watch::Sender<bool>,
    /// The pod or one of its dependencies has changed since then.
    is_outdated: bool,
}

/// All maps are keyed by the container's name.
#[derive(Default)]
pub(super) struct Starts {
    in_flight: BTreeMap<String, InFlight>,
    /// Failures in a row.
    failures: BTreeMap<String, u32>,
    /// By the monotonic clock.
    retry_at_ms: BTreeMap<String, u64>,
    pullers: BTreeMap<String, Puller>,
    /// Since when the starts have ended only with the wait for an image.
    pulling_since_ms: Option<u64>,
}

impl Starts {
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn activities(&self) -> impl Iterator<Item = (String, Activity)> {
        let starting = self.in_flight.keys().map(|name| (name.clone(), Activity::Starting));
        let delayed = self.retry_at_ms.keys().map(|name| (name.clone(), Activity::Delayed));

        starting.chain(delayed)
    }

    pub(super) fn next_retry_ms(&self) -> Option<u64> {
        self.retry_at_ms.values().copied().min()
    }

    /// Ends the delays, because a change may have removed the cause of a failure.
    pub(super) fn retry_now(&mut self) {
        self.retry_at_ms.clear();
        for start in self.in_flight.values_mut() {
            start.is_outdated = true;
        }
    }

    pub(super) fn forget_failures(&mut self) {
        self.failures.clear();
    }

    pub(super) fn cancel_all(&self) {
        for start in self.in_flight.values() {
            start.cancel.send_replace(true);
        }
    }

    /// Ends the delays that have expired, and the hooks of the containers that have exited.
    pub(super) fn follow(&mut self, state: Option<&PodState>, now_ms: u64) {
        self.retry_at_ms.retain(|_, due_ms| *due_ms > now_ms);

        for container in state.iter().flat_map(|state| &state.containers) {
            if let Some(start) = self.in_flight.get(container.name.as_str())
                && matches!(container.status, ContainerStatus::Exited(_))
                && start.previous_state.as_ref() != Some(container)
            {
                start.cancel.send_replace(true);
            }
        }
    }

    /// The state to probe and report, in which an attempt appears only once its start has ended.
    pub(super) fn visible_state(&self, state: &PodState) -> PodState {
        let mut visible = state.clone();
        visible.containers.retain(|container| !self.in_flight.contains_key(container.name.as_str()));

        for start in self.in_flight.values() {
            let Some(mut previous_state) = start.previous_state.clone() else { continue };
            // The previous exit would be reported as final, although the new attempt may be running.
            if *start.cancel.borrow() && !previous_state.is_unstarted() {
                previous_state.status = ContainerStatus::Creating;
            }
            visible.containers.push(previous_state);
        }
        visible
    }
}

impl PodTask {
    pub(super) async fn begin_start(&mut self, pod: &Object, name: &str, work: Work) {
        let state = self.host.runtime.pod(&self.uid).await;
        if let Work::Start { attempt } = work {
            self.sizes.record.set_applied(name, attempt);
            self.save_sizes(state.as_ref());
        }

        let mut containers = state.into_iter().flat_map(|state| state.containers);
        let previous_state = containers.find(|container| container.name.as_str() == name);

        let (cancel, cancelled) = watch::channel(false);
        self.starts
            .in_flight
            .insert(name.into(), InFlight { work, previous_state, cancel, is_outdated: false });

        let failures = self.starts.failures.get(name).copied().unwrap_or(0);
        let mut launch = self.new_launch(pod, name, failures);
        let result_sender = self.start_result_sender.clone();
        let shared = self.shared.clone();

        clock::spawn_in_span(async move {
            let started_ms = clock::millis();
            let outcome = match work {
                Work::Start { attempt } => {
                    shared.starts.watch(Box::pin(launch.start(attempt, cancelled))).await
                }
                Work::Discard => launch.discard().await,
            };

            let took_ms = clock::millis().saturating_sub(started_ms);
            debug!(container = launch.name, ?work, took_ms, "a container's start has ended");
            // The pod's task outlives its starts, unless the agent is exiting.
            let _ = result_sender.send(Box::new(StartResult { launch, outcome }));
        });
    }

    /// The spec of a container that is created without being started.
    pub(super) async fn unstarted_spec(
        &mut self,
        pod: &Object,
        name: &str,
    ) -> Result<ContainerSpec, ActionError> {
        let mut launch = self.new_launch(pod, name, self.failures);
        let spec = launch.container_spec(0).await;

        self.starts.pullers.insert(launch.name, launch.puller);
        spec
    }

    fn new_launch(&mut self, pod: &Object, name: &str, failures: u32) -> Launch {
        let puller = self.starts.pullers.remove(name);

        Launch {
            host: self.host.clone(),
            shared: self.shared.clone(),
            uid: self.uid.clone(),
            lookups: self.lookups.clone(),
            puller: puller
                .unwrap_or_else(|| Puller::new(self.host.clone(), self.uid.clone(), self.lookups.clone())),
            pod: pod.clone(),
            name: name.into(),
            post_start: self.hook(pod, name, HookKind::PostStart),
            failures,
            last_reason: self.waiting.get(name).map(|waiting| waiting.reason),
            started_event: None,
        }
    }

    pub(super) async fn finish_start(&mut self, result: StartResult) {
        let StartResult { launch: Launch { pod, name, puller, started_event, .. }, outcome } = result;
        self.unsent_events.extend(started_event);
        self.starts.pullers.insert(name.clone(), puller);

        let Some(start) = self.starts.in_flight.remove(&name) else { return };
        self.check_pull_duration(&outcome);

        match &outcome {
            Outcome::Started | Outcome::Abandoned => {
                self.count_restart(&pod, &start);
                self.starts.failures.remove(&name);
                self.waiting.remove(&name);
                self.logged_failures.remove(&Some(name.clone()));

                if matches!(outcome, Outcome::Abandoned) {
                    self.abandon(&pod, &name).await;
                }
            }
            Outcome::Skipped | Outcome::NotPrepared(ActionError::ImagePending) => {}
            Outcome::NotPrepared(error) => self.retry_start_later(name, &start, error).await,
            Outcome::NotCreated(error) => {
                self.count_restart(&pod, &start);
                self.retry_start_later(name, &start, error).await;
            }
        }
    }

    /// A pull that does not end may be waiting for this node's disk.
    fn check_pull_duration(&mut self, outcome: &Outcome) {
        if !matches!(outcome, Outcome::NotPrepared(ActionError::ImagePending)) {
            self.starts.pulling_since_ms = None;
            return;
        }

        let now_ms = clock::millis();
        let since_ms = *self.starts.pulling_since_ms.get_or_insert(now_ms);
        if Duration::from_millis(now_ms - since_ms) >= SLOW_START {
            self.shared.starts.suspect();
        }
    }

    async fn retry_start_later(&mut self, name: String, start: &InFlight, error: &ActionError) {
        self.shared.starts.suspect();
        self.record_failure(Some(&name), error).await;

        let failures = self.starts.failures.entry(name.clone()).or_default();
        *failures = failures.saturating_add(1);

        let delay = retry_delay(if start.is_outdated { 0 } else { *failures });
        self.starts.retry_at_ms.insert(name, clock::millis() + delay.as_millis() as u64);
    }

    /// Remembers how the replaced attempt ended, for the status and the back-off.
    fn count_restart(&mut self, pod: &Object, start: &InFlight) {
        let Some(previous_state) = &start.previous_state else { return };
        let ContainerStatus::Exited(exit) = &previous_state.status else { return };
        // The record of a created container has the number of its first attempt.
        if start.work == (Work::Start { attempt: previous_state.attempt }) {
            return;
        }

        let name = previous_state.name.as_str();
        self.previous_exits.insert(name.into(), exit.clone());

        if exit.reason != ExitReason::ShimLost {
            let streak = self.restart_streaks.entry(name.into()).or_default();
            *streak =
                if status::is_replaced(pod, previous_state) || self.sizes.record.replaces(previous_state) {
                    0
                } else {
                    plan::next_restart_streak(*streak, run_time_ms(exit))
                };
        }
    }
}
