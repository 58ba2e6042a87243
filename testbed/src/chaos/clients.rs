//! Seeded clients that write, compare-and-swap, read, list and watch a few contended keys at varying agents,
//! and record the results.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::history::{Ask, Call, Event, History, List, Told, Watch};
use crate::clock;
use crate::http::{Api, HttpError};

const KEYS: u64 = 6;
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The request timeout. It exceeds the agent's own deadline, so that the agent's error arrives first.
const PATIENCE: Duration = Duration::from_secs(5);
/// The pause between a client's requests, which keeps the history small enough to check.
const PAUSE: Duration = Duration::from_millis(8);

/// The freshness that a list requires.
#[derive(Clone, Copy)]
enum Wanted {
    Newest,
    Any,
    AtLeast(u64),
}

/// The state that all clients share.
pub struct Clients<'a> {
    cluster: &'a Cluster,
    began: Instant,
    pub stop: AtomicBool,
    /// Stops new requests, so that lists can be compared. Watches continue.
    pub quiet: AtomicBool,
    next_value: AtomicU64,
    /// The latest revision that any client has seen.
    newest: AtomicU64,
    history: Mutex<History>,
}

impl<'a> Clients<'a> {
    pub fn new(cluster: &'a Cluster, history: History) -> Clients<'a> {
        Clients {
            cluster,
            began: clock::now(),
            stop: AtomicBool::new(false),
            quiet: AtomicBool::new(false),
            next_value: AtomicU64::new(1),
            newest: AtomicU64::new(history.began),
            history: Mutex::new(history),
        }
    }

    /// Microseconds since the start of the run.
    pub fn time(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn fault(&self, what: String) {
        let time = self.time();
        self.note(|history| history.faults.push((time, what)));
    }

    pub fn into_history(self) -> History {
        self.history.into_inner()
    }

    /// The number of requests that have completed so far.
    pub fn answered(&self) -> usize {
        self.history.lock().calls.len()
    }

    fn note(&self, update: impl FnOnce(&mut History)) {
        update(&mut self.history.lock());
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn saw(&self, revision: u64) {
        self.newest.fetch_max(revision, Ordering::Relaxed);
    }

    fn api(&self, host: usize) -> Option<Api> {
        self.cluster.api(host).map(|api| api.patient(PATIENCE))
    }

    /// Sends requests to random agents, one at a time, until stopped.
    pub fn ask_on(&self, number: u64) {
        let mut rng = SmallRng::seed_from_u64(self.seed() ^ (number + 1).wrapping_mul(0x9e37_79b9));
        // The latest revision that this client has seen. It carries that over to the next agent.
        let mut seen = self.note_began();
        while !self.stopped() && !self.quiet.load(Ordering::Relaxed) {
            let host = rng.random_range(0..self.cluster.len());
            let key = rng.random_range(0..KEYS);
            match rng.random_range(0..100) {
                0..30 => seen = seen.max(self.call(host, key, Ask::Read, None)),
                30..48 => seen = seen.max(self.call(host, key, Ask::Write(self.fresh()), None)),
                48..54 => seen = seen.max(self.call(host, key, Ask::Create(self.fresh()), None)),
                54..57 => seen = seen.max(self.call(host, key, Ask::Delete, None)),
                57..80 => self.swap(host, rng.random_range(0..self.cluster.len()), key),
                80..85 => seen = seen.max(self.list(host, Wanted::Newest)),
                85..92 => seen = seen.max(self.list(host, Wanted::Any)),
                _ => seen = seen.max(self.list(host, Wanted::AtLeast(seen))),
            }

            std::thread::sleep(PAUSE);
        }
    }

    fn seed(&self) -> u64 {
        self.history.lock().seed
    }

    fn fresh(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Reads a possibly stale value from one agent, and compare-and-swaps it at another.
    fn swap(&self, reader: usize, writer: usize, key: u64) {
        let Some(api) = self.api(reader) else { return };
        let Ok(map) = api.get(&format!("{MAPS}/hot-{key}?resourceVersion=0")) else { return };
        let (Some(expected), Some(revision)) = (value_of(&map), revision_of(&map)) else { return };
        self.call(writer, key, Ask::Swap { expected, new: self.fresh() }, Some(revision));
    }

    /// Sends and records one request. Returns the revision in the response, or 0.
    fn call(&self, host: usize, key: u64, request: Ask, revision: Option<u64>) -> u64 {
        let Some(api) = self.api(host) else { return 0 };
        let called = self.time();
        let response = send(&api, key, request, revision);
        let returned = self.time();
        let outcome = told(request, response);
        let seen = if let Told::Done { revision, .. } = outcome { revision } else { 0 };
        self.saw(seen);
        self.note(|history| {
            history.calls.push(Call { host, key, ask: request, told: outcome, called, returned })
        });

        seen
    }

    /// Sends and records one list request. Returns the list's revision, or 0.
    fn list(&self, host: usize, freshness: Wanted) -> u64 {
        let Some(api) = self.api(host) else { return 0 };
        let called = self.time();
        let (query, stale, at_least) = match freshness {
            Wanted::Newest => (String::new(), false, 0),
            Wanted::Any => ("?resourceVersion=0".to_owned(), true, 0),
            Wanted::AtLeast(seen) => (format!("?resourceVersion={seen}"), true, seen),
        };

        let Ok((list, unsure)) = api.get_warned(&format!("{MAPS}{query}")) else { return 0 };
        let (Some(revision), Some(items)) = (revision_of(&list), list["items"].as_array()) else { return 0 };

        let items = items.iter().filter_map(|map| Some((key_of(map)?, value_of(map)?, revision_of(map)?)));
        let list = List {
            host,
            stale,
            at_least,
            unsure,
            at: revision,
            items: items.collect(),
            called,
            returned: self.time(),
        };
        self.saw(revision);
        self.note(|history| history.lists.push(list));

        revision
    }

    /// Watches all changes from the start, resuming at a random agent each time.
    pub fn follow(&self, number: u64) {
        let mut rng = SmallRng::seed_from_u64(self.seed() ^ (number + 101).wrapping_mul(0x9e37_79b9));
        let mut revision = self.note_began();
        while !self.stopped() {
            revision = self.watch(rng.random_range(0..self.cluster.len()), revision, rng.random_range(1..=3));
        }

        // Finally, with all faults healed, catch up with every write.
        for host in 0..self.cluster.len() {
            revision = self.watch(host, revision, 1);
        }
    }

    fn note_began(&self) -> u64 {
        self.history.lock().began
    }

    /// Starts watches at revisions shortly before and after the latest.
    pub fn resume(&self, number: u64) {
        let mut rng = SmallRng::seed_from_u64(self.seed() ^ (number + 201).wrapping_mul(0x9e37_79b9));
        while !self.stopped() {
            let newest = self.newest.load(Ordering::Relaxed);
            let from = (newest + rng.random_range(0..=200)).saturating_sub(100).max(self.note_began());
            self.watch(rng.random_range(0..self.cluster.len()), from, rng.random_range(1..=2));
        }
    }

    /// Runs one watch, and returns the revision that it reached.
    fn watch(&self, host: usize, from: u64, seconds: u32) -> u64 {
        let path = format!(
            "{MAPS}?watch=1&resourceVersion={from}&timeoutSeconds={seconds}&allowWatchBookmarks=true"
        );
        let events = self.api(host).and_then(|api| api.watch(&path).ok());
        let Some(events) = events else {
            std::thread::sleep(Duration::from_millis(20));
            return from;
        };

        let mut watch = Watch { host, from, ..Watch::default() };
        for event in events {
            let object = &event["object"];
            let Some(revision) = revision_of(object) else {
                watch.error = object["code"].as_u64().map(|code| (code, self.time()));
                break;
            };

            if event["type"] == "BOOKMARK" {
                watch.bookmark = Some(revision);
            } else if let Some(key) = key_of(object) {
                watch.bookmark = None;
                self.saw(revision);
                let value = if event["type"] == "DELETED" { None } else { value_of(object) };
                watch.told.push(Event { revision, key, value, time: self.time() });
            }
        }

        let reached = watch.told.last().map(|event| event.revision).max(watch.bookmark).unwrap_or(from);
        self.note(|history| history.watches.push(watch));
        reached
    }

    /// Whether the cluster has recovered: a write succeeds at every agent, and all of them list the same state.
    pub fn is_whole(&self) -> bool {
        let mut states: Vec<BTreeMap<u64, u64>> = Vec::new();
        for host in 0..self.cluster.len() {
            let before = self.answered();
            self.call(host, 0, Ask::Write(self.fresh()), None);
            self.call(host, 0, Ask::Create(self.fresh()), None);

            let history = self.history.lock();
            let new_calls = &history.calls[before.min(history.calls.len())..];
            if !new_calls.iter().any(|call| matches!(call.told, Told::Done { .. })) {
                return false;
            }
        }

        for host in 0..self.cluster.len() {
            let before = self.lists();
            self.list(host, Wanted::Newest);
            let history = self.history.lock();
            let Some(list) = history.lists.get(before) else { return false };
            states.push(list.items.iter().map(|(key, value, _)| (*key, *value)).collect());
        }

        states.windows(2).all(|pair| pair[0] == pair[1])
    }

    fn lists(&self) -> usize {
        self.history.lock().lists.len()
    }
}

fn send(api: &Api, key: u64, request: Ask, revision: Option<u64>) -> Result<Value, HttpError> {
    let path = format!("{MAPS}/hot-{key}");
    let map =
        |value: u64| json!({"metadata": {"name": format!("hot-{key}")}, "data": {"v": value.to_string()}});
    match request {
        Ask::Read => api.get(&path),
        Ask::Create(value) => api.post(MAPS, &map(value)),
        Ask::Write(value) => api.merge(&path, &json!({"data": {"v": value.to_string()}})),
        Ask::Swap { new, .. } => {
            let mut body = map(new);
            body["metadata"]["resourceVersion"] = json!(revision.unwrap_or_default().to_string());
            api.ask("PUT", &path, "application/json", &body.to_string())
        }
        Ask::Delete => api.delete(&path),
    }
}

/// Classifies the outcome of a request from its response.
fn told(request: Ask, response: Result<Value, HttpError>) -> Told {
    match response {
        Ok(_) if request == Ask::Delete => Told::Done { value: 0, revision: 0 },
        Ok(map) => match (value_of(&map), revision_of(&map)) {
            (Some(value), Some(revision)) => Told::Done { value, revision },
            // The response was truncated.
            _ => Told::Unknown,
        },
        Err(HttpError::Refused { code: 404, .. }) => Told::Absent,
        Err(HttpError::Refused { code: 409, message }) if message.contains("eight times") => Told::Nothing,
        Err(HttpError::Refused { code: 409, .. }) => Told::Conflict,
        Err(HttpError::Refused { code: 503, .. } | HttpError::Connect { .. }) => Told::Nothing,
        Err(_) => Told::Unknown,
    }
}

fn key_of(map: &Value) -> Option<u64> {
    map["metadata"]["name"].as_str()?.strip_prefix("hot-")?.parse().ok()
}

fn value_of(map: &Value) -> Option<u64> {
    map["data"]["v"].as_str()?.parse().ok()
}

fn revision_of(map: &Value) -> Option<u64> {
    map["metadata"]["resourceVersion"].as_str()?.parse().ok()
}
