//! Says whether a pod with certain labels can be expected to become ready.

use std::collections::BTreeMap;

use agent_cluster::store::object_cache::ObjectCache;
use api::Object;
use api::kinds::Kind;
use api::typed::{
    ConditionStatus, ContainerStatus, DaemonSet, Deployment, Map, Pod, ReplicaSet, ReplicationController,
    StatefulSet, Workload,
};
use raft_store::View;

pub type Labels = BTreeMap<String, String>;

const WORKLOAD_KINDS: [&Kind; 5] =
    [Deployment::KIND, StatefulSet::KIND, DaemonSet::KIND, ReplicaSet::KIND, ReplicationController::KIND];

/// The reasons for which a container waits that do not pass by themselves.
const FAILURES: [&str; 6] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerConfigError",
    "CreateContainerError",
];

/// A container that has restarted and then ran for less than this crashes in a loop.
const SHORT_RUN_SECONDS: i64 = 60;

fn keeps_failing(container: ContainerStatus<'_>) -> bool {
    let reason = container.state().waiting().reason();
    if reason != "CrashLoopBackOff" {
        return FAILURES.contains(&reason);
    }

    // A single crash has this reason too, until the restart.
    let last_run = container.last_state().terminated();
    let times = last_run.started_at().timestamp().zip(last_run.finished_at().timestamp());
    let ran_long = times.is_some_and(|(start, end)| end.as_second() - start.as_second() >= SHORT_RUN_SECONDS);
    container.restart_count() > 0 && !ran_long
}

pub fn labels<'a>(map: Map<'a, &'a str>) -> Labels {
    map.iter().map(|(key, value)| (key.into(), value.into())).collect()
}

/// A pod that is not ready, or the pods that a workload wants.
#[derive(PartialEq)]
struct Prospect {
    namespace: String,
    labels: Labels,
    is_failing: bool,
}

impl Prospect {
    fn of_pod(object: &Object) -> Option<Prospect> {
        let pod = Pod::of(object);
        let status = pod.status();

        let is_ready = status
            .conditions()
            .any(|entry| entry.type_() == "Ready" && entry.status() == ConditionStatus::True);
        if is_ready || object.is_deleting() || pod.has_ended() {
            return None;
        }

        let mut containers = status.container_statuses().chain(status.init_container_statuses());
        let is_failing = containers.any(keeps_failing);

        Some(Prospect {
            namespace: object.namespace().into(),
            labels: labels(object.meta().labels()),
            is_failing,
        })
    }

    /// Between the pods of two revisions, only the workload says that more will come.
    fn of_workload(kind: &Kind, object: &Object) -> Option<Prospect> {
        let spec = Workload::of(object).spec();
        let wants_pods = spec.replicas() > 0 || kind == DaemonSet::KIND;
        if object.is_deleting() || !wants_pods {
            return None;
        }

        let labels = labels(spec.template().metadata().labels());
        Some(Prospect { namespace: object.namespace().into(), labels, is_failing: false })
    }
}

pub(super) struct Prospects(Vec<ObjectCache<Prospect>>);

impl Prospects {
    pub fn new() -> Prospects {
        Prospects(Vec::new())
    }

    /// Frees what it has read.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Advances to this view. Returns whether anything has changed.
    pub fn follow(&mut self, view: &View) -> bool {
        if self.0.is_empty() {
            self.0.push(ObjectCache::of(Pod::KIND, Prospect::of_pod));
            self.0.extend(
                WORKLOAD_KINDS
                    .map(|kind| ObjectCache::of(kind, move |object| Prospect::of_workload(kind, object))),
            );
        }

        let mut has_changed = false;
        for cache in &mut self.0 {
            cache.advance_to(view, |_, _, _| has_changed = true);
        }

        has_changed
    }

    /// If one such pod keeps failing, the others probably will too.
    pub fn expects_pod(&self, namespace: &str, selector: &Labels) -> bool {
        let is_selected = |prospect: &&Prospect| {
            prospect.namespace == namespace
                && selector.iter().all(|(key, value)| prospect.labels.get(key) == Some(value))
        };
        let mut prospects = self.0.iter().flat_map(ObjectCache::values).filter(is_selected).peekable();

        prospects.peek().is_some() && prospects.all(|prospect| !prospect.is_failing)
    }
}
