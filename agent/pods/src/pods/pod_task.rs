//! The reconciliation loop of one pod: observes its state, carries out [`plan`] and reports the status, on
//! every change.
//!
//! The loop never waits for a container: starts, stops, hooks and probes run in tasks of their own. Failed
//! actions are retried after a delay.

mod admission;
mod docker_style;
mod enforcement;
mod error;
mod first_status;
mod health;
mod hooks;
mod launch;
mod lookups;
mod observing;
mod pulling;
mod reporting;
mod resizing;
mod sandbox;
mod starting;
mod stopping;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::{Subscription, TransactionBuilder, decode_object};
use agent_cores::pods::fields::{self, termination_grace_seconds};
use agent_cores::pods::plan::{self, ObservedPod, Step, StopReason};
use agent_objects::objects::Target;
use api::typed::Pod;
use api::{Object, containers};
use runtime::ids::{ContainerName, PodUid};
use runtime::state::{ContainerStatus, Exit, PodState};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tracing::{Span, debug, info};

use super::lost;
use super::probes::{Effect, Input, ProbeId, Probes};
use super::probing;
use super::probing::ProbeError;
use super::shared::Shared;
use super::sizes::Sizes;
use super::status::{self, Waiting};
use super::tokens::PodTokens;
use crate::pods::PodHost;
use error::{ActionError, failed};
use lookups::Lookups;
use observing::{is_already_attached, observe, running_for_probes, running_states};
use starting::{Starts, Work};
use stopping::{Stops, Turn};

/// The longest delay before a failed action is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// A finished pod keeps its task for this long, because its Job or its client usually changes it once more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

const DEADLINE_MESSAGE: &str = "Pod was active on the node longer than the specified deadline";

/// Why a pod's task has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The pod has neither an object nor anything on this node.
    Gone,
    /// The pod has ended, and needs a task again only when its object changes.
    Finished,
}

/// What has ended a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    Change,
    Timeout,
}

/// Drives one pod.
pub struct PodTask {
    cluster: Arc<Cluster>,
    host: Arc<PodHost>,
    uid: PodUid,
    pod: watch::Receiver<Option<Object>>,
    wake: Arc<Notify>,
    /// Changes to the objects in [`super::dependencies`].
    changes: Subscription,
    follows_all_images: bool,
    /// This pass found that the pod may not start yet.
    is_held: bool,
    /// The key of the update, or of the earlier writer, that this pass found the pod to wait for.
    awaited_key: Option<String>,
    /// Part of this pass failed, so it is repeated even if nothing changes.
    needs_retry: bool,
    shared: Arc<Shared>,
    /// The runtime has a copy of the pod's object.
    is_saved: bool,
    /// When this task first saw that the pod is being deleted.
    deletion_seen_at: Option<jiff::Timestamp>,
    /// How often the pod has been thawed.
    thaw_count: u32,
    /// The failure that was logged last, for each container and for the whole pod. It is not logged again.
    logged_failures: BTreeMap<Option<String>, String>,
    /// The last object seen: a pod whose object is gone still has a name for messages.
    last_pod: Option<Object>,
    waiting: BTreeMap<String, Waiting>,
    first_status: first_status::FirstStatus,
    /// They are written with the next status.
    unsent_events: Vec<Report>,
    /// The last reported failure to create the sandbox.
    sandbox_failure: Option<String>,
    /// When each container's failure to start was last reported.
    reported_at: BTreeMap<String, u64>,
    /// The attempts whose back-off has been reported.
    backing_off: BTreeMap<String, u32>,
    previous_exits: BTreeMap<String, Exit>,
    /// Restarts in a row of each container, for its back-off.
    restart_streaks: BTreeMap<String, u32>,
    /// Failures in a row of the steps that concern the whole pod.
    failures: u32,
    /// Messages about exceeded storage limits.
    limit_violations: mpsc::Receiver<String>,
    pending_eviction: Option<String>,
    applied_update: Option<docker_style::AppliedUpdate>,
    sizes: Sizes,
    resizing: resizing::Resizing,
    /// The network is attached, including host ports.
    attached: bool,
    probes: Probes,
    health_checker: Option<health::HealthChecker>,
    /// The UID of the pod that `probes` was built from.
    probed_uid: Option<String>,
    probe_result_receiver: mpsc::UnboundedReceiver<Input>,
    probe_result_sender: mpsc::UnboundedSender<Input>,
    probe_results: Vec<Input>,
    /// A hash of the files in each container's generated volumes. The task that updates those files holds the lock.
    file_hashes: Arc<Mutex<BTreeMap<ContainerName, u64>>>,
    starts: Starts,
    start_result_receiver: mpsc::UnboundedReceiver<Box<starting::StartResult>>,
    start_result_sender: mpsc::UnboundedSender<Box<starting::StartResult>>,
    stops: Stops,
    lookups: Lookups,
    tokens: PodTokens,
}

