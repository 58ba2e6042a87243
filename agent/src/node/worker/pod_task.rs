//! The reconciliation loop of one pod: observes its state, carries out [`plan`] and reports the status, on
//! every change.
//!
//! Failed actions are retried after a delay.

mod admission;
mod docker_style;
mod enforcement;
mod error;
mod health;
mod hooks;
mod lookups;
mod observing;
mod pulling;
mod reporting;
mod sandbox;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::typed::Pod;
use api::{Object, containers};
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::ContainerSpec;
use runtime::state::{ContainerStatus, Exit, ExitReason, PodState};
use runtime::{PrepareError, StartError};
use tokio::sync::{Notify, mpsc, watch};
use tracing::{debug, info, warn};

use super::fields::{self, has_ended, termination_grace};
use super::plan::{self, Step};
use super::probes::{Effect, Input, ProbeId, Probes};
use super::probing;
use super::shared::Shared;
use super::status::{self, Reason, Waiting};
use super::tokens::PodTokens;
use super::{claims, lost, spec};
use crate::clock;
use crate::cluster::Cluster;
use crate::events::Report;
use crate::node::fabric::FabricError;
use crate::node::worker::PodHost;
use crate::objects::Target;
use crate::objects::sealed::Opener;
use crate::store::{Subscription, TransactionBuilder, decode_object};
use error::{ActError, failed};
use observing::{attached_before, facts, ran_for, running};
use pulling::Pulling;

/// The longest delay before a failed action is retried.
const RETRY_MAX: Duration = Duration::from_secs(10);

const DEADLINE_MESSAGE: &str = "Pod was active on the node longer than the specified deadline";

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
    /// Part of this pass failed, so it is repeated even if nothing changes.
    needs_retry: bool,
    shared: Arc<Shared>,
    /// The runtime has a copy of the pod's object.
    is_saved: bool,
    /// When this task first saw that the pod is being deleted.
    deletion_seen: Option<jiff::Timestamp>,
    /// How often the pod has been thawed.
    thaws: u32,
    /// The failure that was logged last; it is not logged again.
    logged: Option<String>,
    /// The last object seen: a pod whose object is gone still has a name for messages.
    last: Option<Object>,
    waiting: BTreeMap<String, Waiting>,
    /// The last reported failure to create the sandbox.
    refused: Option<String>,
    /// When each container's failure to start was last reported.
    reported_at: BTreeMap<String, u64>,
    /// The attempts whose back-off has been reported.
    backing_off: BTreeMap<String, u32>,
    earlier: BTreeMap<String, Exit>,
    /// Restarts in a row of each container, for its back-off.
    streaks: BTreeMap<String, u32>,
    failures: u32,
    /// Messages about exceeded storage limits.
    excess: mpsc::Receiver<String>,
    exceeded: Option<String>,
    /// The network is attached, including host ports.
    attached: bool,
    probes: Probes,
    checking: Option<health::Checking>,
    /// The UID of the pod that `probes` was built from.
    probed: Option<String>,
    ended_probes: mpsc::UnboundedReceiver<Input>,
    probe_ended: mpsc::UnboundedSender<Input>,
    results: Vec<Input>,
    /// A hash of the files in each container's generated volumes.
    file_hashes: BTreeMap<ContainerName, u64>,
    /// Reads the Secrets that the pod names.
    opener: Opener,
    pulling: Pulling,
    tokens: PodTokens,
}

impl PodTask {
    pub fn new(
        host: Arc<PodHost>,
        uid: PodUid,
        pod: watch::Receiver<Option<Object>>,
        shared: Arc<Shared>,
    ) -> PodTask {
        let wake = shared.of(&uid);
        let (probe_ended, ended_probes) = mpsc::unbounded_channel();
        let excess = enforcement::watch(&host.cluster.config, &host.runtime, &uid, pod.clone());
        PodTask {
            tokens: PodTokens::start(&host, &uid, pod.clone(), wake.clone()),
            cluster: host.cluster.clone(),
            changes: host.cluster.store.subscribe(),
            follows_all_images: false,
            is_held: false,
            needs_retry: false,
            host,
            uid,
            pod,
            wake,
            shared,
            is_saved: false,
            deletion_seen: None,
            thaws: 0,
            logged: None,
            last: None,
            waiting: BTreeMap::new(),
            refused: None,
            reported_at: BTreeMap::new(),
            backing_off: BTreeMap::new(),
            earlier: BTreeMap::new(),
            streaks: BTreeMap::new(),
            failures: 0,
            excess,
            exceeded: None,
            attached: false,
            probes: Probes::default(),
            checking: None,
            probed: None,
            ended_probes,
            probe_ended,
            results: Vec::new(),
            file_hashes: BTreeMap::new(),
            opener: Opener::default(),
            pulling: Pulling::default(),
        }
    }

