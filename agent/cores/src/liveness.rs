//! The leader's failure detector, as a synchronous core: decides from the voters' direct probes whether a
//! node is dead, has only lost its agent, or is back, and when eviction pauses.
//!
//! Gossip alone never marks a node dead. A suspicion only starts a round of probes, and any voter that
//! reaches the node clears it.

pub mod ordering;

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};
use raft_store::NodeId;

use crate::timing;
use crate::upgrading;

/// The result of a voter's probe of a node. The mesh sends it, so it may only gain variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum ProbeResult {
    /// Its agent responds.
    Agent,
    /// Only its kernel responds.
    Kernel,
    Nothing,
}

/// Times are milliseconds of the driver's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The nodes that this node currently suspects.
    Suspects(BTreeSet<NodeId>),
    /// The stored state: the members, the voters among them, the nodes marked dead and when, and the time at
    /// which the eviction pause started or last ended.
    Members {
        members: BTreeSet<NodeId>,
        voters: BTreeSet<NodeId>,
        dead: BTreeMap<NodeId, u64>,
        /// The nodes that are marked as up without their agent.
        away: BTreeSet<NodeId>,
        /// The nodes that are being upgraded, with the time at which that mark expires.
        upgrading: BTreeMap<NodeId, u64>,
        paused_since: Option<u64>,
        released: Option<u64>,
    },
    /// A voter's probe result. `None` if the voter itself did not respond.
    Report {
        inquiry: u64,
        voter: NodeId,
        found: Option<ProbeResult>,
    },
    /// A voter's result is late. From now on, it is awaited only if there is no majority without it.
    Overdue {
        inquiry: u64,
        voter: NodeId,
    },
    Tick,
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Ask a voter, possibly this node, to probe `node` directly for `timing::DEATH_SILENCE`.
    Probe { inquiry: u64, voter: NodeId, node: NodeId },
    /// Mark the node as dead.
    Dead(NodeId),
    /// Mark the node as up without its agent.
    Away(NodeId),
    /// Log that the node is silent and is not declared dead yet, because it is being upgraded.
    Deferred(NodeId),
    /// Record that evictions are paused (`true`, also sent to restart the pause's timer) or resumed.
    EvictionPause(bool),
}

struct Inquiry {
    number: u64,
    pending_voters: BTreeSet<NodeId>,
    /// Those that are, or were, late with their result.
    overdue_voters: BTreeSet<NodeId>,
    failed_voters: BTreeSet<NodeId>,
    /// The node's kernel responded to some voter's connection.
    has_kernel_responded: bool,
}

/// The core, which exists while this node is the leader. A new leader creates its own, probes again, and
/// loads the dead nodes and the eviction pause from the store.
pub struct Liveness {
    members: BTreeSet<NodeId>,
    voters: BTreeSet<NodeId>,
    /// The dead nodes, each with the time at which it was declared dead.
    dead: BTreeMap<NodeId, u64>,
    /// The nodes whose agent is unreachable. They are probed repeatedly, and declared dead if their kernel
    /// stops responding.
    away: BTreeSet<NodeId>,
    /// When each node's upgrade mark expires.
    upgrading: BTreeMap<NodeId, u64>,
    /// Since when no voter has reached a node that is being upgraded. A new leader starts counting again.
    silent_since: BTreeMap<NodeId, u64>,
    suspects: BTreeSet<NodeId>,
    inquiries: BTreeMap<NodeId, Inquiry>,
    /// When a node, or only its kernel, was last reached. It is not probed again immediately, even if gossip
    /// still suspects it.
    last_reached: BTreeMap<NodeId, u64>,
    paused_since: Option<u64>,
    /// When the last pause ended. Earlier failures no longer count towards a pause.
    released: Option<u64>,
    next_inquiry: u64,
}

impl Liveness {
    pub fn new() -> Liveness {
        Liveness {
            members: BTreeSet::new(),
            voters: BTreeSet::new(),
            dead: BTreeMap::new(),
            away: BTreeSet::new(),
            upgrading: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            suspects: BTreeSet::new(),
            inquiries: BTreeMap::new(),
            last_reached: BTreeMap::new(),
            paused_since: None,
            released: None,
            next_inquiry: 1,
        }
    }

