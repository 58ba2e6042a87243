//! Writes a pod's status, as computed by [`status`], and records events about its failures.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::clock::comparison::Verdict;
use agent_cluster::events::Report;
use agent_cluster::store::{TransactError, read_object};
use agent_cores::pods::plan::{self, ObservedPod};
use api::typed::{Pod, PodPhase, PodStatus};
use api::{Object, containers, keys};
use raft_store::{Entry, View};
use runtime::state::PodState;
use serde_json::Value;
use tracing::{debug, warn};

use super::{ActionError, PodTask, failed};
use crate::pods::status::{self, Observed, Reason, Waiting};

/// A lasting failure is reported again after this time, because events expire.
const REPORT_INTERVAL_MS: u64 = 300_000;

impl PodTask {
    /// Logs the failure of a step for one container or the whole pod, and records an event if it concerns the user.
    pub(super) async fn record_failure(&mut self, container: Option<&str>, error: &ActionError) {
        if self.logged_failures.insert(container.map(String::from), error.to_string())
            != Some(error.to_string())
        {
            warn!(pod = %self.display_name(), container, %error, "pod sync failed; retrying");
        }

        if let (ActionError::Sandbox(_) | ActionError::Network(_) | ActionError::Rejected(_), Some(pod)) =
            (error, &self.last_pod)
            && let message = error.to_string()
            && self.sandbox_failure.as_ref() != Some(&message)
        {
            Report::warning(Pod::KIND, pod, "FailedCreatePodSandBox", &message).send(&self.cluster).await;
            self.sandbox_failure = Some(message);
        }

        let ActionError::Container { name, reason, message } = error else { return };
        let waiting = Waiting { reason: *reason, message: message.clone() };
        let is_due = self
            .reported_at
            .get(name)
            .is_none_or(|reported| clock::millis() - reported >= REPORT_INTERVAL_MS);
        let is_new = self.waiting.get(name) != Some(&waiting);
        if (is_due || is_new)
            && let Some(pod) = &self.last_pod
        {
            let report = if *reason == Reason::ImagePullBackOff {
                Report::normal(Pod::KIND, pod, "BackOff", message)
            } else {
                Report::warning(Pod::KIND, pod, "Failed", message)
            };

            report.send(&self.cluster).await;
            self.reported_at.insert(name.clone(), clock::millis());
        }

        self.waiting.insert(name.clone(), waiting);
    }

    /// Records one event per restart attempt.
    pub(super) fn report_back_off(&mut self, pod: &Object, facts: &ObservedPod) {
        for (name, attempt) in plan::backing_off(pod, facts) {
            if self.backing_off.insert(name.into(), attempt) != Some(attempt) {
                if let Some(fact) = facts.containers.iter().find(|fact| fact.name == name) {
                    debug!(container = name, state = ?fact.state, consecutive_restarts = fact.restart_streak, "backing off before a restart");
                }

                let pod_id = format!("{}_{}({})", pod.name(), pod.namespace(), pod.uid());
                let message = format!("Back-off restarting failed container {name} in pod {pod_id}");
                Report::warning(Pod::KIND, pod, "BackOff", &message).send_in_background(&self.cluster);
            }
        }
    }