impl PodTask {
    pub fn new(
        host: Arc<PodHost>,
        uid: PodUid,
        pod: watch::Receiver<Option<Object>>,
        shared: Arc<Shared>,
    ) -> PodTask {
        let wake = shared.waker(&uid);
        let (probe_ended, ended_probes) = mpsc::unbounded_channel();
        let limit_violations = enforcement::watch(&host.cluster.config, &host.runtime, &uid, pod.clone());
        let (start_ended, ended_starts) = mpsc::unbounded_channel();
        let tokens = PodTokens::start(&host, &uid, pod.clone(), wake.clone());
        let thaw_count = host.fencing.state.borrow().thaws.get(uid.as_str()).copied().unwrap_or(0);

        PodTask {
            lookups: Lookups::new(host.clone(), tokens.reader()),
            tokens,
            cluster: host.cluster.clone(),
            changes: host.cluster.store.subscribe(),
            follows_all_images: false,
            is_held: false,
            awaited_key: None,
            needs_retry: false,
            host,
            uid,
            pod,
            wake,
            shared,
            is_saved: false,
            deletion_seen_at: None,
            thaw_count,
            logged_failures: BTreeMap::new(),
            last_pod: None,
            waiting: BTreeMap::new(),
            first_status: Default::default(),
            unsent_events: Vec::new(),
            sandbox_failure: None,
            reported_at: BTreeMap::new(),
            backing_off: BTreeMap::new(),
            previous_exits: BTreeMap::new(),
            restart_streaks: BTreeMap::new(),
            failures: 0,
            limit_violations,
            pending_eviction: None,
            applied_update: None,
            sizes: Sizes::default(),
            resizing: resizing::Resizing::default(),
            attached: false,
            probes: Probes::default(),
            health_checker: None,
            probed_uid: None,
            probe_result_receiver: ended_probes,
            probe_result_sender: probe_ended,
            probe_results: Vec::new(),
            file_hashes: Arc::default(),
            starts: Starts::default(),
            start_result_receiver: ended_starts,
            start_result_sender: start_ended,
            stops: Stops::default(),
        }
    }

    /// Also returns the receiver, which tells whether the pod has changed since the task last read it.
    pub async fn run(mut self) -> (Ending, watch::Receiver<Option<Object>>) {
        let initial_state = self.host.runtime.pod(&self.uid).await;
        self.attached = is_already_attached(initial_state.as_ref());
        if !self.attached {
            // It may be a container whose start failed, which must hold no ports.
            self.host.fabric.detach(self.uid.as_str()).await;
        }
        if initial_state.is_some_and(|state| state.spec.cpu_shares.is_none()) {
            self.set_cpu_weight().await;
        }
        self.subscribe();

        loop {
            if let ControlFlow::Break(ending) = self.sync_once().await {
                return (ending, self.pod);
            }
        }
    }

