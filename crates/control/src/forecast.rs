//! Predicts what would happen to the workloads if a node died now, or if one of them were updated.
//!
//! The real controllers and the scheduler run on a private copy of the state ([`simulation`]). This module only
//! compares the pods before and after, so it knows no rule of scheduling or failover.

mod simulation;

use std::collections::BTreeMap;
use std::time::Duration;

use api::annotations::ROLLBACK;
use api::kinds::Kind;
use api::network::ClusterNetwork;
use api::skein_v1::{NodeForecast, PodForecast, WorkloadForecast, risk};
use api::stacks::has_stable_addresses;
use api::typed::{DaemonSet, Deployment, EndpointSlice, Node, Pod, ReplicaSet, Service};
use api::{Object, containers, hold, keys};
use raft_store::View;

use crate::cache::{Cache, Cached};
use crate::fencing::Record;
use crate::key::ObjectKey;
use crate::{Control, Now, conditions, features, nodes};
use simulation::{Event, Outcome};

const NO_QUORUM: &str = "No pod is replaced without a quorum";
/// A ReplicaSet and its Deployment.
const MAX_OWNER_DEPTH: usize = 2;
const FROZEN: &str = "The pod is fenced, so it is frozen without a quorum";

/// What a pod is a replica of. A pod without a controller is a workload of its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Workload {
    namespace: String,
    kind: String,
    name: String,
}

/// Predicts the failure of any number of nodes, each by itself, from one state.
pub struct Forecaster {
    control: Control,
    view: View,
    now: Now,
    /// The number of ready replicas.
    ready_replicas: BTreeMap<Workload, usize>,
    terminating_pods: Vec<ObjectKey>,
    /// The Services whose clients wait for a replacement.
    holding_services: Vec<Object>,
}

impl Forecaster {
    pub fn new(view: View, now: Now, network: ClusterNetwork, eviction_paused: bool) -> Forecaster {
        // Every change of a pod is matched against all Services of its namespace, which would take most of the time.
        let service_prefix = keys::prefix(Service::KIND, None);
        let mut control =
            Control::load(&view, 0, "", network, |entry| !entry.key().starts_with(service_prefix.as_bytes()));
        let mut holding_services = Vec::new();
        for entry in view.prefix(service_prefix.as_bytes(), None) {
            let Ok(service) = Object::from_slice(entry.value()) else { continue };

            // Without their owner, its dependents would be garbage.
            let is_other_kind = |(_, dependent): (&ObjectKey, &Cached)| dependent.kind != EndpointSlice::KIND;
            if control.cache.dependents(service.uid()).any(is_other_kind) {
                control.update_cache(entry.key(), Some(entry));
            }

            if hold::of_service(&service).is_some() {
                holding_services.push(service);
            }
        }

        control.eviction_paused = eviction_paused;
        control.is_simulation = true;

        let cache = &control.cache;
        let mut ready = BTreeMap::new();
        let mut terminating = Vec::new();
        for (key, pod) in cache.of_kind(Pod::KIND) {
            if is_serving(cache, pod) {
                *ready.entry(workload(cache, pod.object())).or_default() += 1;
            }
            if pod.is_deleting() {
                terminating.push(key.clone());
            }
        }

        Forecaster {
            control,
            view,
            now,
            ready_replicas: ready,
            terminating_pods: terminating,
            holding_services,
        }
    }

    /// Completes a forecast that has its node, its quorum and its data.
    pub fn predict(&mut self, partial: NodeForecast) -> NodeForecast {
        if nodes::is_lost(&self.control.cache, &partial.node) {
            return NodeForecast {
                node: partial.node,
                is_down: true,
                quorum: partial.quorum,
                ..Default::default()
            };
        }

        let outcome = if partial.quorum.holds {
            self.simulate(Event::NodeDies(&partial.node))
        } else {
            self.without_quorum(&partial.node)
        };

        let cache = &self.control.cache;
        let describe = |(pod, reason): &(Object, String)| {
            let Workload { namespace, kind, name } = workload(cache, pod);
            // A generated name would be different in a real failure.
            let is_known = cache.get(&ObjectKey::new(Pod::KIND, &namespace, pod.name())).is_some();
            let pod = if is_known { pod.name().into() } else { String::new() };
            PodForecast { namespace, name: pod, workload: format!("{kind}/{name}"), reason: reason.clone() }
        };

        let mut forecast = NodeForecast {
            pods: cache.pods_on(&partial.node).filter(|(_, _, pod)| !pod.is_terminated()).count(),
            workloads: self.workloads(&partial, &outcome),
            unschedulable: outcome.unschedulable.iter().map(describe).collect(),
            displaced: outcome.displaced.iter().map(describe).collect(),
            ..partial
        };

        forecast.risks = risks(&forecast);
        forecast
    }

