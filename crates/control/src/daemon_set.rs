//! The DaemonSet controller: creates one pod for each eligible node, for the scheduler to place there.
//!
//! Pods on unreachable nodes are left alone. Updates are planned in [`rolling`].

mod claims;
mod rolling;

use std::collections::BTreeMap;

use api::Object;
use api::typed::{DaemonSet, IntOrString, Node, Pod, PodTemplateSpec, StrategyType};
use api::validate::workload::share;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::availability::{Guard, Probation};
use super::cache::{Cached, PodRef};
use super::explanation::DeletionCause;
use super::key::ObjectKey;
use super::pod::PodInfo;
use super::replica_set::{set_replica_failure, template_rejection};
use super::revisions::{self, History};
use super::scheduler::{NodeInfo, pinned_node};
use super::step::{Context, Step};
use super::{garbage, nodes, queue, removal, template, wrong_clock};
use rolling::{Action, Bounds, NodeState};

/// A terminated pod is replaced no earlier than this long after its creation.
const FAILED_POD_BACKOFF: SignedDuration = SignedDuration::from_secs(30);
/// Taints that every DaemonSet pod tolerates.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("not-ready", "NoExecute"),
    ("unreachable", "NoExecute"),
    ("disk-pressure", "NoSchedule"),
    ("memory-pressure", "NoSchedule"),
    ("pid-pressure", "NoSchedule"),
    ("unschedulable", "NoSchedule"),
];

struct NodePods<'a> {
    name: &'a str,
    /// The node should have a pod.
    is_eligible: bool,
    /// A pod that is already on the node may stay.
    may_stay: bool,
    /// The DaemonSet's pods on the node, oldest first.
    pods: Vec<PodRef<'a>>,
}

struct Reconciler<'a> {
    cx: &'a Context<'a>,
    daemon_set: &'a Cached,
    history: History<'a>,
    template: Value,
    targets: Vec<NodePods<'a>>,
    /// Pods whose nodes no longer exist.
    pods_without_node: Vec<PodRef<'a>>,
}

/// Reconciles a DaemonSet's pods and status with its spec and the nodes.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(set) = cx.cached(key) else { return step };

    if set.is_deleting() || garbage::is_collectable(cx, set.owner_references()) {
        return step;
    }

    let mut object = set.object().clone();
    let history = History::read(cx, set, &mut object);
    let reconciler = Reconciler::read(cx, set, history);
    reconciler.adopt(&mut step);

    // Old pods keep running while their replacements would be rejected.
    let rejection = if reconciler.lacks_pods() { template_rejection(cx, set) } else { None };

    // Adoption changes the pod list, so the rest waits for the next step.
    if step.writes.is_empty() {
        reconciler.delete_unwanted(&mut step);
        if rejection.is_none() {
            reconciler.create_missing(&mut step);
            reconciler.roll_out(&mut step);
        }
    }

    reconciler.history.write(cx, |label| reconciler.pods().any(|pod| revision(pod.1) == label), &mut step);
    reconciler.write_status(&mut object, &mut step);
    set_replica_failure(cx, set, &mut object, rejection.as_deref(), &mut step);

    if object == *set.object() && !step.writes.is_empty() {
        step.read(key.clone());
    }

    step.put_changed(key, set, object);
    step
}

fn revision(pod: &Cached) -> &str {
    pod.object().label(revisions::LABEL).unwrap_or("")
}

/// The template with the default tolerations of DaemonSet pods.
fn with_default_tolerations(set: &Cached) -> Value {
    let original_template = DaemonSet::of(set.object()).spec().template();
    let mut template = original_template.json().clone();
    let spec = original_template.spec();
    let network_taint = spec.host_network().then_some(("network-unavailable", "NoSchedule"));
    for (taint, effect) in DEFAULT_TOLERATIONS.into_iter().chain(network_taint) {
        let key = format!("node.kubernetes.io/{taint}");
        let toleration = json!({"key": key, "operator": "Exists", "effect": effect});
        if !spec.tolerations().any(|existing| *existing.json() == toleration) {
            PodTemplateSpec::edit_json(&mut template).spec().tolerations().push(toleration);
        }
    }

    template
}

impl<'a> Reconciler<'a> {
    fn read(cx: &'a Context<'a>, set: &'a Cached, history: History<'a>) -> Reconciler<'a> {
        let template = with_default_tolerations(set);
        let sample_pod = Object(template.clone());

        let mut by_node: BTreeMap<&str, Vec<PodRef<'a>>> = BTreeMap::new();
        for (key, cached, info) in cx.cache.pods_of(set.uid()) {
            let node =
                if info.node.is_empty() { pinned_node(cached.object()) } else { Some(info.node.as_str()) };
            by_node.entry(node.unwrap_or("")).or_default().push((key, cached, info));
        }