    pub async fn run(mut self) {
        let found = self.host.runtime.pod(&self.uid).await;
        self.attached = attached_before(found.as_ref());
        if !self.attached {
            // It may be a container whose start failed, which must hold no ports.
            self.host.fabric.detach(self.uid.as_str()).await;
        }
        if found.is_some_and(|state| state.spec.cpu_shares.is_none()) {
            self.set_cpu_weight().await;
        }
        self.subscribe();
        loop {
            // This pass reads everything that has changed so far.
            self.changes.view();
            (self.is_held, self.needs_retry) = (false, false);
            let stored = self.pod.borrow_and_update().clone();
            let state = self.host.runtime.pod(&self.uid).await;
            let pod = self.effective(stored, state.as_ref());
            let gone = pod.is_none();
            if let Some(pod) = &pod {
                self.last = Some(pod.clone());
                self.forget_failures_if_stopped(pod);
                self.start_after_boot(pod, state.as_ref()).await;
            }
            if state.is_some() && self.host.runtime.is_frozen(&self.uid) {
                self.while_frozen(pod.as_ref()).await;
                continue;
            }
            self.follow_thaws(pod.as_ref());
            let now = clock::wall().as_millisecond();
            let deadline = pod.as_ref().and_then(|pod| local_deadline(pod, now));
            let mut facts = facts(pod.as_ref(), state.as_ref(), &self.streaks, now);
            facts.sandboxed &= self.attached;
            facts.attached = facts.sandboxed;
            let first = pod.as_ref().and_then(|pod| status::first(pod, state.as_ref()));
            facts.paused = first.is_some_and(|first| self.is_paused(first));
            facts.shutdown = pod.as_ref().is_some_and(|pod| self.host.lifecycle.shutdown.borrow().stops(pod));
            let exceeded = self.take_eviction(pod.as_ref()).await.map(|message| ("Evicted", message));
            let late =
                deadline.filter(|at| *at <= facts.now).map(|_| ("DeadlineExceeded", DEADLINE_MESSAGE.into()));
            let is_lost = pod.as_ref().is_some_and(|pod| lost::would_run_again(pod, state.as_ref()));
            let lost = is_lost.then(|| (lost::REASON, lost::MESSAGE.into()));
            if let Some(pod) = pod.as_ref().filter(|pod| !plan::is_terminal(pod))
                && let Some((reason, message)) = lost.or(exceeded).or(late)
            {
                self.fail(pod, reason, &message).await;
                continue;
            }
            self.check_health(pod.as_ref(), state.as_ref());
            let failing = self.probe(pod.as_ref().filter(|_| !facts.paused), state.as_ref()).await;
            for container in &mut facts.containers {
                let runs = matches!(container.state, plan::ContainerState::Running { .. });
                container.started = runs && self.probes.started(&container.name);
            }
            let step = match (plan::next(pod.as_ref(), &facts), failing) {
                (Step::Wait { .. } | Step::Start { .. }, Some(stop)) => stop,
                (Step::Sandbox | Step::Start { .. }, _)
                    if pod.as_ref().is_some_and(|pod| !self.may_start(pod)) =>
                {
                    self.is_held = true;
                    Step::Wait { until: None }
                }
                (step, _) => step,
            };
            if let Some(pod) = &pod {
                self.report(pod, state.as_ref()).await;
                self.report_back_off(pod, &facts);
                self.follow_networks(pod, state.as_ref()).await;
                self.follow_files(pod, state.as_ref()).await;
            }
            if let Some(pod) = pod.as_ref().filter(|pod| docker_style::is_due_for_removal(pod)) {
                self.remove_object(pod).await;
            }
            match step {
                Step::Wait { .. } if gone && !facts.known => return,
                Step::Wait { until } => self.pause(until.into_iter().chain(deadline).min()).await,
                step => {
                    let began = clock::millis();
                    let acted = self.act(&step, pod.as_ref()).await;
                    let took_ms = clock::millis().saturating_sub(began);
                    debug!(pod = %self.title(), ?step, took_ms, done = acted.is_ok(), "step");
                    match acted {
                        Ok(()) => (self.failures, self.logged) = (0, None),
                        Err(ActError::ImagePending) => {}
                        Err(ActError::Network(FabricError::Attach(netfabric::Reason::PortTaken {
                            owner,
                            ..
                        }))) if let Some(pod) = &pod
                            && let Some(message) = self.port_conflict(pod, &owner) =>
                        {
                            self.fail(pod, "NodePorts", &message).await
                        }
                        Err(error) => self.back_off(error).await,
                    }
                }
            }
        }
    }

