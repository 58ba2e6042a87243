//! Starts one attempt of a container: gets its volumes and image, starts its process and runs its `postStart`
//! hook. Each of these can block indefinitely.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_cores::pods::fields;
use agent_objects::objects::guards::pod_security;
use api::containers::process::Process;
use api::stacks::task::Task;
use api::typed::{Pod, PodTemplateSpec, RestartPolicy};
use api::{Object, containers};
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::ContainerSpec;
use runtime::{PrepareError, StartError};
use tokio::sync::watch;
use tracing::info;

use super::hooks::Hook;
use super::lookups::Lookups;
use super::pulling::Puller;
use super::{ActionError, failed};
use crate::pods::shared::Shared;
use crate::pods::status::Reason;
use crate::pods::{PodHost, claims, spec};

/// How long a container's output is held for the client that started it.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// A Job's container that exits within this time is never reported as running, which saves two writes.
const BRIEF_RUN: Duration = Duration::from_millis(50);
/// Attempts whose failure is not reported, while the new claim of a Docker-style container gets its volume.
const QUIET_VOLUME_ATTEMPTS: u32 = 5;
/// The same for a device, which a container that has just been removed may still have.
const QUIET_DEVICE_ATTEMPTS: u32 = 2;

pub(super) enum Outcome {
    /// The runtime has a record of the new attempt, which may have exited already.
    Started,
    /// The `postStart` hook failed or was cancelled.
    Abandoned,
    /// The runtime has removed the previous attempt, and could not create the new one.
    NotCreated(ActionError),
    /// The previous attempt is unchanged.
    NotPrepared(ActionError),
    /// Nothing was started, and nothing failed.
    Skipped,
}

pub(super) struct Launch {
    pub(super) host: Arc<PodHost>,
    pub(super) shared: Arc<Shared>,
    pub(super) uid: PodUid,
    pub(super) lookups: Lookups,
    pub(super) puller: Puller,
    pub(super) pod: Object,
    pub(super) name: String,
    pub(super) post_start: Option<Hook>,
    /// How often in a row the start has failed, and why it did last.
    pub(super) failures: u32,
    pub(super) last_reason: Option<Reason>,
    /// To be written together with the status that shows the start.
    pub(super) started_event: Option<Report>,
}

impl Launch {
    /// A cancellation interrupts only the wait for a slot, and the hook. Work on volumes and in the runtime must end
    /// before the pod is removed.
    pub(super) async fn start(&mut self, attempt: u32, mut cancelled: watch::Receiver<bool>) -> Outcome {
        let spec_result = self.container_spec(attempt).await;
        if *cancelled.borrow() {
            return Outcome::Skipped;
        }
        let spec = match spec_result.and_then(|spec| self.with_devices(spec)) {
            Ok(spec) => spec,
            Err(error) => return Outcome::NotPrepared(error),
        };

        let slot = tokio::select! {
            biased;
            _ = cancelled.wait_for(|cancelled| *cancelled) => return Outcome::Skipped,
            slot = self.shared.start_queue.for_container(&self.pod) => slot,
        };
        if let Err(error) = self.start_process(spec).await {
            return self.outcome_of_error(error);
        }
        drop(slot);

        let event =
            Report::normal(Pod::KIND, &self.pod, "Started", &format!("Started container {}", self.name));
        let Some(hook) = &self.post_start else {
            self.started_event = Some(event);
            if self.may_exit_at_once() {
                // The container's exit cancels its start.
                let _ = tokio::time::timeout(BRIEF_RUN, cancelled.wait_for(|cancelled| *cancelled)).await;
            }
            return Outcome::Started;
        };

        event.send_in_background(&self.host.cluster);
        tokio::select! {
            biased;
            _ = cancelled.wait_for(|cancelled| *cancelled) => Outcome::Abandoned,
            succeeded = hook.run(&self.host, &self.pod) => {
                if succeeded { Outcome::Started } else { Outcome::Abandoned }
            }
        }
    }

    fn may_exit_at_once(&self) -> bool {
        let spec = Pod::of(&self.pod).spec();
        let is_of_job = self.pod.meta().owner_references().any(|owner| owner.kind() == "Job");

        is_of_job && spec.restart_policy() == RestartPolicy::Never && spec.containers().count() == 1
    }

    /// Removes an attempt that a previous agent created only partly.
    pub(super) async fn discard(&self) -> Outcome {
        let remove = async {
            let name = ContainerName::new(self.name.as_str()).map_err(failed)?;
            self.host.runtime.remove_container(&self.uid, &name).await.map_err(failed)
        };

        match remove.await {
            Ok(()) => Outcome::Skipped,
            Err(error) => Outcome::NotPrepared(error),
        }
    }

    /// Whether a volume that is not ready leaves the container in `ContainerCreating`. `skein run` must fail in the end.
    fn awaits_volume(&self) -> bool {
        if self.pod.annotation_is_true(containers::CONTAINER) {
            self.failures < QUIET_VOLUME_ATTEMPTS
        } else {
            claims::awaits_replicated_volume(&self.host.objects, &self.pod)
        }
    }

    fn with_devices(&self, mut spec: ContainerSpec) -> Result<ContainerSpec, ActionError> {
        match self.host.devices.allocate(&self.uid, &self.pod, &self.name) {
            Ok(edits) => spec.set_device_edits(edits),
            Err(error) if self.failures < QUIET_DEVICE_ATTEMPTS => return Err(failed(error)),
            Err(error) => return Err(self.container_error(Reason::DeviceUnavailable, error)),
        }

        Ok(spec)
    }

