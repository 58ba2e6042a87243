//! Chooses a pod to move and its new node.
//!
//! Every move either spreads its ReplicaSet more evenly, or keeps that spread and takes load from one node to
//! another that stays the less loaded of the two. Neither can be undone by another move, so rebalancing ends.
//! The scheduler must also prefer the new node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::typed::Node;

use super::settling::is_usable;
use crate::cache::{Cached, PodRef};
use crate::nodes::is_serving;
use crate::pod::PodInfo;
use crate::replica_set::deletion_cost;
use crate::scheduler::{self, NodeInfo};
use crate::step::Context;

/// A node takes load from another only if it has less than this fraction of the other's.
const MAX_LOAD_RATIO: f64 = 0.8;
/// The number of nodes, most crowded first, from which the scheduler is asked to move a ReplicaSet's pod.
const MAX_SOURCES: usize = 4;

/// What a move improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Spread,
    Load,
}

impl Goal {
    /// In order of importance.
    pub const ALL: [Goal; 2] = [Goal::Spread, Goal::Load];
}

pub struct Choice<'a> {
    pub set: &'a Cached,
    pub pod: PodRef<'a>,
    pub target: String,
}

/// A usable node's capacity and the requests of its active pods.
#[derive(Debug, Clone, Copy)]
struct Usage {
    capacity: Resources,
    requested: Resources,
}

#[derive(Debug, Clone, Copy, Default)]
struct Resources {
    cpu_millis: i64,
    memory_bytes: i64,
}

impl Usage {
    fn with_pod(mut self, pod: &PodInfo, sign: i64) -> Usage {
        self.requested.cpu_millis += sign * pod.requests.scored_cpu_millis;
        self.requested.memory_bytes += sign * pod.requests.scored_memory_bytes;
        self
    }

    fn load(self) -> f64 {
        let cpu = self.requested.cpu_millis as f64 / self.capacity.cpu_millis.max(1) as f64;
        let memory = self.requested.memory_bytes as f64 / self.capacity.memory_bytes.max(1) as f64;
        cpu + memory
    }
}

/// The load of the usable nodes, and those of them that may receive pods.
pub struct Balance {
    usage: BTreeMap<String, Usage>,
    targets: Vec<String>,
}

impl Balance {
    pub fn read(cx: &Context<'_>, targets: &[String]) -> Balance {
        let mut usage = BTreeMap::new();
        for (key, node) in cx.cache.of_kind(Node::KIND).filter(|(_, node)| is_usable(node.object())) {
            let node = NodeInfo::read(key, node.object());
            let capacity = Resources { cpu_millis: node.cpu_millis, memory_bytes: node.memory_bytes };
            let empty_usage = Usage { capacity, requested: Resources::default() };
            let pods = cx.cache.pods_on(node.name).filter(|(_, _, pod)| pod.is_active());
            usage.insert(
                node.name.to_string(),
                pods.fold(empty_usage, |usage, (_, _, pod)| usage.with_pod(pod, 1)),
            );
        }

        Balance { usage, targets: targets.to_vec() }
    }

    /// Accounts for a move.
    pub fn record_move(&mut self, pod: &PodInfo, target: &str) {
        for (node, sign) in [(pod.node.as_str(), -1), (target, 1)] {
            self.usage.entry(node.into()).and_modify(|usage| *usage = usage.with_pod(pod, sign));
        }
    }

    /// Whether some move of this ReplicaSet would be an improvement, if it were allowed.
    pub fn is_uneven<'a>(&self, cx: &Context<'a>, set: &'a Cached) -> bool {
        Goal::ALL.iter().any(|goal| self.candidate_moves(cx, set, *goal).next().is_some())
    }

    /// The best move of one of the ReplicaSet's pods.
    pub fn choose<'a>(&self, cx: &'a Context<'a>, set: &'a Cached, goal: Goal) -> Option<Choice<'a>> {
        self.candidate_moves(cx, set, goal).take(MAX_SOURCES).find_map(|(pod, targets)| {
            let target = scheduler::better_node(cx, pod, &targets)?;
            Some(Choice { set, pod, target: target.into() })
        })
    }

    /// One pod of each node, most crowded first, with the targets that select it and would improve the goal.
    fn candidate_moves<'a, 'b>(
        &'b self,
        cx: &Context<'a>,
        set: &'a Cached,
        goal: Goal,
    ) -> impl Iterator<Item = (PodRef<'a>, Vec<&'b str>)> + use<'a, 'b> {
        let cache = cx.cache;
        let uid = set.uid();
        let counts: BTreeMap<&str, i64> =
            cache.counts(uid).map(|(node, count)| (node, count.active)).collect();
        let count = move |node: &str| counts.get(node).copied().unwrap_or(0);

        let pods = cache.pods_of(uid).filter(|(_, _, pod)| is_serving(cx, pod));
        let mut sources: Vec<(PodRef<'a>, Usage)> =
            pods.filter_map(|pod| Some((pod, *self.usage.get(&pod.2.node)?))).collect();
        sources.sort_by_cached_key(|((_, cached, pod), usage)| {
            // The bits of non-negative floats are ordered like their values.
            let crowding = (count(&pod.node), usage.load().to_bits());
            (Reverse(crowding), pod.node.clone(), deletion_cost(cached), Reverse(pod.ready_since))
        });

        sources.dedup_by_key(|((_, _, pod), _)| pod.node.clone());

        sources.into_iter().filter_map(move |(pod @ (_, cached, info), source)| {
            let improves = |name: &&String| match (goal, count(&info.node) - count(name)) {
                (Goal::Spread, difference) => difference > 1,
                // With a difference of one, the move only swaps the counts and keeps the spread.
                (Goal::Load, 1) => {
                    self.usage.get(*name).is_some_and(|target| relieves(source, *target, info))
                }
                (Goal::Load, _) => false,
            };

            let accepts = |name: &&String| {
                let key = crate::nodes::key(name);
                let node = cache.get(&key).map(|node| NodeInfo::read(&key, node.object()));
                node.is_some_and(|node| node.rejection_reason(cached.object()).is_none())
            };

            let targets: Vec<&str> =
                self.targets.iter().filter(improves).filter(accepts).map(String::as_str).collect();
            (!targets.is_empty()).then_some((pod, targets))
        })
    }
}

fn relieves(source: Usage, target: Usage, pod: &PodInfo) -> bool {
    let source_load_after = source.with_pod(pod, -1).load();
    source_load_after < source.load()
        && target.with_pod(pod, 1).load() <= source_load_after
        && target.load() < MAX_LOAD_RATIO * source.load()
}
