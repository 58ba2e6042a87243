//! Scores the nodes that passed the filter. The score is deterministic and uses the default weights of the
//! Kubernetes scheduler's plugins.

use std::collections::{BTreeMap, BinaryHeap};

use super::filter::NodeInfo;
use crate::cache::Load;
use crate::pod::PodInfo;
use crate::step::mix;

/// The score of the best node in one criterion.
const MAX_SCORE: i64 = 1000;
const TAINT_WEIGHT: i64 = 3;
const NODE_AFFINITY_WEIGHT: i64 = 2;
const POD_AFFINITY_WEIGHT: i64 = 2;
const SPREAD_WEIGHT: i64 = 2;

/// The inputs of a node's score, each in its own unit.
#[derive(Debug, Clone, Copy)]
pub struct ScoreInputs {
    /// Soft taints that the pod does not tolerate.
    pub soft_taints: i64,
    /// The weights of the node affinity preferences that the node matches.
    pub preferred_weight: i64,
    /// The weights of the pod affinity preferences that it matches, minus those for anti-affinity.
    pub pod_affinity: i64,
    /// The number of nearby pods to spread away from; `None` if the node has no topology domain.
    pub spread_count: Option<i64>,
    /// The score for the fraction of the node that stays free, and for balanced CPU and memory use.
    pub resources: i64,
    /// Breaks ties: a hash of the pod's group and the node's name, so that groups start on different nodes.
    pub tie_breaker: u64,
}

/// The score for free and balanced resources, with the pod on the node.
pub fn resources(node: &NodeInfo<'_>, load: &Load, pod: &PodInfo) -> i64 {
    let cpu = utilization(load.scored_cpu_millis + pod.requests.scored_cpu_millis, node.cpu_millis);
    let memory = utilization(load.scored_memory_bytes + pod.requests.scored_memory_bytes, node.memory_bytes);
    let free = MAX_SCORE - i64::midpoint(cpu, memory);
    let balanced = MAX_SCORE - (cpu - memory).abs() / 2;
    free + balanced
}

fn utilization(used: i64, capacity: i64) -> i64 {
    (used.saturating_mul(MAX_SCORE) / capacity.max(1)).min(MAX_SCORE)
}

pub fn tie_breaker(group: &str, node: &str) -> u64 {
    let bytes = group.bytes().chain([0]).chain(node.bytes());
    bytes.fold(0, |hash, byte| mix(hash ^ u64::from(byte)))
}

/// The nodes in order of their scores, for placing equivalent pods one after another.
#[derive(Default)]
pub struct Ranking {
    /// `None` for a node that does not fit.
    nodes: Vec<Option<ScoreInputs>>,
    /// For each criterion, the number of nodes with each value. Scores are relative to the extremes.
    values: [BTreeMap<i64, i64>; 4],
    /// The score, the tie breaker and the index.
    heap: BinaryHeap<(i64, u64, usize)>,
}

/// The minimum and maximum of each criterion: taints, node affinity, pod affinity and spread.
type Ranges = [(i64, i64); 4];

impl Ranking {
    pub fn new(nodes: Vec<Option<ScoreInputs>>) -> Ranking {
        let mut ranking = Ranking::default();
        for inputs in &nodes {
            ranking.count(*inputs, 1);
        }

        ranking.nodes = nodes;
        ranking.rebuild_heap();
        ranking
    }

    /// The index of the best node.
    pub fn best(&self) -> Option<usize> {
        self.heap.peek().map(|(_, _, index)| *index)
    }

    /// Replaces the inputs of the best node. The others are scored again only if an extreme has changed.
    pub fn update_best(&mut self, inputs: Option<ScoreInputs>) {
        let Some((_, _, index)) = self.heap.pop() else { return };
        let ranges = self.ranges();
        let old = std::mem::replace(&mut self.nodes[index], inputs);
        self.count(inputs, 1);
        self.count(old, -1);

        if self.ranges() == ranges {
            self.heap.extend(inputs.map(|inputs| (score(&inputs, &ranges), inputs.tie_breaker, index)));
        } else {
            self.rebuild_heap();
        }
    }

    fn count(&mut self, inputs: Option<ScoreInputs>, change: i64) {
        let Some(inputs) = inputs else { return };
        let values = [
            Some(inputs.soft_taints),
            Some(inputs.preferred_weight),
            Some(inputs.pod_affinity),
            inputs.spread_count,
        ];
        for (counts, value) in self.values.iter_mut().zip(values) {
            let Some(value) = value else { continue };
            let count = counts.entry(value).or_default();
            *count += change;
            if *count == 0 {
                counts.remove(&value);
            }
        }
    }

