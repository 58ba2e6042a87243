//! The verdict on each node's fitness, as a synchronous core on the leader.
//!
//! A symptom must last before it makes a node unfit, and must be absent for longer before the node is fit again. The core keeps
//! only timers. The verdicts are inputs, read from the store, so one that was not stored is repeated, and a new leader
//! continues with those of its predecessor.

use std::collections::{BTreeMap, BTreeSet};

use api::fitness::Cause;
use raft_store::NodeId;

use crate::fitness::Progress;

// The cluster's timeout factor multiplies all of these durations.

/// How long a store must be full. A snapshot may free space in the meantime.
const STORE_FULL_MS: u64 = 3_000;
/// How long a node must apply nothing although it is behind. It covers ten syncs of two seconds.
const STALL_MS: u64 = 20_000;
/// Replaces `STALL_MS` for a node that is starting, is loading a snapshot, or does not answer.
const LOADING_MS: u64 = 180_000;
/// How long a network fault must last.
const NETWORK_FAULT_MS: u64 = 5_000;
/// How long an unfit node must work before it is fit again.
const RECOVERY_MS: u64 = 10_000;
/// A node is asked for its progress once it has not confirmed an entry for this long.
const ASK_AFTER_MS: u64 = 2_000;
/// The most that one round counts. After a longer gap, it was the leader that did not run.
const MAX_ROUND_MS: u64 = 5_000;

/// The evidence of one round.
#[derive(Debug, Clone)]
pub struct Round {
    /// The leader's applied index, from before it asked for `progress`.
    pub applied: u64,
    pub timeout_factor: u32,
    /// The nodes in service: not joining, shutting down or unreachable.
    pub nodes: BTreeMap<NodeId, Observation>,
    /// The responses of [`Fitness::nodes_to_ask`].
    pub progress: BTreeMap<NodeId, Progress>,
}

/// What the leader knows about a node without asking it.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// The stored verdict.
    pub verdict: Option<Cause>,
    /// An operator has turned the checks off for this node.
    pub is_exempt: bool,
    pub is_store_full: bool,
    pub has_failing_rules: bool,
    pub is_blocked: bool,
    /// The nodes whose pods this node cannot reach.
    pub unreachable_peers: BTreeSet<NodeId>,
}

impl Observation {
    fn is_stale(&self) -> bool {
        self.verdict.is_some_and(Cause::is_stale)
    }
}

/// An action for the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Store why the node is unfit, or that it is fit again.
    Verdict { node: NodeId, cause: Option<Cause> },
    /// Commit any entry, so that a recovering node has one to apply.
    TestWrite,
}

/// The core, which exists while this node is the leader.
#[derive(Debug, Default)]
pub struct Fitness {
    /// The time that counts for the timers, in milliseconds.
    now: u64,
    /// The driver's time at the last round.
    last_round: Option<u64>,
    nodes: BTreeMap<NodeId, Timers>,
}

#[derive(Debug, Default)]
struct Timers {
    /// The highest applied index that the node has reported.
    applied: u64,
    full_since: Option<u64>,
    stall: Option<Stall>,
    trial: Option<Trial>,
    /// The current network fault, or its absence, and since when.
    network: Option<(Option<Cause>, u64)>,
}

/// A time in which a node has been behind the leader and has applied nothing.
#[derive(Debug)]
struct Stall {
    since: u64,
    /// The node reported at some point that it was loading.
    was_loading: bool,
}

/// A stale node's chance to prove that it keeps up. Catching up is no proof: a disk that takes a minute per sync does that too.
#[derive(Debug)]
struct Trial {
    since: u64,
    /// The leader's applied index at that time. The node must get past it.
    index: u64,
}

impl Fitness {
    /// The nodes whose progress the next round needs. In an idle cluster there are none.
    pub fn nodes_to_ask(&self) -> Vec<NodeId> {
        let is_overdue = |stall: &Stall| self.now - stall.since >= ASK_AFTER_MS;
        let overdue = self.nodes.iter().filter(|(_, timers)| timers.stall.as_ref().is_some_and(is_overdue));

        overdue.map(|(id, _)| *id).collect()
    }

    /// `now` is in milliseconds of the driver's monotonic clock.
    pub fn handle(&mut self, now: u64, round: &Round) -> Vec<Effect> {
        let elapsed = now.saturating_sub(self.last_round.replace(now).unwrap_or(now));
        self.now += (elapsed / u64::from(round.timeout_factor.max(1))).min(MAX_ROUND_MS);
        self.nodes.retain(|id, _| round.nodes.contains_key(id));

        let network_faults = network_faults(&round.nodes);
        let are_all_full = round.nodes.values().all(|node| node.is_store_full);

        let mut effects = Vec::new();
        let mut needs_test_write = false;
        for (id, node) in &round.nodes {
            let timers = self.nodes.entry(*id).or_default();
            let evidence = StoreEvidence {
                leader_applied: round.applied,
                is_full: node.is_store_full,
                progress: round.progress.get(id).copied(),
            };

            let had_trial = timers.trial.is_some();
            let store_fault = timers.judge_store(self.now, node.verdict, &evidence);
            // If every store is full, no other node could take over.
            let store_fault = if node.is_stale() || !are_all_full { store_fault } else { None };
            needs_test_write |= !had_trial && timers.trial.is_some();
            let network_fault = timers.judge_network(self.now, node.verdict, network_faults.get(id).copied());
            let cause = if node.is_exempt { None } else { store_fault.or(network_fault) };
            if cause != node.verdict {
                effects.push(Effect::Verdict { node: *id, cause });
            }
        }

        if needs_test_write {
            effects.push(Effect::TestWrite);
        }
        effects
    }
}

