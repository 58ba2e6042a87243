//! What became of the greedy client's requests, and whether they loaded the cluster.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::report::Check;

/// A node was under load in a round if it served this many lists, and a watch.
const MIN_LISTS: u64 = 10;

/// Requests that are still waiting at the end of their round are cancelled, and not counted.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Requests {
    pub served: u64,
    /// With 429.
    pub refused: u64,
    /// With another status, or with their connection.
    pub failed: u64,
}

/// The requests to one node in one round.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Counts {
    pub lists: Requests,
    pub watches: Requests,
    pub last_error: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct Round {
    pub at_ms: u64,
    /// By node name.
    pub nodes: BTreeMap<String, Counts>,
}

impl Requests {
    fn plus(self, other: Requests) -> Requests {
        Requests {
            served: self.served + other.served,
            refused: self.refused + other.refused,
            failed: self.failed + other.failed,
        }
    }
}

impl fmt::Display for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} served, {} refused, {} failed", self.served, self.refused, self.failed)
    }
}

impl Round {
    fn has_loaded_a_node(&self) -> bool {
        self.nodes.values().any(|counts| counts.lists.served >= MIN_LISTS && counts.watches.served > 0)
    }
}

/// Inconclusive unless at least half of the rounds loaded a node. Faults explain the others.
pub fn check(rounds: &[Round]) -> Check {
    let all_counts = || rounds.iter().flat_map(|round| round.nodes.values());
    let lists = all_counts().map(|counts| counts.lists).fold(Requests::default(), Requests::plus);
    let watches = all_counts().map(|counts| counts.watches).fold(Requests::default(), Requests::plus);

    let loaded_count = rounds.iter().filter(|round| round.has_loaded_a_node()).count();
    let has_loaded = loaded_count > 0 && loaded_count * 2 >= rounds.len();

    let mut summary = format!(
        "lists: {lists}; watches: {watches}; {loaded_count} of {} rounds loaded a node",
        rounds.len()
    );
    if !has_loaded && let Some(error) = all_counts().rev().find_map(|counts| counts.last_error.as_ref()) {
        summary.push_str(&format!("; last error: {error}"));
    }

    Check::new("greedy-client", summary, Vec::new(), has_loaded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Verdict;

    fn round(served_lists: u64, served_watches: u64) -> Round {
        let counts = Counts {
            lists: Requests { served: served_lists, refused: 500, failed: 1 },
            watches: Requests { served: served_watches, refused: 2, failed: 0 },
            last_error: Some("403 Forbidden".to_owned()),
        };

        Round { at_ms: 0, nodes: [("host1".to_owned(), counts)].into() }
    }

    #[test]
    fn summary_adds_up_all_rounds() {
        let check = check(&[round(30, 7), round(0, 0)]);

        assert_eq!(check.verdict, Verdict::Passed);
        assert_eq!(
            check.summary,
            "lists: 30 served, 1000 refused, 2 failed; watches: 7 served, 4 refused, 0 failed; 1 of 2 rounds loaded a node"
        );
    }

    #[test]
    fn client_that_was_hardly_served_proves_nothing() {
        let mostly_idle = [round(30, 7), round(0, 0), round(0, 0)];
        for rounds in [&[][..], &[round(9, 7)], &[round(30, 0)], &mostly_idle] {
            assert_eq!(check(rounds).verdict, Verdict::Inconclusive, "{rounds:?}");
        }

        assert!(check(&mostly_idle).summary.ends_with("last error: 403 Forbidden"));
    }
}
