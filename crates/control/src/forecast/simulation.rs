//! Marks a node as dead or updates a workload in a [`Control`]'s cache, runs the controllers until nothing changes, and
//! restores the cache.
//!
//! Time jumps from timer to timer. The other nodes are ideal: a pod that has what it needs is ready as soon as it is scheduled, and a
//! terminating one takes its whole grace period. A replicated volume switches its primary at once. The cost depends on what changes, not on the size of the state.

use std::collections::{BTreeMap, BTreeSet};

use api::Object;
use api::duration::rfc3339;
use api::kinds::Kind;
use api::replication::{ReplicaState, Request};
use api::typed::ConditionStatus::True;
use api::typed::{PersistentVolume, Pod, PodPhase, ResourceQuota};
use jiff::{SignedDuration, Timestamp};
use raft_store::View;

use crate::cache::Cached;
use crate::conditions::{self, Condition};
use crate::health::{self, Health};
use crate::key::ObjectKey;
use crate::queue::Work;
use crate::step::Step;
use crate::{Control, Now, missing, nodes, replication, to_monotonic_millis};

/// The simulation ends this long after the failure. Anything later is treated as never happening.
const HORIZON_MS: u64 = 3_600_000;
/// Ends a simulation whose controllers do not converge.
const MAX_RECONCILIATIONS: usize = 100_000;

/// The pods that a failure affects, besides those on the node.
#[derive(Default)]
pub struct Outcome {
    /// New pods, with the seconds from the failure to their start.
    pub started: Vec<(Object, u64)>,
    /// New pods without a node, with the reason.
    pub unschedulable: Vec<(Object, String)>,
    /// New pods that lack something else, with the reason.
    pub unstartable: Vec<(Object, String)>,
    /// Pods of other nodes that were stopped, as they were before, with the reason.
    pub displaced: Vec<(Object, String)>,
    /// Pods of the dead node that were not replaced at once, with the reason.
    pub waiting: Vec<(Object, String)>,
    /// Why owners could not create pods.
    pub refusals: Vec<String>,
}

/// What a simulation begins with.
pub enum Event<'a> {
    NodeDies(&'a str),
    WorkloadChanges(&'static Kind, Object),
}

struct Simulation<'a> {
    control: &'a mut Control,
    view: &'a View,
    started_at: Now,
    now: Now,
    /// Every written object as it was before.
    originals: BTreeMap<ObjectKey, Option<Cached>>,
    /// The pods that their nodes may have to start or stop.
    pods: BTreeSet<ObjectKey>,
    /// By UID: when a pod was started, the last event about an object, and why a pod stayed on the dead node or its
    /// owner could not replace it.
    start_seconds: BTreeMap<String, u64>,
    events: BTreeMap<String, String>,
    wait_reasons: BTreeMap<String, String>,
    refusals: Vec<String>,
    removed_images: BTreeMap<String, String>,
    reconciliations: usize,
    /// The workload whose update is simulated.
    updated: Option<ObjectKey>,
}

/// Leaves the cache as it was. `terminating` are the pods that are being deleted already.
pub fn run(
    control: &mut Control,
    view: &View,
    now: Now,
    event: Event<'_>,
    terminating: &[ObjectKey],
) -> Outcome {
    control.work_queue = Default::default();
    control.outages = Default::default();
    control.admissions = Default::default();
    control.timers.clear();

    let mut simulation = Simulation {
        control,
        view,
        started_at: now,
        now,
        originals: BTreeMap::new(),
        pods: terminating.iter().cloned().collect(),
        start_seconds: BTreeMap::new(),
        events: BTreeMap::new(),
        wait_reasons: BTreeMap::new(),
        refusals: Vec::new(),
        removed_images: missing::removed_images(view),
        reconciliations: 0,
        updated: None,
    };

    let dead_node = match event {
        Event::NodeDies(name) => {
            simulation.kill_node(name);
            Some(name)
        }
        Event::WorkloadChanges(kind, workload) => {
            simulation.update(kind, workload);
            None
        }
    };

    // Repeat until the controllers fail to converge, or no node has work and no timer is left.
    while simulation.run_controllers()
        && (simulation.switch_primaries() || simulation.run_nodes() || simulation.advance_clock())
    {}

    let outcome = simulation.outcome(dead_node);
    simulation.restore_cache();

    outcome
}

/// Excludes work that would change pods for reasons unrelated to the failure, and work that affects no pod.
fn is_simulated(work: &Work) -> bool {
    let starts_changes = matches!(
        work,
        Work::Deployment(_)
            | Work::CronJob(_)
            | Work::Namespace(_)
            | Work::Definition(_)
            | Work::Classes
            | Work::Rebalance
    );

    !starts_changes
        && !matches!(work, Work::Endpoints(_) | Work::Ingresses | Work::Balancers | Work::ExpireEvents)
}

