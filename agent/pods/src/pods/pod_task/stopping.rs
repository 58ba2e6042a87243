//! Stops each container in a task of its own: drains the pod's connections and runs the `preStop` hook, then
//! sends the stop signal. [`plan`] decides which containers stop, and in which order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_cores::pods::fields;
use agent_cores::pods::plan::{self, Activity, StopReason};
use agent_network::network::draining;
use agent_objects::objects::container_requests::requested_stop_signal;
use api::Object;
use api::typed::Pod;
use nix::sys::signal::Signal;
use runtime::ids::{ContainerName, PodUid};
use runtime::state::{ContainerState, PodState};
use tokio::sync::{OnceCell, watch};
use tracing::{debug, warn};

use super::hooks::{Hook, HookKind};
use super::observing::running_states;
use super::{ActionError, PodTask, failed, retry_delay};
use crate::pods::PodHost;
use crate::pods::probes::Input;

/// The minimum time between the stop signal and the kill, however long the hook took.
const MIN_GRACE_AFTER_HOOK: Duration = Duration::from_secs(2);

/// When a container gets its stop signal, once its hook has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Now,
    /// A sidecar waits for the containers that may need it, at most until its grace period ends.
    AfterOthers,
}

/// The terms of a stop. Its turn and deadline can only become stricter.
#[derive(Debug, Clone, Copy)]
struct StopTerms {
    turn: Turn,
    grace_seconds: i64,
    /// When the grace period ends, by the monotonic clock.
    deadline_ms: u64,
    /// A user's choice, in place of the container's stop signal.
    signal: Option<i32>,
}

impl StopTerms {
    fn new(turn: Turn, grace_seconds: i64, now_ms: u64) -> StopTerms {
        let grace_ms = u64::try_from(grace_seconds).unwrap_or(0).saturating_mul(1_000);

        StopTerms { turn, grace_seconds, deadline_ms: now_ms.saturating_add(grace_ms), signal: None }
    }

    fn update(&mut self, pod: Option<&Object>, new_terms: StopTerms) {
        self.signal = new_terms.signal.or(self.signal);

        if new_terms.turn == Turn::Now {
            self.turn = Turn::Now;
        }

        if plan::shortens_grace(pod, self.grace_seconds) {
            self.grace_seconds = self.grace_seconds.min(new_terms.grace_seconds);
            self.deadline_ms = self.deadline_ms.min(new_terms.deadline_ms);
        }
    }

    fn grace(self) -> Duration {
        Duration::from_secs(u64::try_from(self.grace_seconds).unwrap_or(0))
    }

    fn remaining(self, now_ms: u64) -> Duration {
        Duration::from_millis(self.deadline_ms.saturating_sub(now_ms))
    }

    /// The time from a stop signal that is sent now until the kill.
    fn until_kill(self, now_ms: u64) -> Duration {
        self.remaining(now_ms).max(MIN_GRACE_AFTER_HOOK.min(self.grace()))
    }
}

/// Dropping it ends its task.
struct Stop {
    attempt: u32,
    terms: watch::Sender<StopTerms>,
    /// The container's `postStart` hook did not succeed.
    is_abandoned: bool,
}

/// The stops in flight.
#[derive(Default)]
pub(super) struct Stops {
    by_name: BTreeMap<String, Stop>,
    /// The containers share one wait for the pod to leave its Services.
    drained: Arc<OnceCell<()>>,
}

impl Stops {
    /// Ends the stops of the containers that have exited.
    pub(super) fn remove_exited(&mut self, state: Option<&PodState>) {
        self.by_name.retain(|name, stop| {
            running_states(state)
                .any(|container| container.name.as_str() == name && container.attempt == stop.attempt)
        });

        if self.by_name.is_empty() && self.drained.initialized() {
            self.drained = Arc::default();
        }
    }

    pub(super) fn activities(&self) -> impl Iterator<Item = (String, Activity)> {
        self.by_name.keys().map(|name| (name.clone(), Activity::Stopping))
    }

    pub(super) fn probe_inputs(&self) -> impl Iterator<Item = Input> {
        self.by_name.iter().map(|(name, stop)| {
            if stop.is_abandoned { Input::Abandoned(name.clone()) } else { Input::Stopping(name.clone()) }
        })
    }
}

