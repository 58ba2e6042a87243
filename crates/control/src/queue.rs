//! The work queue: uses the indexes to find the objects that must be reconciled after a change.

pub mod delays;
pub mod everything;
mod node_changes;
mod volumes;

use std::collections::{BTreeSet, VecDeque};

use api::gateway::{Resource, address};
use api::kinds::Kind;
use api::pod_security::Policy;
use api::selector::LabelSelector;
use api::typed::{
    AddressPool, ControllerRevision, CronJob, DaemonSet, Deployment, EndpointSlice, Endpoints, Event, Image,
    Ingress, IngressClass, Job, MutatingWebhookConfiguration, Namespace, Node, PersistentVolume,
    PersistentVolumeClaim, Pod, PodDisruptionBudget, PriorityClass, ReplicaSet, ReplicationController,
    ResourceQuota, RuntimeClass, Service, StatefulSet,
};
use serde_json::{Map, Value};

use super::cache::{Cache, Cached, service_of_slice};
use super::conditions::REPLICA_FAILURE;
use super::draft::InFlight;
use super::job::markers;
use super::key::ObjectKey;
use super::nodes;
use super::pod::PodInfo;
use super::step::namespace_key;
use super::volumes::replicated::users;
use super::{api_service, conditions, default_objects, priority};
use node_changes::Reach;

/// One reconciliation to run. The variants are in order of priority: deleting pods comes before creating them, creating before
/// scheduling, and status reports come last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// The quotas of a namespace. They come first, because creations are charged to their status.
    Quota(String),
    /// The record of a replicated volume. It comes before the node, whose pods report what their volumes wait for.
    Replication(ObjectKey),
    Node(String),
    Collect(ObjectKey),
    Namespace(String),
    Definition(ObjectKey),
    Deployment(ObjectKey),
    /// Also a ReplicationController.
    ReplicaSet(ObjectKey),
    StatefulSet(ObjectKey),
    DaemonSet(ObjectKey),
    CronJob(ObjectKey),
    Job(ObjectKey),
    Classes,
    Claim(ObjectKey),
    Volume(ObjectKey),
    Priority(ObjectKey),
    Schedule,
    Endpoints(ObjectKey),
    Ingresses,
    Ingress(ObjectKey),
    Balancers,
    DisruptionBudget(ObjectKey),
    Rebalance,
    ExpireEvents,
}

/// The kinds whose controllers create pods.
const POD_OWNERS: [&Kind; 5] =
    [ReplicaSet::KIND, ReplicationController::KIND, StatefulSet::KIND, DaemonSet::KIND, Job::KIND];

/// Pending work, in order of priority.
pub type Queue = BTreeSet<Work>;

/// The work queue with throttling. Work that filled its last step runs round-robin, and only when nothing else is queued, so an
/// owner that needs thousands of pods does not delay one that needs three. Each such step is followed by a pause as long as it
/// took to commit, so the rate adapts to the cluster.
#[derive(Debug, Default)]
pub struct WorkQueue {
    pub queue: Queue,
    throttled: Queue,
    deferred: VecDeque<Work>,
    throttle: Throttle,
}

/// Times are monotonic milliseconds.
#[derive(Debug, Clone, Copy, Default)]
enum Throttle {
    #[default]
    Idle,
    /// Throttled work ran in the round that began at `since` and ended with this batch.
    InProgress {
        since: u64,
        batch: u64,
    },
    Pause {
        until: u64,
    },
}

impl WorkQueue {
    /// The next work item, and whether it is throttled. A round runs at most one throttled item.
    pub fn pop(&mut self, now: u64, has_run_throttled: bool) -> Option<(Work, bool)> {
        while let Some(work) = self.queue.pop_first() {
            if !self.throttled.contains(&work) {
                return Some((work, false));
            }
            if !self.deferred.contains(&work) {
                self.deferred.push_back(work);
            }
        }

        let may_run = match self.throttle {
            Throttle::Idle => !has_run_throttled,
            Throttle::InProgress { .. } => false,
            Throttle::Pause { until } => !has_run_throttled && now >= until,
        };

        if may_run { self.deferred.pop_front().map(|work| (work, true)) } else { None }
    }

    /// Records whether a work item filled its step, and so has more to do.
    pub fn set_throttled(&mut self, work: &Work, is_step_full: bool) {
        if is_step_full {
            self.throttled.insert(work.clone());
        } else {
            self.throttled.remove(work);
        }
    }

    /// Records that throttled work is in flight, in this batch or an earlier one.
    pub fn record_submission(&mut self, since: u64, batch: u64) {
        self.throttle = Throttle::InProgress { since, batch };
    }

