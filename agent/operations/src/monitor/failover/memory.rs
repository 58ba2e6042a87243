//! Compares the memory that a node's pods use with what the other nodes have left.
//!
//! The scheduler knows only requests, so a pod without one fits anywhere.

use std::collections::{BTreeMap, BinaryHeap};

use agent_cluster::store::get_shared;
use api::Object;
use api::skein_v1::MemoryForecast;
use api::typed::{DaemonSet, Node, Pod, TaintEffect};
use raft_store::View;

use crate::monitor::usage::{NodeUsage, PodUsage};

/// By the names of the nodes that are up.
pub struct Usage(BTreeMap<String, NodeMemory>);

struct NodeMemory {
    /// Zero if the node takes no new pods.
    free: u64,
    /// The usage of each pod that a controller would replace on another node.
    movable: Vec<u64>,
}

impl Usage {
    pub fn of(view: &View, nodes: &BTreeMap<String, NodeUsage>) -> Usage {
        let measure = |(name, usage): (&String, &NodeUsage)| {
            let node = get_shared(view, Node::KIND, "", name).filter(|node| takes_pods(node));
            let allocatable = node.and_then(|node| Node::of(&node).status().allocatable().quantity("memory"));
            let allocatable = allocatable.map_or(0, |amount| amount.units().unsigned_abs());

            let left_to_pods = allocatable.saturating_sub(usage.pods.values().map(pod_bytes).sum());
            let left_on_machine = usage.memory_total.saturating_sub(usage.used.memory_bytes);
            let movable = usage.pods.values().filter(|pod| is_movable(view, pod)).map(pod_bytes).collect();

            (name.clone(), NodeMemory { free: left_to_pods.min(left_on_machine), movable })
        };

        Usage(nodes.iter().map(measure).collect())
    }

    /// Gives each pod, from the largest down, to the node that has the most left. `None` if no other node is up.
    pub fn without(&self, failed_node: &str) -> Option<MemoryForecast> {
        let mut pods = self.0.get(failed_node)?.movable.clone();
        pods.sort_unstable();

        let survivors = self.0.iter().filter(|(name, _)| *name != failed_node);
        let mut free: BinaryHeap<u64> = survivors.map(|(_, node)| node.free).collect();
        let mut forecast =
            MemoryForecast { fits: true, needed_bytes: pods.iter().sum(), free_bytes: free.iter().sum() };

        for bytes in pods.into_iter().rev() {
            let largest = free.pop()?;
            forecast.fits &= bytes <= largest;
            free.push(largest.saturating_sub(bytes));
        }

        Some(forecast)
    }
}

fn takes_pods(node: &Object) -> bool {
    let spec = Node::of(node).spec();
    !spec.unschedulable() && spec.taints().all(|taint| taint.effect() == TaintEffect::PreferNoSchedule)
}

fn pod_bytes(pod: &PodUsage) -> u64 {
    pod.containers.values().map(|container| container.used.memory_bytes).sum()
}

fn is_movable(view: &View, usage: &PodUsage) -> bool {
    get_shared(view, Pod::KIND, &usage.namespace, &usage.name).is_some_and(|pod| {
        pod.meta()
            .owner_references()
            .any(|owner| owner.controller() == Some(true) && owner.kind() != DaemonSet::KIND.kind)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forecast(pods: &[u64], free: &[u64]) -> Option<MemoryForecast> {
        let survivors = free.iter().enumerate();
        let survivors =
            survivors.map(|(index, free)| (index.to_string(), NodeMemory { free: *free, movable: vec![1] }));
        let failed = ("failed".to_string(), NodeMemory { free: 1_000, movable: pods.to_vec() });

        Usage(survivors.chain([failed]).collect()).without("failed")
    }

    #[test]
    fn each_pod_needs_room_on_one_survivor() {
        let expected = MemoryForecast { fits: false, needed_bytes: 60, free_bytes: 100 };
        assert_eq!(forecast(&[60], &[50, 50]), Some(expected));

        assert!(forecast(&[10, 40, 45], &[50, 50]).unwrap().fits);
        assert!(!forecast(&[30, 40, 45], &[50, 50]).unwrap().fits);
        assert_eq!(forecast(&[1], &[]), None);
    }
}