    /// Observes the pod, reports its status, and takes one step or waits.
    async fn sync_once(&mut self) -> ControlFlow<Ending> {
        while let Ok(start_result) = self.start_result_receiver.try_recv() {
            self.finish_start(*start_result).await;
        }

        // This pass reads everything that has changed so far.
        self.changes.view();
        self.is_held = false;
        self.needs_retry = false;

        let stored_pod = self.pod.borrow_and_update().clone();
        let state = self.host.runtime.pod(&self.uid).await;
        let state = state.as_ref();
        let pod = self.effective_pod(stored_pod, state).map(|pod| self.allocate(pod, state));
        let pod = pod.as_ref();

        self.starts.follow(state, clock::millis());
        self.stops.remove_exited(state);
        if let Some(pod) = pod {
            if self.last_pod.replace(pod.clone()).is_none() {
                Span::current().record("name", tracing::field::display(self.display_name()));
            }
            self.forget_failures_if_stopped(pod);
            self.start_after_boot(pod, state).await;
        }

        if state.is_some() && self.host.runtime.is_frozen(&self.uid) {
            self.sync_frozen_pod(pod).await;
            return ControlFlow::Continue(());
        }
        self.reset_probes_after_thaw(pod);

        let mut facts = self.observe_pod(pod, state);
        let deadline = pod.and_then(|pod| local_deadline(pod, facts.now));
        let is_past_deadline = deadline.is_some_and(|at| at <= facts.now);
        if self.fail_if_due(pod, state, is_past_deadline).await {
            return ControlFlow::Continue(());
        }
        if plan::stops_all(pod, &facts) {
            self.starts.cancel_all();
        }
        self.follow_devices(pod, state, &facts);

        let visible_state = state.map(|state| self.starts.visible_state(state));
        self.check_health(pod, visible_state.as_ref());
        let probed_pod = if facts.paused { None } else { pod };
        self.run_due_probes(probed_pod, visible_state.as_ref());

        let has_started = state.is_some_and(|state| !state.containers.is_empty());
        let step = self.next_step(pod, &mut facts, has_started);
        // Before the status is written, which takes long without a quorum.
        self.begin_stops(&step, pod, state, &facts);
        if let Some(pod) = pod {
            self.maintain(pod, visible_state.as_ref(), &facts).await;
        }

        match step {
            Step::Wait { .. } if pod.is_none() && !facts.exists_in_runtime && self.starts.is_idle() => {
                return ControlFlow::Break(Ending::Gone);
            }
            Step::Wait { until: None } if self.is_finished(pod, &facts) => {
                if self.wait_for_change(IDLE_TIMEOUT).await == WakeReason::Timeout {
                    return ControlFlow::Break(Ending::Finished);
                }
            }
            Step::Wait { until } => self.wait_until(until.into_iter().chain(deadline).min()).await,
            Step::Stop { .. } => self.wait_until(deadline).await,
            step => {
                log_restart(&step, state, &facts);
                self.take_step(&step, pod, visible_state.as_ref()).await;
            }
        }
        ControlFlow::Continue(())
    }

    /// Whether a pod that waits has nothing left to do. A new task then continues as it would after the agent's restart.
    fn is_finished(&self, pod: Option<&Object>, facts: &ObservedPod) -> bool {
        let has_ended = pod.is_some_and(|pod| Pod::of(pod).has_ended() && !pod.is_deleting());
        let is_idle = facts.activities.is_empty() && self.starts.is_idle() && !self.needs_retry;

        // Without a quorum, its last status has not been written.
        has_ended && is_idle && self.shared.is_confirmed()
    }