    /// Starts the pause once the throttled work has been committed.
    pub fn check_completed(&mut self, now: u64, pending_writes: &InFlight) {
        if let Throttle::InProgress { since, batch } = self.throttle
            && pending_writes.are_complete(batch)
        {
            self.throttle = Throttle::Pause { until: now + now.saturating_sub(since) };
        }
    }

    /// When the next throttled item may run, if any is waiting.
    pub fn next_wake(&self) -> Option<u64> {
        match self.throttle {
            Throttle::Pause { until } if !self.deferred.is_empty() => Some(until),
            _ => None,
        }
    }
}

/// Whether the controllers cache objects of this kind.
pub fn is_cached(kind: &Kind) -> bool {
    !matches!(api::conversion::stored_id(kind), Event::ID | Image::ID)
}

/// The Services of the cluster's own API, with their endpoints.
fn api_services() -> [Work; 2] {
    [api_service::key(), api_service::stable_key()].map(Work::Endpoints)
}

/// Queues the work that reads every node.
fn on_any_node(queue: &mut Queue) {
    queue.extend(api_services());
    queue.extend([Work::Schedule, Work::Ingresses, Work::Balancers]);
}

/// The work after the stable API address has changed.
pub fn on_api_address() -> [Work; 2] {
    [Work::Endpoints(api_service::stable_key()), Work::Balancers]
}

/// The work after a node has joined or left the cluster.
pub fn on_membership_change(cache: &Cache) -> impl Iterator<Item = Work> {
    volumes::terminating_volumes(cache).chain(volumes::replicated_volumes(cache)).chain(api_services())
}

/// Queues the work for a change of `key` from `before` to `after`. The cache already holds `after`.
pub fn on_change(
    cache: &Cache,
    key: &ObjectKey,
    before: Option<&Cached>,
    after: Option<&Cached>,
    queue: &mut Queue,
) {
    let Some(cached) = after.or(before) else { return };
    let node_reach = (cached.kind == Node::KIND).then(|| node_changes::reach(before, after));
    if node_reach == Some(Reach::Nothing) {
        return;
    }

    for version in versions_of(before, after) {
        on_object_version(cache, key, version, queue);
    }

    // Gateways decide the ports of the proxy's Service. Their status changes with every route, and does not matter.
    let request = |version: Option<&Cached>| {
        version.map(|cached| (cached.object().generation(), address::Annotations::of(cached.object())))
    };
    if matches!(Resource::of(cached.kind), Some(Resource::Class | Resource::Gateway))
        && request(before) != request(after)
    {
        queue.insert(Work::Ingresses);
    }

    match cached.kind.id() {
        Pod::ID => {
            if after.is_some_and(priority::is_unresolved) {
                queue.insert(Work::Priority(key.clone()));
            }
            on_pod_change(cache, before, after, queue);
        }
        Node::ID => {
            on_any_node(queue);
            queue.extend(cache.of_kind(DaemonSet::KIND).map(|(key, _)| Work::DaemonSet(key.clone())));

            // Their waiting pods may now have somewhere to go.
            let failing_nodes = cache.of_kind(Node::KIND).filter(|(_, node)| nodes::cannot_start_pods(node));
            queue.extend(failing_nodes.map(|(_, node)| Work::Node(node.name().into())));

            if node_reach == Some(Reach::Pods) {
                on_node(cache, cached.name(), queue);
            }

            let is_evacuated =
                |node: Option<&Cached>| node.is_some_and(|node| api::members::is_evacuated(node.object()));
            if is_evacuated(before) != is_evacuated(after) {
                queue.extend(volumes::replicated_volumes(cache));
            }

            // A pod that was pinned to an unreachable node may now fit this one.
            if before.map(|node| node.labels()) != after.map(|node| node.labels()) {
                on_unreachable_nodes(cache, queue);
            }
        }
        Namespace::ID if before.is_some() => {
            let enforced_standard =
                |version: Option<&Cached>| version.map(|cached| Policy::of(cached.object()).enforce);
            if enforced_standard(before) != enforced_standard(after) {
                let pod_owners = POD_OWNERS.iter().flat_map(|kind| cache.in_namespace(kind, cached.name()));
                queue.extend(pod_owners.filter_map(|(key, cached)| work_for(key, cached)));
                on_unreachable_nodes(cache, queue);
            }
        }
        PersistentVolume::ID if api::replication::is_replicated(cached.object()) => {
            on_replicated_volume(cache, cached, queue);
            if let Some(before) = before {
                volumes::on_record_change(cache, key, before, queue);
            }
        }
        ResourceQuota::ID => {
            queue.insert(Work::Quota(cached.namespace().into()));
        }
        // Pods that name it were refused while it was missing.
        RuntimeClass::ID => {
            let owners = POD_OWNERS.iter().flat_map(|kind| cache.of_kind(kind));
            queue.extend(owners.filter_map(|(key, cached)| work_for(key, cached)));
            on_unreachable_nodes(cache, queue);
        }
        // A mutating webhook may make rejected pods acceptable.
        MutatingWebhookConfiguration::ID => {
            let owners = POD_OWNERS.iter().flat_map(|kind| cache.of_kind(kind));
            let failing_owners =
                owners.filter(|(_, owner)| conditions::is_true(owner.object(), REPLICA_FAILURE));
            queue.extend(failing_owners.filter_map(|(key, cached)| work_for(key, cached)));
        }
        // Its settings decide whether, and for how long, its pods wait for their nodes.
        CronJob::ID | Deployment::ID if failover_settings(before) != failover_settings(after) => {
            on_unreachable_nodes(cache, queue);
        }
        // Its selector can change, so it may have pods to release.
        ReplicationController::ID if before.map(selector) != after.map(selector) => {
            let pods = cache.dependents(cached.uid());
            queue.extend(pods.map(|(key, _)| Work::Collect(key.clone())));
        }
        // The Job may no longer adopt an orphaned pod that kept the tracking finalizer for it.
        Job::ID => {
            let pods = cache.orphan_pods(cached.namespace());
            let tracked_pods = pods.filter(|(_, pod)| is_tracked(pod));
            queue.extend(tracked_pods.map(|(key, _)| Work::Collect(key.clone())));
        }
        _ => {}
    }

    if after.is_none() && matches!(cached.kind.id(), Pod::ID | PersistentVolumeClaim::ID) {
        on_name_freed(cache, cached, queue);
    }

    if after.is_none_or(|cached| cached.is_deleting()) || before.is_none() {
        let dependents = cache.dependents(cached.uid());
        queue.extend(dependents.map(|(key, _)| Work::Collect(key.clone())));
    }

    queue_terminating_namespace(cache, cached.namespace(), queue);
}

