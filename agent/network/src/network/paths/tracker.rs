//! Decides from rounds of probes which paths are avoided, and which are reported in the Node.
//!
//! Avoiding is local and cheap, so it starts early and ends with the first answer. A report is a write to the
//! store, so it starts and ends later.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::NodeId;

/// Consecutive failed rounds after which a path is avoided.
const AVOID_AFTER_ROUNDS: u32 = 2;
/// Consecutive rounds after which a report starts, or ends.
const REPORT_AFTER_ROUNDS: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The node answers at its own address, but not through the overlay.
    Overlay,
    /// It does not answer at either.
    Network,
}

/// By node name.
pub type BrokenPaths = BTreeMap<String, Cause>;

/// The result of one round for one node.
pub struct Probe {
    pub node: NodeId,
    pub name: String,
    pub fault: Option<Cause>,
    /// Whether its Node is ready. Otherwise that already explains the fault.
    pub is_healthy: bool,
    pub is_suspected: bool,
}

#[derive(Default)]
struct Path {
    name: String,
    has_worked: bool,
    /// Whether the overlay has dropped probes while the node was healthy.
    was_blocked: bool,
    failures: u32,
    /// The failures during which the node looked healthy.
    unexplained_failures: u32,
    successes: u32,
    reported_cause: Option<Cause>,
}

#[derive(Default)]
pub struct Tracker(BTreeMap<NodeId, Path>);

impl Tracker {
    /// Takes one probe for every other member.
    pub fn record_round(&mut self, probes: impl Iterator<Item = Probe>) {
        let mut previous_paths = std::mem::take(&mut self.0);
        for probe in probes {
            let mut path = previous_paths.remove(&probe.node).unwrap_or_default();
            if probe.fault.is_some() {
                path.failures = path.failures.saturating_add(1);
                path.successes = 0;
                path.unexplained_failures =
                    path.unexplained_failures.saturating_add((!probe.is_suspected).into());
            } else {
                path.failures = 0;
                path.unexplained_failures = 0;
                path.has_worked = true;
                path.successes = path.successes.saturating_add(1);
            }

            if !probe.is_healthy || path.successes >= REPORT_AFTER_ROUNDS {
                path.reported_cause = None;
                path.unexplained_failures = 0;
            } else if path.unexplained_failures >= REPORT_AFTER_ROUNDS {
                path.reported_cause = probe.fault;
                path.was_blocked |= probe.fault == Some(Cause::Overlay);
            }

            self.0.insert(probe.node, Path { name: probe.name, ..path });
        }
    }

    pub fn unreachable(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, path)| path.failures >= AVOID_AFTER_ROUNDS).map(|(node, _)| *node).collect()
    }

    /// The unreachable nodes whose silence is not explained by a firewall that drops only the probes.
    ///
    /// A node that has been down since this agent started is judged by whether the other nodes answer.
    pub fn lost(&self) -> BTreeSet<NodeId> {
        let probes_pass = self.0.values().any(|path| path.has_worked);
        let is_lost = |path: &Path| path.has_worked || (probes_pass && !path.was_blocked);
        self.unreachable().into_iter().filter(|node| self.0.get(node).is_some_and(is_lost)).collect()
    }

    pub fn broken(&self) -> BrokenPaths {
        self.0.values().filter_map(|path| Some((path.name.clone(), path.reported_cause?))).collect()
    }
}

/// The reason and the message of the Node's condition.
pub fn describe(broken: &BrokenPaths, vxlan_port: u16) -> (&'static str, String) {
    let names = |wanted_cause| {
        let names: Vec<&str> = broken
            .iter()
            .filter(|(_, cause)| **cause == wanted_cause)
            .map(|(name, _)| name.as_str())
            .collect();
        (!names.is_empty()).then(|| names.join(", "))
    };

    let network_message = names(Cause::Network).map(|names| {
        format!("this node cannot reach {names}, although other nodes can: check routes and firewalls")
    });
    let overlay_message = names(Cause::Overlay).map(|names| {
        format!("pod traffic to or from {names} is dropped: open {vxlan_port}/udp in both directions")
    });
    let reason = if network_message.is_some() { "NoConnectivity" } else { "OverlayBlocked" };
    let causes: Vec<String> = network_message.into_iter().chain(overlay_message).collect();

    (
        reason,
        format!("{}. Services avoid pods there if they have others; run 'skein doctor'", causes.join("; ")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays rounds for one node, and returns for each: `a` if it is avoided, `R` if also reported, `r` if only reported.
    /// In `rounds`, `.` is an answer, `x` a fault, `s` a fault of a suspected node, and `d` one of a dead node.
    fn play(rounds: &str) -> String {
        let mut tracker = Tracker::default();
        let round = |round| {
            let fault = (round != '.').then_some(Cause::Overlay);
            let is_healthy = round != 'd';
            let is_suspected = round == 's';
            tracker.record_round(
                [Probe { node: NodeId(2), name: "b".into(), fault, is_healthy, is_suspected }].into_iter(),
            );

            match (tracker.unreachable().is_empty(), tracker.broken().is_empty()) {
                (true, true) => '.',
                (false, true) => 'a',
                (false, false) => 'R',
                (true, false) => 'r',
            }
        };

        rounds.chars().map(round).collect()
    }

    #[test]
    fn broken_path_is_avoided_before_it_is_reported() {
        assert_eq!(play(".xxxx...."), "..aRRrr..");
    }

    #[test]
    fn flapping_path_is_reported_once() {
        assert_eq!(play("x.x.x."), "......");
        assert_eq!(play("xxx.xx.xx"), ".aRrrRrrR");
    }

    #[test]
    fn silent_node_is_lost_unless_probes_are_filtered() {
        let is_lost = |rounds: &str, other_fault: Option<Cause>| {
            let mut tracker = Tracker::default();
            let probe = |node, fault, is_healthy| Probe {
                node: NodeId(node),
                name: node.to_string(),
                fault,
                is_healthy,
                is_suspected: false,
            };

            for round in rounds.chars() {
                let fault = (round != '.').then_some(Cause::Overlay);
                tracker
                    .record_round([probe(2, fault, round != 'd'), probe(3, other_fault, true)].into_iter());
            }

            tracker.lost().contains(&NodeId(2))
        };

        assert!(is_lost(".dd", Some(Cause::Overlay)), "it answered earlier");
        assert!(is_lost("dd", None), "it was down from the start, and another node answers");
        assert!(!is_lost("dd", Some(Cause::Overlay)), "no node answers");
        assert!(!is_lost("xxxdd", None), "it did not answer while it was healthy either");
    }

    #[test]
    fn suspected_or_dead_node_is_not_reported() {
        assert_eq!(play("xsssddd."), ".aaaaaa.");
        assert_eq!(play("xxxd"), ".aRa");
    }
}