    /// Why a pod that serves now would be stopped and not replaced, if a workload were changed to `updated`.
    pub fn update_obstacle(&mut self, kind: &'static Kind, mut updated: Object) -> Option<String> {
        let own_workload = Workload {
            namespace: updated.namespace().into(),
            kind: kind.kind.into(),
            name: updated.name().into(),
        };
        let ready = *self.ready_replicas.get(&own_workload)?;

        // Neither further replicas nor a rollback change the answer, and both would hide it.
        updated.edit_meta().annotations().key(ROLLBACK).remove();
        if kind == Deployment::KIND {
            let replicas = Deployment::of(&updated).spec().replicas().unwrap_or(1);
            Deployment::edit(&mut updated).spec().replicas().set(replicas.min(ready as i64));
        }

        let outcome = self.simulate(Event::WorkloadChanges(kind, updated));
        let cache = &self.control.cache;
        let stops_pod = outcome.displaced.iter().any(|(pod, _)| workload(cache, pod) == own_workload);

        // The new ReplicaSet existed only in the simulation, but a pod's name begins with that of its workload.
        let mut pending = outcome.unschedulable.into_iter();
        let pending = pending.find(|(pod, _)| pod.name().starts_with(&own_workload.name));
        let reason = pending.map(|(_, reason)| reason).or(outcome.refusals.into_iter().next());

        reason.filter(|_| stops_pod)
    }

    fn simulate(&mut self, event: Event<'_>) -> Outcome {
        simulation::run(&mut self.control, &self.view, self.now, event, &self.terminating_pods)
    }

    /// No controller runs, and no node can renew its leases.
    fn without_quorum(&self, dead_node: &str) -> Outcome {
        let cache = &self.control.cache;
        let mut outcome = Outcome::default();
        for (_, node) in cache.of_kind(Node::KIND) {
            let name = node.name();
            let record = Record::of(node.object());
            let pods = cache.pods_on(name).filter(|(_, pod, _)| name != dead_node && is_serving(cache, pod));
            let fenced_pods = pods.filter(|(_, pod, _)| record.lease(pod.object()).is_some());
            outcome.displaced.extend(fenced_pods.map(|(_, pod, _)| (pod.object().clone(), FROZEN.into())));
        }

        outcome
    }

    /// The shortest hold of the Services and the stable address that lead to a pod.
    fn hold(&self, pod: &Object) -> Option<Duration> {
        if self.view.version() < features::HELD_REQUESTS {
            return None;
        }

        let selects_pod = |service: &&Object| {
            let mut selector = Service::of(service).spec().selector().iter();
            service.namespace() == pod.namespace()
                && selector.all(|(key, value)| pod.label(key) == Some(value))
        };
        let of_services = self.holding_services.iter().filter(selects_pod).filter_map(hold::of_service);

        let owners = std::iter::successors(Some(pod), |object| {
            self.control.cache.by_uid(object.controller_uid()?).map(|(_, owner)| owner.object())
        });
        let top_owner = owners.take(MAX_OWNER_DEPTH + 1).last();
        let stack_workload = top_owner.filter(|owner| has_stable_addresses(owner));

        of_services.chain(stack_workload.and_then(hold::limit)).min()
    }