/// The record of a replicated volume decides whether its pods on an unreachable node are replaced.
fn on_replicated_volume(cache: &Cache, volume: &Cached, queue: &mut Queue) {
    for (_, _, pod) in users::pods_of(cache, volume.object()) {
        volumes::queue_replicated_volumes_of(cache, pod, queue);

        if !pod.node.is_empty() && nodes::is_unreachable(cache, &pod.node) {
            let owner = pod.controller.as_ref().and_then(|uid| cache.by_uid(uid));
            queue.insert(Work::Node(pod.node.clone()));
            queue.extend(owner.and_then(|(key, cached)| work_for(key, cached)));
        }
    }
}

fn failover_settings(workload: Option<&Cached>) -> Option<(i64, [Option<&str>; 2])> {
    let object = workload?.object();
    let annotations = [api::FENCING, api::annotations::FAILOVER_DELAY].map(|name| object.annotation(name));

    Some((object.generation(), annotations))
}

/// Queues the work that one version of a changed object calls for. It runs for the old version and for the new
/// one.
fn on_object_version(cache: &Cache, key: &ObjectKey, cached: &Cached, queue: &mut Queue) {
    let has_owners = !cached.owner_references().is_empty();
    if has_owners || is_tracked(cached) || (cached.is_deleting() && !cached.finalizers().is_empty()) {
        queue.insert(Work::Collect(key.clone()));
    }

    for owner in cached.owner_references() {
        if let Some((owner, cached)) = cache.by_uid(owner.uid()) {
            queue.extend(work_for(owner, cached));
            if cached.is_deleting() {
                queue.insert(Work::Collect(owner.clone()));
            }
        }
    }

    queue.extend(work_for(key, cached));
    volumes::on_version(cache, key, cached, queue);

    if matches!(cached.kind.id(), AddressPool::ID | IngressClass::ID)
        || (cached.kind == Service::KIND && api::balancer::is_served_by_proxy(cached.object()))
    {
        queue.insert(Work::Ingresses);
    }

    match cached.kind.id() {
        AddressPool::ID => {
            queue.insert(Work::Balancers);
        }
        Service::ID => {
            if super::service::uses_load_balancer(cached.object()) {
                queue.insert(Work::Balancers);
            }
            queue.insert(Work::Endpoints(key.clone()));
        }
        EndpointSlice::ID => {
            let service = service_of_slice(cached);
            let cached = service.as_ref().and_then(|key| cache.get(key));
            if cached.is_some_and(|cached| super::service::uses_load_balancer(cached.object())) {
                queue.insert(Work::Balancers);
            }
            if cached.is_some_and(|cached| address::is_service(cached.object())) {
                queue.insert(Work::Ingresses);
            }
            queue.extend(service.map(Work::Endpoints));
        }
        Ingress::ID => {
            queue.insert(Work::Ingress(key.clone()));
        }
        Endpoints::ID => {
            queue.insert(Work::Endpoints(ObjectKey::new(Service::KIND, cached.namespace(), cached.name())));
        }
        _ if default_objects::affects_service_range(cached.kind, cached.name()) => {
            queue.insert(Work::Classes);
        }
        PriorityClass::ID => {
            queue.insert(Work::Classes);
            let unresolved_pods = cache.of_kind(Pod::KIND).filter(|(_, pod)| priority::is_unresolved(pod));
            queue.extend(unresolved_pods.map(|(key, _)| Work::Priority(key.clone())));
            if cache.has_unscheduled() {
                queue.insert(Work::Schedule);
            }
        }
        _ if default_objects::is_default_object(cached.kind, cached.name()) => {
            queue.insert(Work::Namespace(cached.namespace().to_string()));
        }
        Namespace::ID => {
            queue.extend(api_services().into_iter().chain([Work::Namespace(cached.name().to_string())]));
        }
        ReplicaSet::ID => queue_adopters(cache, &[Deployment::KIND], cached, queue),
        Pod::ID => queue_adopters(cache, &POD_OWNERS, cached, queue),
        ControllerRevision::ID => queue_adopters(cache, &[StatefulSet::KIND, DaemonSet::KIND], cached, queue),
        _ => {}
    }
}

