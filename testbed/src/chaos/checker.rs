//! Checks a history without knowing the injected faults: each key is linearizable, all watches agree, and
//! lists are consistent with the watches.
//!
//! A seed reproduces the choice of faults but not their timing, so a failed run saves its history, which
//! `testbed judge FILE` checks again. Writes with an unknown outcome would make the search exponential, so
//! all values are unique and two watchers record every change. A write that no watcher saw never happened,
//! unless the watches have a gap.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::check::linear::{self, Action, Operation};
use raft_store::check::watch::ReferenceHistory;

use super::history::{Call, History, List, Outcome, Request};

/// The step limit of the linearizability search for one key. A valid history needs about one step per operation.
const MAX_STEPS: usize = 2_000_000;

/// Writes in this many microseconds at the end of a run need not have been delivered by a watch.
const DELIVERY_GRACE_MICROS: u64 = 2_000_000;

/// The store keeps the changes of at least this period for watches, subject to `HISTORY_REVISIONS`.
const HISTORY_MS: u64 = raft_store::timing::HISTORY_MS;
/// The number of changes, of at most 4 KB each, that fit into the store's watch history.
const HISTORY_REVISIONS: u64 = raft_store::limits::HISTORY_BYTES >> 12;

/// Statistics on what was checked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub operations: usize,
    pub unknown: usize,
    pub unknown_done: usize,
    pub changes: usize,
    pub watches: usize,
    pub lists: usize,
    pub stale_lists: usize,
    /// Lists for which the agent warned that the latest changes may be missing.
    pub unsure_lists: usize,
    /// Lists that required the latest revision that their client had seen at any agent.
    pub carried: usize,
    /// Watches that ended with an error because their revision had expired.
    pub expired: usize,
    /// Keys whose search hit the step limit.
    pub undecided: usize,
}

type Changes = ReferenceHistory<u64, u64>;

/// Checks a history. Returns statistics and the violations, of which a valid history has none.
pub fn check(history: &History) -> (Counts, Vec<String>) {
    let mut violations = Vec::new();
    let changes = merge_changes(history, &mut violations);
    let covered_up_to = covered_revision(history);

    for watch in &history.watches {
        let events: Vec<_> =
            watch.events.iter().map(|event| (event.revision, event.key, event.value)).collect();
        if let Err(error) = changes.check_watch(watch.from, &events, watch.bookmark) {
            violations.push(format!("host{}: {error}", watch.host + 1));
        }
    }

    check_acknowledged_writes(history, &changes, covered_up_to, &mut violations);
    check_lists(history, &changes, covered_up_to, &mut violations);
    check_revision_order(history, &mut violations);
    check_watch_errors(history, &mut violations);

    let mut counts = Counts {
        operations: history.calls.iter().filter(|call| call.outcome != Outcome::Nothing).count(),
        unknown: history.calls.iter().filter(|call| call.outcome == Outcome::Unknown).count(),
        changes: changes.changes().count(),
        watches: history.watches.len(),
        lists: history.lists.len(),
        stale_lists: history.lists.iter().filter(|list| list.stale).count(),
        unsure_lists: history.lists.iter().filter(|list| list.has_warning).count(),
        carried: history.lists.iter().filter(|list| list.at_least > 0).count(),
        expired: history.watches.iter().filter(|watch| watch.error.is_some()).count(),
        ..Counts::default()
    };

    check_linearizable(history, covered_up_to, &mut counts, &mut violations);
    check_coverage(history, covered_up_to, &counts, &mut violations);
    (counts, violations)
}

/// Reports missing coverage as a failure, so that a run cannot pass vacuously.
fn check_coverage(history: &History, covered_up_to: u64, counts: &Counts, violations: &mut Vec<String>) {
    if [counts.operations, counts.lists, counts.carried, counts.watches].contains(&0) {
        violations.push(format!("nothing to check: {counts:?}"));
    }
    if counts.undecided > 0 {
        violations
            .push(format!("{} keys could not be checked within {MAX_STEPS} steps each", counts.undecided));
    }

    // The run may end before the watches deliver the last writes.
    let ended_at = history.calls.iter().map(|call| call.returned).max().unwrap_or(0);
    let is_covered = |call: &&Call| match call.outcome {
        Outcome::Done { revision, .. } => {
            revision <= covered_up_to || call.returned + DELIVERY_GRACE_MICROS >= ended_at
        }
        _ => true,
    };
    let uncovered_count = history
        .calls
        .iter()
        .filter(|call| call.request.written_value().is_some() && !is_covered(call))
        .count();

    if uncovered_count > 0 {
        violations.push(format!(
            "the watches have a gap after revision {covered_up_to}: {uncovered_count} later acknowledged writes were not checked"
        ));
    }
}