    pub fn handle(&mut self, now: u64, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        match input {
            Input::Suspects(suspects) => self.suspects = suspects,
            Input::Members { members, voters, dead, away, upgrading, paused_since, released } => {
                self.upgrading = upgrading;
                self.members = members;
                self.voters = voters;
                self.away = away;
                self.paused_since = paused_since;
                self.released = released;
                self.update_dead(now, dead, &mut effects);
            }
            Input::Report { inquiry, voter, found } => {
                self.handle_report(now, inquiry, voter, found, &mut effects)
            }
            Input::Overdue { inquiry, voter } => self.handle_overdue(now, inquiry, voter, &mut effects),
            Input::Tick => self.end_pause_if_due(now, &mut effects),
        }

        self.silent_since.retain(|node, _| self.suspects.contains(node));
        self.open_inquiries(now, &mut effects);
        effects
    }

    pub fn is_paused(&self) -> bool {
        self.paused_since.is_some()
    }

    fn update_dead(&mut self, now: u64, dead: BTreeMap<NodeId, u64>, effects: &mut Vec<Effect>) {
        let has_node_returned = self.dead.keys().any(|node| !dead.contains_key(node));
        self.dead = dead;
        self.inquiries.retain(|node, _| self.members.contains(node) && !self.dead.contains_key(node));

        if self.is_paused() && self.dead.len() < self.max_failures() {
            self.end_pause(now, effects);
        } else if self.is_paused() && has_node_returned {
            self.pause(now, effects);
        }
    }

    fn handle_report(
        &mut self,
        now: u64,
        number: u64,
        voter: NodeId,
        found: Option<ProbeResult>,
        effects: &mut Vec<Effect>,
    ) {
        let Some((node, inquiry)) = self.inquiries.iter_mut().find(|(_, inquiry)| inquiry.number == number)
        else {
            return;
        };

        let node = *node;
        if !inquiry.pending_voters.remove(&voter) {
            return;
        }
        if matches!(found, Some(ProbeResult::Agent | ProbeResult::Kernel)) {
            self.silent_since.remove(&node);
        }

        match found {
            Some(ProbeResult::Agent) => {
                self.inquiries.remove(&node);
                self.last_reached.insert(node, now);
                return;
            }
            Some(found) => {
                inquiry.failed_voters.insert(voter);
                inquiry.has_kernel_responded |= found == ProbeResult::Kernel;
            }
            None => {}
        }

        self.conclude_if_complete(now, node, effects);
    }

    fn handle_overdue(&mut self, now: u64, number: u64, voter: NodeId, effects: &mut Vec<Effect>) {
        if let Some((node, inquiry)) = self.inquiries.iter_mut().find(|(_, inquiry)| inquiry.number == number)
        {
            let node = *node;
            inquiry.overdue_voters.insert(voter);
            self.conclude_if_complete(now, node, effects);
        }
    }

    fn conclude_if_complete(&mut self, now: u64, node: NodeId, effects: &mut Vec<Effect>) {
        let inquiry = &self.inquiries[&node];
        let is_majority = |count: usize| count * 2 > self.voters.len();
        let has_majority = is_majority(inquiry.failed_voters.len());
        let can_get_majority = is_majority(inquiry.failed_voters.len() + inquiry.pending_voters.len());

        // Any voter that is on time may still veto. Asking a slow one again would only make it late again.
        let awaits_punctual_voter = !inquiry.pending_voters.is_subset(&inquiry.overdue_voters);
        if awaits_punctual_voter || (!has_majority && can_get_majority) {
            return;
        }

        // The first results may be many seconds old.
        let is_outdated = !inquiry.overdue_voters.is_empty() && !self.suspects.contains(&node);
        let has_kernel_responded = inquiry.has_kernel_responded;
        self.inquiries.remove(&node);
        if !has_majority || is_outdated {
            return;
        }

        if has_kernel_responded {
            self.last_reached.insert(node, now);
            if self.away.insert(node) {
                effects.push(Effect::Away(node));
            }
        } else {
            self.handle_silence(now, node, effects);
        }
    }

