//! Decides from rounds of probes which paths are avoided, and which are reported in the Node.
//!
//! Avoiding is local and cheap, so it starts early and ends with the first answer. A report is a write to the
//! store, so it starts and ends later. It also waits until the path is set up: otherwise, every node would report each
//! one that is slow to start.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use raft_store::NodeId;

/// Consecutive failed rounds after which a path is avoided.
const AVOID_AFTER_ROUNDS: u32 = 2;
/// Consecutive rounds after which a report starts, or ends.
const REPORT_AFTER_ROUNDS: u32 = 3;
/// Rounds for which a new address explains a silent overlay. It works again only once the node's agent has restarted.
const MOVE_ROUNDS: u32 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The node answers at its own address, but not through the overlay.
    Overlay,
    /// It does not answer at either.
    Network,
}

/// By node name.
pub type BrokenPaths = BTreeMap<String, Cause>;

/// What a peer's Node says about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    InService,
    /// It is joining or shutting down, or has no Node.
    OutOfService,
    /// It is unreachable or stale, which already explains a fault.
    Unhealthy,
}

/// The result of one round for one node.
pub struct Probe {
    pub node: NodeId,
    pub name: String,
    pub address: IpAddr,
    pub fault: Option<Cause>,
    pub state: PeerState,
    pub is_suspected: bool,
    /// For a node of [`Tracker::unconfirmed`]: both ends had set up the path before this probe.
    pub has_confirmed_setup: bool,
}

/// Whether both ends of a path have configured it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Setup {
    #[default]
    Unknown,
    /// The overlay is silent, and only a confirmation can tell a firewall from a node that is still starting.
    Unconfirmed,
    Complete,
}

#[derive(Default)]
struct Path {
    name: String,
    address: Option<IpAddr>,
    /// What is left of [`MOVE_ROUNDS`].
    move_rounds: u32,
    setup: Setup,
    has_worked: bool,
    /// Whether the overlay has dropped probes while the node was healthy.
    was_blocked: bool,
    failures: u32,
    /// The failures during which the node looked healthy.
    unexplained_failures: u32,
    /// Those of them that count towards a report.
    reportable_failures: u32,
    successes: u32,
    reported_cause: Option<Cause>,
}

impl Path {
    fn record(&mut self, probe: &Probe) {
        self.setup = self.setup_after(probe);
        self.count(probe);
        self.follow_address(probe);

        if probe.state != PeerState::InService || self.successes >= REPORT_AFTER_ROUNDS {
            self.reported_cause = None;
        } else if self.reportable_failures >= REPORT_AFTER_ROUNDS {
            self.reported_cause = probe.fault;
        }

        self.was_blocked |=
            self.unexplained_failures >= REPORT_AFTER_ROUNDS && probe.fault == Some(Cause::Overlay);
    }

    fn follow_address(&mut self, probe: &Probe) {
        let has_moved = self.address.replace(probe.address).is_some_and(|old| old != probe.address);

        self.move_rounds = match probe.fault {
            None => 0,
            Some(_) if has_moved => MOVE_ROUNDS,
            Some(_) => self.move_rounds.saturating_sub(1),
        };
    }

    fn setup_after(&self, probe: &Probe) -> Setup {
        match probe.fault {
            None => Setup::Complete,
            // In these two cases, the node may be rebooting.
            Some(_) if probe.state != PeerState::InService => Setup::Unknown,
            Some(Cause::Network) if probe.is_suspected => Setup::Unknown,
            Some(_) if self.setup == Setup::Complete || probe.has_confirmed_setup => Setup::Complete,
            Some(Cause::Overlay) => Setup::Unconfirmed,
            Some(Cause::Network) => Setup::Unknown,
        }
    }

    fn count(&mut self, probe: &Probe) {
        if probe.fault.is_none() {
            self.failures = 0;
            self.unexplained_failures = 0;
            self.reportable_failures = 0;
            self.has_worked = true;
            self.successes = self.successes.saturating_add(1);
            return;
        }

        self.failures = self.failures.saturating_add(1);
        self.successes = 0;

        if !probe.is_suspected {
            self.unexplained_failures = self.unexplained_failures.saturating_add(1);
            self.reportable_failures = self.reportable_failures.saturating_add(1);
        }
        if probe.state == PeerState::Unhealthy {
            self.unexplained_failures = 0;
        }
        if probe.state != PeerState::InService || self.setup == Setup::Unconfirmed {
            self.reportable_failures = 0;
        }
    }
}