    /// A frozen pod is neither probed nor restarted. Once it is replaced, it is killed without running again.
    async fn while_frozen(&mut self, pod: Option<&Object>) {
        if pod.is_some_and(|pod| !control::fencing::is_force_deleted(pod)) {
            return self.wait_for_change(RETRY_MAX).await;
        }
        info!(pod = %self.title(), "killing a frozen pod that has been replaced");
        if let Err(error) = self.act(&Step::Remove, pod).await {
            self.back_off(error).await;
        }
    }

    /// Runs the probes that are due. Returns the step that stops a container which has failed one.
    async fn probe(&mut self, pod: Option<&Object>, state: Option<&PodState>) -> Option<Step> {
        let Some(pod) = pod.filter(|pod| !has_ended(pod)) else {
            // The probes of a pod that has ended must not wake this task.
            (self.probes, self.probed) = (Probes::default(), None);
            return None;
        };
        if self.probed.as_deref() != Some(pod.uid()) {
            (self.probes, self.probed) = (Probes::of(pod), Some(pod.uid().to_string()));
        }
        let mut inputs = vec![Input::Running(running(pod, state))];
        inputs.append(&mut self.results);
        while let Ok(ended) = self.ended_probes.try_recv() {
            inputs.push(ended);
        }
        let mut stop = None;
        for input in inputs {
            for effect in self.probes.handle(clock::millis(), input) {
                match effect {
                    Effect::Probe(which) => self.begin_probe(pod, which),
                    Effect::Unhealthy { which, message } => {
                        let message = format!("{} probe failed: {message}", which.kind.as_str());
                        Report::warning(Pod::KIND, pod, "Unhealthy", &message).send_later(&self.cluster);
                    }
                    Effect::Warning { which, message } => {
                        let message = format!("{} probe warning: {message}", which.kind.as_str());
                        Report::warning(Pod::KIND, pod, "ProbeWarning", &message).send_later(&self.cluster);
                    }
                    Effect::Restart { which } => stop = Some(stop_unhealthy(pod, &which)),
                }
            }
        }
        stop
    }

    fn begin_probe(&self, pod: &Object, which: ProbeId) {
        let container = fields::container(pod, &which.container);
        let target = self.target(pod, container, which.kind.of(container).into());
        let (runtime, ended) = (self.host.runtime.clone(), self.probe_ended.clone());
        clock::spawn(async move {
            let outcome = probing::once(&runtime, &target).await;
            // The pod's task may have ended meanwhile.
            let _ = ended.send(Input::Ended { which, outcome });
        });
    }

    async fn pause(&mut self, until: Option<i64>) {
        let now = clock::wall().as_millisecond();
        let wait = until.map_or(Duration::from_secs(3600), |until| {
            Duration::from_millis(u64::try_from(until - now).unwrap_or(0))
        });
        let check = self.checking.as_ref().and_then(health::Checking::due);
        let probe = self
            .probes
            .next()
            .into_iter()
            .chain(check)
            .min()
            .map(|due| Duration::from_millis(due.saturating_sub(clock::millis())));
        let wait = probe.map_or(wait, |probe| probe.min(wait));
        self.wait_for_change(if self.needs_retry { wait.min(RETRY_MAX) } else { wait }).await;
    }