    fn observe_pod(&self, pod: Option<&Object>, state: Option<&PodState>) -> ObservedPod {
        let first_container = pod.and_then(|pod| status::first_container_state(pod, state));

        let mut facts =
            observe(pod, state, &self.restart_streaks, &self.sizes.record, clock::wall().as_millisecond());
        facts.sandboxed &= self.attached;
        facts.attached = facts.sandboxed;
        facts.paused = first_container.is_some_and(|first_container| self.is_paused(first_container));
        facts.shutdown = pod.is_some_and(|pod| self.host.lifecycle.shutdown.borrow().stops(pod));
        facts
    }

    /// Marks the pod as failed if it is lost, evicted or past its deadline, and returns whether it is.
    async fn fail_if_due(
        &mut self,
        pod: Option<&Object>,
        state: Option<&PodState>,
        is_past_deadline: bool,
    ) -> bool {
        let eviction = self.take_eviction(pod).await;
        let Some(pod) = pod.filter(|pod| !plan::is_terminal(pod)) else { return false };

        let (reason, message) = if lost::would_run_again(pod, state) {
            (lost::REASON, lost::MESSAGE)
        } else if let Some(message) = &eviction {
            (fields::EVICTED, message.as_str())
        } else if is_past_deadline {
            (fields::DEADLINE_EXCEEDED, DEADLINE_MESSAGE)
        } else {
            return false;
        };

        self.mark_failed(pod, reason, message).await;
        true
    }

    /// Completes the facts with the effects of the probes, and plans.
    fn next_step(&mut self, pod: Option<&Object>, facts: &mut ObservedPod, has_started: bool) -> Step {
        facts.activities = self.stops.activities().chain(self.starts.activities()).collect();
        for container in &mut facts.containers {
            let is_running = matches!(container.state, plan::ContainerState::Running { .. });
            container.is_started = is_running && self.probes.is_started(&container.name);
        }

        let step = plan::next(pod, facts);
        let is_first_start = matches!(step, Step::Sandbox | Step::Start { .. }) && !has_started;
        let starting_pod = if is_first_start { pod } else { None };
        let must_wait = self.await_turn(starting_pod);

        match step {
            Step::Sandbox | Step::Start { .. }
                if must_wait || pod.is_some_and(|pod| !self.may_start(pod)) =>
            {
                self.is_held = true;
                Step::Wait { until: None }
            }
            step => step,
        }
    }

    fn begin_stops(
        &mut self,
        step: &Step,
        pod: Option<&Object>,
        state: Option<&PodState>,
        facts: &ObservedPod,
    ) {
        let Step::Stop { containers, grace_seconds } = step else { return };
        let reason = plan::stop_reason(pod, facts);

        for container in running_states(state) {
            if containers.iter().any(|name| name == container.name.as_str()) {
                self.stop(pod, container, *grace_seconds, Turn::Now, reason);
            } else if plan::stops_all(pod, facts) {
                // As in Kubernetes, a sidecar's hook and grace period begin with those of the other containers.
                self.stop(pod, container, *grace_seconds, Turn::AfterOthers, reason);
            }
        }
    }

    /// Updates the pod's status, networks, limits and generated files.
    async fn maintain(&mut self, pod: &Object, state: Option<&PodState>, facts: &ObservedPod) {
        self.apply_sizes(pod, state).await;
        self.report_status(pod, state).await;
        // Those for which no status was written.
        for event in self.unsent_events.drain(..) {
            event.send_in_background(&self.cluster);
        }

        self.report_back_off(pod, facts);
        self.sync_networks(pod, state).await;
        self.apply_updated_limits(pod, state).await;
        self.update_generated_files(pod, state).await;

        if docker_style::is_due_for_removal(pod) {
            self.remove_object(pod).await;
        }
    }

