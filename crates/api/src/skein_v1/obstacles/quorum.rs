//! Counts the voters that remain without one node.

use std::collections::{BTreeMap, BTreeSet};

use super::{Obstacle, ObstacleKind};

/// Pairs of nodes of which the first reports that it cannot reach the second.
pub type BrokenLinks = BTreeSet<(String, String)>;

/// The nodes whose votes cannot be counted on, each with the reason.
pub type Absences = BTreeMap<String, Absence>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// The node that checks gets no response from it.
    Silent,
    CannotWrite,
    Drill,
    /// Another operation may take it down at any moment.
    Restarting,
    /// It keeps its vote until the leader has replaced it.
    Removed,
}

impl Absence {
    pub fn of_all(self, nodes: impl IntoIterator<Item = String>) -> Absences {
        nodes.into_iter().map(|node| (node, self)).collect()
    }

    fn predicate(self) -> &'static str {
        match self {
            Absence::Silent => "does not respond to this node",
            Absence::CannotWrite => "is unable to store writes",
            Absence::Drill => "is in a drill",
            Absence::Restarting => "is restarting",
            Absence::Removed => "has been removed",
        }
    }
}

/// Whether the quorum survives without one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuorumCheck {
    /// Whether one remaining voter reaches a majority, as a leader must.
    pub holds: bool,
    pub is_voter: bool,
    pub voters: usize,
    pub remaining: usize,
    pub summary: String,
}

impl QuorumCheck {
    pub fn without(
        node: &str,
        voters: &BTreeSet<String>,
        unavailable: &Absences,
        broken: &BrokenLinks,
    ) -> QuorumCheck {
        let remains = |voter: &&String| *voter != node && !unavailable.contains_key(*voter);
        let remaining: Vec<&String> = voters.iter().filter(remains).collect();
        let majority = voters.len() / 2 + 1;
        let mut summary =
            format!("{} of {} voters would remain, and it needs {majority}", remaining.len(), voters.len());

        let describe = |voter: &String| Some(format!("{voter} {}", unavailable.get(voter)?.predicate()));
        let missing: Vec<String> = voters.iter().filter_map(describe).collect();
        if !missing.is_empty() {
            summary += &format!(" ({})", missing.join(", "));
        }

        let relevant =
            broken.iter().filter(|(from, to)| remaining.contains(&from) && remaining.contains(&to));
        let pairs: BTreeSet<[&String; 2]> = relevant.map(|(from, to)| [from.min(to), from.max(to)]).collect();
        if !pairs.is_empty() {
            let names: Vec<String> = pairs.iter().map(|[one, other]| format!("{one} and {other}")).collect();
            summary += &format!(", but the network fails between {}", names.join(", "));
        }

        let lost_votes = |voter: &&String| pairs.iter().filter(|pair| pair.contains(voter)).count();
        QuorumCheck {
            holds: remaining.iter().any(|voter| remaining.len() - lost_votes(voter) >= majority),
            is_voter: voters.contains(node),
            voters: voters.len(),
            remaining: remaining.len(),
            summary,
        }
    }

    /// `None` if the quorum holds, or does not depend on the node.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let kind = if self.holds || !self.is_voter {
            return None;
        } else if self.voters == 1 {
            ObstacleKind::OnlyVoter
        } else if 2 * self.remaining > self.voters {
            ObstacleKind::Links
        } else {
            ObstacleKind::Quorum
        };

        let message = format!("the cluster would lose its quorum: {}", self.summary);
        Some(Obstacle::new(kind, &self.summary, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ObstacleKind::{Links, OnlyVoter, Quorum};

    #[test]
    fn the_quorum_holds_if_one_remaining_voter_reaches_a_majority() {
        let names = |letters: &str| letters.chars().map(String::from).collect();

        for (voters, unavailable, links, expected) in [
            ("a", "", "", Some(OnlyVoter)),
            ("b", "", "", None),
            ("abc", "", "", None),
            ("abc", "axy", "", None),
            ("abc", "b", "", Some(Quorum)),
            ("bcd", "b", "", None),
            ("abc", "", "cb", Some(Links)),
            ("abc", "", "ab ca bz", None),
            ("abcd", "b", "", Some(Quorum)),
            ("abcde", "e", "bc cb", None),
            ("abcde", "de", "", Some(Quorum)),
            ("abcde", "e", "bc bd", Some(Links)),
            ("abcde", "", "bc de", None),
            ("abcde", "", "bd be cd ce", Some(Links)),
        ] {
            let broken = links.split_whitespace().map(|pair| (pair[..1].into(), pair[1..].into())).collect();
            let absences = Absence::Silent.of_all(unavailable.chars().map(String::from));
            let check = QuorumCheck::without("a", &names(voters), &absences, &broken);

            let kind = check.obstacle().map(|obstacle| obstacle.kind);
            assert_eq!(kind, expected, "{voters} {unavailable} {links}: {}", check.summary);
            assert_eq!(check.holds, expected.is_none());
        }
    }

    #[test]
    fn the_summary_names_why_each_voter_is_missing() {
        let voters = "abcde".chars().map(String::from).collect();
        let absences = Absences::from([("b".into(), Absence::Drill), ("c".into(), Absence::CannotWrite)]);

        assert_eq!(
            QuorumCheck::without("a", &voters, &absences, &BrokenLinks::new()).summary,
            "2 of 5 voters would remain, and it needs 3 (b is in a drill, c is unable to store writes)"
        );
    }
}