/// Whether a pod has yet to be counted by its Job.
pub fn is_tracked(pod: &Cached) -> bool {
    pod.finalizers().contains(&markers::FINALIZER)
}

/// The work item that reconciles this object.
fn work_for(key: &ObjectKey, cached: &Cached) -> Option<Work> {
    match cached.kind.id() {
        Deployment::ID => Some(Work::Deployment(key.clone())),
        ReplicaSet::ID | ReplicationController::ID => Some(Work::ReplicaSet(key.clone())),
        StatefulSet::ID => Some(Work::StatefulSet(key.clone())),
        DaemonSet::ID => Some(Work::DaemonSet(key.clone())),
        CronJob::ID => Some(Work::CronJob(key.clone())),
        Job::ID => Some(Work::Job(key.clone())),
        PodDisruptionBudget::ID => Some(Work::DisruptionBudget(key.clone())),
        _ => None,
    }
}

/// A StatefulSet may wait for the name of a pod, `SET-ORDINAL`, or of a claim, `TEMPLATE-SET-ORDINAL`.
fn on_name_freed(cache: &Cache, object: &Cached, queue: &mut Queue) {
    let Some((name, _)) = object.name().rsplit_once('-') else { return };
    let starts = std::iter::once(0).chain(name.match_indices('-').map(|(index, _)| index + 1));
    let keys = starts.map(|start| ObjectKey::new(StatefulSet::KIND, object.namespace(), &name[start..]));
    queue.extend(keys.filter(|key| cache.get(key).is_some()).map(Work::StatefulSet));
}

/// If an object has no controller, queues the workloads of these kinds that select it.
fn queue_adopters(cache: &Cache, kinds: &[&Kind], object: &Cached, queue: &mut Queue) {
    if object.controller_uid().is_none() {
        let workloads = kinds.iter().flat_map(|kind| cache.in_namespace(kind, object.namespace()));
        let adopters = workloads.filter(|(_, cached)| selects(cached, object.labels()));
        queue.extend(adopters.filter_map(|(key, cached)| work_for(key, cached)));
    }
}

/// A workload's selector; `None` if it is empty or invalid.
pub fn selector(cached: &Cached) -> Option<LabelSelector> {
    LabelSelector::of_workload(cached.object()).ok().filter(|selector| !selector.is_empty())
}

/// Whether a workload's selector matches an object's labels.
pub fn selects(cached: &Cached, labels: Option<&Map<String, Value>>) -> bool {
    selector(cached).is_some_and(|selector| selector.matches(labels))
}