#[derive(Default)]
pub struct Tracker(BTreeMap<NodeId, Path>);

impl Tracker {
    /// Takes the probes of one round, and forgets the nodes that are not among the sorted `peers`.
    pub fn record_round(&mut self, peers: &[NodeId], probes: impl Iterator<Item = Probe>) {
        self.0.retain(|node, _| peers.binary_search(node).is_ok());

        for probe in probes {
            let path = self.0.entry(probe.node).or_default();
            path.record(&probe);
            path.name = probe.name;
        }
    }

    /// Whether the next probe of this path is likely to change what is avoided or reported.
    pub fn is_doubtful(&self, node: NodeId, state: PeerState, is_suspected: bool) -> bool {
        let Some(path) = self.0.get(&node) else { return true };
        if path.reported_cause.is_some() || path.move_rounds > 0 {
            return true;
        }

        // Gossip reports the return of a node that is down.
        let is_down = is_suspected && state != PeerState::InService && path.failures >= AVOID_AFTER_ROUNDS;
        !is_down && (is_suspected || path.failures > 0)
    }

    /// Whether a path that used to work has failed, although its node is up.
    pub fn is_new_blockage(&self, probe: &Probe) -> bool {
        probe.fault == Some(Cause::Overlay) && self.0.get(&probe.node).is_some_and(|path| path.failures == 0)
    }