    fn workloads(&self, partial: &NodeForecast, outcome: &Outcome) -> Vec<WorkloadForecast> {
        let cache = &self.control.cache;
        let displaced = outcome.displaced.iter().filter(|(pod, _)| conditions::is_true(pod, "Ready"));
        let on_node = cache.pods_on(&partial.node).filter(|(_, pod, _)| is_serving(cache, pod));
        let mut affected_workloads: BTreeMap<Workload, WorkloadForecast> = BTreeMap::new();
        for pod in on_node.map(|(_, pod, _)| pod.object()).chain(displaced.map(|(pod, _)| pod)) {
            let forecast = affected_workloads.entry(workload(cache, pod)).or_insert_with_key(|workload| {
                let ready = self.ready_replicas.get(workload).copied().unwrap_or(0);
                let Workload { namespace, kind, name } = workload.clone();
                let hold_seconds = self.hold(pod).map(|limit| limit.as_secs());
                WorkloadForecast {
                    kind,
                    namespace,
                    name,
                    ready,
                    surviving: ready,
                    hold_seconds,
                    ..Default::default()
                }
            });

            forecast.surviving = forecast.surviving.saturating_sub(1);
            forecast.recovered = forecast.surviving;
        }

        for (pod, seconds) in &outcome.started {
            if let Some(forecast) = affected_workloads.get_mut(&workload(cache, pod)) {
                forecast.recovered = forecast.ready.min(forecast.recovered + 1);
                let first = forecast.replaced_after_seconds.map_or(*seconds, |first| first.min(*seconds));
                forecast.replaced_after_seconds = Some(first);
            }
        }

        // The most specific reason is written last.
        let replacements = outcome.unschedulable.iter().chain(&outcome.unstartable);
        for (pod, reason) in outcome.displaced.iter().chain(&outcome.waiting).chain(replacements) {
            if let Some(forecast) = affected_workloads.get_mut(&workload(cache, pod))
                && forecast.recovered < forecast.ready
            {
                forecast.reason.clone_from(reason);
            }
        }

        // A DaemonSet is meant to lose the pod of a dead node.
        let is_notable = |forecast: &WorkloadForecast| {
            forecast.surviving == 0
                || (forecast.recovered < forecast.ready && forecast.kind != DaemonSet::KIND.kind)
        };

        let mut notable_workloads: Vec<_> = affected_workloads.into_values().filter(is_notable).collect();
        for forecast in &mut notable_workloads {
            if !partial.quorum.holds && forecast.reason.is_empty() {
                forecast.reason = NO_QUORUM.into();
            }
        }

        notable_workloads
    }
}

fn risks(forecast: &NodeForecast) -> Vec<String> {
    let stopped_workloads = || forecast.workloads.iter().filter(|workload| workload.surviving == 0);
    let lacks_capacity = !forecast.unschedulable.is_empty() || !forecast.displaced.is_empty();
    let loses_data =
        !forecast.volumes.is_empty() || !forecast.images.is_empty() || forecast.backup_repository.is_some();
    let risks = [
        (risk::QUORUM, !forecast.quorum.holds),
        (risk::OUTAGE, stopped_workloads().any(|workload| workload.recovered == 0)),
        (risk::CAPACITY, lacks_capacity && forecast.quorum.holds),
        (risk::DATA, loses_data),
        (risk::INTERRUPTION, stopped_workloads().any(|workload| workload.recovered > 0)),
        (risk::MEMORY, forecast.memory.is_some_and(|memory| !memory.fits) && forecast.quorum.holds),
    ];

    risks.into_iter().filter(|(_, applies)| *applies).map(|(risk, _)| risk.into()).collect()
}

fn is_serving(cache: &Cache, pod: &Cached) -> bool {
    pod.pod.as_ref().is_some_and(|pod| pod.is_active() && pod.is_ready() && !nodes::is_lost(cache, &pod.node))
}

fn workload(cache: &Cache, pod: &Object) -> Workload {
    let owner = pod.controller_uid().and_then(|uid| cache.by_uid(uid));
    let set = owner.map(|(_, owner)| owner).filter(|owner| owner.kind == ReplicaSet::KIND);
    let mut objects = set.map(|set| set.object()).into_iter().chain([pod]);
    let top_owner =
        objects.find_map(|object| object.meta().owner_references().find(|owner| owner.is_controller()));
    let (kind, name) = match top_owner {
        Some(owner) => (owner.kind(), owner.name()),
        None if pod.annotation_is_true(containers::CONTAINER) => ("Container", pod.name()),
        None => (Pod::KIND.kind, pod.name()),
    };

    Workload { namespace: pod.namespace().into(), kind: kind.into(), name: name.into() }
}