fn on_pod_change(cache: &Cache, before: Option<&Cached>, after: Option<&Cached>, queue: &mut Queue) {
    let old = before.and_then(|cached| cached.pod.as_ref());
    let new = after.and_then(|cached| cached.pod.as_ref());
    let old_class = old.and_then(|pod| pod.scheduling_class.as_ref());
    let new_class = new.and_then(|pod| pod.scheduling_class.as_ref());
    let needs_scheduling = new_class.is_some() && new_class != old_class;

    let occupies_node = |pod: &PodInfo| !pod.node.is_empty() && !pod.is_terminated();
    let old_occupant = old.filter(|pod| occupies_node(pod));
    let new_occupant = new.filter(|pod| occupies_node(pod));
    let frees_capacity = old_occupant
        .is_some_and(|old| new_occupant.is_none_or(|new| new.requests.is_less_in_any(&old.requests)));
    let affects_dependent_pods = cache.has_dependent_pods()
        && (old_occupant.map(|pod| &pod.node) != new_occupant.map(|pod| &pod.node)
            || before.and_then(Cached::labels) != after.and_then(Cached::labels));

    // A nomination holds capacity, and a new priority can make a pod a victim.
    let releases_capacity = old.is_some_and(|old| {
        (!old.nominated_node.is_empty() && new_class.is_none())
            || new.is_some_and(|new| new.priority != old.priority)
    });

    if needs_scheduling
        || affects_dependent_pods
        || ((frees_capacity || releases_capacity) && cache.has_unscheduled())
    {
        queue.insert(Work::Schedule);
    }

    if frees_capacity && let Some(old) = &old {
        volumes::on_capacity_freed(cache, &old.node, queue);
    }

    if let Some(new) = new
        && !new.node.is_empty()
        && nodes::needs_pod_checks(cache, &new.node)
    {
        queue.insert(Work::Node(new.node.clone()));
    }

    queue_selecting_objects(cache, before, after, queue);

    for pod in versions_of(before, after) {
        queue_top_owner(cache, pod, queue);
    }
}

fn versions_of<'a>(
    before: Option<&'a Cached>,
    after: Option<&'a Cached>,
) -> impl Iterator<Item = &'a Cached> {
    [before, after].into_iter().flatten()
}

/// A Deployment counts the pods of its ReplicaSets, including those that the sets no longer count.
fn queue_top_owner(cache: &Cache, pod: &Cached, queue: &mut Queue) {
    let owner = pod.controller_uid().and_then(|uid| cache.by_uid(uid));
    let top_owner = owner.and_then(|(_, owner)| cache.by_uid(owner.controller_uid()?));
    queue.extend(top_owner.and_then(|(key, cached)| work_for(key, cached)));
}

/// Queues the Services and disruption budgets that select a pod, or did before the change.
fn queue_selecting_objects(
    cache: &Cache,
    before: Option<&Cached>,
    after: Option<&Cached>,
    queue: &mut Queue,
) {
    let Some(namespace) = after.or(before).map(|cached| cached.namespace()) else { return };
    for (key, budget) in cache.in_namespace(PodDisruptionBudget::KIND, namespace) {
        let selector = LabelSelector::of_budget(budget.object());
        let selects = |pod: &Cached| selector.as_ref().is_some_and(|selector| selector.matches(pod.labels()));
        if versions_of(before, after).any(selects) {
            queue.insert(Work::DisruptionBudget(key.clone()));
        }
    }

    let services = versions_of(before, after).flat_map(|pod| cache.services_selecting(pod));
    queue.extend(services.cloned().map(Work::Endpoints));
}

/// Queues everything that depends on a node's health.
pub fn on_node(cache: &Cache, node: &str, queue: &mut Queue) {
    queue.insert(Work::Node(node.to_string()));
    for (_, cached, pod) in cache.pods_on(node) {
        volumes::queue_replicated_volumes_of(cache, pod, queue);
        let owner = pod.controller.as_ref().and_then(|uid| cache.by_uid(uid));
        queue.extend(owner.and_then(|(key, cached)| work_for(key, cached)));
        queue_selecting_objects(cache, Some(cached), None, queue);
    }
}

/// Queues everything that depends on the pods of unreachable nodes.
pub fn on_unreachable_nodes(cache: &Cache, queue: &mut Queue) {
    let unreachable_nodes = cache.loads().keys().filter(|node| nodes::is_unreachable(cache, node));
    for node in unreachable_nodes {
        on_node(cache, node, queue);
    }
}

fn queue_terminating_namespace(cache: &Cache, namespace: &str, queue: &mut Queue) {
    if !namespace.is_empty()
        && cache.get(&namespace_key(namespace)).is_some_and(|cached| cached.is_deleting())
    {
        queue.insert(Work::Namespace(namespace.to_string()));
    }
}
