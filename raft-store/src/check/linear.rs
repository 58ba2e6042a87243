//! Linearizability checker (property A1) that does not rely on revisions. It searches for an order of all
//! operations on one key, each between its call and its return, in which a plain register gives the same
//! results. This is Wing and Gong's search with Lowe's cache of visited states.

use std::collections::HashSet;

/// An operation and its result. Values are unique; 0 means "no entry".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Write(u64),
    Read(u64),
    /// Compare-and-set: the expected value, the new value, and whether it took effect.
    Swap(u64, u64, bool),
}

#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub act: Action,
    pub called: u64,
    /// The time of the response, or `u64::MAX` if the outcome is unknown.
    pub returned: u64,
}

/// The register's value after the operation, or `None` if the operation's result is impossible for this value.
fn value_after(value: u64, act: Action) -> Option<u64> {
    match act {
        Action::Write(new) => Some(new),
        Action::Read(seen) => (seen == value).then_some(value),
        Action::Swap(expected, new, true) => (expected == value).then_some(new),
        Action::Swap(expected, _, false) => (expected != value).then_some(value),
    }
}

/// The search exceeded its step limit, so the history may or may not be linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undecided;

/// Whether the history of one key is linearizable.
pub fn is_linearizable(operations: &[Operation]) -> bool {
    check_with_limit(operations, usize::MAX) == Ok(true)
}

/// Like `is_linearizable`, but gives up after `steps` steps.
pub fn check_with_limit(operations: &[Operation], steps: usize) -> Result<bool, Undecided> {
    let mut order: Vec<Operation> = operations.to_vec();
    // Operations with an unknown outcome go last, so they are tried only when nothing else fits.
    order.sort_by_key(|operation| (operation.returned == u64::MAX, operation.called, operation.returned));
    let completed = order.iter().filter(|operation| operation.returned != u64::MAX).count();
    let done = vec![false; order.len()];
    Search { operations: order, completed, done, visited: HashSet::new(), steps_left: steps }.explore()
}

struct Search {
    operations: Vec<Operation>,
    /// The number of operations that returned. They come first in `operations`.
    completed: usize,
    steps_left: usize,
    done: Vec<bool>,
    visited: HashSet<(Vec<u64>, u64)>,
}

impl Search {
    /// Depth-first search, without recursion because histories are thousands of operations long.
    fn explore(&mut self) -> Result<bool, Undecided> {
        // The chosen operations, each with the value before it. After backtracking, the search resumes at the
        // next index.
        let mut chosen: Vec<(usize, u64)> = Vec::new();
        let mut value = 0;
        let mut resume_at = 0;
        let mut first_pending = 0;
        let is_completed = |operation: &Operation| usize::from(operation.returned != u64::MAX);
        let mut remaining = self.completed;
        loop {
            self.steps_left = self.steps_left.checked_sub(1).ok_or(Undecided)?;
            while first_pending < self.completed && self.done[first_pending] {
                first_pending += 1;
            }

            if remaining == 0 {
                return Ok(true);
            }

            match self.next_candidate(first_pending, resume_at, value) {
                Some((index, after)) => {
                    chosen.push((index, value));
                    self.done[index] = true;
                    remaining -= is_completed(&self.operations[index]);
                    value = after;
                    resume_at = 0;
                }
                None => {
                    let Some((index, before)) = chosen.pop() else { return Ok(false) };
                    self.done[index] = false;
                    remaining += is_completed(&self.operations[index]);
                    first_pending = first_pending.min(index);
                    value = before;
                    resume_at = index + 1;
                }
            }
        }
    }

    /// The first operation at or after `from` that may come next: no remaining operation returned before it was called.
    fn next_candidate(&mut self, first_pending: usize, from: usize, value: u64) -> Option<(usize, u64)> {
        let mut earliest_return = u64::MAX;
        for index in first_pending..self.completed {
            let operation = self.operations[index];
            if self.done[index] {
                continue;
            }
            if operation.called > earliest_return {
                break;
            }

            earliest_return = earliest_return.min(operation.returned);
            if index >= from
                && let Some(after) = value_after(value, operation.act)
                && self.visit_if_new(index, after)
            {
                return Some((index, after));
            }
        }

        for index in from.max(self.completed)..self.operations.len() {
            let operation = self.operations[index];
            if !self.done[index]
                && operation.called <= earliest_return
                && let Some(after) = value_after(value, operation.act)
                && self.visit_if_new(index, after)
            {
                return Some((index, after));
            }
        }

        None
    }

    /// Records the state that follows this operation as visited. Returns false if it was visited before.
    fn visit_if_new(&mut self, index: usize, after: u64) -> bool {
        self.done[index] = true;
        let mut bits = vec![0u64; self.done.len().div_ceil(64)];
        for (at, done) in self.done.iter().enumerate() {
            bits[at / 64] |= u64::from(*done) << (at % 64);
        }

        self.done[index] = false;
        self.visited.insert((bits, after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(act: Action, called: u64, returned: u64) -> Operation {
        Operation { act, called, returned }
    }

    #[test]
    fn valid_histories_are_linearizable() {
        use Action::*;

        let concurrent = [op(Write(1), 0, 10), op(Read(0), 1, 5), op(Read(1), 2, 12), op(Write(2), 3, 20)];
        assert!(is_linearizable(&concurrent));

        let swaps = [op(Swap(0, 1, true), 0, 5), op(Swap(0, 2, false), 1, 9), op(Swap(1, 3, true), 6, 8)];
        assert!(is_linearizable(&swaps));

        let unknown = [op(Write(1), 0, u64::MAX), op(Read(0), 5, 6), op(Read(1), 7, 8)];
        assert!(is_linearizable(&unknown));
        assert!(
            is_linearizable(&[op(Write(1), 0, u64::MAX), op(Read(0), 5, 6)]),
            "it may never have happened"
        );
    }

    #[test]
    fn unknown_outcomes_keep_the_search_small() {
        use Action::*;

        let mut history = Vec::new();
        for n in 1..2_000 {
            history.push(op(Write(n), 10 * n, 10 * n + 5));
            history.push(op(Read(n), 10 * n + 6, 10 * n + 7));
            if n % 40 == 0 {
                history.push(op(Write(1_000_000 + n), 10 * n, u64::MAX));
            }
        }

        assert_eq!(check_with_limit(&history, 1_000_000), Ok(true));
        history.push(op(Read(1_000_040), 25_000, 25_001));
        assert_eq!(check_with_limit(&history, 1_000_000), Ok(true));
        assert_eq!(check_with_limit(&history, 10), Err(Undecided));
    }

    #[test]
    fn invalid_histories_are_not_linearizable() {
        use Action::*;

        assert!(!is_linearizable(&[op(Write(1), 0, 1), op(Read(0), 2, 3)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 1), op(Read(1), 2, 3), op(Read(0), 4, 5)]));
        assert!(!is_linearizable(&[op(Swap(0, 1, true), 0, 5), op(Swap(0, 2, true), 1, 9)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 1), op(Write(2), 2, 3), op(Swap(2, 4, false), 4, 5)]));

        let flip = [op(Write(1), 0, 9), op(Write(2), 0, 9), op(Read(1), 10, 11), op(Read(2), 12, 13)];
        assert!(!is_linearizable(&flip));
    }
}
