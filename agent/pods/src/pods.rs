//! The pod worker, skein's kubelet: runs one task for each unfinished pod on this node ([`pod_task`]), which carries out
//! `agent_cores::pods::plan` and reports the pod's [`status`].
//!
//! The other submodules build the runtime's specs, and handle a pod's addresses, volumes, probes and leases.

pub mod addresses;
mod allocations;
mod allowance;
pub mod claims;
pub mod dependencies;
pub mod devices;
mod environment;
pub mod fencing;
pub(crate) mod host_ports;
mod killed_processes;
pub(crate) mod limits;
mod lost;
mod memory;
pub mod pod_task;
mod pressure;
pub mod probes;
pub mod probing;
pub mod processes;
mod readiness_gates;
mod rejection;
mod replaced;
mod shared;
mod sizes;
pub mod spec;
mod start_check;
mod start_queue;
pub mod status;
mod tokens;
mod volumes;
mod without_quorum;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use agent_cluster::clock::{self, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::store::shared_object;
use agent_disks::images::Images;
use agent_members::members::lifecycle::Lifecycle;
use agent_network::network::FabricHandle;
use agent_network::network::networks::Networks;
use agent_objects::objects::Objects;
use api::kinds::Kind;
use api::typed::{Node, Pod};
use api::{Object, keys};
use control::fencing::is_force_deleted;
use control::health::Health;
use raft_store::{Entry, Revision, View};
use runtime::ids::PodUid;
use runtime::state::Event;
use runtime::{Events, Runtime};
use tokio::sync::{mpsc, watch};
use tracing::{Instrument, debug_span, info};

use crate::pods::addresses::Addresses;
use crate::pods::devices::Devices;
use crate::pods::fencing::Fencing;
use pod_task::{Ending, PodTask};
use shared::Shared;
use without_quorum::Situation;

/// The kind of pods.
pub fn pods() -> &'static Kind {
    Pod::KIND
}

/// What the worker needs to run pods on this node.
pub struct PodHost {
    pub cluster: Arc<Cluster>,
    pub objects: Objects,
    pub images: Arc<Images>,
    pub runtime: Arc<Runtime>,
    pub fabric: FabricHandle,
    pub addresses: Arc<Addresses>,
    pub devices: Arc<Devices>,
    pub fencing: Arc<Fencing>,
    pub lifecycle: Lifecycle,
}

struct Worker {
    cluster: Arc<Cluster>,
    host: Arc<PodHost>,
    shared: Arc<Shared>,
    /// Whether the store showed this node as unreachable at the last change that was applied.
    is_unreachable: bool,
    tasks: BTreeMap<PodUid, watch::Sender<Option<Object>>>,
    /// The pods that have no task, because they have ended. Their next change starts one.
    finished: BTreeSet<PodUid>,
    ended_task_sender: mpsc::UnboundedSender<EndedTask>,
}

struct EndedTask {
    uid: PodUid,
    ending: Ending,
    updates: watch::Receiver<Option<Object>>,
}

/// Runs the node's pods until the process ends.
pub async fn run(host: Arc<PodHost>, mut events: Events) {
    host.devices.restore().await;
    spawn(host.devices.clone().scan());

    let shared = Arc::new(Shared::new(host.cluster.config.max_pod_starts));
    spawn(memory::run(host.cluster.clone(), host.runtime.clone(), shared.clone()));

    let (ended_task_sender, ended_tasks) = mpsc::unbounded_channel();
    let worker = Worker {
        cluster: host.cluster.clone(),
        host: host.clone(),
        shared: shared.clone(),
        is_unreachable: true,
        tasks: BTreeMap::new(),
        finished: BTreeSet::new(),
        ended_task_sender,
    };

    let mut fencing = host.fencing.state.subscribe();
    let mut devices = host.devices.subscribe();
    let mut shutdown = host.lifecycle.shutdown.subscribe();
    let mut worker_loop = pin!(worker.run(ended_tasks));
    loop {
        tokio::select! {
            event = events.recv() => match event {
                Some(Event::ContainerExited { uid, .. } | Event::ShimLost { uid }) => shared.wake(&uid),
                None => return,
            },
            _ = shutdown.changed() => shared.wake_all(),
            _ = devices.changed() => shared.wake_all(),
            _ = fencing.changed() => shared.wake_all(),
            () = &mut worker_loop => return,
        }
    }
}

impl Worker {
    /// Keeps one task for each pod that needs one, until the store stops.
    async fn run(mut self, mut ended_tasks: mpsc::UnboundedReceiver<EndedTask>) {
        let mut changes = self.cluster.store.subscribe().kinds(&[Pod::KIND]).key(self.node_key());
        self.wait_for_quorum().await;

        self.shared.confirm();
        let mut applied_revision = self.load_all().await;
        // Only now, because `load_all` removes every pod that has no object.
        spawn(start_check::run(self.host.clone(), self.shared.clone()));
        spawn(killed_processes::run(self.cluster.clone(), self.host.runtime.clone()));
        if self.cluster.config.evicts_for_storage {
            spawn(pressure::run(self.cluster.clone(), self.host.runtime.clone(), self.shared.clone()));
        }

        loop {
            tokio::select! {
                Some(task) = ended_tasks.recv() => self.end_task(task),
                changed = changes.changed() => match changed {
                    Ok(()) => applied_revision = self.apply_changes_since(&changes.view(), applied_revision),
                    Err(_) => return,
                },
            }
        }
    }