struct StoreEvidence {
    leader_applied: u64,
    is_full: bool,
    progress: Option<Progress>,
}

impl Timers {
    /// Why the node does not follow the cluster state, if it does not.
    fn judge_store(&mut self, now: u64, verdict: Option<Cause>, evidence: &StoreEvidence) -> Option<Cause> {
        let verdict = verdict.filter(|cause| cause.is_stale());

        if evidence.is_full {
            // That explains a stall, so the node gets the whole time to catch up once it has space.
            self.stall = None;
            self.trial = None;
            let since = *self.full_since.get_or_insert(now);
            return if now - since >= STORE_FULL_MS { Some(Cause::StoreFull) } else { verdict };
        }
        self.full_since = None;

        let has_advanced = self.record_progress(now, evidence);
        if self.is_stalled(now, evidence.progress.is_some()) {
            self.trial = None;
            return Some(Cause::StoreStalled);
        }

        if verdict.is_none() {
            self.trial = None;
            return None;
        }
        let is_working = has_advanced || self.applied >= evidence.leader_applied;
        if self.advance_trial(now, is_working, evidence.leader_applied) { None } else { verdict }
    }

    /// Returns whether the node has applied anything since its last response.
    fn record_progress(&mut self, now: u64, evidence: &StoreEvidence) -> bool {
        let reported = evidence.progress.map_or(0, |progress| progress.applied);
        let has_advanced = reported > self.applied;
        if has_advanced {
            self.applied = reported;
            self.stall = None;
        }

        if self.applied < evidence.leader_applied {
            let stall = self.stall.get_or_insert(Stall { since: now, was_loading: false });
            stall.was_loading |= evidence.progress.is_some_and(|progress| progress.is_loading);
        }
        has_advanced
    }

    fn is_stalled(&self, now: u64, has_responded: bool) -> bool {
        self.stall.as_ref().is_some_and(|stall| {
            let limit = if has_responded && !stall.was_loading { STALL_MS } else { LOADING_MS };
            now - stall.since >= limit
        })
    }

    /// Returns whether the trial is passed. A passed trial stays, so that the verdict is repeated until it is stored.
    fn advance_trial(&mut self, now: u64, is_working: bool, leader_applied: u64) -> bool {
        match &self.trial {
            Some(trial) if now - trial.since < RECOVERY_MS => {}
            Some(trial) if self.applied > trial.index => return true,
            Some(_) => self.trial = None,
            None if is_working => self.trial = Some(Trial { since: now, index: leader_applied }),
            None => {}
        }

        false
    }

    /// Why the node's network is unfit, if it is.
    fn judge_network(&mut self, now: u64, verdict: Option<Cause>, fault: Option<Cause>) -> Option<Cause> {
        let since = match self.network {
            Some((previous, since)) if previous == fault => since,
            _ => now,
        };
        self.network = Some((fault, since));

        let limit = if fault.is_some() { NETWORK_FAULT_MS } else { RECOVERY_MS };
        if now - since >= limit { fault } else { verdict.filter(|cause| !cause.is_stale()) }
    }
}

/// The nodes with a network fault. There are none if most nodes have one: the rest could not take over, and the cause is
/// then more likely a firewall that was misjudged, or the network between all of them.
fn network_faults(nodes: &BTreeMap<NodeId, Observation>) -> BTreeMap<NodeId, Cause> {
    // A stale node cannot update its reports.
    let reporters: Vec<(&NodeId, &Observation)> = nodes.iter().filter(|(_, node)| !node.is_stale()).collect();

    // With only one other node, there is no telling which of the two is at fault.
    let is_isolated = |id: &NodeId| {
        let mut others = reporters.iter().filter(|(other, _)| *other != id);
        reporters.len() > 2 && others.all(|(_, other)| other.unreachable_peers.contains(id))
    };

    let mut faults = BTreeMap::new();
    // An exempt node's symptoms are known to be false, and must not outvote the fault of another.
    for (id, node) in reporters.iter().filter(|(_, node)| !node.is_exempt) {
        if node.has_failing_rules {
            faults.insert(**id, Cause::RulesNotApplied);
        } else if node.is_blocked {
            faults.insert(**id, Cause::NetworkBlocked);
        } else if is_isolated(id) {
            faults.insert(**id, Cause::PeersUnreachable);
        }
    }

    if 2 * faults.len() > reporters.len() {
        faults.clear();
    }
    faults
}

#[cfg(test)]
mod tests;