    fn ranges(&self) -> Ranges {
        let or_zero = |entry: Option<(&i64, _)>| entry.map_or(0, |(value, _)| *value);
        self.values
            .each_ref()
            .map(|counts| (or_zero(counts.first_key_value()), or_zero(counts.last_key_value())))
    }

    fn rebuild_heap(&mut self) {
        let ranges = self.ranges();
        let feasible =
            self.nodes.iter().enumerate().filter_map(|(index, inputs)| Some((index, inputs.as_ref()?)));
        self.heap =
            feasible.map(|(index, inputs)| (score(inputs, &ranges), inputs.tie_breaker, index)).collect();
    }
}

fn score(inputs: &ScoreInputs, ranges: &Ranges) -> i64 {
    let [(_, max_taints), (_, max_preferred), (min_affinity, max_affinity), (min_spread, max_spread)] =
        *ranges;
    let spread = inputs
        .spread_count
        .map_or(0, |spread_count| normalize(max_spread + min_spread - spread_count, max_spread, MAX_SCORE));

    TAINT_WEIGHT * (MAX_SCORE - normalize(inputs.soft_taints, max_taints, 0))
        + NODE_AFFINITY_WEIGHT * normalize(inputs.preferred_weight, max_preferred, 0)
        + POD_AFFINITY_WEIGHT * normalize(inputs.pod_affinity - min_affinity, max_affinity - min_affinity, 0)
        + SPREAD_WEIGHT * spread
        + inputs.resources
}

/// A value's score relative to the maximum, or `fallback` if that is not positive.
fn normalize(value: i64, maximum: i64, fallback: i64) -> i64 {
    if maximum <= 0 { fallback } else { value.saturating_mul(MAX_SCORE) / maximum }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASELINE: ScoreInputs = ScoreInputs {
        soft_taints: 0,
        preferred_weight: 0,
        pod_affinity: 0,
        spread_count: Some(0),
        resources: MAX_SCORE,
        tie_breaker: 0,
    };

    fn best(nodes: &[Option<ScoreInputs>]) -> Option<usize> {
        Ranking::new(nodes.to_vec()).best()
    }

    #[test]
    fn updated_ranking_equals_a_new_one() {
        let random = crate::step::Random::new(1);
        let below = |limit: u64| (random.next() % limit) as i64;
        let inputs = || {
            (below(9) > 0).then(|| ScoreInputs {
                soft_taints: below(9) / 7,
                preferred_weight: below(9) / 7 * 10,
                pod_affinity: below(3) - 1,
                spread_count: Some(below(5)).filter(|count| *count > 0),
                resources: below(2_000),
                tie_breaker: random.next() % 3,
            })
        };

        for size in 1..60 {
            let mut nodes: Vec<_> = (0..size).map(|_| inputs()).collect();
            let mut ranking = Ranking::new(nodes.clone());
            while let Some(index) = best(&nodes) {
                assert_eq!(ranking.best(), Some(index));
                nodes[index] = inputs();
                ranking.update_best(nodes[index]);
            }

            assert_eq!(ranking.best(), None);
        }
    }

    #[test]
    fn combined_preferences_outweigh_a_single_criterion() {
        let preferred = ScoreInputs { preferred_weight: 50, ..BASELINE };
        let tainted = ScoreInputs { soft_taints: 1, ..BASELINE };
        for (nodes, expected) in [
            ([BASELINE, preferred], 1),
            ([tainted, BASELINE], 1),
            // A taint outweighs a node preference, but not a node preference and a pod preference together.
            ([ScoreInputs { soft_taints: 1, ..preferred }, BASELINE], 1),
            ([ScoreInputs { soft_taints: 1, pod_affinity: 1, ..preferred }, BASELINE], 0),
            ([ScoreInputs { spread_count: Some(1), ..BASELINE }, BASELINE], 1),
            (
                [
                    ScoreInputs { spread_count: Some(1), ..preferred },
                    ScoreInputs { resources: 900, ..BASELINE },
                ],
                0,
            ),
            ([ScoreInputs { resources: 900, ..BASELINE }, BASELINE], 1),
            ([ScoreInputs { spread_count: None, ..BASELINE }, BASELINE], 1),
        ] {
            assert_eq!(best(&nodes.map(Some)), Some(expected), "{nodes:?}");
        }

        assert_eq!((best(&[None, Some(BASELINE)]), best(&[None])), (Some(1), None));
    }
}