impl PodTask {
    /// Begins to stop a running container, or updates its stop.
    pub(super) fn stop(
        &mut self,
        pod: Option<&Object>,
        container: &ContainerState,
        grace_seconds: i64,
        turn: Turn,
        reason: StopReason,
    ) {
        let name = container.name.as_str();
        let signal =
            pod.and_then(|pod| requested_stop_signal(pod, &plan::container_id(pod, name, container.attempt)));
        let terms = StopTerms { signal, ..StopTerms::new(turn, grace_seconds, clock::millis()) };
        if let Some(stop) = self.stops.by_name.get(name) {
            stop.terms.send_modify(|current| current.update(pod, terms));
            return;
        }

        debug!(container = name, ?reason, grace_seconds, "stopping a container");
        if let Some(pod) = pod {
            let message = format!("Stopping container {name}");
            Report::normal(Pod::KIND, pod, "Killing", &message).send_in_background(&self.cluster);
        }

        let terms = watch::Sender::new(terms);
        let task = StopTask {
            host: self.host.clone(),
            uid: self.uid.clone(),
            name: container.name.clone(),
            pod: pod.cloned(),
            pod_updates: self.pod.clone(),
            hook: pod.and_then(|pod| self.hook(pod, name, HookKind::PreStop)),
            drained: self.stops.drained.clone(),
            terms: terms.subscribe(),
        };
        clock::spawn_in_span(task.run());

        self.stops
            .by_name
            .insert(name.into(), Stop { attempt: container.attempt, terms, is_abandoned: false });
        // The plan can now continue with the other containers.
        self.wake.notify_one();
    }

    /// Stops a container whose `postStart` hook did not succeed.
    pub(super) async fn abandon(&mut self, pod: &Object, name: &str) {
        let state = self.host.runtime.pod(&self.uid).await;
        if let Some(container) = running_states(state.as_ref()).find(|running| running.name.as_str() == name)
        {
            self.stop(
                Some(pod),
                container,
                fields::termination_grace_seconds(pod),
                Turn::Now,
                StopReason::PostStartHookFailed,
            );
        }

        if let Some(stop) = self.stops.by_name.get_mut(name) {
            stop.is_abandoned = true;
        }
    }
}

struct StopTask {
    host: Arc<PodHost>,
    uid: PodUid,
    name: ContainerName,
    /// The pod when the stop began.
    pod: Option<Object>,
    pod_updates: watch::Receiver<Option<Object>>,
    hook: Option<Hook>,
    drained: Arc<OnceCell<()>>,
    terms: watch::Receiver<StopTerms>,
}

impl StopTask {
    async fn run(self) {
        // A failure is retried before the signal.
        let _ = self.resume().await;

        let stop = async {
            let (postponement, ()) = tokio::join!(self.drain(), self.prepare());
            self.signal_until_exit(postponement).await;
        };

        let mut terms = self.terms.clone();
        // The pod's task drops the sender when the container has exited.
        let exited = async { while terms.changed().await.is_ok() {} };
        // The exit comes first, so that no signal reaches the container's next attempt.
        tokio::select! {
            biased;
            () = exited => {}
            () = stop => {}
        }
    }

    fn terms(&self) -> StopTerms {
        *self.terms.borrow()
    }

    async fn wait_for_terms(&self, is_met: impl FnMut(&StopTerms) -> bool) {
        let is_closed = self.terms.clone().wait_for(is_met).await.is_err();
        if is_closed {
            std::future::pending().await
        }
    }

    async fn grace_expired(&self) {
        loop {
            let terms = self.terms();
            let remaining = terms.remaining(clock::millis());
            if remaining.is_zero() {
                return;
            }

            let shortened = self.wait_for_terms(|new_terms| new_terms.deadline_ms < terms.deadline_ms);
            let _ = tokio::time::timeout(remaining, shortened).await;
        }
    }