    /// A majority of the voters has not reached the node. Loading and starting a binary can stall a slow node for seconds, so one that
    /// is being upgraded is probed again until the longer timeout has passed.
    fn handle_silence(&mut self, now: u64, node: NodeId, effects: &mut Vec<Effect>) {
        if self.upgrading.get(&node).is_some_and(|until| now < *until) {
            let since = *self.silent_since.entry(node).or_insert_with(|| {
                effects.push(Effect::Deferred(node));
                now
            });
            if now.saturating_sub(since) < upgrading::DEATH_SILENCE.as_millis() as u64 {
                return;
            }
        }

        self.declare_dead(now, node, effects);
    }

    fn declare_dead(&mut self, now: u64, node: NodeId, effects: &mut Vec<Effect>) {
        self.silent_since.remove(&node);
        self.away.remove(&node);
        self.dead.insert(node, now);

        let window = timing::EVICTION_PAUSE_WINDOW.as_millis() as u64;
        let is_recent = |at: &u64| {
            now.saturating_sub(*at) <= window && self.released.is_none_or(|released| *at > released)
        };
        let deaths = self.dead.values().filter(|at| is_recent(at)).count();

        // Pause first, so that the pods of the failure that triggered the pause are not replaced.
        if deaths > self.max_failures() {
            self.pause(now, effects);
        }

        effects.push(Effect::Dead(node));
    }

    fn pause(&mut self, now: u64, effects: &mut Vec<Effect>) {
        self.paused_since = Some(now);
        effects.push(Effect::EvictionPause(true));
    }

    /// The number of failures within the window that does not yet pause evictions.
    fn max_failures(&self) -> usize {
        (self.members.len() / 3).max(2)
    }

    fn end_pause_if_due(&mut self, now: u64, effects: &mut Vec<Effect>) {
        let quiet_period_ms = timing::EVICTION_PAUSE_RELEASE.as_millis() as u64;
        if self.paused_since.is_some_and(|since| now.saturating_sub(since) >= quiet_period_ms) {
            self.end_pause(now, effects);
        }
    }

    fn end_pause(&mut self, now: u64, effects: &mut Vec<Effect>) {
        if self.paused_since.take().is_some() {
            self.released = Some(now);
            effects.push(Effect::EvictionPause(false));
        }
    }

