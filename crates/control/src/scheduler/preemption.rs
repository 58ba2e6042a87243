//! Preemption: frees capacity for a pod by deleting pods of lower priority on one node.
//!
//! A node is evaluated as it will be once its terminating pods are gone, so capacity that is already being freed costs
//! no further victims. Only ready nodes are considered, and victims are deleted gracefully: no decision about an
//! unreachable node or a fenced pod is made here.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::containers;
use api::selector::LabelSelector;
use api::typed::ConditionStatus::True;
use api::typed::{DaemonSet, Pod, PodDisruptionBudget, PreemptionPolicy, Workload};
use jiff::{SignedDuration, Timestamp};

use super::affinity::PodRules;
use super::filter::NodeInfo;
use super::{Group, Pass, score};
use crate::cache::{Cache, Load, PodRef};
use crate::conditions::{self, Condition};
use crate::explanation::DeletionCause;
use crate::fencing::policy;
use crate::key::ObjectKey;
use crate::nodes::is_serving;
use crate::pod::PodInfo;
use crate::step::{Context, Step};
use crate::{disruption_budget, priority, removal};

/// A pod that outlasts its grace period by this much is stuck, and its capacity is no longer expected.
const STUCK_AFTER: SignedDuration = SignedDuration::from_secs(30);
/// A terminating pod that could not be a victim is waited for only if its grace period ends within this time.
const MAX_WAIT: SignedDuration = SignedDuration::from_secs(30);

/// The preemptions of one pass.
#[derive(Default)]
pub(super) struct Preemptions<'a> {
    pub steps: Vec<Step>,
    victims: BTreeSet<&'a ObjectKey>,
    /// The pods that these steps write, by node. A later step on the same node depends on them.
    written_pods: BTreeMap<usize, Vec<ObjectKey>>,
    /// Read on first use.
    budgets: Option<Vec<Budget<'a>>>,
}

struct Budget<'a> {
    namespace: &'a str,
    selector: LabelSelector,
    /// The disruptions that it still allows.
    allowed: i64,
}

/// A simulated node with some of its pods removed.
pub(super) struct Trial<'t> {
    cache: &'t Cache,
    node: &'t NodeInfo<'t>,
    pod: &'t PodInfo,
    load: Load,
    rules: PodRules,
    has_address: bool,
    /// When the first terminating pod would count as stuck.
    pub recheck_at: Option<Timestamp>,
}

impl Trial<'_> {
    pub fn fits(&self) -> bool {
        self.has_address
            && self.node.insufficient_resources(&self.load, self.pod).is_empty()
            && self.rules.rejection_reason(self.node).is_none()
    }

    pub fn remove(&mut self, (_, cached, info): PodRef<'_>) {
        self.load.subtract(info);
        self.rules.adjust_counts(self.cache, cached, self.node, -1);
    }

    pub fn restore(&mut self, (_, cached, info): PodRef<'_>) {
        self.load.add(info);
        self.rules.adjust_counts(self.cache, cached, self.node, 1);
    }
}

/// A pod that may be preempted.
struct Victim<'a> {
    pod: PodRef<'a>,
    priority: i64,
    /// No replacement would start on another node.
    is_irreplaceable: bool,
    /// The indexes of the budgets that its deletion counts against.
    budgets: Vec<usize>,
}

impl<'a> Victim<'a> {
    /// The least important pod comes first. Among equals, one large pod goes rather than several small ones.
    fn importance(&self) -> impl Ord + use<'a> {
        let (key, cached, pod) = self.pod;
        let extended: i64 = pod.extended_requests.iter().map(|(_, amount)| amount).sum();
        let size = (extended, pod.requests.cpu_millis, pod.requests.memory_bytes);
        let created = cached.object().meta().creation_timestamp().as_str();
        (self.priority, self.is_irreplaceable, pod.is_ready(), Reverse(size), Reverse(created), key)
    }
}

