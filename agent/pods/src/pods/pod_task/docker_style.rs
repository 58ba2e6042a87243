//! Creates, pauses, updates and removes Docker-style containers, for whose start a user is waiting.
//!
//! A failure to start is reported in the container's state, which ends the wait, unless it is transient.

use agent_cluster::events::Report;
use agent_cores::pods::fields::first_container;
use agent_cores::pods::plan;
use agent_objects::objects::Target;
use agent_objects::objects::container_requests::{self, Action};
use agent_objects::objects::delete::DeleteOptions;
use api::containers::lifecycle::{self, RESTART};
use api::typed::Pod;
use api::{Object, containers};
use runtime::ids::ContainerName;
use runtime::spec::PodSpec;
use runtime::state::{ContainerState, ContainerStatus, PodState};
use tracing::warn;

use super::observing::running_states;
use super::{ActionError, PodTask, failed};
use crate::pods::status::{self, Reason};
use crate::pods::{claims, spec};

/// The attempt that has got the limits of this generation of its pod.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct AppliedUpdate {
    attempt: u32,
    generation: i64,
}

impl PodTask {
    /// Clears a stopped container's failures, so that the next start reports only its own.
    pub(super) fn forget_failures_if_stopped(&mut self, pod: &Object) {
        if containers::stop_grace_seconds(pod).is_some()
            && !lifecycle::is_unstarted(pod)
            && !self.waiting.is_empty()
        {
            self.waiting.clear();
            self.failures = 0;
            self.starts.forget_failures();
        }
    }

    /// Prepares a container's files. It gets no sandbox, and so no address or host ports, until it starts.
    pub(super) async fn create(&mut self, pod: &Object) -> Result<(), ActionError> {
        let name = first_container(pod).name();
        let create_error = |message| ActionError::Container {
            name: name.into(),
            reason: Reason::CreateContainerError,
            message,
        };

        let spec = self.unstarted_spec(pod, name).await?;
        let mut sandbox = PodSpec::new(self.uid.clone(), pod.namespace(), pod.name());
        self.set_limits(pod, &mut sandbox).await.map_err(|error| create_error(error.to_string()))?;
        self.host
            .runtime
            .create_container(sandbox, spec)
            .await
            .map_err(|error| create_error(error.to_string()))?;

        self.waiting.remove(name);
        Ok(())
    }

    pub(super) fn is_paused(&self, container: &ContainerState) -> bool {
        matches!(container.status, ContainerStatus::Running(_))
            && self.host.runtime.is_paused(&self.uid, &container.name)
    }

    pub(super) async fn set_paused(&self, pod: &Object, paused: bool) -> Result<(), ActionError> {
        let name = ContainerName::new(first_container(pod).name()).map_err(failed)?;
        self.host.runtime.set_paused(&self.uid, &name, paused).await.map_err(failed)
    }

    /// Gives a running container the limits in its pod. The request for an update does that too, but may overlap with
    /// a start or with another update.
    pub(super) async fn apply_updated_limits(&mut self, pod: &Object, state: Option<&PodState>) {
        let is_updated = pod.annotation_is_true(containers::CONTAINER) && pod.generation() > 1;
        if !is_updated || pod.is_deleting() {
            return;
        }
        let Some(container) = running_states(state).next() else { return };

        let update = AppliedUpdate { attempt: container.attempt, generation: pod.generation() };
        if self.applied_update.replace(update) == Some(update) {
            return;
        }

        let result = async {
            let limits = spec::container_limits(pod).map_err(failed)?;
            self.host.runtime.set_limits(&self.uid, &container.name, limits).await.map_err(failed)
        };
        if let Err(error) = result.await {
            let message = format!("The updated limits apply from the container's next start: {error}");
            Report::warning(Pod::KIND, pod, "LimitNotApplied", &message).send_in_background(&self.cluster);
        }
    }

    /// Starts a stopped container with the policy `always`, once per boot of the node.
    pub(super) async fn start_after_boot(&mut self, pod: &Object, state: Option<&PodState>) {
        let runtime = &self.host.runtime;
        let is_always = pod.annotation(RESTART) == Some("always");
        let Some(runtime_state) = state else { return };
        if !is_always || runtime.is_boot_marked(&self.uid) {
            return;
        }

        // A stop that was requested while the node was down has not been reported yet, and remains in effect.
        let was_stopped =
            containers::stop_grace_seconds(pod).is_some() && Pod::of(pod).has_ended() && !pod.is_deleting();
        if was_stopped && !runtime_state.sandboxed && status::first_container_state(pod, state).is_some() {
            let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
            let start = Action::Start { attached: false };
            match container_requests::submit_request(&self.host.objects, target, Some(pod.uid()), start).await
            {
                Ok(_) => {}
                Err(error) if error.code_and_reason().0 >= 500 => {
                    self.needs_retry = true;
                    return;
                }
                Err(error) => {
                    let message = format!("Cannot start the container after the node's boot: {error}");
                    Report::warning(Pod::KIND, pod, "Failed", &message).send_in_background(&self.cluster);
                }
            }
        }

        if let Err(error) = runtime.mark_boot(&self.uid) {
            warn!(pod = %self.display_name(), %error, "cannot record that the container's restart policy was applied");
        }
    }

    /// Deletes a pod that is to be removed when it exits.
    pub(super) async fn remove_object(&mut self, pod: &Object) {
        // Volumes first: the pod records that they are still to be removed.
        claims::remove_anonymous(&self.host.objects, pod).await;

        let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
        let options = DeleteOptions { uid: Some(pod.uid().into()), ..DeleteOptions::default() };
        if let Err(error) = self.host.objects.delete(target, &options).await {
            warn!(pod = %self.display_name(), %error, "cannot remove the exited container");
            self.needs_retry = true;
        }
    }
}

/// Whether a pod has exited and is to be removed. An attached client removes the pod itself.
pub(super) fn is_due_for_removal(pod: &Object) -> bool {
    let is_set = |name| pod.annotation_is_true(name);
    plan::is_terminal(pod)
        && !pod.is_deleting()
        && is_set(containers::REMOVE)
        && !is_set(containers::ATTACHED)
}