    async fn take_step(&mut self, step: &Step, pod: Option<&Object>, state: Option<&PodState>) {
        let started_ms = clock::millis();
        let shared = self.shared.clone();
        let result = match step {
            Step::Sandbox | Step::Create => shared.starts.watch(Box::pin(self.execute_step(step, pod))).await,
            _ => self.execute_step(step, pod).await,
        };
        let took_ms = clock::millis().saturating_sub(started_ms);
        debug!(?step, took_ms, done = result.is_ok(), "step");

        match result {
            Ok(()) => {
                self.failures = 0;
                self.logged_failures.remove(&None);
            }
            Err(ActionError::ImagePending) => {}
            Err(error)
                if let Some(pod) = pod
                    && let Some((reason, message)) = self.rejection(pod, &error) =>
            {
                self.mark_failed(pod, reason, &message).await;
            }
            Err(error) => {
                if matches!(step, Step::Sandbox | Step::Create) {
                    shared.starts.suspect();
                }

                self.record_failure(None, &error).await;
                if let (ActionError::Container { .. }, Some(pod)) = (&error, pod) {
                    self.report_status(pod, state).await;
                }
                self.back_off().await;
            }
        }
    }

    /// A frozen pod is neither probed nor restarted. Once it is replaced, it is killed without running again.
    async fn sync_frozen_pod(&mut self, pod: Option<&Object>) {
        if pod.is_some_and(|pod| !control::fencing::is_force_deleted(pod)) {
            self.wait_for_change(MAX_RETRY_DELAY).await;
            return;
        }

        info!(pod = %self.display_name(), "killing a frozen pod that has been replaced");
        self.starts.cancel_all();

        if let Err(error) = self.execute_step(&Step::Remove, pod).await {
            self.record_failure(None, &error).await;
            self.back_off().await;
        }
    }

    /// Runs the probes that are due, and stops the containers that have failed one.
    fn run_due_probes(&mut self, pod: Option<&Object>, state: Option<&PodState>) {
        let Some(pod) = pod.filter(|pod| !Pod::of(pod).has_ended()) else {
            // The probes of a pod that has ended must not wake this task.
            self.probes = Probes::default();
            self.probed_uid = None;
            return;
        };

        if self.probed_uid.as_deref() != Some(pod.uid()) {
            self.probes = Probes::of(pod);
            self.probed_uid = Some(pod.uid().to_string());
        }

        let mut inputs = vec![Input::Running(running_for_probes(pod, state))];
        inputs.extend(self.stops.probe_inputs());
        inputs.append(&mut self.probe_results);
        while let Ok(probe_result) = self.probe_result_receiver.try_recv() {
            inputs.push(probe_result);
        }

        for input in inputs {
            for effect in self.probes.handle(clock::millis(), input) {
                match effect {
                    Effect::Probe(probe_id) => self.begin_probe(pod, probe_id),
                    Effect::Unhealthy { which: probe_id, message } => {
                        // The message is not logged: it holds the probe's output, which may be secret.
                        debug!(
                            container = probe_id.container,
                            probe = probe_id.kind.as_str(),
                            "probe failed"
                        );
                        let message = format!("{} probe failed: {message}", probe_id.kind.as_str());
                        Report::warning(Pod::KIND, pod, "Unhealthy", &message)
                            .send_in_background(&self.cluster);
                    }
                    Effect::Warning { which: probe_id, message } => {
                        let message = format!("{} probe warning: {message}", probe_id.kind.as_str());
                        Report::warning(Pod::KIND, pod, "ProbeWarning", &message)
                            .send_in_background(&self.cluster);
                    }
                    Effect::Restart { which: probe_id } => self.stop_unhealthy(pod, state, &probe_id),
                }
            }
        }
    }

    /// The probe's grace period overrides the pod's.
    fn stop_unhealthy(&mut self, pod: &Object, state: Option<&PodState>, probe_id: &ProbeId) {
        // The plan stops the containers of a deleted pod, in their order.
        if pod.is_deleting() {
            return;
        }

        let probe = probe_id.kind.of(fields::container(pod, &probe_id.container));
        let grace_seconds =
            probe.termination_grace_period_seconds().unwrap_or(termination_grace_seconds(pod));
        if let Some(container) =
            running_states(state).find(|container| container.name.as_str() == probe_id.container)
        {
            self.stop(Some(pod), container, grace_seconds, Turn::Now, StopReason::ProbeFailed);
        }
    }