/// Whether each victim exceeds a budget, if they are deleted in this order.
fn budget_violations(victims: &[Victim<'_>], budgets: &[Budget<'_>]) -> Vec<bool> {
    let mut disruptions: BTreeMap<usize, i64> = BTreeMap::new();
    let exceeds = |victim: &Victim<'_>| {
        for index in &victim.budgets {
            *disruptions.entry(*index).or_default() += 1;
        }
        victim.budgets.iter().any(|index| disruptions[index] > budgets[*index].allowed)
    };

    victims.iter().map(exceeds).collect()
}

/// The budgets are computed from the pods: after a node failure, their statuses are written later than this pass.
fn read_budgets<'a>(cx: &Context<'a>) -> Vec<Budget<'a>> {
    let budgets = cx.cache.of_kind(PodDisruptionBudget::KIND).filter_map(|(_, budget)| {
        let selector = LabelSelector::of_budget(budget.object())?;
        Some(Budget {
            namespace: budget.namespace(),
            selector,
            allowed: disruption_budget::allowed_disruptions(cx, budget),
        })
    });

    budgets.collect()
}

/// A Docker-style container takes no part in preemption: nothing recreates it, and its files are deleted with it.
fn is_container((_, cached, pod): PodRef<'_>) -> bool {
    pod.controller.is_none() && cached.object().annotation_is_true(containers::CONTAINER)
}

impl<'a> Pass<'a> {
    /// Whether the group's pods may preempt others, and any pod has a lower priority.
    pub(super) fn may_preempt(&self, group: &Group<'a>) -> bool {
        priority::exceeds_any(self.cx, group.priority)
            && Pod::of(group.first_pod.1.object()).spec().preemption_policy() != PreemptionPolicy::Never
            && !is_container(group.first_pod)
    }

    /// Nominates the node on which the pod costs the least, and deletes its victims. Returns false if there is none.
    pub(super) fn preempt(&mut self, pod: PodRef<'a>, group: &mut Group<'a>) -> bool {
        let mut budgets = self.preemptions.budgets.take().unwrap_or_else(|| read_budgets(self.cx));
        let options = group
            .feasible_nodes
            .iter()
            .filter_map(|node| Some((node.index, self.victims(group, node.index, &budgets)?)));
        let best = options.min_by_key(|(index, victims)| {
            let node = self.nodes[*index].name;
            let priorities = || victims.iter().map(|victim| victim.priority);
            // The criteria, most important first. For each, lower is better.
            (
                budget_violations(victims, &budgets).into_iter().filter(|exceeds| *exceeds).count(),
                priorities().max(),
                victims.len(),
                priorities().sum::<i64>(),
                victims.iter().filter(|victim| victim.is_irreplaceable).count(),
                group.spread.get(node).copied().unwrap_or(0),
                score::tie_breaker(&pod.2.group, node),
            )
        });

        for index in best.iter().flat_map(|(_, victims)| victims).flat_map(|victim| &victim.budgets) {
            budgets[*index].allowed -= 1;
        }

        self.preemptions.budgets = Some(budgets);
        let Some((index, victims)) = best else { return false };

        let mut step = Step::default();
        for victim in victims {
            delete_victim(self.cx, victim.pod, pod, &mut step);
            self.preemptions.victims.insert(victim.pod.0);
        }

        self.nominate(pod, index, &mut step);

        let written = self.preemptions.written_pods.entry(index).or_default();
        step.reads.extend(written.iter().cloned());
        written.extend(step.writes.iter().map(|(key, _)| key.clone()));
        self.preemptions.steps.push(step);

        self.assume(pod, index);
        group.add(&self.nodes[index]);

        true
    }

    /// The node without its terminating pods.
    pub(super) fn trial<'t>(&'t self, group: &Group<'a>, index: usize) -> Trial<'t> {
        let cache = self.cx.cache;
        let node = &self.nodes[index];
        let now = self.cx.now.wall;

        let mut trial = Trial {
            cache,
            node,
            pod: group.first_pod.2,
            load: self.loads[index].clone(),
            rules: group.pod_rules.clone(),
            has_address: !self.lacks_address(index, group.network.as_ref()),
            recheck_at: None,
        };

        for pod @ (key, cached, _) in cache.pods_on(node.name).filter(|(_, _, pod)| !pod.is_terminated()) {
            if self.preemptions.victims.contains(key) {
                trial.remove(pod);
            } else if let Some(grace_end) = cached.object().meta().deletion_timestamp().timestamp()
                && let Some(stuck_at) =
                    grace_end.checked_add(STUCK_AFTER).ok().filter(|stuck_at| *stuck_at > now)
                && (grace_end.duration_since(now) <= MAX_WAIT
                    || priority::of_pod(self.cx, cached) < group.priority)
            {
                trial.remove(pod);
                trial.recheck_at = trial.recheck_at.into_iter().chain([stuck_at]).min();
            }
        }

        trial
    }