impl Simulation<'_> {
    fn kill_node(&mut self, name: &str) {
        let key = nodes::key(name);
        let mut step = Step::default();
        if let Some(node) = self.control.cache.get(&key) {
            step.put(key, node.kind, health::with_health(node.object(), Health::Dead, self.now.wall));
        }
        self.apply(step);
    }

    fn update(&mut self, kind: &'static Kind, workload: Object) {
        let key = ObjectKey::new(kind, workload.namespace(), workload.name());
        self.updated = Some(key.clone());

        let mut step = Step::default();
        step.put(key, kind, workload);
        self.apply(step);
    }

    /// Runs the queued work. Returns whether the controllers converged.
    fn run_controllers(&mut self) -> bool {
        while let Some(work) = self.control.work_queue.queue.pop_first() {
            let is_update = matches!(&work, Work::Deployment(key) if self.updated.as_ref() == Some(key));
            if !is_update && !is_simulated(&work) {
                continue;
            }

            self.reconciliations += 1;
            if self.reconciliations > MAX_RECONCILIATIONS {
                tracing::error!(?work, "the controllers did not converge in a failover check");
                return false;
            }

            for mut step in self.control.reconcile(self.view, self.now, &work) {
                self.control.admissions.collect_notes(&work, &mut step.admission);
                if let Some(at) = step.wake {
                    self.control.timers.insert((to_monotonic_millis(self.now, at), work.clone()));
                }
                if step.requeue {
                    self.control.work_queue.queue.insert(work.clone());
                }
                self.apply(step);
            }
        }

        true
    }

    fn apply(&mut self, step: Step) {
        for event in step.events {
            if event.reason == "FailedCreate" {
                self.refusals.push(event.message.clone());
            }

            let messages = if matches!(event.reason, "NodeNotReady" | "FailedCreate") {
                &mut self.wait_reasons
            } else {
                &mut self.events
            };
            messages.insert(event.object.uid().into(), event.message);
        }

        for (key, write) in step.writes {
            self.originals.entry(key.clone()).or_insert_with(|| self.control.cache.get(&key).cloned());
            if write.object.as_ref().is_some_and(|(kind, _)| *kind == Pod::KIND) {
                self.pods.insert(key.clone());
            }

            let namespace = api::keys::namespace_of(key.as_str()).unwrap_or_default();
            if self.control.cache.in_namespace(ResourceQuota::KIND, namespace).next().is_some() {
                self.control.work_queue.queue.insert(Work::Quota(namespace.into()));
            }

            self.control.write(key, write);
        }
    }

    /// Whether the simulation created this pod, or gave it its node.
    fn is_newly_placed(&self, key: &ObjectKey, pod: &Object) -> bool {
        let placement =
            |pod: &'_ Object| (pod.uid().to_string(), Pod::of(pod).spec().node_name().to_string());
        let original = self.originals.get(key);
        original.is_some_and(|old| old.as_ref().is_none_or(|old| placement(old.object()) != placement(pod)))
    }

    /// The tracked pods on reachable nodes.
    fn managed_pods(&self) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        let cache = &self.control.cache;
        let pods = self.pods.iter().filter_map(|key| Some((key, cache.get(key)?.object())));
        pods.filter(|(_, pod)| !nodes::is_unreachable(cache, Pod::of(pod).spec().node_name()))
    }

    /// Carries out the takeovers and handovers of replicated volumes. Returns whether there were any.
    fn switch_primaries(&mut self) -> bool {
        let cache = &self.control.cache;
        let mut step = Step::default();
        for (key, record) in self.originals.keys().filter_map(|key| cache.records().get_key_value(key)) {
            let Some(Request::Takeover | Request::Handover) = record.request else { continue };
            let Some(cached) = cache.get(key) else { continue };

            let mut next = record.clone();
            std::mem::swap(&mut next.primary, &mut next.secondary);
            if next.request.take() == Some(Request::Takeover) {
                next.secondary.state = ReplicaState::Stale;
            }

            let mut volume = cached.object().clone();
            replication::write(&mut volume, &next);
            step.put(key.clone(), PersistentVolume::KIND, volume);
        }

        let has_acted = !step.writes.is_empty();
        self.apply(step);
        has_acted
    }

    /// Starts and stops pods. Returns whether there were any.
    fn run_nodes(&mut self) -> bool {
        let mut step = Step::default();
        let mut started = Vec::new();
        for (key, pod) in self.managed_pods() {
            let phase = Pod::of(pod).status().phase();
            let has_ended = Pod::of(pod).has_ended();
            match stops_at(pod) {
                Some(at) if at > self.now.wall => {}
                Some(_) if pod.finalizers().is_empty() => step.delete(key.clone()),
                Some(_) if !has_ended => {
                    step.put(key.clone(), Pod::KIND, self.in_phase(pod, PodPhase::Failed))
                }
                None if !has_ended
                    && phase != PodPhase::Running
                    && self.is_newly_placed(key, pod)
                    && self.obstacle(pod).is_none() =>
                {
                    step.put(key.clone(), Pod::KIND, self.in_phase(pod, PodPhase::Running));
                    let elapsed_seconds = (self.now.millis - self.started_at.millis).div_ceil(1000);
                    started.push((pod.uid().to_string(), elapsed_seconds));
                }
                _ => {}
            }
        }

        let has_acted = !step.writes.is_empty();
        // A new pod may serve a webhook that was unavailable.
        if !started.is_empty() {
            self.control.admissions.retry_refused(&mut self.control.work_queue.queue);
        }

        self.start_seconds.extend(started);
        self.apply(step);
        has_acted
    }

    fn obstacle(&self, pod: &Object) -> Option<String> {
        missing::obstacle(self.view, pod, &self.removed_images)
    }

    fn in_phase(&self, pod: &Object, phase: PodPhase<'_>) -> Object {
        let mut pod = pod.clone();
        if phase == PodPhase::Running {
            let ready = Condition { name: "Ready", status: True, reason: "", message: "" };
            conditions::set(&mut pod, &ready, &rfc3339(self.now.wall));
        }

        Pod::edit(&mut pod).status().phase().set(phase);
        pod
    }

    /// Moves the clock to the next timer or end of a grace period. Returns whether there is one.
    fn advance_clock(&mut self) -> bool {
        let stops = self.managed_pods().filter_map(|(_, pod)| stops_at(pod)).filter(|at| *at > self.now.wall);
        let timer = self.control.timers.first().map(|(at, _)| *at);
        let next = stops.map(|at| to_monotonic_millis(self.now, at)).chain(timer).min();
        let Some(millis) = next.filter(|at| at - self.started_at.millis <= HORIZON_MS) else { return false };

        let elapsed = SignedDuration::from_millis((millis - self.started_at.millis).cast_signed());
        self.now = Now { millis, wall: self.started_at.wall.checked_add(elapsed).unwrap_or(Timestamp::MAX) };

        while let Some((_, work)) = self.control.timers.first().filter(|(at, _)| *at <= millis).cloned() {
            self.control.timers.pop_first();
            self.control.fire_timer(work);
        }

        true
    }

    fn outcome(&self, dead_node: Option<&str>) -> Outcome {
        let cache = &self.control.cache;
        let mut outcome = Outcome { refusals: self.refusals.clone(), ..Outcome::default() };
        for (key, original) in &self.originals {
            let current = cache.get(key).filter(|pod| pod.pod.as_ref().is_some_and(|pod| pod.is_active()));
            let current = current.map(|pod| pod.object());
            if let Some(pod) = current.filter(|pod| self.is_newly_placed(key, pod)) {
                if let Some(seconds) = self.start_seconds.get(pod.uid()) {
                    outcome.started.push((pod.clone(), *seconds));
                } else if Pod::of(pod).spec().node_name().is_empty() {
                    let reason = conditions::get(pod, "PodScheduled").map(|condition| condition.message());
                    let reason = reason.unwrap_or("It waits for a scheduling gate or another scheduler");
                    outcome.unschedulable.push((pod.clone(), reason.into()));
                } else if let Some(obstacle) = self.obstacle(pod) {
                    outcome
                        .unstartable
                        .push((pod.clone(), format!("Its replacement cannot start, because {obstacle}")));
                }
            }

            let Some(original @ Cached { pod: Some(info), .. }) = original else { continue };
            let old = original.object();
            if Some(info.node.as_str()) == dead_node {
                let prefix = format!("Node {} is unreachable. ", info.node);
                let reason =
                    self.wait_reasons.get(old.uid()).or_else(|| self.wait_reasons.get(old.controller_uid()?));
                if let Some(reason) = reason {
                    outcome.waiting.push((old.clone(), reason.trim_start_matches(&prefix).into()));
                }
            } else if info.is_active()
                && !nodes::is_lost(cache, &info.node)
                && current.is_none_or(|pod| pod.uid() != old.uid())
            {
                let reason = self.events.get(old.uid()).map_or("Its controller stops it", String::as_str);
                outcome.displaced.push((old.clone(), reason.into()));
            }
        }

        outcome
    }

    fn restore_cache(self) {
        for (key, original) in self.originals {
            match original {
                Some(old) => self.control.cache.put(key, old),
                None => self.control.cache.remove(&key),
            };
        }
    }
}

/// The end of a terminating pod's grace period.
fn stops_at(pod: &Object) -> Option<Timestamp> {
    pod.meta().deletion_timestamp().timestamp()
}