    /// A replica that has not caught up yet shows outdated pods, so most of them wait for a linearizable read.
    /// A removed node never gets one, and only has to stop its pods.
    async fn wait_for_quorum(&mut self) {
        let cluster = self.cluster.clone();
        let started_ms = clock::millis();
        let mut loaded_revision = None;

        while cluster.store.linearizable_view().await.is_none() && !self.host.lifecycle.is_removed() {
            let Some(view) = cluster.store.try_local_view() else { continue };
            let situation = Situation {
                waited_ms: clock::millis().saturating_sub(started_ms),
                has_leader: cluster.store.leader().is_some(),
                is_membership_disputed: cluster.roster.get(cluster.me()).is_none()
                    || cluster.mesh.is_key_refused()
                    || !cluster.mesh.unknown_nodes().is_empty(),
            };

            if situation.allows_start() && loaded_revision != Some(view.revision()) {
                self.load_unconfirmed(&view).await;
                loaded_revision = Some(view.revision());
            }
        }
    }

    /// Starts tasks for the pods that may run without a quorum. The others get none, so nothing starts or removes them.
    async fn load_unconfirmed(&mut self, view: &View) {
        // A pod that the runtime lacks may have been removed by a change that this state does not show.
        let states = self.host.runtime.pods().await.into_iter();
        let local_uids: BTreeSet<PodUid> =
            states.filter(|state| !state.released).map(|state| state.spec.uid).collect();
        let mut assigned = self.assigned_pods(view);
        for (_, pod) in assigned.extract_if(.., |uid, _| !local_uids.contains(uid)) {
            let reason = without_quorum::WaitReason::NotSetUp;
            info!(namespace = pod.namespace(), pod = pod.name(), %reason, "not starting the pod without a quorum");
        }

        self.restore_addresses(view, &assigned);

        let mut runnable_pods = BTreeMap::new();
        for (uid, pod) in assigned {
            if !self.tasks.contains_key(&uid)
                && let Err(reason) = without_quorum::check(view, &pod)
            {
                info!(namespace = pod.namespace(), pod = pod.name(), %reason, "not starting the pod without a quorum");
            } else {
                runnable_pods.insert(uid, pod);
            }
        }

        info!(pods = runnable_pods.len(), "no quorum: running the pods that cannot have been replaced");
        self.distribute_pods(view, runnable_pods);
    }

    /// Starts tasks for all pods: those assigned to this node and those that the runtime still has.
    async fn load_all(&mut self) -> Revision {
        let view = self.cluster.store.view();
        let assigned = self.assigned_pods(&view);
        self.restore_addresses(&view, &assigned);

        // Assigned pods come first: a task that starts without an object removes its pod.
        self.distribute_pods(&view, assigned);
        for state in self.host.runtime.pods().await {
            let uid = state.spec.uid;
            if !self.tasks.contains_key(&uid) {
                self.mark_replaced(&uid, replaced::load_saved_pod(&self.host.runtime, &uid));
                self.update_task(uid, None);
            }
        }

        view.revision()
    }

    /// The pods of this node, as the store has them.
    fn assigned_pods(&self, view: &View) -> BTreeMap<PodUid, Object> {
        let prefix = keys::prefix(Pod::KIND, None);
        let pods = view.prefix(prefix.as_bytes(), None).filter_map(shared_object);
        let assigned = pods.filter(|pod| Pod::of(pod).spec().node_name() == self.cluster.name());
        assigned.filter_map(|pod| Some((PodUid::new(pod.uid()).ok()?, Arc::unwrap_or_clone(pod)))).collect()
    }

    /// Restores the pods' addresses from the store, because a reboot clears the allocations.
    fn restore_addresses(&self, view: &View, pods: &BTreeMap<PodUid, Object>) {
        let networks = Networks::from_view(view);
        let block_number = self.cluster.identity.member.block;
        for (uid, pod) in pods {
            let is_active = !pod.is_deleting() && !Pod::of(pod).has_ended();
            if let Ok(address) = Pod::of(pod).status().pod_ip().parse()
                && is_active
                && let Some(block) =
                    networks.of_address(address).and_then(|network| network.block(block_number))
            {
                self.host.addresses.restore(uid.as_str(), address, block);
            }
        }
    }