    /// Waits until the pod gets no new connections. Returns by how much that postpones the kill: slow nodes may use only
    /// half of the grace period.
    async fn drain(&self) -> Duration {
        let Some(pod) = self.pod.as_ref().filter(|pod| plan::is_terminal(pod)) else { return Duration::ZERO };
        let terms = self.terms();
        let start = clock::monotonic();

        let wait_until_drained =
            || draining::wait_until_drained(&self.host.cluster, &self.host.fabric, pod, terms.grace());
        // A user who shortens the grace period does not want to wait.
        let shortened_grace_expired = async {
            self.wait_for_terms(|new_terms| new_terms.deadline_ms < terms.deadline_ms).await;
            self.grace_expired().await;
        };

        tokio::select! {
            _ = self.drained.get_or_init(wait_until_drained) => start.elapsed().saturating_sub(terms.grace() / 2),
            () = shortened_grace_expired => Duration::ZERO,
        }
    }

    /// Runs the hook, and waits for the container's turn, at most until the grace period ends.
    async fn prepare(&self) {
        let Some(pod) = &self.pod else { return };

        let hook = async {
            if let Some(hook) = &self.hook {
                hook.run(&self.host, pod).await;
            }
        };
        let turn = self.wait_for_terms(|terms| terms.turn == Turn::Now);

        tokio::select! {
            biased;
            () = self.grace_expired() => {}
            _ = async { tokio::join!(hook, turn) } => {}
        }
    }

    async fn signal_until_exit(&self, postponement: Duration) {
        let mut failures = 0;
        loop {
            let terms = self.terms();
            let needs_new_signal = |new_terms: &StopTerms| {
                new_terms.deadline_ms < terms.deadline_ms || new_terms.signal != terms.signal
            };
            let result = tokio::select! {
                result = self.signal(terms, postponement) => result,
                () = self.wait_for_terms(needs_new_signal) => continue,
            };
            let Err(error) = result else { return };

            failures += 1;
            if failures == 1 {
                warn!(pod = %self.uid, container = %self.name, %error, "cannot stop the container; retrying");
            }

            // Until the pod is deleted, its unsent writes wait for the server to return.
            let is_deleted = self.pod_updates.borrow().as_ref().is_none_or(Object::is_deleting);
            if is_deleted {
                self.host.runtime.abort_nfs_requests(&self.uid).await;
            }
            tokio::time::sleep(retry_delay(failures)).await;
        }
    }

    async fn signal(&self, terms: StopTerms, postponement: Duration) -> Result<(), ActionError> {
        self.resume().await?;

        let now_ms = clock::millis().saturating_sub(postponement.as_millis() as u64);
        let grace = terms.until_kill(now_ms).min(terms.grace());
        let names = std::slice::from_ref(&self.name);
        self.host.runtime.stop_containers(&self.uid, names, terms.signal, grace).await.map_err(failed)
    }

    /// A paused container cannot handle a signal, and on cgroup v1 it cannot even be killed.
    async fn resume(&self) -> Result<(), ActionError> {
        let runtime = &self.host.runtime;
        if !runtime.is_paused(&self.uid, &self.name) {
            return Ok(());
        }

        if self.terms().grace().is_zero() {
            // It must not run again before it is killed. A failure is handled by the stop.
            let _ = runtime.signal(&self.uid, &self.name, Signal::SIGKILL as i32).await;
        }
        runtime.set_paused(&self.uid, &self.name, false).await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stop_is_shortened_but_never_extended() {
        // A stop with 30 s of grace is updated by a deletion.
        let until_kill = |grace_seconds: i64, now_ms| {
            let metadata = json!({"deletionTimestamp": "2027-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_seconds});
            let pod = Object(json!({"metadata": metadata}));

            let mut terms = StopTerms::new(Turn::Now, 30, 0);
            terms.update(Some(&pod), StopTerms::new(Turn::AfterOthers, grace_seconds, now_ms));
            assert_eq!(terms.turn, Turn::Now);
            terms.until_kill(now_ms).as_secs()
        };

        assert_eq!(until_kill(30, 10_000), 20);
        assert_eq!(until_kill(25, 10_000), 20);
        assert_eq!(until_kill(5, 10_000), 5);
        assert_eq!(until_kill(0, 10_000), 0);
        assert_eq!(until_kill(30, 30_000), 2, "after a hook that used all of it");
    }
}