    /// An API server that could not read the pod's process settings has admitted them unchecked.
    fn check_pod_security(&self) -> Result<(), ActionError> {
        let template = PodTemplateSpec::of(&self.pod);
        if Process::of_template(template).setting_since_0_4().is_none()
            && Task::of_template(template).joined.is_empty()
        {
            return Ok(());
        }

        let standard = pod_security::policy(&self.host.cluster.store.view(), self.pod.namespace()).enforce;
        match standard.violation(template) {
            Some(violation) => Err(self.container_error(
                Reason::CreateContainerConfigError,
                format!("the pod violates {violation}"),
            )),
            None => Ok(()),
        }
    }

    /// Holds back a stack's service until those in the same pod that it depends on have passed their health checks.
    fn check_dependencies(&self) -> Result<(), ActionError> {
        let task = Task::of(&self.pod).unwrap_or_default();
        let is_healthy = |name: &str| {
            Pod::of(&self.pod)
                .status()
                .container_statuses()
                .any(|status| status.name() == name && status.ready())
        };

        let mut awaited = task.joined(&self.name).into_iter().flat_map(|joined| &joined.awaits);
        match awaited.find(|name| !is_healthy(name)) {
            Some(name) => Err(failed(format!("waiting for container {name} to become healthy"))),
            None => Ok(()),
        }
    }

    /// Gets the volumes and the image that an attempt needs, and builds its spec.
    pub(super) async fn container_spec(&mut self, attempt: u32) -> Result<ContainerSpec, ActionError> {
        self.check_pod_security()?;
        if attempt == 0 {
            self.check_dependencies()?;
        }

        let pod = match claims::resolve(&self.host.objects, &self.host.runtime, &self.pod).await {
            Ok(resolved_pod) => resolved_pod,
            Err(message) if self.awaits_volume() => return Err(failed(message)),
            Err(message) => return Err(self.container_error(Reason::CreateContainerConfigError, message)),
        };

        let container = fields::container(&pod, &self.name);
        let volume_images = self.puller.volume_images(&pod, container, self.last_reason).await?;
        let image = self.puller.image(&pod, container, self.last_reason).await?;

        let load_result = self.lookups.load_data_keys(&pod).await;
        load_result.map_err(|error| self.container_error(Reason::CreateContainerConfigError, error))?;
        self.lookups.tokens.wait_until_settled().await;

        let volume_image = |name: &str| volume_images.get(name).copied();
        let result = self.lookups.with_context(&pod, |context| {
            let context = spec::PodContext { volume_image: &volume_image, ..*context };
            spec::container(&pod, container, attempt, image, &context)
        });

        result.map_err(|error| self.container_error(Reason::CreateContainerConfigError, error))
    }

    async fn start_process(&self, mut spec: ContainerSpec) -> Result<(), StartError> {
        let PodHost { cluster, runtime, .. } = &*self.host;
        if cluster.config.single_process_oom_kill {
            spec.resources.oom_kills_all = false;
        }
        for message in runtime.unmet_limits(&spec) {
            Report::warning(Pod::KIND, &self.pod, "LimitNotApplied", &message).send_in_background(cluster);
        }

        let held_output = spec.awaits_viewer.then(|| (spec.name.clone(), spec.attempt));
        runtime.start_container(&self.uid, spec).await?;
        self.shared.starts.record_run(&self.uid, &self.pod);
        if let Some((name, attempt)) = held_output {
            self.release_output_soon(name, attempt);
        }

        Ok(())
    }

    fn outcome_of_error(&self, error: StartError) -> Outcome {
        match error {
            // The runtime records this as the attempt's exit.
            StartError::CannotRun(exit) => {
                self.shared.starts.record_refusal(&self.uid, &self.pod);
                info!(pod = self.pod.name(), container = self.name, message = %exit.message, "container cannot run");
                let message = format!("Error: container {} cannot run: {}", self.name, exit.message);
                Report::warning(Pod::KIND, &self.pod, "Failed", &message)
                    .send_in_background(&self.host.cluster);
                Outcome::Started
            }
            StartError::Prepare(PrepareError::Bundle(error)) => {
                Outcome::NotCreated(self.container_error(Reason::CreateContainerConfigError, error))
            }
            error => Outcome::NotCreated(self.container_error(Reason::CreateContainerError, error)),
        }
    }

    fn container_error(&self, reason: Reason, cause: impl ToString) -> ActionError {
        ActionError::Container { name: self.name.clone(), reason, message: cause.to_string() }
    }

    /// Releases a container's held output after a timeout, because its client may have disconnected.
    fn release_output_soon(&self, name: ContainerName, attempt: u32) {
        let runtime = self.host.runtime.clone();
        let uid = self.uid.clone();

        clock::spawn_in_span(async move {
            tokio::time::sleep(ATTACH_TIMEOUT).await;

            let state = runtime.pod(&uid).await;
            if state
                .is_some_and(|state| state.containers.iter().any(|container| container.attempt == attempt))
            {
                // Attaching releases the output.
                let _ = runtime.attach(&uid, &name, false).await;
            }
        });
    }
}
