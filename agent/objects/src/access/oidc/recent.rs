//! Counts the problems of the tokens that this node has seen lately (docs/decisions/0275-token-problems.md).

use agent_cluster::clock;
use api::skein_v1::TokenProblem;
use parking_lot::Mutex;

const MAX_PROBLEMS: usize = 64;
const RETENTION_MS: u64 = 3_600_000;

static LOCAL: Mutex<Recent> = Mutex::new(Recent(Vec::new()));

pub(super) fn record(problem: TokenProblem) {
    LOCAL.lock().record(problem, clock::millis());
}

pub fn local() -> Vec<TokenProblem> {
    LOCAL.lock().list(clock::millis())
}

/// Adds up the problems of several nodes. The newest comes first.
pub fn merged(mut problems: Vec<TokenProblem>) -> Vec<TokenProblem> {
    problems.sort_by_key(|problem| problem.age_seconds);

    let mut distinct: Vec<TokenProblem> = Vec::new();
    for problem in problems {
        if let Some(newest) = distinct.iter_mut().find(|other| is_same(other, &problem)) {
            newest.count = newest.count.saturating_add(problem.count);
        } else if distinct.len() < MAX_PROBLEMS {
            distinct.push(problem);
        }
    }

    distinct
}

fn is_same(left: &TokenProblem, right: &TokenProblem) -> bool {
    left.issuer == right.issuer && left.message == right.message
}

/// Each problem with the time of its last request, the newest first.
struct Recent(Vec<(TokenProblem, u64)>);

impl Recent {
    fn record(&mut self, mut problem: TokenProblem, now_ms: u64) {
        self.expire(now_ms);
        if let Some(index) = self.0.iter().position(|(other, _)| is_same(other, &problem)) {
            let (earlier, _) = self.0.remove(index);
            problem.count += earlier.count;
        }

        self.0.insert(0, (problem, now_ms));
        self.0.truncate(MAX_PROBLEMS);
    }

    fn list(&mut self, now_ms: u64) -> Vec<TokenProblem> {
        self.expire(now_ms);

        let with_age = |(problem, last_ms): &(TokenProblem, u64)| TokenProblem {
            age_seconds: (now_ms.saturating_sub(*last_ms) / 1000) as u32,
            ..problem.clone()
        };
        self.0.iter().map(with_age).collect()
    }

    fn expire(&mut self, now_ms: u64) {
        self.0.retain(|(_, last_ms)| now_ms < last_ms + RETENTION_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(message: &str, count: u64, age_seconds: u32) -> TokenProblem {
        TokenProblem { message: message.into(), count, age_seconds, ..TokenProblem::default() }
    }

    #[test]
    fn frequent_problem_displaces_no_other() {
        let mut recent = Recent(Vec::new());
        recent.record(problem("rare", 1, 0), 0);
        for _ in 0..1000 {
            recent.record(problem("frequent", 1, 0), 2000);
        }

        let with_other_node = [vec![problem("frequent", 1, 9)], recent.list(5000)].concat();
        assert_eq!(merged(with_other_node), [problem("frequent", 1001, 3), problem("rare", 1, 5)]);
    }

    #[test]
    fn problems_are_limited_and_expire() {
        let mut recent = Recent(Vec::new());
        for number in 0..2 * MAX_PROBLEMS {
            recent.record(problem(&number.to_string(), 1, 0), 0);
        }

        assert_eq!(recent.list(RETENTION_MS - 1).len(), MAX_PROBLEMS);
        assert!(recent.list(RETENTION_MS).is_empty());
    }
}
