//! Carries out a pod's resize: asks the node for room, and changes the cgroups. [`crate::pods::sizes`] decides.

use agent_cluster::events::Report;
use agent_cluster::{hardware, memory};
use agent_cores::pods::{fields, plan};
use api::typed::Pod;
use api::{Object, containers};
use images::files;
use runtime::LimitError;
use runtime::state::{ContainerState, PodState};
use tracing::warn;

use super::PodTask;
use crate::pods::allocations::Amounts;
use crate::pods::sizes::{Record, Sizes};
use crate::pods::spec;

/// What the task remembers besides its [`Sizes`].
#[derive(Default)]
pub(super) struct Resizing {
    /// The record that the next agent would find.
    saved: Option<Record>,
    /// A resize was granted, and its completion is still to be reported.
    is_unfinished: bool,
}

impl PodTask {
    /// Grants a resize if the node has room for it. Returns the pod with the resources that it holds.
    pub(super) fn allocate(&mut self, pod: Object, state: Option<&PodState>) -> Object {
        // `docker update` changes the limits of such a container.
        if pod.annotation_is_true(containers::CONTAINER) {
            self.sizes = Sizes::default();
            self.hold(&pod);
            return pod;
        }

        if self.sizes.record.is_empty() {
            let saved = files::read_json(&self.host.runtime.sizes_path(&self.uid)).unwrap_or_default();
            self.sizes.record = saved.unwrap_or_else(|| Record::assumed(&pod));
        }

        let containers = containers_of(state);
        self.sizes.record.adopt(containers);

        let allocated_pod = if self.sizes.record.is_outdated(&pod) {
            self.try_to_grant(pod)
        } else {
            self.sizes.shortage = None;
            self.hold(&pod);
            pod
        };

        self.sizes.record.plan_restarts(&allocated_pod, containers);
        self.save_sizes(state);
        allocated_pod
    }

    fn try_to_grant(&mut self, pod: Object) -> Object {
        let allocated_pod = self.sizes.record.allocated_pod(pod.clone());
        self.hold(&allocated_pod);

        // Without a quorum, the spec may be older than the record.
        if plan::is_terminal(&pod) || !self.shared.is_confirmed() {
            return allocated_pod;
        }

        let memory_bytes = memory::allocatable_bytes(&self.cluster.store.view(), &self.cluster.config);
        let capacity = Amounts::of_node(hardware::cpus(), memory_bytes);
        let result = self.shared.resize(&self.uid, Amounts::requested_by(&pod), capacity);
        let previous_shortage = std::mem::replace(&mut self.sizes.shortage, result.err());

        if let Err(shortage) = result {
            if previous_shortage != Some(shortage) {
                let reason = format!("Resize{}", shortage.reason());
                Report::warning(Pod::KIND, &pod, &reason, &shortage.to_string())
                    .send_in_background(&self.cluster);
            }
            return allocated_pod;
        }

        self.sizes.record.allocate(&pod);
        self.resizing.is_unfinished = true;
        pod
    }

    fn hold(&self, pod: &Object) {
        let amounts = (!Pod::of(pod).has_ended()).then(|| Amounts::requested_by(pod));
        self.shared.hold(&self.uid, amounts);
    }

    /// The record is kept with the sandbox, because it only has to outlast the agent while containers run.
    pub(super) fn save_sizes(&mut self, state: Option<&PodState>) {
        let record = &self.sizes.record;
        let is_sandboxed = state.is_some_and(|state| state.sandboxed);
        if !is_sandboxed || record.is_empty() || self.resizing.saved.as_ref() == Some(record) {
            return;
        }

        match files::write_json(&self.host.runtime.sizes_path(&self.uid), record) {
            Ok(()) => self.resizing.saved = Some(record.clone()),
            Err(error) => warn!(pod = %self.display_name(), %error, "cannot record the pod's resources"),
        }
    }

    /// Gives the pod's cgroups the allocated resources.
    pub(super) async fn apply_sizes(&mut self, pod: &Object, state: Option<&PodState>) {
        // A start holds the runtime's lock on the pod, for as long as a volume stalls.
        if self.sizes.record.is_empty() || plan::is_terminal(pod) || !self.starts.is_idle() {
            return;
        }
        let Some(state) = state.filter(|state| state.sandboxed) else { return };

        let mut failure = self.update_pod_weight(pod, state).await.err();
        for container in &state.containers {
            if self.sizes.record.needs_update(container)
                && let Err(message) = self.update_container(pod, state, container).await
            {
                failure = Some(format!("Cannot resize container {}: {message}", container.name));
            }
        }

        if let Some(message) = &failure {
            self.needs_retry = true;
            if self.sizes.failure != failure {
                Report::warning(Pod::KIND, pod, "ResizeError", message).send_in_background(&self.cluster);
            }
        }
        self.sizes.failure = failure;

        let is_in_progress = self.sizes.record.is_in_progress(&state.containers);
        let was_unfinished = std::mem::replace(&mut self.resizing.is_unfinished, is_in_progress);
        if was_unfinished && !is_in_progress {
            let message = "The pod's containers have their new resources";
            Report::normal(Pod::KIND, pod, "ResizeCompleted", message).send_in_background(&self.cluster);
        }
    }

    /// The pod's own cgroup has a CPU weight, and no limit on CPU or memory.
    async fn update_pod_weight(&self, pod: &Object, state: &PodState) -> Result<(), String> {
        let shares = spec::pod_cpu_shares(pod);
        if pod.generation() <= 1 || state.spec.cpu_shares == Some(shares) {
            return Ok(());
        }

        let result = self.host.runtime.resize_pod(&self.uid, shares).await;
        result.map_err(|error| format!("Cannot change the pod's CPU weight: {error}"))
    }

    async fn update_container(
        &mut self,
        pod: &Object,
        state: &PodState,
        container: &ContainerState,
    ) -> Result<(), String> {
        let name = container.name.as_str();
        let limits = spec::limits_of(pod, fields::container(pod, name)).map_err(|error| error.to_string())?;

        self.sizes.record.begin_update(name);
        self.save_sizes(Some(state));

        match self.host.runtime.resize_container(&self.uid, &container.name, limits).await {
            Ok(()) => {}
            // The amount is left out, because each new message is a write.
            Err(LimitError::BelowUsage { .. }) => {
                return Err(
                    "it uses more memory than its new limit, which applies once it uses less or restarts"
                        .into(),
                );
            }
            Err(error) => return Err(error.to_string()),
        }

        self.sizes.record.set_applied(name, container.attempt);
        self.save_sizes(Some(state));
        Ok(())
    }
}

fn containers_of(state: Option<&PodState>) -> &[ContainerState] {
    state.map_or(&[], |state| state.containers.as_slice())
}