        let nodes = cx.cache.of_kind(Node::KIND).map(|(key, cached)| {
            let node = NodeInfo::read(key, cached.object());
            let node_name = Pod::of(&sample_pod).spec().node_name();
            let may_stay =
                (node_name.is_empty() || node_name == node.name) && node.allows_running_pod(&sample_pod);
            let is_eligible = may_stay && node.rejection_reason(&sample_pod).is_none();
            let mut pods = by_node.remove(node.name).unwrap_or_default();
            pods.sort_by_key(|(key, cached, _)| (cached.object().meta().creation_timestamp().as_str(), *key));

            NodePods { name: cached.name(), is_eligible, may_stay, pods }
        });

        let targets = nodes.collect();
        let without_node = by_node.into_values().flatten().collect();
        Reconciler { cx, daemon_set: set, history, template, targets, pods_without_node: without_node }
    }

    fn pods(&self) -> impl Iterator<Item = &PodRef<'a>> {
        self.targets.iter().flat_map(|target| &target.pods)
    }

    fn has_current_revision(&self, pod: &PodRef<'_>) -> bool {
        revision(pod.1) == self.history.current()
    }

    /// Whether an eligible node has no active pod of the current template.
    fn lacks_pods(&self) -> bool {
        let is_current = |pod: &PodRef<'_>| pod.2.is_active() && self.has_current_revision(pod);
        self.targets.iter().any(|target| target.is_eligible && !target.pods.iter().any(is_current))
    }

    /// Adopts matching pods that have no controller.
    fn adopt(&self, step: &mut Step) {
        for (key, pod) in self.cx.cache.orphan_pods(self.daemon_set.namespace()) {
            let is_active = pod.pod.as_ref().is_some_and(PodInfo::is_active);
            if is_active && queue::selects(self.daemon_set, pod.labels()) && step.has_capacity() {
                step.put(key.clone(), pod.kind, template::adopted(pod.object(), self.daemon_set));
            }
        }
    }

    /// Deletes terminated pods, duplicates, and pods on nodes that are no longer eligible.
    fn delete_unwanted(&self, step: &mut Step) {
        for pod in self.pods_without_node.iter() {
            self.remove_pod(pod, DeletionCause::NodeIneligible, step);
        }

        for target in &self.targets {
            let mut has_new = false;
            let mut has_old = false;
            for pod in target.pods.iter().filter(|(_, _, pod)| !pod.deleting) {
                let has_same_generation =
                    if self.has_current_revision(pod) { &mut has_new } else { &mut has_old };
                if pod.2.is_terminated() {
                    self.replace_terminated(target, pod, step);
                } else if !target.may_stay {
                    self.remove_pod(pod, DeletionCause::NodeIneligible, step);
                // The oldest pod of the current revision stays, and so does the oldest outdated one.
                } else if std::mem::replace(has_same_generation, true) {
                    self.remove_pod(pod, DeletionCause::Duplicate, step);
                }
            }
        }
    }

    fn replace_terminated(&self, target: &NodePods<'_>, pod: &PodRef<'_>, step: &mut Step) {
        let created = pod.1.object().meta().creation_timestamp().timestamp();
        let now = self.cx.now.wall;
        match created.and_then(|created| wrong_clock::pending_until(created, FAILED_POD_BACKOFF, now)) {
            Some(due) => step.wake_at(due),
            None => {
                let name = pod.1.name();
                let text = format!("Found failed daemon pod {name} on node {}: recreating it", target.name);
                step.warn((self.daemon_set.kind, self.daemon_set.object()), "FailedDaemonPod", text);
                self.remove_pod(pod, DeletionCause::Terminated, step);
            }
        }
    }

    fn remove_pod(&self, (key, pod, _): &PodRef<'_>, cause: DeletionCause, step: &mut Step) {
        if step.has_capacity() {
            removal::remove_because(self.cx, key, pod, cause, step);
            step.record_pod_event(
                (self.daemon_set.kind, self.daemon_set.object()),
                "SuccessfulDelete",
                "Deleted",
                pod.object(),
            );
        }
    }

    /// Creates pods on nodes that have none, not even a terminating one, which could still hold the same ports and files.
    fn create_missing(&self, step: &mut Step) {
        let empty_nodes = self.targets.iter().filter(|target| target.is_eligible && target.pods.is_empty());
        for target in empty_nodes {
            self.create_pod(target, step);
        }
    }

    fn create_pod(&self, target: &NodePods<'_>, step: &mut Step) {
        let namespace = self.daemon_set.namespace();
        if !step.has_capacity() || step.admission.is_stalled || !self.cx.is_namespace_active(namespace) {
            return;
        }

        let mut template = self.template.clone();
        if !claims::assign(self.cx, self.daemon_set, target.name, &mut template, step) {
            return;
        }

        let mut edit = PodTemplateSpec::edit_json(&mut template);
        edit.metadata().labels().key(revisions::LABEL).set(self.history.current());

        // The template's own node affinity has already been evaluated.
        let name = json!({"key": "metadata.name", "operator": "In", "values": [target.name]});
        let selector = json!({"nodeSelectorTerms": [{"matchFields": [name]}]});
        edit.spec()
            .affinity()
            .node_affinity()
            .required_during_scheduling_ignored_during_execution()
            .set_json(selector);

        let prefix = format!("{}-", self.daemon_set.name());
        let new = template::generated_pod(self.cx, self.daemon_set, edit.view(), &prefix);
        let Some(new) = crate::admission::admit(self.cx, self.daemon_set, new, step) else { return };

        step.record_pod_event(
            (self.daemon_set.kind, self.daemon_set.object()),
            "SuccessfulCreate",
            "Created",
            &new.object,
        );
        step.read_namespace(namespace);
        step.put(new.key, new.kind, new.object);
    }

    /// Replaces pods of older revisions. Nodes that currently accept no new pod are skipped.
    fn roll_out(&self, step: &mut Step) {
        let strategy = DaemonSet::of(self.daemon_set.object()).spec().update_strategy();
        if strategy.type_() == StrategyType::OnDelete {
            return;
        }

        let eligible: Vec<&NodePods<'_>> = self.targets.iter().filter(|target| target.is_eligible).collect();
        let share = |limit: IntOrString<'_>| {
            // Percentages are rounded up.
            let share = share(limit.json(), eligible.len() as i64, true);
            share.and_then(|share| usize::try_from(share).ok()).unwrap_or(0)
        };

        let limits = strategy.rolling_update();
        let surge = share(limits.max_surge());
        let unavailable = share(limits.max_unavailable());
        let bounds = Bounds { surge, unavailable: unavailable.max(usize::from(surge == 0)) };

        let active_pod = |target: &NodePods<'a>, is_new: bool| {
            let mut pods = target.pods.iter().filter(|pod| pod.2.is_active());
            pods.find(|pod| self.has_current_revision(pod) == is_new).copied()
        };
        let states: Vec<NodeState> = eligible
            .iter()
            .map(|target| NodeState {
                new: active_pod(target, true).map(|pod| self.is_available(&pod)),
                old: active_pod(target, false).map(|pod| self.is_available(&pod)),
            })
            .collect();

        for (index, action) in rolling::next_actions(&states, bounds) {
            match (action, active_pod(eligible[index], false)) {
                (Action::CreateNew, _) => self.create_pod(eligible[index], step),
                (Action::DeleteOld, Some(old)) => self.remove_pod(&old, DeletionCause::Rollout, step),
                (Action::DeleteOld, None) => {}
            }
        }
    }

    fn is_ready(&self, (_, _, pod): &PodRef<'_>) -> bool {
        pod.is_active() && pod.is_ready() && !nodes::is_lost(self.cx.cache, &pod.node)
    }

    /// When a ready pod becomes available. `None` if it already is.
    fn pending_until(&self, pod: &PodRef<'_>) -> Option<Timestamp> {
        let is_updating =
            self.has_current_revision(pod) && self.pods().any(|pod| !self.has_current_revision(pod));
        let probation = Probation {
            min_ready_seconds: DaemonSet::of(self.daemon_set.object()).spec().min_ready_seconds(),
            guard: if is_updating { Guard::AllPods } else { Guard::Off },
        };

        probation.pending_until(pod.1, pod.2, self.cx)
    }

    fn is_available(&self, pod: &PodRef<'_>) -> bool {
        self.is_ready(pod) && self.pending_until(pod).is_none()
    }

    /// Writes the status from the existing pods. This step's own changes are counted by the next reconciliation.
    fn write_status(&self, object: &mut Object, step: &mut Step) {
        let ready_pods = self.pods().filter(|pod| self.is_ready(pod));
        for at in ready_pods.filter_map(|pod| self.pending_until(pod)) {
            step.wake_at(at);
        }

        let (eligible, ineligible): (Vec<&NodePods<'_>>, _) =
            self.targets.iter().partition(|target| target.is_eligible);
        let count = |targets: &[&NodePods<'a>], is_counted: &dyn Fn(&PodRef<'a>) -> bool| {
            targets.iter().filter(|target| target.pods.iter().any(is_counted)).count() as i64
        };
        let is_active = |pod: &PodRef<'a>| pod.2.is_active();
        let available = count(&eligible, &|pod| self.is_available(pod));

        let mut edit = DaemonSet::edit(object);
        let mut status = edit.status();
        status.current_number_scheduled().set(count(&eligible, &is_active));
        status.desired_number_scheduled().set(eligible.len() as i64);
        status.number_misscheduled().set(count(&ineligible, &is_active));
        status.number_ready().set(count(&eligible, &|pod| self.is_ready(pod)));
        status
            .updated_number_scheduled()
            .set_or_omit(count(&eligible, &|pod| pod.2.is_active() && self.has_current_revision(pod)));
        status.number_available().set_or_omit(available);
        status.number_unavailable().set_or_omit(eligible.len() as i64 - available);
        status.observed_generation().set(self.daemon_set.object().generation());
    }
}
