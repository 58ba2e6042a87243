//! Postpones the statuses of a new pod that only show that it is being set up.
//!
//! Every node stores every status, and the start of the first container usually replaces these within milliseconds. A task
//! of its own writes a postponed status, because the pod's task may be waiting for a slot or for the disk by then.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{Store, read_unversioned};
use api::typed::{NetworkPolicy, Pod, PodStatus};
use api::{Object, keys};
use raft_store::Entry;
use serde_json::Value;
use tokio::task::JoinHandle;

/// Counted from the first status.
const MAX_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct FirstStatus {
    due: Option<Instant>,
    start_time: Option<String>,
    write: Option<JoinHandle<()>>,
}

impl FirstStatus {
    /// Takes the status of a pod that has no container yet. Returns false if the caller must write it.
    pub(super) fn postpone(&mut self, cluster: &Cluster, pod: &Object, status: Value) -> bool {
        let due = *self.due.get_or_insert_with(|| clock::monotonic() + MAX_DELAY);
        if clock::monotonic() >= due || !is_plain_and_new(pod) || is_address_awaited(cluster, pod, &status) {
            return false;
        }

        self.cancel();
        self.start_time =
            Some(PodStatus::new(&status).start_time().as_str().to_owned()).filter(|time| !time.is_empty());
        self.write = Some(clock::spawn(write_at(due, cluster.store.clone(), pod.clone(), status)));
        true
    }

    /// The pod with the start time of the postponed status, which precedes those of its containers.
    pub(super) fn as_if_written<'a>(&self, pod: &'a Object) -> Cow<'a, Object> {
        let mut pod = Cow::Borrowed(pod);
        if let Some(time) = &self.start_time
            && is_plain_and_new(&pod)
        {
            Pod::edit(pod.to_mut()).status().start_time().set(time);
        }

        pod
    }

    pub(super) fn cancel(&mut self) {
        if let Some(write) = self.write.take() {
            write.abort();
        }
    }
}

impl Drop for FirstStatus {
    fn drop(&mut self) {
        self.cancel();
    }
}

/// Docker's containers, stacks and further networks, which have skein's annotations, act on the early statuses.
fn is_plain_and_new(pod: &Object) -> bool {
    let annotations = pod.meta().annotations().as_object();
    let is_plain =
        annotations.is_none_or(|annotations| !annotations.keys().any(|name| name.contains("skein.dev/")));
    let is_new = Pod::of(pod).status().container_statuses().next().is_none();

    is_plain && is_new && !pod.is_deleting() && !Pod::of(pod).has_ended()
}

/// Whether other nodes need the pod's address before its first container runs: for its DNS name, or to admit its packets.
fn is_address_awaited(cluster: &Cluster, pod: &Object, status: &Value) -> bool {
    let Ok(address) = PodStatus::new(status).pod_ip().parse() else { return false };
    let has_name = !Pod::of(pod).spec().subdomain().is_empty()
        || !cluster.network().pod_cidr.contains(address)
        || pod.label(api::stacks::STACK).is_some();

    let policies = keys::prefix(NetworkPolicy::KIND, None);
    has_name || cluster.store.view().prefix(policies.as_bytes(), None).next().is_some()
}

async fn write_at(due: Instant, store: Store, pod: Object, status: Value) {
    tokio::time::sleep_until(due.into()).await;

    let key = keys::object(Pod::KIND, pod.namespace(), pod.name());
    let with_status = |entry: Option<&Entry>| {
        let old = read_unversioned(entry?)?;
        // A status that was written meanwhile is newer.
        if old.uid() != pod.uid() || Pod::of(&old).status().json() != Pod::of(&pod).status().json() {
            return None;
        }

        let mut new = old.clone();
        Pod::edit(&mut new).status().set_json(status.clone());
        api::managed::system::record(Pod::KIND, &old, &mut new, clock::wall());
        Some(new.to_vec())
    };

    while let Err(error) = store.update(&key, None, with_status).await {
        tracing::debug!(pod = pod.name(), %error, "cannot write the pod's first status; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