    async fn wait_for_change(&mut self, at_most: Duration) {
        self.subscribe();
        tokio::select! {
            () = tokio::time::sleep(at_most) => {}
            () = self.wake.notified() => {}
            Ok(()) = self.changes.changed() => {}
            Some(ended) = self.ended_probes.recv() => self.results.push(ended),
            Some(message) = self.excess.recv() => self.exceeded = Some(message),
            changed = self.pod.changed() => if changed.is_err() {
                tokio::time::sleep(at_most).await;
            },
        }
    }

    /// Namespace and name, as far as they are known.
    fn title(&self) -> String {
        let known = self.last.as_ref();
        known.map_or(self.uid.as_str().to_string(), |pod| format!("{}/{}", pod.namespace(), pod.name()))
    }

    async fn back_off(&mut self, error: ActError) {
        if self.logged.replace(error.to_string()) != Some(error.to_string()) {
            warn!(pod = %self.title(), %error, "pod sync failed; retrying");
        }
        self.report_failure(&error).await;
        self.failures = (self.failures + 1).min(8);
        let wait = Duration::from_millis(100 << self.failures).min(RETRY_MAX);
        self.wait_for_change(wait).await;
    }

    async fn act(&mut self, step: &Step, pod: Option<&Object>) -> Result<(), ActError> {
        let runtime = &self.host.runtime;
        match step {
            Step::Sandbox if let Some(pod) = pod.filter(|pod| containers::is(pod, containers::CONTAINER)) => {
                self.sandbox_or_reason(pod).await
            }
            Step::Sandbox => self.sandbox(pod.ok_or_else(|| failed("the pod was removed"))?).await,
            Step::Create => self.create(pod.ok_or_else(|| failed("the pod was removed"))?).await,
            Step::Pause(paused) => {
                self.set_paused(pod.ok_or_else(|| failed("the pod was removed"))?, *paused).await
            }
            Step::Start { container, attempt } => {
                let pod = pod.ok_or_else(|| failed("the pod was removed"))?.clone();
                self.start(&pod, container, *attempt).await
            }
            Step::Discard { container } => {
                let name = ContainerName::new(container.as_str()).map_err(failed)?;
                runtime.remove_container(&self.uid, &name).await.map_err(failed)
            }
            Step::Stop { containers, grace_seconds } => tokio::select! {
                stopped = self.resume_and_stop(pod, containers, *grace_seconds) => {
                    // Until the pod is deleted, its unsent writes wait for the server to return.
                    if stopped.is_err() && self.pod.borrow().as_ref().is_none_or(Object::is_deleting) {
                        runtime.abort_nfs_requests(&self.uid).await;
                    }
                    stopped
                }
                () = self.grace_shortened(*grace_seconds) => Ok(()),
            },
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
            Step::Forget => self.forget().await,
            Step::Wait { .. } => Ok(()),
        }
    }

    /// Gets the volumes and the image that an attempt needs, and builds its spec.
    async fn container_spec(
        &mut self,
        pod: &Object,
        name: &str,
        attempt: u32,
    ) -> Result<ContainerSpec, ActError> {
        let problem = |reason, message| ActError::Container { name: name.into(), reason, message };
        let located = claims::located(&self.host.objects, &self.host.runtime, pod).await;
        let pod = &located.map_err(|message| match self.awaits_volume(pod) {
            true => failed(message),
            false => problem(Reason::CreateContainerConfigError, message),
        })?;
        let container = fields::container(pod, name);
        let image = self.image(pod, name, container).await?;
        let unready =
            |error: &dyn std::fmt::Display| problem(Reason::CreateContainerConfigError, error.to_string());
        self.load_data_keys(pod).await.map_err(|error| unready(&error))?;
        self.tokens.settled().await;
        self.with_context(pod, |context| spec::container(pod, container, attempt, image, context))
            .map_err(|error| unready(&error))
    }

