//! Tests of the checker with valid histories and with each kind of violation.

use super::*;
use crate::chaos::history::{Event, Watch};

fn call(request: Request, outcome: Outcome, called: u64, returned: u64) -> Call {
    Call { host: 0, key: 1, request, outcome, called, returned }
}

fn done(value: u64, revision: u64) -> Outcome {
    Outcome::Done { value, revision }
}

fn event(revision: u64, value: Option<u64>, time: u64) -> Event {
    Event { revision, key: 1, value, time }
}

/// A list of the one key. `item` is its value and its revision.
fn list(stale: bool, revision: u64, item: (u64, u64), called: u64) -> List {
    let items = vec![(1, item.0, item.1)];
    let returned = called + 1;
    List { host: 1, stale, at_least: 0, has_warning: false, revision, items, called, returned }
}

/// Created at 11, written at 12, swapped at 14, an unknown write at 15, deleted at 17. Two watches observe it.
fn valid_history() -> History {
    let events = vec![
        event(11, Some(100), 5),
        event(12, Some(101), 15),
        event(14, Some(102), 25),
        event(15, Some(103), 50),
        event(17, None, 65),
    ];

    History {
        hosts: 2,
        start_revision: 10,
        calls: vec![
            call(Request::Create(100), done(100, 11), 0, 10),
            call(Request::Write(101), done(101, 12), 11, 20),
            call(Request::Read, done(101, 12), 12, 21),
            call(Request::Swap { expected: 101, new: 102 }, done(102, 14), 22, 30),
            call(Request::Swap { expected: 101, new: 999 }, Outcome::Conflict, 31, 33),
            call(Request::Write(103), Outcome::Unknown, 34, 40),
            call(Request::Write(998), Outcome::Nothing, 34, 40),
            call(Request::Write(997), Outcome::Unknown, 34, 40),
            call(Request::Read, done(103, 15), 55, 57),
            call(Request::Delete, done(0, 0), 60, 70),
            call(Request::Read, Outcome::Absent, 71, 72),
        ],
        lists: vec![
            list(true, 12, (101, 12), 40),
            list(false, 14, (102, 14), 41),
            List { host: 0, at_least: 14, ..list(true, 14, (102, 14), 44) },
        ],
        watches: vec![
            Watch { host: 0, from: 10, events: events.clone(), bookmark: Some(20), error: None },
            Watch { host: 1, from: 12, events: events[2..4].to_vec(), bookmark: Some(16), error: None },
        ],
        ..History::default()
    }
}

fn violations(history: &History) -> String {
    check(history).1.join("; ")
}

#[test]
fn valid_history_passes() {
    let (counts, violations) = check(&valid_history());
    assert_eq!(violations, Vec::<String>::new());
    assert_eq!((counts.operations, counts.unknown, counts.unknown_done, counts.changes), (10, 2, 1, 5));
}

#[test]
fn lost_write_is_detected() {
    let mut history = valid_history();
    history.calls.push(call(Request::Write(104), done(104, 16), 57, 58));
    assert!(violations(&history).contains("C3: "), "{}", violations(&history));

    // The linearizability check, which ignores revisions, also detects it.
    let mut history = valid_history();
    history.calls[1] = call(Request::Write(104), done(104, 500), 11, 20);
    assert!(violations(&history).contains("not linearizable"), "{}", violations(&history));
}

#[test]
fn stale_linearizable_read_is_detected() {
    let mut history = valid_history();
    history.calls.push(call(Request::Read, done(101, 12), 31, 32));
    assert_eq!(violations(&history), "A1: the 10 operations on key 1 are not linearizable");

    let mut history = valid_history();
    history.lists.push(list(false, 12, (101, 12), 45));
    assert!(violations(&history).contains("A1: a list at 12"), "{}", violations(&history));
}

#[test]
fn two_swaps_from_one_value_are_detected() {
    let mut history = valid_history();
    history.calls.push(call(Request::Swap { expected: 101, new: 105 }, done(105, 30), 22, 31));
    assert!(violations(&history).contains("not linearizable"));
}

#[test]
fn applied_write_reported_as_failed_is_detected() {
    let mut history = valid_history();
    history.watches[0].events.insert(4, event(16, Some(998), 55));
    assert!(violations(&history).contains("reported as not applied"), "{}", violations(&history));
}

#[test]
fn watch_gap_and_wrong_bookmark_are_detected() {
    let mut history = valid_history();
    history.watches[1].events.remove(0);
    assert!(violations(&history).contains("but missed 1"), "{}", violations(&history));

    let mut history = valid_history();
    history.watches[1].bookmark = Some(17);
    assert!(violations(&history).contains("reached 17"), "{}", violations(&history));
}

#[test]
fn inconsistent_or_regressing_lists_are_detected() {
    let mut history = valid_history();
    history.lists[0].items[0] = (1, 100, 11);
    assert!(violations(&history).contains("A5: host2"), "{}", violations(&history));

    let mut history = valid_history();
    history.lists.push(list(true, 12, (101, 12), 50));
    assert_eq!(violations(&history), "A6: host2 listed 12 after 14 was shown");

    history.lists.last_mut().unwrap().has_warning = true;
    assert_eq!(violations(&history), "", "the agent sent a warning");

    history.lists.pop();
    history.lists.push(list(true, 14, (102, 14), 2_000_000));
    history.lists.push(List { has_warning: true, ..list(true, 12, (101, 12), 2_000_100) });
    assert_eq!(
        violations(&history),
        "A6: host2 listed 12 after 14 was shown",
        "the newer state was listed for longer than the crash window"
    );
}

#[test]
fn list_below_requested_revision_is_detected() {
    let mut history = valid_history();
    history.lists[2].at_least = 15;
    assert_eq!(violations(&history), "A6: host1 listed 14 to a client that had seen and requested 15");
}

#[test]
fn watch_expiry_inside_the_window_is_detected() {
    let minutes = |count: u64| count * 60_000_000;
    let mut history = valid_history();
    history.watches[0].error = Some((410, minutes(4)));
    assert!(
        violations(&history).contains("A4: host1 ended a watch from 10 with error 410"),
        "{}",
        violations(&history)
    );

    history.watches[0].error = Some((410, minutes(6)));
    assert_eq!(violations(&history), "", "the history is not kept for longer");

    history.watches[0].error = Some((500, minutes(6)));
    assert!(violations(&history).contains("with error 500"), "{}", violations(&history));
}

#[test]
fn missing_coverage_is_a_violation() {
    let mut history = valid_history();
    history.calls.push(call(Request::Write(104), done(104, 30), 80, 90));
    assert_eq!(violations(&history), "", "the last writes of a run may be undelivered");

    history.calls.push(call(Request::Read, done(104, 30), 5_000_000, 5_000_001));
    assert!(
        violations(&history).contains("1 later acknowledged writes were not checked"),
        "{}",
        violations(&history)
    );
    assert!(violations(&History::default()).contains("nothing to check"));
}
