//! The driver of `agent_cores::fitness::pod_starts`: collects the results of the pods' starts, runs the [`test_pod`], and keeps
//! the Node's `CannotStartPods` condition up to date.

mod test_pod;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::{TransactError, read_object, shared_object};
use agent_cores::fitness::pod_starts::{Effect, Input, Settings, StartCheck};
use agent_cores::timing;
use api::fitness::{self, CANNOT_START_PODS, UNSTARTED_PODS};
use api::typed::{ConditionStatus, Node};
use api::{Object, keys};
use control::{features, has_started_container, health};
use parking_lot::Mutex;
use raft_store::Entry;
use runtime::ids::PodUid;
use tokio::sync::{Notify, mpsc};
use tracing::{debug, info, warn};

use super::PodHost;
use super::shared::Shared;
use test_pod::TestPod;

/// A start that takes this long causes a test, like one that fails.
pub const SLOW_START: Duration = Duration::from_secs(30);
/// The delay before a failed write is repeated.
const WRITE_RETRY: Duration = Duration::from_secs(5);

/// What the pods' tasks report about their starts.
#[derive(Default)]
pub struct StartResults {
    suspicion: Notify,
    progress: Notify,
    /// Whether each pod has run a container. Its status does not tell, because a start that the runtime refuses counts as a run.
    has_run: Mutex<BTreeMap<PodUid, bool>>,
}

impl StartResults {
    pub fn suspect(&self) {
        self.suspicion.notify_one();
    }

    /// Runs a step of a start, and raises a suspicion for as long as it is overdue.
    pub async fn watch<T>(&self, mut step: impl Future<Output = T> + Unpin) -> T {
        loop {
            match tokio::time::timeout(SLOW_START, &mut step).await {
                Ok(result) => return result,
                Err(_) => self.suspect(),
            }
        }
    }

    /// Records that a container's process has started. `pod` is from before the start.
    pub fn record_run(&self, uid: &PodUid, pod: &Object) {
        let had_run = self.has_run.lock().insert(uid.clone(), true);

        // A restart needs no new sandbox, and may succeed while all new pods hang.
        if !had_run.unwrap_or_else(|| has_started_container(pod)) {
            self.progress.notify_one();
        }
    }

    /// Records that the runtime could not run a container. `pod` is from before the start.
    pub fn record_refusal(&self, uid: &PodUid, pod: &Object) {
        self.has_run.lock().entry(uid.clone()).or_insert_with(|| has_started_container(pod));
        self.suspect();
    }

    pub fn forget(&self, uid: &PodUid) {
        self.has_run.lock().remove(uid);
    }

    /// The value of [`UNSTARTED_PODS`].
    fn unstarted_pods(&self) -> String {
        let pods = self.has_run.lock();
        let uids = pods.iter().filter(|(_, has_run)| !**has_run).map(|(uid, _)| uid.as_str());

        uids.collect::<Vec<_>>().join(",")
    }
}

