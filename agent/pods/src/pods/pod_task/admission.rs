//! Checks whether a pod may run on this node now: its lease, the pods that had its name or volumes, its devices and its host ports.
//!
//! `control::fencing` grants the leases, and [`plan`] decides what runs next.

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_cluster::store::{get_shared, read_object};
use agent_cores::pods::{fields, plan};
use agent_network::network::FabricError;
use api::typed::{Node, Pod};
use api::{Object, duration, keys};
use control::fencing::writers::{self, Predecessor};
use control::health::Health;
use control::{fencing, stack_updates};
use images::files;
use jiff::SignedDuration;
use raft_store::View;
use runtime::state::{ContainerStatus, PodState};
use tokio::sync::mpsc;
use tracing::warn;

use super::{ActionError, PodTask};
use crate::pods::rejection::{self, Rejection};
use crate::pods::status::{Reason, Waiting};

impl PodTask {
    /// The object to act on: for a pod that was replaced during a partition, this node's copy until the pod has been removed.
    pub(super) fn effective_pod(
        &mut self,
        stored_pod: Option<Object>,
        state: Option<&PodState>,
    ) -> Option<Object> {
        if state.is_none() && self.shared.replaced.remove(&self.uid) {
            self.shared.wake_all();
        }

        let is_sandboxed = state.is_some_and(|state| state.sandboxed);
        if is_sandboxed
            && !self.is_saved
            && let Some(pod) = &stored_pod
        {
            // The next agent needs it for a graceful stop, should the object be deleted in the meantime.
            let path = self.host.runtime.document_path(&self.uid);
            if let Err(error) = files::replace(&path, &pod.to_vec(), 0o600) {
                warn!(pod = %self.display_name(), %error, "cannot save the pod's object");
            }
        }

        self.is_saved = is_sandboxed;
        self.shared.replaced.get(&self.uid).or(stored_pod).map(|pod| self.with_full_grace(pod))
    }

    /// The grace period counts from when this node learns of the deletion, which a partition can delay.
    fn with_full_grace(&mut self, mut pod: Object) -> Object {
        let Some(end) = pod.meta().deletion_timestamp().timestamp() else { return pod };
        let seen_at = *self.deletion_seen_at.get_or_insert_with(clock::wall);
        let grace = SignedDuration::from_secs(fields::deletion_grace_seconds(&pod));
        let end = seen_at.checked_add(grace).map_or(end, |local_end| local_end.max(end));
        pod.edit_meta().deletion_timestamp().set(&duration::rfc3339(end));
        pod
    }

    /// Whether the pod may get a sandbox and start containers.
    pub(super) fn may_start(&self, pod: &Object) -> bool {
        let is_admitted = self.host.fencing.state.borrow().admitted.contains(pod.uid());
        (is_admitted || !fencing::is_exclusive(&self.cluster.store.view(), pod))
            && !self.shared.replaced.blocks(pod)
    }

    /// Returns whether a pod that is about to start must wait for an update or an earlier writer, and shows that in
    /// its status.
    pub(super) fn await_turn(&mut self, pod: Option<&Object>) -> bool {
        if self.awaited_key.take().is_some() {
            self.waiting.clear();
        }

        let Some(pod) = pod else { return false };
        let Some((key, waiting)) = find_wait(&self.cluster.store.view(), pod) else { return false };

        let spec = Pod::of(pod).spec();
        for container in spec.init_containers().chain(spec.containers()) {
            self.waiting.insert(container.name().into(), waiting.clone());
        }

        // An earlier writer's node and workload may change too.
        self.needs_retry = true;
        self.awaited_key = Some(key);
        true
    }

    /// Frees the pod's devices once it has stopped permanently. That precedes the status which reports the stop.
    pub(super) fn follow_devices(
        &self,
        pod: Option<&Object>,
        state: Option<&PodState>,
        facts: &plan::ObservedPod,
    ) {
        let mut containers = state.iter().flat_map(|state| &state.containers);
        let is_running = containers.any(|container| matches!(container.status, ContainerStatus::Running(_)));

        if plan::stops_all(pod, facts) && self.starts.is_idle() && !is_running {
            self.host.devices.release(&self.uid);
        } else if let Some(pod) = pod {
            self.host.devices.announce(&self.uid, pod);
        }
    }

