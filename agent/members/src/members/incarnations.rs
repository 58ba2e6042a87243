//! Detects two agents that run with the same node identity.
//!
//! Each start of an agent is an incarnation, with a random number that it announces periodically. If a
//! superseded incarnation is heard again, both are running. There is no way to tell which is the original.
//!
//! Addresses would not tell, because a node can move, have several or be behind NAT, and a clone has the same
//! boot counter. A cloned voter that `recovery::copies` has not refused can vote twice in the roughly five seconds
//! before detection. Such a clone of a sole voter becomes a second cluster, which nothing can detect.

use std::collections::BTreeMap;

use agent_cores::timing;
use raft_store::NodeId;

/// Announcements from a superseded incarnation may still be in flight for this long.
const MAX_IN_FLIGHT_MS: u64 = 2_500;

/// An agent process and its reported location.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Incarnation {
    number: u64,
    location: String,
}

#[derive(Debug)]
struct History {
    current: Incarnation,
    /// The superseded incarnations by number, with the time at which each was superseded.
    superseded_at: BTreeMap<u64, u64>,
    /// Two incarnations that ran at the same time.
    duplicates: Vec<Incarnation>,
}

/// An incarnation that has been requesting a new key.
#[derive(Debug, Clone, Copy)]
struct KeyRequest {
    number: u64,
    since: u64,
}

/// Each member's known incarnations.
#[derive(Debug, Default)]
pub struct Incarnations {
    histories: BTreeMap<NodeId, History>,
    key_requests: BTreeMap<NodeId, KeyRequest>,
}

/// Whether an incarnation may replace its member's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MayReplace {
    Yes,
    /// Another incarnation may still announce itself.
    NotYet,
    /// Another incarnation is running. Holds the locations of both.
    Duplicate([String; 2]),
}

impl Incarnations {
    /// Handles an incarnation's request for a new key. It is granted once no other incarnation of the member
    /// has been heard for long enough since the first request.
    pub fn may_replace(&mut self, now: u64, node: NodeId, number: u64, location: &str) -> MayReplace {
        // The request also counts as an announcement, so two incarnations that take turns requesting are both detected.
        if let Some(locations) = self.observe(now, node, number, location) {
            return MayReplace::Duplicate(locations);
        }

        let new_request = KeyRequest { number, since: now };
        let request = self.key_requests.entry(node).or_insert(new_request);
        if request.number != number {
            *request = new_request;
        }

        let long_enough = now.saturating_sub(request.since) >= timing::DUPLICATE_DETECTION.as_millis() as u64;
        if long_enough { MayReplace::Yes } else { MayReplace::NotYet }
    }

    /// Records an announcement. Returns both locations if two incarnations are running as this member.
    pub fn observe(&mut self, now: u64, node: NodeId, number: u64, location: &str) -> Option<[String; 2]> {
        let incarnation = Incarnation { number, location: location.to_owned() };
        let Some(history) = self.histories.get_mut(&node) else {
            self.histories.insert(
                node,
                History { current: incarnation, superseded_at: BTreeMap::new(), duplicates: Vec::new() },
            );
            return None;
        };

        if !history.duplicates.contains(&incarnation) {
            match history.superseded_at.get(&number) {
                _ if history.current.number == number => return None,
                None => {
                    let superseded = std::mem::replace(&mut history.current, incarnation);
                    history.superseded_at.insert(superseded.number, now);
                    return None;
                }
                Some(since) if now.saturating_sub(*since) < MAX_IN_FLIGHT_MS => return None,
                Some(_) => history.duplicates = vec![history.current.clone(), incarnation],
            }
        }

        let [first, second] = history.duplicates.as_slice() else { return None };
        Some([first.location.clone(), second.location.clone()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);

    #[test]
    fn consecutive_restarts_are_not_duplicates() {
        let mut incarnations = Incarnations::default();
        for (now, number) in [(0, 1), (2_000, 1), (4_000, 2), (4_100, 1), (6_000, 2), (9_000, 3), (60_000, 4)]
        {
            assert_eq!(incarnations.observe(now, NODE, number, "a"), None, "at {now}");
        }
    }

    #[test]
    fn a_key_is_replaced_only_after_no_other_incarnation_was_heard() {
        let mut incarnations = Incarnations::default();
        incarnations.observe(0, NODE, 1, "host2");
        assert_eq!(incarnations.may_replace(1_000, NODE, 2, "host2"), MayReplace::NotYet);

        incarnations.observe(2_000, NODE, 1, "host2");
        assert_eq!(
            incarnations.may_replace(6_000, NODE, 2, "host2"),
            MayReplace::NotYet,
            "announcements may be delayed"
        );

        assert_eq!(incarnations.may_replace(8_000, NODE, 2, "host2"), MayReplace::Yes);

        // The wait restarts for another incarnation, and also applies to a member that was never heard.
        assert_eq!(incarnations.may_replace(9_000, NODE, 3, "host2"), MayReplace::NotYet);
        assert_eq!(Incarnations::default().may_replace(9_000, NODE, 3, "host2"), MayReplace::NotYet);
    }

    #[test]
    fn a_cloned_disk_does_not_displace_the_running_original() {
        let mut incarnations = Incarnations::default();
        incarnations.observe(0, NODE, 1, "host2");
        assert_eq!(incarnations.may_replace(1_000, NODE, 2, "host4"), MayReplace::NotYet);

        incarnations.observe(2_000, NODE, 1, "host2");
        let expected = Some(["host4".to_string(), "host2".to_string()]);
        assert_eq!(incarnations.observe(4_000, NODE, 1, "host2"), expected, "the original is notified");

        let both = MayReplace::Duplicate(["host4".into(), "host2".into()]);
        assert_eq!(incarnations.may_replace(5_000, NODE, 2, "host4"), both);
        assert_eq!(incarnations.may_replace(60_000, NODE, 2, "host4"), both);
    }

    #[test]
    fn two_incarnations_that_both_request_a_new_key_are_both_refused() {
        let mut incarnations = Incarnations::default();
        for now in (0..4_000).step_by(1_000) {
            for (number, location) in [(1, "host2"), (2, "host4")] {
                let may = incarnations.may_replace(now, NODE, number, location);
                assert_eq!(may != MayReplace::NotYet, now >= 3_000, "{number} at {now}: {may:?}");
                assert_ne!(may, MayReplace::Yes);
            }
        }
    }

    #[test]
    fn reappearing_incarnation_is_a_duplicate() {
        let mut incarnations = Incarnations::default();
        assert_eq!(incarnations.observe(0, NODE, 1, "host2"), None);
        assert_eq!(incarnations.observe(1_000, NODE, 2, "host4"), None);
        assert_eq!(incarnations.observe(2_000, NODE, 1, "host2"), None, "it may have been in flight");

        let both = Some(["host4".to_string(), "host2".to_string()]);
        assert_eq!(incarnations.observe(4_000, NODE, 1, "host2"), both);
        assert_eq!(incarnations.observe(4_100, NODE, 2, "host4"), both);
        assert_eq!(incarnations.observe(4_200, NodeId(8), 2, "host4"), None);
        assert_eq!(incarnations.observe(90_000, NODE, 3, "host2"), None, "an operator has intervened");
    }
}