    /// The pods that must leave a node, none of which could be spared; `None` if the pod would not fit anyway.
    fn victims(&self, group: &Group<'a>, index: usize, budgets: &[Budget<'_>]) -> Option<Vec<Victim<'a>>> {
        let pods = self.cx.cache.pods_on(self.nodes[index].name);
        let mut candidates: Vec<Victim<'a>> =
            pods.filter_map(|pod| self.candidate(group, pod, budgets)).collect();
        let mut trial = self.trial(group, index);
        for victim in &candidates {
            trial.remove(victim.pod);
        }

        if !trial.fits() {
            return None;
        }

        candidates.sort_by_cached_key(Victim::importance);
        let mut ranked_victims: Vec<(bool, Victim<'a>)> =
            budget_violations(&candidates, budgets).into_iter().zip(candidates).collect();
        ranked_victims.sort_by_key(|(exceeds_budget, _)| *exceeds_budget);

        // Spares as many as possible: first those that a budget protects, then the most important.
        let needed_victims = ranked_victims.into_iter().rev().map(|(_, victim)| victim).filter(|victim| {
            trial.restore(victim.pod);
            let is_needed = !trial.fits();
            if is_needed {
                trial.remove(victim.pod);
            }
            is_needed
        });

        Some(needed_victims.collect())
    }

    fn candidate(&self, group: &Group<'a>, pod: PodRef<'a>, budgets: &[Budget<'_>]) -> Option<Victim<'a>> {
        let cache = self.cx.cache;
        let (key, cached, info) = pod;

        let priority = priority::of_pod(self.cx, cached);
        if priority >= group.priority || !info.is_active() || self.preemptions.victims.contains(key) {
            return None;
        }

        let owner = info.controller.as_ref().and_then(|uid| cache.by_uid(uid)).map(|(_, owner)| owner);
        // Its replacement would bypass the scheduler and return to the same node, causing a preemption loop.
        let would_return = owner.is_some_and(|owner| {
            Workload::of(owner.object()).spec().template().spec().node_name() == info.node
        });
        if would_return || is_container(pod) || group.pod_rules.requires(cache, cached.object()) {
            return None;
        }

        let is_irreplaceable = owner.is_none_or(|owner| owner.kind == DaemonSet::KIND)
            || policy::is_last_attempt(cache, cached.object(), 1)
            || (!info.claims.is_empty() && policy::is_pinned(cache, cached.object()));
        let covers = |budget: &Budget<'_>| {
            budget.namespace == cached.namespace()
                && budget.selector.matches(cached.labels())
                && is_serving(self.cx, info)
        };

        let budgets = (0..budgets.len()).filter(|index| covers(&budgets[*index])).collect();
        Some(Victim { pod, priority, is_irreplaceable, budgets })
    }
}

fn delete_victim(cx: &Context<'_>, (key, cached, info): PodRef<'_>, preemptor: PodRef<'_>, step: &mut Step) {
    let preemptor_pod = preemptor.1.object();
    let mut victim = cached.object().clone();

    // Pod names must not leak to other namespaces.
    let name = if preemptor_pod.namespace() == cached.namespace() {
        preemptor_pod.name()
    } else {
        preemptor_pod.uid()
    };
    let message = format!("Preempted by pod {name} on node {}", info.node);
    let condition = Condition {
        name: "DisruptionTarget",
        status: True,
        reason: "PreemptionByScheduler",
        message: &message,
    };

    conditions::set(&mut victim, &condition, &cx.time());
    removal::remove_because(cx, key, &cached.with_object(victim), DeletionCause::Preemption, step);
    step.record_event((cached.kind, cached.object()), "Preempted", message);
}