    /// Opens an inquiry for every suspect that has none.
    fn open_inquiries(&mut self, now: u64, effects: &mut Vec<Effect>) {
        let cooldown = timing::DEATH_SILENCE.base().as_millis() as u64;
        self.last_reached.retain(|_, at| now.saturating_sub(*at) < cooldown);

        let unprobed: Vec<NodeId> = self
            .suspects
            .iter()
            .filter(|node| {
                self.members.contains(node)
                    && !self.dead.contains_key(node)
                    && !self.inquiries.contains_key(node)
                    && !self.last_reached.contains_key(node)
            })
            .copied()
            .collect();

        for node in unprobed {
            let number = self.next_inquiry;
            self.next_inquiry += 1;

            let waiting: BTreeSet<NodeId> =
                self.voters.iter().filter(|voter| **voter != node).copied().collect();
            effects.extend(waiting.iter().map(|voter| Effect::Probe {
                inquiry: number,
                voter: *voter,
                node,
            }));

            self.inquiries.insert(
                node,
                Inquiry {
                    number,
                    pending_voters: waiting,
                    overdue_voters: BTreeSet::new(),
                    failed_voters: BTreeSet::new(),
                    has_kernel_responded: false,
                },
            );
        }
    }
}

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(range: std::ops::RangeInclusive<u64>) -> BTreeSet<NodeId> {
        range.map(NodeId).collect()
    }

    fn cluster(members: u64, voters: u64) -> Liveness {
        let mut core = Liveness::new();
        core.handle(0, stored_state(members, voters, &[], None, None));
        core
    }

    fn stored_state(
        members: u64,
        voters: u64,
        dead: &[(u64, u64)],
        paused_since: Option<u64>,
        released: Option<u64>,
    ) -> Input {
        let dead = dead.iter().map(|(node, at)| (NodeId(*node), *at)).collect();
        let members = ids(1..=members);
        let voters = ids(1..=voters);
        let away = BTreeSet::new();
        let upgrading = BTreeMap::new();
        Input::Members { members, voters, dead, away, upgrading, paused_since, released }
    }

    /// Five members and three voters. Node 5 is being upgraded until the given time.
    fn upgrading_until(until: u64) -> Input {
        let mut input = stored_state(5, 3, &[], None, None);
        if let Input::Members { upgrading, .. } = &mut input {
            upgrading.insert(NodeId(5), until);
        }
        input
    }

    /// A new leader that suspects node 5 during its upgrade.
    fn suspected_during_upgrade(now: u64, until: u64) -> Liveness {
        let mut core = Liveness::new();
        core.handle(now, upgrading_until(until));
        suspect(&mut core, now, 5);
        core
    }

    /// All voters report the same about node 5. Returns what is decided, without further probes.
    fn probe(core: &mut Liveness, now: u64, found: ProbeResult) -> Vec<Effect> {
        core.handle(now, Input::Tick);
        let inquiry = core.inquiries[&NodeId(5)].number;
        let effects = (1..=3).flat_map(|voter| report(core, now, inquiry, voter, Some(found)));
        effects.filter(|effect| !matches!(effect, Effect::Probe { .. })).collect()
    }

    const DEFERRED: [Effect; 1] = [Effect::Deferred(NodeId(5))];
    const DEAD: [Effect; 1] = [Effect::Dead(NodeId(5))];

    #[test]
    fn upgrading_node_is_dead_after_thirty_seconds() {
        let mut core = suspected_during_upgrade(0, 300_000);
        assert_eq!(probe(&mut core, 1_000, ProbeResult::Nothing), DEFERRED);
        core.handle(2_000, upgrading_until(300_000));
        assert_eq!(probe(&mut core, 30_999, ProbeResult::Nothing), []);
        assert_eq!(probe(&mut core, 31_000, ProbeResult::Nothing), DEAD);
    }

    #[test]
    fn other_nodes_fail_over_at_once_during_an_upgrade() {
        let mut core = suspected_during_upgrade(0, 300_000);
        assert_eq!(kill(&mut core, 1_000, 4), [Effect::Dead(NodeId(4))]);
    }

    #[test]
    fn any_response_restarts_the_upgrade_timeout() {
        for sign in [Some(ProbeResult::Agent), Some(ProbeResult::Kernel), None] {
            let mut core = suspected_during_upgrade(0, 300_000);
            probe(&mut core, 1_000, ProbeResult::Nothing);

            match sign {
                Some(found) => probe(&mut core, 20_000, found),
                None => core.handle(20_000, Input::Suspects(BTreeSet::new())),
            };

            core.handle(25_000, Input::Suspects([NodeId(5)].into()));
            assert_eq!(probe(&mut core, 40_000, ProbeResult::Nothing), DEFERRED, "{sign:?}");
            assert_eq!(probe(&mut core, 70_000, ProbeResult::Nothing), DEAD, "{sign:?}");
        }
    }

    #[test]
    fn the_longer_timeout_ends_when_the_mark_expires_or_is_removed() {
        let mut core = suspected_during_upgrade(0, 5_000);
        assert_eq!(probe(&mut core, 4_999, ProbeResult::Nothing), DEFERRED);
        assert_eq!(probe(&mut core, 5_000, ProbeResult::Nothing), DEAD);

        let mut core = suspected_during_upgrade(0, 300_000);
        assert_eq!(probe(&mut core, 1_000, ProbeResult::Nothing), DEFERRED);

        core.handle(1_500, stored_state(5, 3, &[], None, None));
        assert_eq!(probe(&mut core, 2_000, ProbeResult::Nothing), DEAD);
    }

    fn kill(core: &mut Liveness, now: u64, node: u64) -> Vec<Effect> {
        let inquiry = suspect(core, now, node);
        (1..=3).flat_map(|voter| report(core, now, inquiry, voter, Some(ProbeResult::Nothing))).collect()
    }

    fn suspect(core: &mut Liveness, now: u64, node: u64) -> u64 {
        let effects = core.handle(now, Input::Suspects([NodeId(node)].into()));
        effects
            .iter()
            .find_map(|e| if let Effect::Probe { inquiry, .. } = e { Some(*inquiry) } else { None })
            .unwrap()
    }

    fn report(
        core: &mut Liveness,
        now: u64,
        inquiry: u64,
        voter: u64,
        found: Option<ProbeResult>,
    ) -> Vec<Effect> {
        core.handle(now, Input::Report { inquiry, voter: NodeId(voter), found })
    }

    #[test]
    fn a_node_that_a_majority_of_voters_cannot_reach_is_dead() {
        let mut core = cluster(3, 3);
        let inquiry = suspect(&mut core, 10, 3);
        assert_eq!(report(&mut core, 900, inquiry, 1, Some(ProbeResult::Nothing)), []);
        assert_eq!(report(&mut core, 901, inquiry, 2, Some(ProbeResult::Nothing)), [Effect::Dead(NodeId(3))]);
    }

    fn overdue(core: &mut Liveness, now: u64, inquiry: u64, voter: u64) -> Vec<Effect> {
        core.handle(now, Input::Overdue { inquiry, voter: NodeId(voter) })
    }

    #[test]
    fn a_slow_voter_is_awaited_if_the_majority_needs_it() {
        for is_still_suspected in [true, false] {
            let mut core = cluster(3, 3);
            let inquiry = suspect(&mut core, 10, 3);
            report(&mut core, 900, inquiry, 1, Some(ProbeResult::Nothing));
            assert_eq!(overdue(&mut core, 2_010, inquiry, 2), [], "it is not asked again");

            if !is_still_suspected {
                core.handle(3_000, Input::Suspects(BTreeSet::new()));
            }
            let effects = report(&mut core, 5_000, inquiry, 2, Some(ProbeResult::Nothing));
            assert_eq!(effects == [Effect::Dead(NodeId(3))], is_still_suspected);
        }
    }

    #[test]
    fn a_slow_voter_does_not_delay_a_majority() {
        let mut core = cluster(5, 5);
        let inquiry = suspect(&mut core, 10, 5);
        for voter in 1..=3 {
            assert_eq!(report(&mut core, 900, inquiry, voter, Some(ProbeResult::Nothing)), []);
        }

        assert_eq!(overdue(&mut core, 2_010, inquiry, 4), DEAD);
    }

    #[test]
    fn one_voter_that_reaches_the_node_vetoes() {
        let mut core = cluster(5, 5);
        let inquiry = suspect(&mut core, 10, 5);

        for voter in 1..=3 {
            report(&mut core, 900, inquiry, voter, Some(ProbeResult::Nothing));
        }

        assert_eq!(
            report(&mut core, 900, inquiry, 4, Some(ProbeResult::Agent)),
            [],
            "not dead, and not probed again immediately"
        );

        let later = core.handle(1_700, Input::Tick);
        assert!(
            later.iter().any(|effect| matches!(effect, Effect::Probe { .. })),
            "probed again while suspected"
        );
    }

    #[test]
    fn unresponsive_voters_do_not_count_towards_a_majority() {
        let mut core = cluster(5, 5);
        let inquiry = suspect(&mut core, 10, 5);

        for (voter, reached) in [(1, Some(ProbeResult::Nothing)), (2, Some(ProbeResult::Nothing)), (3, None)]
        {
            report(&mut core, 900, inquiry, voter, reached);
        }

        let effects = report(&mut core, 900, inquiry, 4, None);
        assert!(!effects.iter().any(|effect| matches!(effect, Effect::Dead(_))), "{effects:?}");
        assert!(
            effects.iter().any(|effect| matches!(effect, Effect::Probe { .. })),
            "probed again while suspected"
        );
    }

    #[test]
    fn a_node_without_its_agent_is_away_until_its_kernel_stops_responding() {
        let mut core = cluster(3, 3);
        let inquiry = suspect(&mut core, 10, 3);
        assert_eq!(report(&mut core, 900, inquiry, 1, Some(ProbeResult::Nothing)), []);
        assert_eq!(report(&mut core, 901, inquiry, 2, Some(ProbeResult::Kernel)), [Effect::Away(NodeId(3))]);

        let next_inquiry = |core: &mut Liveness, now| {
            let effects = core.handle(now, Input::Tick);
            let number = effects.iter().find_map(|effect| match effect {
                Effect::Probe { inquiry, node: NodeId(3), .. } => Some(*inquiry),
                _ => None,
            });
            number.expect("it is probed again")
        };

        let inquiry = next_inquiry(&mut core, 2_000);
        report(&mut core, 2_900, inquiry, 1, Some(ProbeResult::Kernel));
        assert_eq!(
            report(&mut core, 2_901, inquiry, 2, Some(ProbeResult::Kernel)),
            [],
            "it is already marked"
        );

        let inquiry = next_inquiry(&mut core, 4_000);
        report(&mut core, 4_900, inquiry, 1, Some(ProbeResult::Nothing));
        let silent = report(&mut core, 4_901, inquiry, 2, Some(ProbeResult::Nothing));
        assert_eq!(silent, [Effect::Dead(NodeId(3))], "unplugged or powered off");
    }

    #[test]
    fn a_late_report_for_a_closed_inquiry_is_ignored() {
        let mut core = cluster(3, 3);
        let first = suspect(&mut core, 10, 3);
        report(&mut core, 100, first, 1, Some(ProbeResult::Agent));
        assert_eq!(report(&mut core, 101, first, 2, Some(ProbeResult::Nothing)), []);
    }

    #[test]
    fn many_failures_at_once_pause_evictions_and_returning_nodes_resume_them() {
        let mut core = cluster(9, 3);
        let effects: Vec<Effect> = (5..=8).flat_map(|node| kill(&mut core, 2_000, node)).collect();
        assert_eq!(effects.iter().filter(|effect| matches!(effect, Effect::Dead(_))).count(), 4);

        let at = |wanted: &Effect| effects.iter().position(|effect| effect == wanted);
        assert!(
            at(&Effect::EvictionPause(true)) < at(&Effect::Dead(NodeId(8))),
            "the pause is written before the last failure"
        );
        assert!(core.is_paused() && effects.contains(&Effect::EvictionPause(true)));

        let three = stored_state(9, 3, &[(6, 2_000), (7, 2_000), (8, 2_000)], Some(2_000), None);
        assert_eq!(
            core.handle(2_500, three),
            [Effect::EvictionPause(true)],
            "a return restarts the quiet period"
        );

        let two = stored_state(9, 3, &[(7, 2_000), (8, 2_000)], Some(2_500), None);
        assert_eq!(core.handle(3_000, two), [Effect::EvictionPause(false)]);
    }

    #[test]
    fn the_eviction_pause_ends_after_five_quiet_minutes() {
        let mut core = cluster(9, 3);
        for node in 5..=8 {
            kill(&mut core, 2_000, node);
        }

        assert!(!core.handle(301_999, Input::Tick).contains(&Effect::EvictionPause(false)));
        assert!(core.handle(302_000, Input::Tick).contains(&Effect::EvictionPause(false)));
    }

    #[test]
    fn a_new_leader_keeps_the_eviction_pause_and_its_start_time() {
        let dead = [(5, 2_000), (6, 2_000), (7, 2_000), (8, 2_000)];
        let mut core = Liveness::new();
        assert_eq!(core.handle(100_000, stored_state(9, 3, &dead, Some(2_000), None)), []);
        assert!(core.is_paused());
        assert_eq!(core.handle(301_000, Input::Tick), []);
        assert_eq!(core.handle(302_000, Input::Tick), [Effect::EvictionPause(false)]);
    }

    #[test]
    fn a_new_leader_counts_the_failures_that_its_predecessor_recorded() {
        let mut core = Liveness::new();
        core.handle(10_000, stored_state(7, 3, &[(5, 9_000), (6, 9_000)], None, None));
        assert_eq!(kill(&mut core, 11_000, 7), [Effect::EvictionPause(true), Effect::Dead(NodeId(7))]);

        let mut later = Liveness::new();
        later.handle(80_000, stored_state(7, 3, &[(5, 9_000), (6, 9_000)], None, None));
        assert_eq!(
            kill(&mut later, 80_000, 7),
            [Effect::Dead(NodeId(7))],
            "a minute later it is an isolated failure"
        );
    }

    #[test]
    fn failures_that_an_operator_confirmed_do_not_pause_evictions_again() {
        let dead = [(4, 9_000), (5, 9_000), (6, 9_000)];
        let mut core = Liveness::new();
        assert_eq!(core.handle(10_000, stored_state(7, 3, &dead, None, Some(9_500))), []);
        assert_eq!(kill(&mut core, 11_000, 7), [Effect::Dead(NodeId(7))]);
        assert!(!core.is_paused());
    }
}