/// Merges the changes from all watches, and reports disagreements between them.
fn merge_changes(history: &History, violations: &mut Vec<String>) -> Changes {
    let mut changes = Changes::default();
    for watch in &history.watches {
        for event in &watch.events {
            if let Err(error) = changes.record(event.revision, &event.key, &event.value) {
                violations.push(format!("host{}: {error}", watch.host + 1));
            }
        }
    }

    changes
}

/// The revision up to which the watches together cover every change without a gap.
fn covered_revision(history: &History) -> u64 {
    let end_of = |from: u64, last: Option<u64>, bookmark: Option<u64>| last.max(bookmark).unwrap_or(from);
    let mut spans: Vec<(u64, u64)> = history
        .watches
        .iter()
        .map(|watch| {
            (watch.from, end_of(watch.from, watch.events.last().map(|e| e.revision), watch.bookmark))
        })
        .collect();

    spans.sort_unstable();
    let mut covered_up_to = history.start_revision;
    for (from, to) in spans {
        if from <= covered_up_to {
            covered_up_to = covered_up_to.max(to);
        }
    }

    covered_up_to
}

/// C3: an acknowledged write is in the history at its reported revision. A write reported as not applied is not.
fn check_acknowledged_writes(
    history: &History,
    changes: &Changes,
    covered_up_to: u64,
    violations: &mut Vec<String>,
) {
    let values: BTreeSet<(u64, u64)> =
        changes.changes().filter_map(|(_, key, after)| after.map(|value| (*key, value))).collect();
    for call in &history.calls {
        let Some(value) = call.request.written_value() else { continue };
        match call.outcome {
            Outcome::Done { revision, .. }
                if revision <= covered_up_to && changes.at(revision, &call.key) != Some(&Some(value)) =>
            {
                violations.push(format!("C3: {call:?} was acknowledged and is not in the history"));
            }
            Outcome::Nothing | Outcome::Absent | Outcome::Conflict if values.contains(&(call.key, value)) => {
                violations.push(format!("A1: {call:?} was reported as not applied but is in the history"));
            }
            _ => {}
        }
    }
}

/// A5: a list equals the result of all changes up to its revision. A6: an agent's lists never go back in time.
fn check_lists(history: &History, changes: &Changes, covered_up_to: u64, violations: &mut Vec<String>) {
    for list in history.lists.iter().filter(|list| list.revision <= covered_up_to) {
        let listed_state: BTreeMap<u64, (u64, u64)> =
            list.items.iter().map(|(key, value, revision)| (*key, (*revision, *value))).collect();
        let expected_state = changes.state_at(list.revision);
        if listed_state != expected_state {
            violations.push(format!(
                "A5: host{} listed {listed_state:?} at {}; the changes add up to {expected_state:?}",
                list.host + 1,
                list.revision
            ));
        }
    }

    for list in history.lists.iter().filter(|list| list.revision < list.at_least) {
        violations.push(format!(
            "A6: host{} listed {} to a client that had seen and requested {}",
            list.host + 1,
            list.revision,
            list.at_least
        ));
    }

    for host in 0..history.hosts {
        let host_lists = history.lists.iter().filter(|list| list.host == host);
        check_monotonic("A6", host_lists.collect(), violations);
    }

    let fresh_lists = history.lists.iter().filter(|list| !list.stale);
    check_monotonic("A1", fresh_lists.collect(), violations);
}

/// An agent that restarts without a leader may lack the changes of this many microseconds before it died. This covers a
/// tick and a sync (docs/decisions/0102).
const CRASH_WINDOW_MICROS: u64 = 1_000_000;

