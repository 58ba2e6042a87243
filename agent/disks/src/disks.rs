//! Monitors the disk space for images, containers and logs.
//!
//! Under disk pressure it deletes unused data, and has waiting pods recreated on other nodes. The store
//! monitors its own disk (`agent_cluster::store`). [`pinned`] protects the images of containers from that collection.

mod between_builds;
pub mod deleted_logs;
pub mod garbage;
pub mod holdings;
pub mod pinned;
mod settling;
pub mod space;
pub mod store_space;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::read_object;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Objects, Target};
use api::typed::{Pod, PodPhase, ReplicaSet, Toleration, TolerationOperator};
use api::{Object, keys};
use raft_store::{Revision, View};
use runtime::Runtime;
use tokio::sync::watch;
use tracing::warn;

use crate::images::{Images, Urgency};
pub use between_builds::begin_build;
use garbage::{Outcome, Scope};
use holdings::Holdings;
pub use space::{Resource, Supply, reserve_and_free, shortage_message};

/// Kubernetes' name for the taint that keeps new pods away.
pub const TAINT: &str = "node.kubernetes.io/disk-pressure";

/// Interval between disk checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Checks between two garbage collections while disk space is low.
const CHECKS_PER_COLLECTION: u32 = 12;

/// What a node reports about its disks. Each message ends with what holds the space.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskState {
    /// Why the node starts no pods.
    pub shortage: Option<String>,
    /// That will soon be the case.
    pub warning: Option<String>,
}

struct Monitor {
    images: Arc<Images>,
    runtime: Arc<Runtime>,
    image_changes: watch::Receiver<Revision>,
    /// Without the holdings.
    state: DiskState,
    /// Empty while there is enough space.
    holdings: String,
    /// The scope of the last complete collection, and the checks since then.
    last_collection: Option<(Scope, u32)>,
    checks_by_waiting_pod: BTreeMap<String, u32>,
}

/// Publishes which disk is low on space, if any, until the process ends.
pub fn watch(images: Arc<Images>, runtime: Arc<Runtime>) -> watch::Receiver<DiskState> {
    let (sender, receiver) = watch::channel(DiskState::default());
    clock::spawn(pinned::run(images.clone()));
    clock::spawn(garbage::run(runtime.clone(), images.clone()));

    let mut monitor = Monitor {
        image_changes: settling::watch(images.clone()),
        images,
        runtime,
        state: DiskState::default(),
        holdings: String::new(),
        last_collection: None,
        checks_by_waiting_pod: BTreeMap::new(),
    };

    clock::spawn(async move {
        loop {
            monitor.images.catalog.uploads.expire_idle(clock::millis());
            monitor.measure().await;

            let state = monitor.report();
            sender.send_if_modified(|current| std::mem::replace(current, state.clone()) != state);

            monitor.relieve().await;
            clock::tick(CHECK_INTERVAL).await;
        }
    });

    receiver
}

impl Monitor {
    async fn measure(&mut self) {
        let previous = self.state.clone();
        self.read_disks(&previous).await;

        // These logs go first, and that may be enough.
        if self.state.shortage.is_some() && deleted_logs::erase_all(&self.runtime).await {
            self.read_disks(&previous).await;
        }

        if self.state == DiskState::default() {
            self.holdings.clear();
        } else if self.holdings.is_empty() {
            self.read_holdings().await;
        }
    }

    /// A disk that hangs keeps its last result.
    async fn read_disks(&mut self, previous: &DiskState) {
        let data = self.images.cluster.config.data.clone();
        let previous = previous.clone();

        let reading = clock::blocking(move || DiskState {
            shortage: shortage_message(&data, previous.shortage.is_some()),
            warning: space::warning_message(&data, previous.warning.is_some()),
        });
        if let Ok(state) = reading.await {
            self.state = state;
        }
    }

    async fn read_holdings(&mut self) {
        let view = self.images.cluster.store.view();
        let store = self.images.store.clone();

        if let Ok(shares) = clock::blocking(move || Holdings::of(&view).shares(|blob| store.has(blob))).await
        {
            self.holdings = holdings::describe(&shares);
        }
    }

    fn report(&self) -> DiskState {
        let with_holdings = |message: &String| format!("{message}. {}", self.holdings);
        let shortage = self.state.shortage.as_ref().map(with_holdings);
        let warning = self.state.warning.as_ref().filter(|_| shortage.is_none()).map(with_holdings);

        DiskState { shortage, warning }
    }

    async fn relieve(&mut self) {
        let is_store_full = *self.images.cluster.store.disk_full().borrow();
        let reason =
            self.state.shortage.clone().or_else(|| is_store_full.then(|| "the store's disk is full".into()));

        let Some(reason) = reason else {
            self.checks_by_waiting_pod.clear();
            self.images.collection_health.lock().pressure_ended();

            if self.state.warning.is_some() {
                self.collect_if_due(Urgency::LowSpace).await;
            } else {
                self.last_collection = None;
                *self.images.deferred_collection.lock() = None;
            }
            return;
        };

        deleted_logs::erase_all(&self.runtime).await;
        self.collect_if_due(Urgency::Pressure).await;

        let Images { cluster, objects, .. } = &*self.images;
        self.checks_by_waiting_pod =
            handle_waiting_pods(cluster, objects, &self.checks_by_waiting_pod, &reason).await;
    }

