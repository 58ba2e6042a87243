//! Watches with slow clients.

use std::net::SocketAddr;

use agent_cluster::store::protocol::{Answer, Operation};
use raft_store::{Key, Op, Transaction};
use serde_json::{Value, json};
use testbed::bench::store::skein;
use testbed::bench::store::stream::Client;
use testbed::http::{Api, Events};

use crate::support::world::World;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The number of watchers. Each starts after the earlier ones have fallen behind.
const WATCHERS: u64 = 6;
/// Changes between two watchers, which are more than sockets and buffers hold.
const CHANGES: u64 = 700;
/// Transactions of other keys between two watchers; with 500 keys of 1 KB each they take up two thirds of the history.
const FILLER_TRANSACTIONS: u64 = 40;
/// The resident memory that all watchers together may add.
const MAX_GROWTH_KB: u64 = 96 << 10;

fn resident_kb(world: &World) -> u64 {
    let path = format!("/proc/{}/status", world.host(0).agent_pid().unwrap().unwrap());
    let text = world.run(0, &["cat", &path]);
    let line = text.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

/// Writes each number of a range to the ConfigMap, with 1 KB of padding. Returns the revisions.
fn write_changes(api: &Api, from: u64, to: u64) -> Vec<u64> {
    let change = |n: u64| {
        let data = json!({"n": n.to_string(), "pad": "x".repeat(1_000)});
        revision(&api.merge(&format!("{MAPS}/m"), &json!({"data": data})).unwrap())
    };
    (from..to).map(change).collect()
}

/// Overwrites keys that the watchers do not watch.
fn fill_history(world: &World) {
    let access = skein::access(&world.api(0)).unwrap();
    let address = SocketAddr::new(world.host(0).address().into(), access.port);
    let steps = async {
        let client = Client::connect(&access, address).await.unwrap();
        for round in 0..FILLER_TRANSACTIONS {
            let value = format!("{round:0>1024}");
            let put =
                |n: u64| Op::Put { key: Key::from(format!("stream/{n}")), value: value.as_str().into() };
            let transaction = Transaction { compares: Vec::new(), ops: (0..500).map(put).collect() };
            let answer = client.request(Operation::Transact(transaction)).await.unwrap();
            assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
        }
    };

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    world.testbed.outside().within(|| runtime().block_on(steps)).unwrap();
}

/// Reads a watch up to change `last`, or to its end. Returns the next change's number and the closing events.
fn read_changes(events: Events, first: u64, last: u64) -> (u64, Vec<Value>) {
    let mut expected = first;
    let mut closing_events = Vec::new();
    for event in events {
        match event["type"].as_str() {
            Some("MODIFIED") => {}
            // Bookmarks also arrive every minute, so only the last one counts.
            Some("BOOKMARK") => {
                closing_events = vec![event];
                continue;
            }
            _ => {
                closing_events.push(event);
                continue;
            }
        }

        assert!(
            closing_events.iter().all(|event| event["type"] == "BOOKMARK"),
            "a change after {closing_events:?}"
        );
        closing_events.clear();
        let number: u64 = event["object"]["data"]["n"].as_str().unwrap().parse().unwrap();
        assert_eq!(number, expected, "no change is skipped or repeated");

        expected += 1;
        if number == last {
            break;
        }
    }

    (expected, closing_events)
}

#[test]
fn slow_watchers_use_bounded_memory_and_miss_nothing() {
    let world = World::unjoined(1, "slow-watch");
    world.run(0, &["skein", "init"]);

    let api = world.api(0);
    api.post(MAPS, &json!({"metadata": {"name": "m"}, "data": {"n": "0"}})).unwrap();

    // The history is full before anything is measured.
    fill_history(&world);
    fill_history(&world);

    let before = resident_kb(&world);
    let mut watchers = Vec::new();

    // The revision of each change, by its number.
    let mut revisions = vec![0];
    for turn in 0..WATCHERS {
        if turn > 0 {
            fill_history(&world);
        }

        let first = turn * CHANGES + 1;
        let list = api.get(MAPS).unwrap();
        let from = revision(&list);
        let path =
            format!("{MAPS}?watch=1&allowWatchBookmarks=true&timeoutSeconds=600&resourceVersion={from}");
        watchers.push((first, api.watch(&path).unwrap()));
        revisions.extend(write_changes(&api, first, first + CHANGES));
    }

    let after = resident_kb(&world);
    eprintln!("resident {before} KB before, {after} KB after");
    assert!(after < before + MAX_GROWTH_KB, "{before} KB before, {after} KB after");

    // Each watcher either gets every change, or is cut off at an accurate bookmark.
    let last = WATCHERS * CHANGES;
    let mut complete_count = 0;
    let mut cut_count = 0;
    for (first, events) in watchers {
        let (next, closing_events) = read_changes(events, first, last);
        if next > last {
            complete_count += 1;
            continue;
        }

        cut_count += 1;
        assert_eq!(closing_events.len(), 2, "a bookmark, then the error: {closing_events:?}");
        assert_eq!(closing_events[0]["type"], "BOOKMARK");

        let bookmark = &closing_events[0]["object"];
        let error = &closing_events[1]["object"];
        assert_eq!(
            (&closing_events[1]["type"], &error["code"], &error["reason"]),
            (&json!("ERROR"), &json!(410), &json!("Expired"))
        );

        let bookmark_revision = revision(bookmark);
        assert!(error["message"].as_str().unwrap().contains(&bookmark_revision.to_string()), "{error}");
        assert!(next > first, "it received the changes that were buffered for it");

        let missing_revision = revisions[next as usize];
        assert!(
            bookmark_revision < missing_revision,
            "the bookmark at {bookmark_revision} says that change {next} was delivered, of revision {missing_revision}"
        );
        assert!(
            bookmark_revision >= revisions[next as usize - 1],
            "the bookmark is not older than the last delivered change"
        );
    }

    eprintln!("{complete_count} watchers saw all, {cut_count} were cut at a bookmark");
    assert!(complete_count >= 1 && cut_count >= 1, "{complete_count} whole, {cut_count} cut");
}

pub fn initial_events_are_paged_without_losing_changes(world: &World) {
    let api = world.api(0);
    let maps = world.create_namespace("watched");

    // Including kube-root-ca.crt.
    let count = 151;
    for n in 0..count - 1 {
        let body =
            json!({"metadata": {"name": format!("m{n:03}")}, "data": {"n": "0", "pad": "x".repeat(2_000)}});
        api.post(&maps, &body).unwrap();
    }

    let path = format!(
        "{maps}?watch=1&allowWatchBookmarks=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&timeoutSeconds=600"
    );
    let events = api.watch(&path).unwrap();

    // While the first pages are unread, one ConfigMap of the last page is changed, one is deleted and one is created.
    api.merge(&format!("{maps}/m149"), &json!({"data": {"n": "1"}})).unwrap();
    api.delete(&format!("{maps}/m148")).unwrap();
    api.post(&maps, &json!({"metadata": {"name": "new"}})).unwrap();

    let received: Vec<(String, String)> = events
        .map(|event| {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            (text(&event["type"]), text(&event["object"]["metadata"]["name"]))
        })
        // The initial objects, the bookmark, and the three changes.
        .take(count + 1 + 3)
        .collect();

    let initial: Vec<&str> = received[..count].iter().map(|(_, name)| name.as_str()).collect();
    let created = (0..count - 1).map(|n| format!("m{n:03}"));
    assert_eq!(initial, std::iter::once("kube-root-ca.crt".into()).chain(created).collect::<Vec<String>>());
    assert_eq!(received[count].0, "BOOKMARK");

    let rest: Vec<(&str, &str)> =
        received[count + 1..].iter().map(|(kind, name)| (kind.as_str(), name.as_str())).collect();
    assert_eq!(rest, [("MODIFIED", "m149"), ("DELETED", "m148"), ("ADDED", "new")]);
}
