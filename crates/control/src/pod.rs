//! The pod fields that the controllers and the scheduler use (phase, conditions, requests), parsed once per
//! change.

mod shared;

use std::collections::BTreeSet;
use std::sync::Arc;

use api::Object;
use api::containers::process::Process;
use api::devices::Selection;
use api::quantity::Quantity;
use api::resources::{self, Section};
use api::typed::ConditionStatus::True;
use api::typed::{
    Container, ContainerStatus, PersistentVolumeClaim, Pod, PodPhase, PodSpec, Protocol, RestartPolicy,
    Toleration,
};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::conditions;
use super::key::{ObjectKey, Uid};
use super::volumes::directory::claim_name;
pub use shared::SharedFields;

/// The annotation of a pod that rebalancing has created. Its value is the UID of the pod that it is to replace.
pub const REPLACES: &str = "skein.dev/replaces";
/// The condition of a pod that waits for its stale node.
pub const NODE_UNFIT: &str = "NodeUnfit";

/// The requests assumed for a container without any. As in Kubernetes, they affect scoring but not filtering.
const DEFAULT_CPU_MILLIS: i64 = 100;
const DEFAULT_MEMORY_BYTES: i64 = 200 << 20;

/// How long a pod tolerates a taint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerance {
    None,
    Seconds(i64),
    Forever,
}

impl From<Option<Toleration<'_>>> for Tolerance {
    fn from(toleration: Option<Toleration<'_>>) -> Tolerance {
        let Some(toleration) = toleration else { return Tolerance::None };
        toleration.toleration_seconds().map_or(Tolerance::Forever, Tolerance::Seconds)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
    /// The requests for scoring nodes, with defaults for missing ones.
    pub scored_cpu_millis: i64,
    pub scored_memory_bytes: i64,
}

/// A host port: protocol and number.
pub type HostPort = (String, u16);

/// What one leader has seen of a pod's readiness.
#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    /// When it last became ready, in monotonic milliseconds. `None` if it was ready before this leader.
    pub seen_ready_at_ms: Option<u64>,
    has_turned_unready: bool,
    /// Of all its containers.
    restarts: i64,
}

impl History {
    pub fn is_unstable(&self) -> bool {
        self.has_turned_unready || self.restarts > 0
    }
}

/// The parsed fields of a pod.
#[derive(Debug, Clone)]
pub struct PodInfo {
    pub name: String,
    pub uid: Uid,
    pub shared: Arc<SharedFields>,
    /// Empty until its node has assigned one.
    pub address: String,
    /// Empty until the pod is scheduled.
    pub node: String,
    /// A missing or unknown phase counts as `Pending`.
    pub phase: PodPhase<'static>,
    pub deleting: bool,
    /// Since when its Ready condition is True.
    pub ready_since: Option<Timestamp>,
    pub history: History,
    pub controller: Option<Uid>,
    pub requests: Requests,
    pub host_ports: Vec<HostPort>,
    /// Requests other than CPU and memory, such as `nvidia.com/gpu`, in whole units. Excludes devices that it names.
    pub extended_requests: Vec<(String, i64)>,
    pub cdi_devices: Selection,
    /// Its PersistentVolumeClaims, each once.
    pub claims: Vec<ObjectKey>,
    /// Pods of one group are spread over the nodes. A group is the pods of one controller, or else those with equal labels.
    pub group: String,
    /// Set while the pod waits for this scheduler. Pods of the same class fit on the same nodes and score them equally.
    pub scheduling_class: Option<String>,
    /// Its placement depends on other pods.
    pub depends_on_pods: bool,
    /// Its pod affinity rules, which also constrain other pods. Equal rules have equal text.
    pub affinity_rules: Option<String>,
    /// `None` until its class is resolved: see [`super::priority`].
    pub priority: Option<i64>,
    /// The node whose capacity is held for it; empty unless it waits for this scheduler.
    pub nominated_node: String,
    /// See [`REPLACES`].
    pub replaces: Option<Uid>,
    /// See [`NODE_UNFIT`].
    pub has_unfit_condition: bool,
    /// When it stopped, if it was evicted for its use of memory.
    pub evicted_at: Option<Timestamp>,
}

/// The scheduler of pods without a `schedulerName`.
pub const SCHEDULER: &str = "default-scheduler";

/// The scheduler that a pod names, unless that is skein's own.
pub fn other_scheduler(pod: &Object) -> Option<&str> {
    match Pod::of(pod).spec().scheduler_name() {
        "" | SCHEDULER => None,
        name => Some(name),
    }
}

/// Whether a pod is ready to be assigned, by a scheduler other than skein's own.
pub fn awaits_other_scheduler((_, cached, pod): &crate::cache::PodRef<'_>) -> bool {
    pod.node.is_empty()
        && pod.is_active()
        && pod.scheduling_class.is_none()
        && Pod::of(cached.object()).spec().scheduling_gates().is_empty()
}

fn evicted_at(pod: &Object) -> Option<Timestamp> {
    if !Pod::of(pod).has_ended() || !api::memory::was_evicted(pod) {
        return None;
    }

    container_statuses(pod).filter_map(|status| status.state().terminated().finished_at().timestamp()).max()
}