/// Runs until the store stops.
pub async fn run(host: Arc<PodHost>, shared: Arc<Shared>) {
    let cluster = &host.cluster;
    let key = keys::object(Node::KIND, "", cluster.name());
    let own_node = || cluster.store.view().get(key.as_bytes()).and_then(shared_object);
    let mut changes = cluster.store.subscribe().key(key.as_str());

    let reported_failure = own_node().and_then(|node| fitness::start_failure(&node).map(String::from));
    let mut check = StartCheck::new(clock::millis(), reported_failure);
    let test_pod = Arc::new(TestPod::new(host.clone()));
    let (result_sender, mut results) = mpsc::channel(1);

    let mut input = Input::Tick;
    loop {
        let settings = Settings {
            is_enabled: changes.view().version() >= features::START_CHECKS
                && !host.lifecycle.is_removed()
                && own_node().is_none_or(|node| !fitness::is_exempt(&node)),
            timeout_factor: timing::factor(),
        };

        if let Some(Effect::RunTest) = check.handle(clock::millis(), input, settings) {
            let test_pod = test_pod.clone();
            let result_sender = result_sender.clone();
            clock::spawn(async move {
                let _ = result_sender.send(test_pod.run().await).await;
            });
        }

        let mut delay = check.next_wake().map(|at| Duration::from_millis(at.saturating_sub(clock::millis())));
        if let Err(error) = report(cluster, &key, check.failure(), &shared.starts).await {
            debug!(%error, "cannot report whether this node starts pods");
            delay = Some(WRITE_RETRY);
        }

        input = tokio::select! {
            // A result that has arrived during the write must come before the test's timeout.
            biased;
            Some(result) = results.recv() => Input::TestEnded(result),
            () = shared.starts.progress.notified() => Input::Progress,
            () = shared.starts.suspicion.notified() => Input::Suspicion,
            changed = changes.changed() => if changed.is_ok() { Input::Tick } else { return },
            () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => Input::Tick,
        };
    }
}

/// Writes the verdict to the Node if that differs, and records an event if the node begins or ceases to fail.
async fn report(
    cluster: &Cluster,
    key: &str,
    failure: Option<&str>,
    results: &StartResults,
) -> Result<(), TransactError> {
    let unstarted_pods = if failure.is_some() { results.unstarted_pods() } else { String::new() };

    let mut previous_node = None;
    let with_verdict = |entry: Option<&Entry>| {
        let old = shared_object(entry?)?;
        let listed_pods = old.annotation(UNSTARTED_PODS).unwrap_or_default();
        if reported_failure(&old) == failure && listed_pods == unstarted_pods {
            return None;
        }

        let mut new = read_object(entry?)?.without_resource_version();
        set_verdict(&mut new, failure, &unstarted_pods);
        api::managed::system::record(Node::KIND, &old, &mut new, clock::agreed());

        previous_node = Some(old);
        Some(new.to_vec())
    };

    let Some(revision) = cluster.store.update(key, None, with_verdict).await? else { return Ok(()) };
    let _ = cluster.store.view_at_least(revision).await;

    if let Some(node) = previous_node.filter(|node| reported_failure(node).is_some() != failure.is_some()) {
        record_event(cluster, &node, failure);
    }
    Ok(())
}

/// Unlike [`fitness::start_failure`], this ignores the exemption, after which the condition must still be withdrawn.
fn reported_failure(node: &Object) -> Option<&str> {
    let mut conditions = Node::of(node).status().conditions();
    let condition = conditions.find(|condition| condition.type_() == CANNOT_START_PODS)?;

    (condition.status() == ConditionStatus::True).then(|| condition.message())
}

fn set_verdict(node: &mut Object, failure: Option<&str>, unstarted_pods: &str) {
    let (status, reason, message) = match failure {
        Some(message) => ("True", "TestPodFailed", message),
        None if fitness::is_exempt(node) => ("False", "Exempt", "the node is not tested"),
        None => ("False", "TestPodStarted", "the node starts pods"),
    };
    health::set_condition(node, CANNOT_START_PODS, status, reason, message, clock::agreed());

    if unstarted_pods.is_empty() {
        node.edit_meta().annotations().key(UNSTARTED_PODS).remove();
    } else {
        node.set_annotation(UNSTARTED_PODS, unstarted_pods);
    }
}

fn record_event(cluster: &Cluster, node: &Object, failure: Option<&str>) {
    let name = cluster.name();

    let event = if let Some(failure) = failure {
        warn!(failure, "this node cannot start pods");
        Report::warning(Node::KIND, node, CANNOT_START_PODS, &format!("{name} cannot start pods: {failure}"))
    } else {
        info!("this node accepts pods again");
        Report::normal(Node::KIND, node, "AcceptsPods", &format!("{name} accepts pods again"))
    };
    event.send_in_background(cluster);
}