    /// Gives each wanted pod to its task. The other tasks remove their pods.
    fn distribute_pods(&mut self, view: &View, desired_pods: BTreeMap<PodUid, Object>) {
        let known_uids = self.tasks.keys().chain(&self.finished);
        let stale_uids: Vec<PodUid> =
            known_uids.filter(|uid| !desired_pods.contains_key(uid)).cloned().collect();
        // Without the history, any of them may have been deleted while this node was unreachable.
        for uid in stale_uids {
            self.mark_replaced(&uid, self.last_known_pod(&uid));
            self.update_task(uid, None);
        }

        self.is_unreachable = is_unreachable(view.get(self.node_key().as_bytes()));

        // All of them must count before the first task decides on a resize.
        for (uid, pod) in &desired_pods {
            self.shared.add_pod(uid, pod);
        }

        for (uid, pod) in desired_pods {
            self.update_task(uid, Some(pod));
        }
    }

    /// Applies the changes since a revision, or rereads all pods if the history does not reach back that far.
    fn apply_changes_since(&mut self, view: &View, since: Revision) -> Revision {
        let prefix = keys::prefix(Pod::KIND, None);
        let Ok(changes) = view.changes(since) else {
            self.distribute_pods(view, self.assigned_pods(view));
            return view.revision();
        };

        let node_key = self.node_key();
        for change in changes {
            if change.key() == node_key.as_bytes() {
                self.is_unreachable = is_unreachable(change.after.as_ref());
            }

            if change.key().starts_with(prefix.as_bytes()) {
                let object = |entry: &Option<Entry>| entry.as_ref().and_then(shared_object);
                self.apply_pod_change(object(&change.before).as_deref(), object(&change.after).as_deref());
            }
        }

        view.revision()
    }

    fn apply_pod_change(&mut self, before: Option<&Object>, after: Option<&Object>) {
        let is_assigned = |object: &Object| Pod::of(object).spec().node_name() == self.cluster.name();
        let before_uid = before.filter(|object| is_assigned(object)).map(|object| object.uid().to_string());
        let after = after.filter(|object| is_assigned(object));
        let after_uid = after.map(|object| object.uid().to_string());

        if self.is_unreachable
            && (before_uid != after_uid || after.is_some_and(is_force_deleted))
            && let Some(Ok(uid)) = before_uid.as_deref().map(PodUid::new)
        {
            self.mark_replaced(&uid, self.last_known_pod(&uid));
        }

        if let Some(uid) = before_uid.filter(|uid| Some(uid) != after_uid.as_ref())
            && let Ok(uid) = PodUid::new(uid)
        {
            self.update_task(uid, None);
        }

        if let Some(pod) = after
            && let Ok(uid) = PodUid::new(pod.uid())
        {
            self.shared.add_pod(&uid, pod);
            self.update_task(uid, Some(pod.clone()));
        }
    }

    fn node_key(&self) -> String {
        keys::object(Node::KIND, "", self.cluster.name())
    }

    fn last_known_pod(&self, uid: &PodUid) -> Option<Object> {
        self.tasks.get(uid)?.borrow().clone()
    }

    /// Grants a graceful stop to a pod that was given up during a partition. A fenced pod gets none: its replacement may be running.
    fn mark_replaced(&self, uid: &PodUid, pod: Option<Object>) {
        if let Some(pod) = pod
            && !self.host.runtime.deadlines().contains_key(uid)
        {
            self.shared.replaced.add(uid, pod, clock::wall());
        }
    }

    fn update_task(&mut self, uid: PodUid, pod: Option<Object>) {
        if let Some(sender) = self.tasks.get(&uid) {
            sender.send_replace(pod);
            return;
        }

        if !self.finished.remove(&uid) {
            info!(pod = %uid.as_str(), "starting the pod's task");
        }

        let (sender, updates) = watch::channel(pod);
        self.start_task(uid.clone(), updates);
        self.tasks.insert(uid, sender);
    }

    fn start_task(&self, uid: PodUid, updates: watch::Receiver<Option<Object>>) {
        // The task adds the name, which a pod that was found in the runtime may not have yet.
        let span = debug_span!("pod", name = tracing::field::Empty, uid = %uid.as_str());
        let task =
            span.in_scope(|| PodTask::new(self.host.clone(), uid.clone(), updates, self.shared.clone()));

        let ended_task_sender = self.ended_task_sender.clone();
        spawn(async move {
            let (ending, updates) = task.run().instrument(span).await;
            // The worker ends only with the process.
            let _ = ended_task_sender.send(EndedTask { uid, ending, updates });
        });
    }

    fn end_task(&mut self, EndedTask { uid, ending, updates }: EndedTask) {
        // A change has overtaken this message.
        if updates.has_changed().unwrap_or(false) {
            self.start_task(uid, updates);
            return;
        }

        self.tasks.remove(&uid);
        self.shared.forget(&uid);

        match ending {
            // The address may have been restored for a pod that never started again.
            Ending::Gone => self.host.addresses.release(uid.as_str()),
            Ending::Finished => {
                self.finished.insert(uid);
            }
        }
    }
}

fn is_unreachable(node: Option<&Entry>) -> bool {
    node.and_then(shared_object).is_none_or(|node| Health::of(&node) != Health::Healthy)
}