    fn begin_probe(&self, pod: &Object, probe_id: ProbeId) {
        let container = fields::container(pod, &probe_id.container);
        let target = self.probe_target(pod, container, probe_id.kind.of(container).into());
        let runtime = self.host.runtime.clone();
        let result_sender = self.probe_result_sender.clone();
        let shared = self.shared.clone();

        clock::spawn_in_span(async move {
            let outcome =
                runtime.between_freezes(&target.uid, || probing::run_probe(&runtime, &target)).await;
            super::probes::counts::record(&runtime, &target.uid, &probe_id, outcome.is_ok()).await;

            let input = match outcome {
                Ok(success) => Input::Ended { which: probe_id, outcome: Ok(success) },
                Err(ProbeError::TimedOut(message)) if shared.start_queue.is_congested() => {
                    Input::TimedOutUnderLoad { which: probe_id, message }
                }
                Err(ProbeError::TimedOut(message) | ProbeError::Failed(message)) => {
                    Input::Ended { which: probe_id, outcome: Err(message) }
                }
            };
            // The pod's task may have ended meanwhile.
            let _ = result_sender.send(input);
        });
    }

    async fn wait_until(&mut self, until: Option<i64>) {
        let now = clock::wall().as_millisecond();
        let wait = until.map_or(Duration::from_secs(3600), |until| {
            Duration::from_millis(u64::try_from(until - now).unwrap_or(0))
        });

        let health_check_due_ms = self.health_checker.as_ref().and_then(health::HealthChecker::due);
        let next_timer_ms = [self.probes.next_due(), health_check_due_ms, self.starts.next_retry_ms()]
            .into_iter()
            .flatten()
            .min();
        let wait = match next_timer_ms {
            Some(due) => wait.min(Duration::from_millis(due.saturating_sub(clock::millis()))),
            None => wait,
        };

        self.wait_for_change(if self.needs_retry { wait.min(MAX_RETRY_DELAY) } else { wait }).await;
    }

    async fn wait_for_change(&mut self, timeout: Duration) -> WakeReason {
        self.subscribe();

        tokio::select! {
            // Changes come first, because the next pass would consume them without retrying the failed starts.
            biased;
            Ok(()) = self.pod.changed() => self.starts.retry_now(),
            Ok(()) = self.changes.changed() => self.starts.retry_now(),
            Some(message) = self.limit_violations.recv() => self.pending_eviction = Some(message),
            () = self.wake.notified() => self.starts.retry_now(),
            Some(result) = self.start_result_receiver.recv() => self.finish_start(*result).await,
            Some(result) = self.probe_result_receiver.recv() => self.probe_results.push(result),
            () = tokio::time::sleep(timeout) => return WakeReason::Timeout,
        }

        WakeReason::Change
    }

    /// Namespace and name, as far as they are known.
    fn display_name(&self) -> String {
        let last_pod = self.last_pod.as_ref();
        last_pod.map_or(self.uid.as_str().to_string(), |pod| format!("{}/{}", pod.namespace(), pod.name()))
    }

    async fn back_off(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.wait_for_change(retry_delay(self.failures)).await;
    }

