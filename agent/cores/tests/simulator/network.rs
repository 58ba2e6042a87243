//! Which packets get through.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::NodeId;

#[derive(Default)]
pub struct Network {
    /// Each group is cut off from all other nodes.
    pub partitions: Vec<BTreeSet<NodeId>>,
    /// From the first node to the second.
    pub broken_links: BTreeSet<(NodeId, NodeId)>,
    pub loss_percent: BTreeMap<NodeId, u64>,
}

impl Network {
    pub fn is_intact(&self) -> bool {
        self.partitions.is_empty() && self.broken_links.is_empty() && self.loss_percent.is_empty()
    }

    /// `chance` is a random number below 100.
    pub fn delivers(&self, from: NodeId, to: NodeId, chance: u64) -> bool {
        let is_partitioned = self.partitions.iter().any(|group| group.contains(&from) != group.contains(&to));
        let is_lost =
            [from, to].iter().any(|node| self.loss_percent.get(node).is_some_and(|loss| chance < *loss));

        from == to || !(is_partitioned || is_lost || self.broken_links.contains(&(from, to)))
    }
}

/// It is fixed per link, which keeps the link's packets in order.
pub fn latency_us(from: NodeId, to: NodeId) -> u64 {
    200 + (from.0 * 37 + to.0 * 101) % 800
}