impl PodInfo {
    pub fn read(pod: &Object) -> PodInfo {
        let spec = Pod::of(pod).spec();
        let phase = match Pod::of(pod).status().phase() {
            PodPhase::Running => PodPhase::Running,
            PodPhase::Succeeded => PodPhase::Succeeded,
            PodPhase::Failed => PodPhase::Failed,
            _ => PodPhase::Pending,
        };

        let cdi_devices = Process::of(pod).unwrap_or_default().cdi_devices;
        let restarts = container_statuses(pod).map(|status| status.restart_count()).sum();
        let mut info = PodInfo {
            name: pod.name().into(),
            uid: Uid::new(pod.uid()),
            shared: Arc::new(SharedFields::read(pod)),
            address: Pod::of(pod).status().pod_ip().into(),
            node: spec.node_name().to_string(),
            phase,
            deleting: pod.is_deleting(),
            ready_since: ready_since(pod),
            history: History { restarts, ..History::default() },
            controller: pod.controller_uid().map(Uid::new),
            requests: requests(pod),
            host_ports: host_ports(spec),
            extended_requests: extended_requests(pod, &cdi_devices),
            cdi_devices,
            claims: claims(pod),
            group: group(pod),
            scheduling_class: None,
            depends_on_pods: false,
            affinity_rules: affinity_rules(pod),
            priority: spec.priority(),
            nominated_node: String::new(),
            replaces: pod.annotation(REPLACES).map(Uid::new),
            has_unfit_condition: conditions::get(pod, NODE_UNFIT).is_some(),
            evicted_at: evicted_at(pod),
        };

        info.depends_on_pods =
            info.affinity_rules.is_some() || !spec.topology_spread_constraints().is_empty();

        if info.awaits_scheduling(spec) {
            info.nominated_node = Pod::of(pod).status().nominated_node_name().to_string();
            info.scheduling_class = Some(info.scheduling_class(pod));
        }

        info
    }

    fn awaits_scheduling(&self, spec: PodSpec<'_>) -> bool {
        let uses_default_scheduler = matches!(spec.scheduler_name(), "" | SCHEDULER);
        uses_default_scheduler
            && self.node.is_empty()
            && self.is_active()
            && spec.scheduling_gates().is_empty()
    }

    fn scheduling_class(&self, pod: &Object) -> String {
        let spec = Pod::of(pod).spec();
        let spread = spec.topology_spread_constraints().json();
        let rules = [spec.node_selector().json(), spec.affinity().json(), spread, spec.tolerations().json()];
        let claims: Vec<&str> = self.claims.iter().map(ObjectKey::as_str).collect();
        let network = json!([pod.namespace(), api::network::named_by(pod), spec.host_network()]);
        let parts =
            json!([rules, self.host_ports, self.extended_requests, self.cdi_devices, claims, network]);
        let is_container = pod.annotation_is_true(api::containers::CONTAINER);
        let priority = (self.priority, spec.priority_class_name(), spec.preemption_policy(), is_container);

        format!("{} {:?} {parts} {priority:?} {}", self.group, self.requests, self.nominated_node)
    }