/// Whether each consecutive run of lists newer than `revision` lasted at most `CRASH_WINDOW_MICROS`, as it does if the agent died
/// right then. `completed_lists` is sorted by completion time.
fn is_within_crash_window(completed_lists: &[&List], revision: u64) -> bool {
    let runs =
        completed_lists.chunk_by(|list, next| (list.revision > revision) == (next.revision > revision));
    runs.filter(|run| run[0].revision > revision)
        .all(|run| run[run.len() - 1].returned - run[0].returned <= CRASH_WINDOW_MICROS)
}

/// A list that began after another had ended must not be older, unless the agent warned that it may be.
fn check_monotonic(name: &str, mut lists: Vec<&List>, violations: &mut Vec<String>) {
    lists.sort_by_key(|list| list.called);
    let mut completed_lists: Vec<&List> = lists.clone();
    completed_lists.sort_by_key(|list| list.returned);

    let mut newest_revision = 0;
    let mut next_completed = 0;
    for list in lists {
        while completed_lists
            .get(next_completed)
            .is_some_and(|earlier_list| earlier_list.returned < list.called)
        {
            newest_revision = newest_revision.max(completed_lists[next_completed].revision);
            next_completed += 1;
        }

        let is_excused = list.has_warning
            && list.stale
            && is_within_crash_window(&completed_lists[..next_completed], list.revision);
        if list.revision < newest_revision && !is_excused {
            violations.push(format!(
                "{name}: host{} listed {} after {newest_revision} was shown",
                list.host + 1,
                list.revision
            ));
        }
    }
}

/// A4: a watch can resume anywhere in the history window. It may fail only with 410, and only if it is behind the
/// window.
fn check_watch_errors(history: &History, violations: &mut Vec<String>) {
    for watch in &history.watches {
        let Some((code, failed_at)) = watch.error else { continue };
        // `last_write_at` is the latest start of a write that the watch had already covered. Its position is no older than that.
        let covered_up_to =
            watch.events.last().map(|event| event.revision).max(watch.bookmark).unwrap_or(watch.from);
        let covered_writes = history.calls.iter().filter(|call| match call.outcome {
            Outcome::Done { revision, .. } => {
                call.request.written_value().is_some() && revision <= covered_up_to
            }
            _ => false,
        });
        let last_write_at = covered_writes.map(|call| call.called).max().unwrap_or(0);
        let revisions = history.calls.iter().filter(|call| call.called <= failed_at).filter_map(|call| {
            match call.outcome {
                Outcome::Done { revision, .. } => Some(revision),
                _ => None,
            }
        });

        let revisions_behind = revisions.max().unwrap_or(0).saturating_sub(covered_up_to);
        let is_in_window =
            failed_at < last_write_at + HISTORY_MS * 1_000 && revisions_behind < HISTORY_REVISIONS;
        if code != 410 || is_in_window {
            violations.push(format!(
                "A4: host{} ended a watch from {} with error {code} after {covered_up_to}, {revisions_behind} revisions behind",
                watch.host + 1,
                watch.from
            ));
        }
    }
}

/// A1 and A2, by revision: a write that starts after another was acknowledged has a higher revision, and a non-stale
/// list includes every write that was acknowledged before it started.
fn check_revision_order(history: &History, violations: &mut Vec<String>) {
    // When each write was acknowledged, and its revision.
    let mut acknowledgements: Vec<(u64, u64)> = Vec::new();
    // When each request began, the latest revision that may have been acknowledged by then, and its
    // description.
    let mut requests: Vec<(u64, u64, String)> = Vec::new();
    for call in &history.calls {
        if let (Some(_), Outcome::Done { revision, .. }) = (call.request.written_value(), call.outcome) {
            acknowledgements.push((call.returned, revision));
            requests.push((call.called, revision.saturating_sub(1), format!("{call:?}")));
        }
    }

    for list in history.lists.iter().filter(|list| !list.stale) {
        requests.push((
            list.called,
            list.revision,
            format!("a list at {} of host{}", list.revision, list.host + 1),
        ));
    }

    acknowledgements.sort_unstable();
    requests.sort_unstable();

    let mut newest_revision = 0;
    let mut next_acknowledgement = 0;
    for (called, max_revision, what) in requests {
        while acknowledgements.get(next_acknowledgement).is_some_and(|(returned, _)| *returned < called) {
            newest_revision = newest_revision.max(acknowledgements[next_acknowledgement].1);
            next_acknowledgement += 1;
        }

        if max_revision < newest_revision {
            violations.push(format!("A1: {what} began after {newest_revision} was acknowledged"));
        }
    }
}