    /// Writes the status if it has changed.
    pub(super) async fn report_status(&mut self, pod: &Object, state: Option<&PodState>) {
        // Each write would hold up the next step until it times out. The worker wakes this task when it has a quorum.
        if !self.shared.is_confirmed() {
            return;
        }

        // A pod that was terminated externally is reported until its containers have stopped.
        let containers = state.map(|state| state.containers.as_slice()).unwrap_or(&[]);
        if Pod::of(pod).has_ended() && status::shows_all_terminated(pod, containers) {
            return;
        }

        let status = self.status(pod, state);
        if *Pod::of(pod).status().json() == status {
            return;
        }

        let is_setting_up = containers.is_empty() && self.waiting.is_empty() && self.failures == 0;
        if is_setting_up && self.first_status.postpone(&self.cluster, pod, status) {
            return;
        }

        if let Err(error) = self.write_status(pod, state).await {
            warn!(pod = pod.name(), %error, "cannot write the pod's status; retrying on its next change");
            // The next pass retries the write.
            self.wake.notify_one();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn status(&self, pod: &Object, state: Option<&PodState>) -> Value {
        let host_network = Pod::of(pod).spec().host_network();
        let host_ip = self.cluster.host_ip();

        let address = self.host.addresses.get(pod.uid()).map(|address| address.to_string());
        let sandboxed = state.is_some_and(|state| state.sandboxed);
        let pod_ip = if host_network { Some(host_ip.clone()) } else { address.filter(|_| sandboxed) };
        let first_container = status::first_container_state(pod, state);
        let observed = Observed {
            containers: state.map(|state| state.containers.as_slice()).unwrap_or(&[]),
            waiting: &self.waiting,
            pod_ip,
            host_ip: &host_ip,
            previous_exits: &self.previous_exits,
            probes: &self.probes,
            sizes: &self.sizes,
            health: first_container
                .and_then(|first_container| self.health_checker.as_ref()?.health_of(first_container)),
            is_paused: first_container.is_some_and(|first_container| self.is_paused(first_container)),
            now: clock::agreed(),
            is_clock_trusted: clock::verdict() == Verdict::Trusted,
        };

        let mut status = status::of(&self.first_status.as_if_written(pod), &observed);

        // A start in flight is not reported, although its process may run. A Job would replace the pod if the status
        // showed the deletion as observed.
        if pod.is_deleting() && !self.starts.is_idle() {
            let last_observed = Pod::of(pod).status().observed_generation();
            PodStatus::edit_json(&mut status).observed_generation().set(last_observed);
        }

        self.with_networks(pod, status)
    }

    /// Marks the pod as failed. Its containers are stopped next.
    pub(super) async fn mark_failed(&mut self, pod: &Object, reason: &str, message: &str) {
        debug!(reason, "marking the pod as failed: {message}");

        let mut failed_pod = pod.clone();
        let mut edit = Pod::edit(&mut failed_pod);
        edit.status().reason().set(reason);
        edit.status().message().set(message);

        if !agent_cores::pods::fields::is_ended_by_node(&failed_pod) {
            Pod::edit(&mut failed_pod).status().phase().set(PodPhase::Failed);
        }

        let state = self.host.runtime.pod(&self.uid).await;
        match self.write_status(&failed_pod, state.as_ref()).await {
            Ok(()) => Report::warning(Pod::KIND, pod, reason, message).send_in_background(&self.cluster),
            Err(error) => warn!(pod = pod.name(), %error, "cannot write the pod's final status"),
        }

        let mut pod_updates = self.pod.clone();
        let is_reported = |pod: &Option<Object>| pod.as_ref().is_none_or(plan::is_terminal);
        let _ = tokio::time::timeout(Duration::from_secs(1), pod_updates.wait_for(is_reported)).await;
    }

    /// Writes the status on top of the stored conditions, which others may have changed since `pod` was read.
    async fn write_status(&mut self, pod: &Object, state: Option<&PodState>) -> Result<(), ActionError> {
        self.first_status.cancel();

        let mut pod = pod.clone();
        let key = keys::object(Pod::KIND, pod.namespace(), pod.name());
        let with_status = |entry: Option<&Entry>| {
            let mut current = read_object(entry?)?.without_resource_version();
            // The status of a finished run must not overwrite that of a newer run.
            let is_other_run = current.uid() != pod.uid()
                || containers::current_run(&current) != containers::current_run(&pod);
            Pod::edit(&mut pod).status().conditions().set(Pod::of(&current).status().conditions());

            let status = self.status(&pod, state);
            if is_other_run || *Pod::of(&current).status().json() == status {
                return None;
            }

            let old = current.clone();
            Pod::edit(&mut current).status().set_json(status);
            api::managed::system::record(Pod::KIND, &old, &mut current, clock::wall());
            Some(current.to_vec())
        };

        let with_events = |write, view: &View| {
            self.unsent_events
                .iter()
                .fold(write, |write, event| event.add_to_transaction(write, view, self.cluster.name()))
        };

        match self.cluster.store.update_with(&key, None, with_status, with_events).await {
            Ok(Some(revision)) => {
                self.unsent_events.clear();
                let _ = self.cluster.store.view_at_least(revision).await;
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(TransactError::CompareFailed { .. }) => {
                Err(failed("the write conflicted with other writes eight times in a row"))
            }
            Err(error) => Err(failed(error)),
        }
    }
}