    async fn start(&mut self, pod: &Object, name: &str, attempt: u32) -> Result<(), ActError> {
        let problem = |reason, message| ActError::Container { name: name.into(), reason, message };
        let mut spec = self.container_spec(pod, name, attempt).await?;
        if self.cluster.config.single_process_oom_kill {
            spec.resources.oom_kills_all = false;
        }
        if let Some(state) = self.host.runtime.pod(&self.uid).await
            && let Some(ended) = state.containers.iter().find(|state| state.name.as_str() == name)
            && let ContainerStatus::Exited(exit) = &ended.status
            // The record of a created container has the number of its first attempt.
            && ended.attempt != attempt
        {
            self.earlier.insert(name.into(), exit.clone());
            if exit.reason != ExitReason::ShimLost {
                let streak = self.streaks.entry(name.into()).or_default();
                let is_replaced = status::is_replaced(pod, ended);
                *streak = if is_replaced { 0 } else { plan::streak(*streak, ran_for(exit)) };
            }
        }
        for message in self.host.runtime.unmet_limits(&spec) {
            Report::warning(Pod::KIND, pod, "LimitNotApplied", &message).send_later(&self.cluster);
        }
        let awaits_viewer = spec.awaits_viewer;
        match self.host.runtime.start_container(&self.uid, spec).await {
            Ok(_) => {
                if awaits_viewer {
                    self.release_output_soon(name, attempt);
                }
                self.waiting.remove(name);
                Report::normal(Pod::KIND, pod, "Started", &format!("Started container {name}"))
                    .send_later(&self.cluster);
                self.after_start(pod, name).await
            }
            // Recorded by the runtime as this attempt's exit: the plan sees it.
            Err(runtime::StartError::CannotRun(exit)) => {
                info!(pod = pod.name(), container = name, message = %exit.message, "container cannot run");
                let message = format!("Error: container {name} cannot run: {}", exit.message);
                Report::warning(Pod::KIND, pod, "Failed", &message).send_later(&self.cluster);
                Ok(())
            }
            Err(StartError::Prepare(PrepareError::Bundle(error))) => {
                Err(problem(Reason::CreateContainerConfigError, error.to_string()))
            }
            Err(error) => Err(problem(Reason::CreateContainerError, error.to_string())),
        }
    }

    /// Deletes the object of a pod that has gone from this node, if it is still the same pod.
    async fn forget(&self) -> Result<(), ActError> {
        let Some(pod) = &self.last else { return Ok(()) };
        let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
        let view = self.cluster.store.view();
        let Some(entry) = view.get(target.key().as_bytes()) else { return self.settle().await };
        let current = decode_object(entry).map_err(failed)?;
        if current.uid() != pod.uid() {
            return self.settle().await;
        }
        if current.finalizers() == [control::job_tracking::FINALIZER] {
            // Its Job is about to count it.
            return self.settle().await;
        }
        if !current.finalizers().is_empty() {
            // The removal of the last finalizer wakes this task.
            return Err(failed(format!("waiting for finalizers {}", current.finalizers().join(", "))));
        }
        let plan = TransactionBuilder::new()
            .expect_revision(&target.key(), entry.mod_revision().0)
            .delete(&target.key());
        self.cluster.store.transact(plan.build(), None).await.map_err(failed)?;
        self.settle().await
    }

    /// Waits until the deletion has come back as a change, so that it is not done twice.
    async fn settle(&self) -> Result<(), ActError> {
        let mut pod = self.pod.clone();
        let _ = tokio::time::timeout(Duration::from_secs(1), pod.wait_for(Option::is_none)).await;
        Ok(())
    }
}

/// The pod's deadline by this machine's clock, on which its plan is based.
fn local_deadline(pod: &Object, now_ms: i64) -> Option<i64> {
    let agreed = clock::agreed();
    let remaining_ms = plan::deadline(pod, agreed)?.saturating_sub(agreed.as_millisecond());

    Some(now_ms.saturating_add(remaining_ms))
}

/// Stops a container that failed a probe. The probe's grace period overrides the pod's.
fn stop_unhealthy(pod: &Object, which: &ProbeId) -> Step {
    let own = which.kind.of(fields::container(pod, &which.container)).termination_grace_period_seconds();
    Step::Stop {
        containers: vec![which.container.clone()],
        grace_seconds: own.unwrap_or(termination_grace(pod)),
    }
}