    /// After a thaw, the probes start over and results from before it are dropped.
    pub(super) fn reset_probes_after_thaw(&mut self, pod: Option<&Object>) {
        let thaws = self.host.fencing.state.borrow().thaws.get(self.uid.as_str()).copied().unwrap_or(0);
        if std::mem::replace(&mut self.thaw_count, thaws) >= thaws {
            return;
        }

        (self.probe_result_sender, self.probe_result_receiver) = mpsc::unbounded_channel();
        self.probe_results.clear();
        self.probed_uid = None;

        if let Some(pod) = pod {
            let message =
                "The pod was frozen because its node could not renew its lease. It is running again";
            Report::warning(Pod::KIND, pod, "Thawed", message).send_in_background(&self.cluster);
        }
    }

    /// The reason and message with which the pod fails after this error. `None` if it is retried.
    pub(super) fn rejection(&self, pod: &Object, error: &ActionError) -> Option<(&'static str, String)> {
        if !rejection::may_fail(pod) {
            return None;
        }

        let rejection = match error {
            ActionError::Rejected(rejection) => rejection.clone(),
            ActionError::Network(FabricError::Attach(netfabric::Reason::PortTaken { owner, .. })) => {
                self.port_conflict(owner)?
            }
            _ => return None,
        };
        rejection.fails(pod).then(|| (rejection.reason(), format!("Pod was rejected: {rejection}")))
    }

    /// `None` if the pod with the UID `owner` is about to release its host ports.
    fn port_conflict(&self, owner: &str) -> Option<Rejection> {
        let view = self.cluster.store.view();
        let prefix = keys::prefix(Pod::KIND, None);
        let mentions_owner = |value: &[u8]| std::str::from_utf8(value).is_ok_and(|text| text.contains(owner));
        let entries = view.prefix(prefix.as_bytes(), None).filter(|entry| mentions_owner(entry.value()));
        let holder = entries.filter_map(read_object).find(|other| other.uid() == owner)?;
        if plan::is_terminal(&holder) {
            return None;
        }

        Some(Rejection::HostPort { holder: format!("{}/{}", holder.namespace(), holder.name()) })
    }
}

/// What a pod waits for, and the key whose change may end that.
fn find_wait(view: &View, pod: &Object) -> Option<(String, Waiting)> {
    if let Some(update) = stack_updates::running(view).filter(|update| stack_updates::holds(update, pod)) {
        // What delays the phase stays out, because a backup's error may quote the repository's address.
        let message = format!(
            "it waits for the {} of stack {}, which is {}. See 'skein stack update --status {}'",
            update.noun(),
            update.stack,
            update.phase,
            update.stack
        );
        let reason =
            if stack_updates::is_blocked(&update) { Reason::UpdateBlocked } else { Reason::WaitingForUpdate };

        return Some((stack_updates::RUN_KEY.into(), Waiting { reason, message }));
    }

    let predecessor = writers::predecessor(view, pod)?;
    let key = keys::object(Pod::KIND, pod.namespace(), predecessor.pod.name());
    Some((key, explain_wait(view, &predecessor)))
}

fn explain_wait(view: &View, Predecessor { pod, data }: &Predecessor) -> Waiting {
    let node = Pod::of(pod).spec().node_name();
    let message = format!("it waits until pod {} has stopped, which may still write to {data}", pod.name());

    let is_unreachable =
        get_shared(view, Node::KIND, "", node).is_some_and(|node| Health::of(&node) != Health::Healthy);
    if !is_unreachable {
        return Waiting { reason: Reason::WaitingForWriter, message };
    }

    Waiting {
        reason: Reason::WriterUnreachable,
        message: format!("{message} on the unreachable node {node}"),
    }
}