    pub fn is_terminated(&self) -> bool {
        matches!(self.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Whether its controller counts it: it is neither terminated nor being deleted.
    pub fn is_active(&self) -> bool {
        !self.deleting && !self.is_terminated()
    }

    pub fn is_ready(&self) -> bool {
        self.ready_since.is_some() && !self.is_terminated()
    }

    /// Continues the history of the previous version of this pod. Returns whether it has become ready since.
    pub fn continue_history(&mut self, previous: &PodInfo) -> bool {
        if previous.uid != self.uid {
            return false;
        }

        // A quick restart can leave the condition's time as it was.
        if previous.ready_since == self.ready_since && previous.history.restarts == self.history.restarts {
            self.history = previous.history;
            return false;
        }

        self.history.has_turned_unready =
            previous.history.has_turned_unready || previous.ready_since.is_some();
        self.is_ready()
    }
}

fn ready_since(pod: &Object) -> Option<Timestamp> {
    let ready = Pod::of(pod).status().conditions().find(|condition| condition.type_() == "Ready")?;
    (ready.status() == True)
        .then(|| ready.last_transition_time().timestamp().unwrap_or(Timestamp::UNIX_EPOCH))
}

fn group(pod: &Object) -> String {
    match (pod.controller_uid(), pod.labels()) {
        (Some(uid), _) => uid.to_string(),
        (None, Some(labels)) => format!("{} {}", pod.namespace(), Value::Object(labels.clone())),
        (None, None) => String::new(),
    }
}

/// A pod reduced to its affinity rules. Its labels are kept if the rules refer to their values.
fn affinity_rules(pod: &Object) -> Option<String> {
    let affinity = Pod::of(pod).spec().affinity();
    if !affinity.pod_affinity().exists() && !affinity.pod_anti_affinity().exists() {
        return None;
    }

    let mut reduced_pod = Object::default();
    reduced_pod.edit_meta().namespace().set(pod.namespace());
    Pod::edit(&mut reduced_pod).spec().affinity().pod_affinity().set(affinity.pod_affinity());
    Pod::edit(&mut reduced_pod).spec().affinity().pod_anti_affinity().set(affinity.pod_anti_affinity());

    // The substring matches both `matchLabelKeys` and `mismatchLabelKeys`.
    if reduced_pod.0.to_string().contains("atchLabelKeys") {
        reduced_pod.edit_meta().labels().set(pod.meta().labels());
    }

    Some(reduced_pod.0.to_string())
}

fn claims(pod: &Object) -> Vec<ObjectKey> {
    let names = Pod::of(pod).spec().volumes().filter_map(|volume| claim_name(pod, volume.json()));
    let mut claims: Vec<ObjectKey> =
        names.map(|name| ObjectKey::new(PersistentVolumeClaim::KIND, pod.namespace(), &name)).collect();
    claims.sort();
    claims.dedup();
    claims
}

fn extended_requests(pod: &Object, cdi_devices: &Selection) -> Vec<(String, i64)> {
    let spec = Pod::of(pod).spec();
    let containers = spec.containers().chain(spec.init_containers());
    let names =
        containers.flat_map(|container| container.resources().requests().iter().map(|(name, _)| name));
    let names = names.chain(spec.overhead().iter().map(|(name, _)| name));
    let names: BTreeSet<&str> = names.filter(|name| !matches!(*name, "cpu" | "memory")).collect();
    let sums = names
        .into_iter()
        .map(|name| (name.to_string(), resources::charged(pod, Section::Requests, name).units()));
    sums.filter(|(name, amount)| *amount > 0 && cdi_devices.get(name).is_none_or(BTreeSet::is_empty))
        .collect()
}

fn host_ports(spec: PodSpec<'_>) -> Vec<HostPort> {
    let ports = spec.ports().filter_map(|port| {
        let number = if spec.host_network() { port.container_port() } else { port.host_port() };
        let number = u16::try_from(number).ok().filter(|number| *number > 0)?;
        Some((port.protocol().or(Protocol::TCP).as_str().to_string(), number))
    });
    ports.collect()
}

/// The sum over containers and sidecars, or the peak of an init container and the sidecars started before it, if that is higher.
/// The pod's overhead is added.
fn requests(pod: &Object) -> Requests {
    let spec = Pod::of(pod).spec();
    let mut sidecars = Requests::default();
    let mut peak = Requests::default();
    for container in spec.init_containers() {
        let with_sidecars = sidecars.plus(&container_requests(pod, container));
        if container.restart_policy() == RestartPolicy::Always {
            sidecars = with_sidecars;
        } else {
            peak = peak.max_with(&with_sidecars);
        }
    }

    let per_container = spec.containers().map(|container| container_requests(pod, container));
    let containers = per_container.fold(sidecars, |sum, next| sum.plus(&next)).max_with(&peak);

    let [cpu, memory] = ["cpu", "memory"].map(|name| Some(resources::overhead(spec, name)));
    containers.plus(&Requests::new(cpu, memory))
}

impl Requests {
    fn new(cpu: Option<Quantity>, memory: Option<Quantity>) -> Requests {
        let cpu = cpu.map(Quantity::millis);
        let memory = memory.map(Quantity::units);
        Requests {
            cpu_millis: cpu.unwrap_or(0),
            memory_bytes: memory.unwrap_or(0),
            scored_cpu_millis: cpu.unwrap_or(DEFAULT_CPU_MILLIS),
            scored_memory_bytes: memory.unwrap_or(DEFAULT_MEMORY_BYTES),
        }
    }

    pub fn is_less_in_any(&self, other: &Requests) -> bool {
        self.cpu_millis < other.cpu_millis || self.memory_bytes < other.memory_bytes
    }

    fn plus(&self, other: &Requests) -> Requests {
        self.combined(other, |a, b| a + b)
    }

    fn max_with(&self, other: &Requests) -> Requests {
        self.combined(other, i64::max)
    }

    fn combined(&self, other: &Requests, combine: impl Fn(i64, i64) -> i64) -> Requests {
        Requests {
            cpu_millis: combine(self.cpu_millis, other.cpu_millis),
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
            scored_cpu_millis: combine(self.scored_cpu_millis, other.scored_cpu_millis),
            scored_memory_bytes: combine(self.scored_memory_bytes, other.scored_memory_bytes),
        }
    }
}

/// During a resize, the larger of what is desired and what the node has granted, unless the node can never grant it.
fn container_requests(pod: &Object, container: Container<'_>) -> Requests {
    let [cpu, memory] = ["cpu", "memory"].map(|name| {
        let desired = container.resources().requests().quantity(name);
        let granted = resources::granted(pod, container, Section::Requests, name);
        if desired > granted && !api::resize::is_infeasible(pod) { desired } else { granted }
    });

    Requests::new(cpu, memory)
}

/// The statuses of a pod's containers, then those of its init containers.
pub fn container_statuses(pod: &Object) -> impl Iterator<Item = ContainerStatus<'_>> {
    let status = Pod::of(pod).status();
    status.container_statuses().chain(status.init_container_statuses())
}
