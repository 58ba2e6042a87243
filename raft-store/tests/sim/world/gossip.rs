//! Simulated failure detection: a node suspects the peers that it cannot reach, and occasionally a healthy
//! one.

use super::*;

/// How stale a node's view of its peers may be.
const REFRESH_MS: u64 = 200;
/// How long a false suspicion lasts.
const FALSE_SUSPICION_MS: u64 = 5_000;

impl World {
    /// Whether node `id` responds to gossip from `prober`. A node that is blocked on its disk still responds.
    pub fn responds_to(&self, prober: u64, id: u64) -> bool {
        let Some(node) = self.nodes.get(&id).filter(|node| node.replica.is_some()) else { return false };
        let is_running = node.paused_until <= self.now || node.stall.is_some();
        is_running && (id == prober || (self.reaches(prober, id) && self.reaches(id, prober)))
    }

    /// Whether the leader considers a node dead: neither it nor any voter that it can reach gets a response
    /// from that node.
    pub fn seems_dead(&self, leader: u64, voters: &[NodeId], id: u64) -> bool {
        let mut reachable_voters =
            voters.iter().map(|voter| voter.0).filter(|voter| self.responds_to(leader, *voter));
        !self.responds_to(leader, id) && !reachable_voters.any(|voter| self.responds_to(voter, id))
    }

    pub(super) fn report_peers(&mut self, id: u64) {
        let last_report = self.nodes[&id].peer_report.as_ref();
        if !self.is_awake(id) || last_report.is_some_and(|(since, _)| self.now < since + REFRESH_MS) {
            return;
        }

        let others = self.nodes.keys().copied().filter(|other| *other != id);
        let (answering, suspected): (Vec<u64>, Vec<u64>) =
            others.partition(|other| self.responds_to(id, *other) && !self.falsely_suspects(id, *other));
        let lists = [answering, suspected].map(|ids| ids.into_iter().map(NodeId).collect::<Vec<_>>());
        let has_changed = last_report.is_none_or(|(_, before)| *before != lists);
        self.nodes.get_mut(&id).unwrap().peer_report = Some((self.now, lists.clone()));

        if has_changed {
            let [answering, suspected] = lists;
            self.input(id, Input::Peers { answering, suspected });
        }
    }

    fn falsely_suspects(&self, id: u64, other: u64) -> bool {
        let rate = self.faults_of([id, other]).false_suspicion;
        let numbers = [self.seed, id, other, self.now / FALSE_SUSPICION_MS].map(u64::to_le_bytes).concat();
        rate > 0.0 && (hash(&numbers) as u32) < (rate * f64::from(u32::MAX)) as u32
    }
}