    /// The nodes that must confirm their setup before their paths can be reported.
    pub fn unconfirmed(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, path)| path.setup == Setup::Unconfirmed).map(|(node, _)| *node).collect()
    }

    pub fn unreachable(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, path)| path.failures >= AVOID_AFTER_ROUNDS).map(|(node, _)| *node).collect()
    }

    /// The unreachable nodes whose silence is explained neither by a move nor by a firewall that drops only the
    /// probes, each with the address that was probed.
    ///
    /// A node that has been down since this agent started is judged by whether the other nodes answer.
    pub fn lost(&self) -> BTreeMap<NodeId, IpAddr> {
        let probes_pass = self.0.values().any(|path| path.has_worked);
        let lost = self.0.iter().filter(|(_, path)| {
            let should_answer = path.has_worked || (probes_pass && !path.was_blocked);
            should_answer && path.move_rounds == 0 && path.failures >= AVOID_AFTER_ROUNDS
        });

        lost.filter_map(|(node, path)| Some((*node, path.address?))).collect()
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

    /// `.` is an answer, and all other rounds are faults of the overlay: `x` of a node that has confirmed its setup, `?` of
    /// one that has not, `s` of a suspected one, `d` of a dead one, and `j` of one that is joining. In `n` the node does not
    /// answer at all, and in `N` it is suspected too.
    fn probe(node: u64, round: char) -> Probe {
        let fault = match round {
            '.' => None,
            'n' | 'N' => Some(Cause::Network),
            _ => Some(Cause::Overlay),
        };
        let state = match round {
            'd' => PeerState::Unhealthy,
            'j' => PeerState::OutOfService,
            _ => PeerState::InService,
        };

        Probe {
            node: NodeId(node),
            name: node.to_string(),
            address: [10, 0, 0, 1].into(),
            fault,
            state,
            is_suspected: matches!(round, 's' | 'N'),
            has_confirmed_setup: round == 'x',
        }
    }

    const PEERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

    /// Plays rounds for one node, and returns for each: `a` if it is avoided, `R` if also reported, `r` if only reported.
    fn play(rounds: &str) -> String {
        let mut tracker = Tracker::default();
        let round = |round| {
            tracker.record_round(&PEERS, [probe(2, round)].into_iter());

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
        let is_lost = |rounds: &str, other_node: char| {
            let mut tracker = Tracker::default();
            for round in rounds.chars() {
                tracker.record_round(&PEERS, [probe(2, round), probe(3, other_node)].into_iter());
            }

            tracker.lost().contains_key(&NodeId(2))
        };

        assert!(is_lost(".dd", 'x'), "it answered earlier");
        assert!(is_lost("dd", '.'), "it was down from the start, and another node answers");
        assert!(!is_lost("dd", 'x'), "no node answers");
        assert!(!is_lost("xxxdd", '.'), "it did not answer while it was healthy either");
        assert!(!is_lost("j??dd", '.'), "that needs no confirmation");
    }

    #[test]
    fn node_with_a_new_address_has_time_to_restart() {
        let rounds_until_lost = |first_rounds: &str| {
            let mut tracker = Tracker::default();
            tracker.record_round(&PEERS, [probe(2, '.')].into_iter());

            first_rounds.chars().chain(['s'; 100]).position(|round| {
                tracker.record_round(
                    &PEERS,
                    [Probe { address: [10, 0, 0, 2].into(), ..probe(2, round) }].into_iter(),
                );
                !tracker.lost().is_empty()
            })
        };

        assert_eq!(rounds_until_lost(""), Some(MOVE_ROUNDS as usize));
        assert_eq!(rounds_until_lost("sss."), Some(5), "the first answer ends the move");
    }

    #[test]
    fn suspected_or_dead_node_is_not_reported() {
        assert_eq!(play("xsssddd."), ".aaaaaa.");
        assert_eq!(play("xxxd"), ".aRa");
    }

    #[test]
    fn starting_node_is_avoided_but_not_reported() {
        assert_eq!(play("jjjj????xx."), ".aaaaaaaaa.");
    }

    #[test]
    fn path_that_is_blocked_from_the_start_is_reported_once_it_is_set_up() {
        assert_eq!(play("jj??x???"), ".aaaaaRR");
    }

    #[test]
    fn path_that_has_worked_needs_no_confirmation() {
        assert_eq!(play(".???"), "..aR");
        assert_eq!(play(".?s??"), "..aaR");
    }

    #[test]
    fn node_that_does_not_answer_at_all_needs_no_confirmation() {
        assert_eq!(play("nnn"), ".aR");
        assert_eq!(play(".nNnNn"), "..aaaR");
    }

    #[test]
    fn rebooted_node_must_confirm_again() {
        assert_eq!(play(".d????xxx"), "..aaaaaaR");
        assert_eq!(play(".nnN???xxx"), "..aaaaaaaR", "without a quorum, it was never declared dead");
    }

    #[test]
    fn only_a_ready_node_with_a_silent_overlay_is_asked() {
        let is_asked = |rounds: &str| {
            let mut tracker = Tracker::default();
            for round in rounds.chars() {
                tracker.record_round(&PEERS, [probe(2, round)].into_iter());
            }

            tracker.unconfirmed().contains(&NodeId(2))
        };

        for rounds in ["?", "j?", "?s", ".d?"] {
            assert!(is_asked(rounds), "{rounds}");
        }
        for rounds in [".", "j", "d", "n", ".?", "?.", "?x?"] {
            assert!(!is_asked(rounds), "{rounds}");
        }
    }

    #[test]
    fn path_is_doubtful_until_it_works_or_its_node_is_known_to_be_down() {
        let is_doubtful = |rounds: &str, state, is_suspected| {
            let mut tracker = Tracker::default();
            for round in rounds.chars() {
                tracker.record_round(&PEERS, [probe(2, round)].into_iter());
            }
            // A round that omits the path does not change it.
            tracker.record_round(&PEERS, [probe(3, '.')].into_iter());

            tracker.is_doubtful(NodeId(2), state, is_suspected)
        };

        assert!(!is_doubtful(".", PeerState::InService, false));
        assert!(is_doubtful(".", PeerState::Unhealthy, true));
        assert!(is_doubtful(".x", PeerState::InService, false));
        assert!(is_doubtful("xxx..", PeerState::InService, false), "it is still reported");
        assert!(!is_doubtful("xxx...", PeerState::InService, false));
        assert!(!is_doubtful(".dd", PeerState::Unhealthy, true));
        assert!(is_doubtful(".dd", PeerState::Unhealthy, false), "it is back");
    }
}
