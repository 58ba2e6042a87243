//! Every checker passes a good history, fails a bad one, and is inconclusive about an empty one.

use super::*;
use crate::report::Verdict;

const END_MS: u64 = 60_000;

fn string_set(items: &[&str]) -> BTreeSet<String> {
    items.iter().map(|&item| item.into()).collect()
}

fn instance(node: &str, first_ms: u64, last_ms: u64) -> Instance {
    Instance { pod: "fenced-0".into(), node: node.into(), first_ms, last_ms }
}

fn valid_histories() -> Histories {
    let writes =
        || Durability { acknowledged: (0..20).map(|n| (n, n)).collect(), found: Some((0..25).collect()) };
    let crossing = |at_ms, barrier| {
        let node = "host1".into();
        let target = "10.42.0.9".into();
        IsolationAttempt { at_ms, barrier, node, target, control: true, crossed: false }
    };

    let other_ordinal = Instance { pod: "fenced-1".into(), ..instance("host3", 0, 30_000) };
    let instances = [instance("host1", 0, 10_000), instance("host2", 13_000, 30_000), other_ordinal];
    Histories {
        writes: writes(),
        pushes: writes(),
        instances: ["a", "b", "c"].map(String::from).into_iter().zip(instances).collect(),
        holders: vec![AddressHolders {
            at_ms: 0,
            address: "10.77.0.200".into(),
            answers: string_set(&["aa"]),
        }],
        isolation: (0..10)
            .flat_map(|at| [crossing(at, Barrier::Policy), crossing(at, Barrier::Network)])
            .collect(),
        changes: vec![Change { current: string_set(&["host1"]), ..Change::default() }],
        settlings: vec![ConvergenceWait { at_ms: 0, took_ms: 900, problems: Vec::new() }],
        alarms: [("host1".into(), string_set(&[]))].into(),
        before: [("host1".into(), string_set(&["interface eth0"]))].into(),
        after: [("host4".into(), Ok(string_set(&["interface eth0"])))].into(),
    }
}

/// The checks that do not pass after a change to the good history.
fn failing_checks(change: impl FnOnce(&mut Histories)) -> Vec<(String, Verdict)> {
    let mut histories = valid_histories();
    change(&mut histories);
    let checks =
        check_all(&histories, END_MS, 0).into_iter().filter(|check| check.verdict != Verdict::Passed);
    checks.map(|check| (check.name, check.verdict)).collect()
}

type Edit = fn(&mut Histories);

#[test]
fn violation_fails_only_its_checker() {
    assert_eq!(failing_checks(|_| {}), []);

    let cases: [(&str, Edit); 12] = [
        ("writes", |h| h.writes.found = Some((1..20).collect())),
        ("images", |h| h.pushes.found = Some((0..19).collect())),
        ("fencing", |h| drop(h.instances.insert("a".into(), instance("host1", 0, 13_001)))),
        ("fencing", |h| drop(h.instances.insert("twin".into(), instance("host3", 20_000, 21_000)))),
        ("addresses", |h| h.holders[0].answers = string_set(&["aa", "bb"])),
        ("addresses", |h| h.holders[0].answers.clear()),
        ("policy", |h| h.isolation[0].crossed = true),
        ("network", |h| h.isolation[1].crossed = true),
        ("freshness", |h| drop(h.changes[0].stale.insert("host2".into(), "its Service fails".into()))),
        ("convergence", |h| h.settlings[0].problems.push("host2 is dead".into())),
        ("agents", |h| drop(h.alarms.insert("host2".into(), string_set(&["panicked at"])))),
        ("leaks", |h| drop(h.after.insert("host2".into(), Ok(string_set(&["shim 17"]))))),
    ];

    for (name, change) in cases {
        assert_eq!(failing_checks(change), [(name.to_owned(), Verdict::Failed)]);
    }
}

#[test]
fn too_little_data_is_inconclusive() {
    assert!(
        check_all(&Histories::default(), END_MS, 0)
            .iter()
            .all(|check| check.verdict == Verdict::Inconclusive)
    );

    let cases: [(&str, Edit); 6] = [
        ("writes", |h| h.writes.found = None),
        ("images", |h| h.pushes.acknowledged.clear()),
        ("fencing", |h| drop(h.instances.remove("b"))),
        ("policy", |h| h.isolation.iter_mut().step_by(2).for_each(|attempt| attempt.control = false)),
        ("freshness", |h| h.changes[0].current.clear()),
        ("leaks", |h| drop(h.after.insert("host2".into(), Err("timeout".into())))),
    ];

    for (name, change) in cases {
        assert_eq!(failing_checks(change), [(name.to_owned(), Verdict::Inconclusive)]);
    }

    let prober_died_early = isolation("policy", Barrier::Policy, &valid_histories().isolation, 3_600_000);
    assert_eq!(prober_died_early.verdict, Verdict::Inconclusive);
}