/// A1: each key behaves as a linearizable register.
fn check_linearizable(
    history: &History,
    covered_up_to: u64,
    counts: &mut Counts,
    violations: &mut Vec<String>,
) {
    let first_seen_times = first_seen(history);
    let is_complete = history.calls.iter().all(|call| match call.outcome {
        Outcome::Done { revision, .. } => revision <= covered_up_to,
        _ => true,
    });

    let mut operations_by_key: BTreeMap<u64, Vec<Operation>> = BTreeMap::new();
    for call in &history.calls {
        let first_seen_at =
            call.request.written_value().and_then(|value| first_seen_times.get(&(call.key, value)).copied());
        if call.outcome == Outcome::Unknown {
            counts.unknown_done += usize::from(first_seen_at.is_some());
        }
        if let Some(operation) = to_operation(call, first_seen_at, is_complete) {
            operations_by_key.entry(call.key).or_default().push(operation);
        }
    }

    for (key, operations) in operations_by_key {
        match linear::check_with_limit(&operations, MAX_STEPS) {
            Ok(true) => {}
            Ok(false) => {
                violations.push(format!(
                    "A1: the {} operations on key {key} are not linearizable",
                    operations.len()
                ));
            }
            Err(linear::Undecided) => counts.undecided += 1,
        }
    }
}

/// When each value was first seen by any client.
fn first_seen(history: &History) -> BTreeMap<(u64, u64), u64> {
    let mut times: BTreeMap<(u64, u64), u64> = BTreeMap::new();
    let mut record_sighting = |key: u64, value: u64, time: u64| {
        let earliest = times.entry((key, value)).or_insert(time);
        *earliest = time.min(*earliest);
    };

    for event in history.watches.iter().flat_map(|watch| &watch.events) {
        if let Some(value) = event.value {
            record_sighting(event.key, value, event.time);
        }
    }

    for list in &history.lists {
        for (key, value, _) in list.items.iter() {
            record_sighting(*key, *value, list.returned);
        }
    }

    for call in &history.calls {
        if let (Request::Read, Outcome::Done { value, .. }) = (call.request, call.outcome) {
            record_sighting(call.key, value, call.returned);
        }
    }

    times
}

/// Converts a call to a register operation, given when its value was first seen. If the watches have no gap
/// (`is_complete`), a write with an unknown outcome whose value was never seen did not happen.
fn to_operation(call: &Call, first_seen_at: Option<u64>, is_complete: bool) -> Option<Operation> {
    let act = match (call.request, call.outcome) {
        (_, Outcome::Nothing) | (Request::Read, Outcome::Unknown | Outcome::Conflict) => return None,
        (Request::Write(_) | Request::Delete, Outcome::Conflict) => return None,
        (_, Outcome::Absent) => Action::Read(0),
        (Request::Read, Outcome::Done { value, .. }) => Action::Read(value),
        (Request::Create(new), outcome) => Action::Swap(0, new, outcome != Outcome::Conflict),
        (Request::Write(new), _) => Action::Write(new),
        (Request::Swap { expected, new }, outcome) => {
            Action::Swap(expected, new, outcome != Outcome::Conflict)
        }
        (Request::Delete, _) => Action::Write(0),
    };

    let returned = match (call.outcome, first_seen_at) {
        (Outcome::Unknown, Some(first_seen_at)) => first_seen_at.max(call.called),
        (Outcome::Unknown, None) if is_complete && call.request != Request::Delete => return None,
        (Outcome::Unknown, None) => u64::MAX,
        _ => call.returned,
    };

    Some(Operation { act, called: call.called, returned })
}

impl Request {
    /// The value that the request writes.
    pub fn written_value(&self) -> Option<u64> {
        match self {
            Request::Create(value) | Request::Write(value) | Request::Swap { new: value, .. } => Some(*value),
            Request::Read | Request::Delete => None,
        }
    }
}

#[cfg(test)]
mod tests;