    async fn execute_step(&mut self, step: &Step, pod: Option<&Object>) -> Result<(), ActionError> {
        let runtime = &self.host.runtime;
        let require_pod = || pod.ok_or_else(|| failed("the pod was removed"));

        match step {
            Step::Sandbox
                if let Some(pod) = pod.filter(|pod| pod.annotation_is_true(containers::CONTAINER)) =>
            {
                self.create_container_sandbox(pod).await
            }
            Step::Sandbox => self.create_sandbox(require_pod()?).await,
            Step::Create => self.create(require_pod()?).await,
            Step::Pause(paused) => self.set_paused(require_pod()?, *paused).await,
            Step::Start { container, attempt } => {
                self.begin_start(require_pod()?, container, Work::Start { attempt: *attempt }).await;
                Ok(())
            }
            Step::Discard { container } => {
                self.begin_start(require_pod()?, container, Work::Discard).await;
                Ok(())
            }
            Step::Release => {
                self.host.fabric.detach(self.uid.as_str()).await;
                runtime.release_pod(&self.uid).await.map_err(failed)?;
                self.host.addresses.release(self.uid.as_str());
                Ok(())
            }
            Step::Detach => {
                self.host.fabric.detach(self.uid.as_str()).await;
                self.attached = false;
                Ok(())
            }
            Step::Remove => {
                self.host.fabric.detach(self.uid.as_str()).await;
                runtime.remove_pod(&self.uid).await.map_err(failed)?;
                self.host.addresses.release(self.uid.as_str());
                Ok(())
            }
            Step::Forget => self.delete_object().await,
            Step::Stop { .. } | Step::Wait { .. } => Ok(()),
        }
    }

    /// Deletes the object of a pod that has gone from this node, if it is still the same pod.
    async fn delete_object(&self) -> Result<(), ActionError> {
        let Some(pod) = &self.last_pod else { return Ok(()) };
        let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
        let view = self.cluster.store.view();
        let Some(entry) = view.get(target.key().as_bytes()) else { return self.wait_for_deletion().await };

        let stored_pod = decode_object(entry).map_err(failed)?;
        if stored_pod.uid() != pod.uid() {
            return self.wait_for_deletion().await;
        }

        if stored_pod.finalizers() == [control::job_tracking::FINALIZER] {
            // Its Job is about to count it.
            return self.wait_for_deletion().await;
        }

        if !stored_pod.finalizers().is_empty() {
            // The removal of the last finalizer wakes this task.
            return Err(failed(format!("waiting for finalizers {}", stored_pod.finalizers().join(", "))));
        }

        let deletion = TransactionBuilder::new()
            .expect_revision(&target.key(), entry.mod_revision().0)
            .delete(&target.key());
        self.cluster.store.transact(deletion.build(), None).await.map_err(failed)?;

        self.wait_for_deletion().await
    }

    /// Waits until the deletion has come back as a change, so that it is not done twice.
    async fn wait_for_deletion(&self) -> Result<(), ActionError> {
        let mut pod = self.pod.clone();
        let _ = tokio::time::timeout(Duration::from_secs(1), pod.wait_for(Option::is_none)).await;
        Ok(())
    }
}

/// Logs why a container runs again, if the step restarts one.
fn log_restart(step: &Step, state: Option<&PodState>, facts: &ObservedPod) {
    let Step::Start { container: name, attempt } = step else { return };
    let previous = state.and_then(|state| state.containers.iter().find(|other| other.name.as_str() == name));
    let Some(previous) = previous.filter(|previous| !previous.is_unstarted()) else { return };
    let ContainerStatus::Exited(exit) = &previous.status else { return };

    debug!(
        container = name,
        attempt,
        exit_code = exit.code,
        exit_reason = ?exit.reason,
        oom_killed = exit.oom_killed,
        spec_changed = facts.containers.iter().any(|fact| fact.name == *name && fact.needs_replacement),
        "restarting a container"
    );
}

/// The pod's deadline by this node's clock, on which its plan is based.
fn local_deadline(pod: &Object, now_ms: i64) -> Option<i64> {
    let cluster_time = clock::agreed();
    let remaining_ms = plan::deadline(pod, cluster_time)?.saturating_sub(cluster_time.as_millisecond());

    Some(now_ms.saturating_add(remaining_ms))
}

/// The delay after this many failures in a row.
fn retry_delay(failures: u32) -> Duration {
    Duration::from_millis(100 << failures.min(8)).min(MAX_RETRY_DELAY)
}