    async fn collect_if_due(&mut self, urgency: Urgency) {
        let scope = Scope::from(urgency);
        if let Some((last_scope, checks)) = &mut self.last_collection
            && *last_scope == scope
            && *checks + 1 < CHECKS_PER_COLLECTION
            && !self.image_changes.has_changed().unwrap_or(false)
        {
            *checks += 1;
            return;
        }

        self.image_changes.mark_unchanged();
        let outcome = garbage::collect(&self.runtime, &self.images, scope).await;
        self.last_collection = (outcome != Outcome::Deferred).then_some((scope, 0));
        *self.images.deferred_collection.lock() = (outcome == Outcome::Deferred).then_some(urgency);

        if outcome != Outcome::Deferred && !self.holdings.is_empty() {
            self.read_holdings().await;
        }
    }
}

/// Reports the pods that have waited for more than one check, and deletes those that will be recreated
/// elsewhere. The others start once there is space. Returns the waiting pods, with the number of checks.
async fn handle_waiting_pods(
    cluster: &Cluster,
    objects: &Objects,
    previous_checks: &BTreeMap<String, u32>,
    reason: &str,
) -> BTreeMap<String, u32> {
    let view = cluster.store.view();
    let mut waiting = BTreeMap::new();
    for pod in waiting_pods(&view, cluster.name()) {
        let checks = previous_checks.get(pod.uid()).map_or(0, |checks| checks + 1);
        waiting.insert(pod.uid().to_string(), checks);

        if checks == 1 {
            let message =
                format!("Node {} has too little disk space to start the pod: {reason}", cluster.name());
            Report::warning(Pod::KIND, &pod, "NodeHasDiskPressure", &message).send(cluster).await;
        }

        if checks > 0 && is_recreated_elsewhere(&view, &pod) {
            let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
            let options = DeleteOptions { uid: Some(pod.uid().into()), ..DeleteOptions::default() };
            if let Err(error) = objects.delete(target, &options).await {
                warn!(pod = pod.name(), %error, "cannot delete the pod to have it recreated on another node");
            }
        }
    }

    waiting
}

/// The pods of a node that have not started any container.
fn waiting_pods(view: &View, node: &str) -> Vec<Object> {
    let prefix = keys::prefix(Pod::KIND, None);
    let pods = view.prefix(prefix.as_bytes(), None).filter_map(read_object);

    let is_waiting = |pod: &Object| {
        let spec = Pod::of(pod).spec();
        let status = Pod::of(pod).status();
        let mut containers = status.init_container_statuses().chain(status.container_statuses());
        let has_started = containers
            .any(|container| !container.state().waiting().exists() || container.restart_count() != 0);
        let is_pending = matches!(status.phase(), PodPhase::Unset | PodPhase::Other("") | PodPhase::Pending);
        spec.node_name() == node && is_pending && !has_started && !pod.is_deleting()
    };

    pods.filter(is_waiting).collect()
}

/// Whether its controller would replace this pod with one that can be scheduled on another node.
fn is_recreated_elsewhere(view: &View, pod: &Object) -> bool {
    // A pod that tolerates the taint would come back.
    let tolerates = |toleration: Toleration<'_>| match toleration.key() {
        "" => toleration.operator() == TolerationOperator::Exists,
        key => key == TAINT,
    };
    let owners = pod.meta().owner_references();
    let mut owners = owners.filter(|owner| owner.is_controller());

    !Pod::of(pod).spec().tolerations().any(tolerates)
        && owners.any(|owner| {
            let Some(kind) = owner.replicating_kind() else { return false };
            let key = keys::object(kind, pod.namespace(), owner.name());
            let controller = view.get(key.as_bytes()).and_then(read_object);
            controller.is_some_and(|controller| {
                ReplicaSet::of(&controller).spec().template().spec().node_name().is_empty()
            })
        })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn unstarted_pods_move_only_if_a_controller_recreates_them() {
        let waiting_state = || json!({"waiting": {"reason": "ErrImagePull"}});
        let pod = |name: &str, node: &str, set: &str, state: Value| {
            let owners = json!([{"kind": "ReplicaSet", "name": set, "controller": true}]);
            let pod = json!({
                "metadata": {"name": name, "namespace": "default", "ownerReferences": if set.is_empty() { json!([]) } else { owners }},
                "spec": {"nodeName": node},
                "status": {"phase": "Pending", "containerStatuses": [{"state": state, "restartCount": 0}]},
            });

            (keys::object(Pod::KIND, "default", name), pod.to_string().into_bytes())
        };

        let mut tolerating_pod = pod("stays", "a", "free", waiting_state());
        let tolerating_spec = json!({"nodeName": "a", "tolerations": [{"key": TAINT, "operator": "Exists"}]});
        let mut document: Value = serde_json::from_slice(&tolerating_pod.1).unwrap();
        document["spec"] = tolerating_spec;
        tolerating_pod.1 = document.to_string().into_bytes();

        let set = |name: &str, node: &str| {
            let set = json!({"metadata": {"name": name}, "spec": {"template": {"spec": {"nodeName": node}}}});
            (keys::object(ReplicaSet::KIND, "default", name), set.to_string().into_bytes())
        };
        let view = agent_cluster::testing::view(&[
            set("free", ""),
            set("bound", "a"),
            pod("alone", "a", "", waiting_state()),
            pod("bound", "a", "bound", waiting_state()),
            pod("elsewhere", "b", "free", waiting_state()),
            pod("free", "a", "free", waiting_state()),
            pod("orphan", "a", "gone", waiting_state()),
            pod("runs", "a", "free", json!({"running": {}})),
            tolerating_pod,
        ]);

        let waiting = waiting_pods(&view, "a");
        assert_eq!(
            waiting.iter().map(Object::name).collect::<Vec<_>>(),
            ["alone", "bound", "free", "orphan", "stays"]
        );

        let recreated: Vec<&str> =
            waiting.iter().filter(|pod| is_recreated_elsewhere(&view, pod)).map(Object::name).collect();
        assert_eq!(recreated, ["free"]);
    }
}
