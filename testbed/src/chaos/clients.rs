//! Seeded clients that write, compare-and-swap, read, list and watch a few contended keys at varying agents,
//! and record the results.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::history::{Call, Event, History, List, Outcome, Request, Watch};
use crate::clock;
use crate::http::{Api, HttpError};

const KEY_COUNT: u64 = 6;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The request timeout. It exceeds the agent's own deadline, so that the agent's error arrives first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between a client's requests, which keeps the history small enough to check.
const REQUEST_INTERVAL: Duration = Duration::from_millis(8);

/// The freshness that a list requires.
#[derive(Clone, Copy)]
enum Freshness {
    Latest,
    Any,
    AtLeast(u64),
}

/// The state that all clients share.
pub struct Clients<'a> {
    cluster: &'a Cluster,
    started_at: Instant,
    pub stop: AtomicBool,
    /// Stops new requests, so that lists can be compared. Watches continue.
    pub stop_requests: AtomicBool,
    next_value: AtomicU64,
    /// The latest revision that any client has seen.
    latest_revision: AtomicU64,
    history: Mutex<History>,
}

impl<'a> Clients<'a> {
    pub fn new(cluster: &'a Cluster, history: History) -> Clients<'a> {
        Clients {
            cluster,
            started_at: clock::now(),
            stop: AtomicBool::new(false),
            stop_requests: AtomicBool::new(false),
            next_value: AtomicU64::new(1),
            latest_revision: AtomicU64::new(history.start_revision),
            history: Mutex::new(history),
        }
    }

    /// Microseconds since the start of the run.
    pub fn elapsed_micros(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn record_fault(&self, what: String) {
        let time = self.elapsed_micros();
        self.record(|history| history.faults.push((time, what)));
    }

    pub fn into_history(self) -> History {
        self.history.into_inner()
    }

    /// The number of requests that have completed so far.
    pub fn call_count(&self) -> usize {
        self.history.lock().calls.len()
    }

    fn record(&self, update: impl FnOnce(&mut History)) {
        update(&mut self.history.lock());
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn observe_revision(&self, revision: u64) {
        self.latest_revision.fetch_max(revision, Ordering::Relaxed);
    }

    fn api(&self, host: usize) -> Option<Api> {
        self.cluster.api(host).map(|api| api.with_timeout(REQUEST_TIMEOUT))
    }

    /// Sends requests to random agents, one at a time, until stopped.
    pub fn send_requests(&self, number: u64) {
        let mut rng = SmallRng::seed_from_u64(self.seed() ^ (number + 1).wrapping_mul(0x9e37_79b9));
        // The latest revision that this client has seen. It carries that over to the next agent.
        let mut seen_revision = self.start_revision();
        while !self.is_stopped() && !self.stop_requests.load(Ordering::Relaxed) {
            let host = rng.random_range(0..self.cluster.len());
            let key = rng.random_range(0..KEY_COUNT);
            match rng.random_range(0..100) {
                0..30 => {
                    seen_revision = seen_revision.max(self.send_and_record(host, key, Request::Read, None))
                }
                30..48 => {
                    seen_revision = seen_revision.max(self.send_and_record(
                        host,
                        key,
                        Request::Write(self.unique_value()),
                        None,
                    ))
                }
                48..54 => {
                    seen_revision = seen_revision.max(self.send_and_record(
                        host,
                        key,
                        Request::Create(self.unique_value()),
                        None,
                    ))
                }
                54..57 => {
                    seen_revision = seen_revision.max(self.send_and_record(host, key, Request::Delete, None))
                }
                57..80 => self.swap(host, rng.random_range(0..self.cluster.len()), key),
                80..85 => seen_revision = seen_revision.max(self.list_and_record(host, Freshness::Latest)),
                85..92 => seen_revision = seen_revision.max(self.list_and_record(host, Freshness::Any)),
                _ => {
                    seen_revision =
                        seen_revision.max(self.list_and_record(host, Freshness::AtLeast(seen_revision)))
                }
            }

            std::thread::sleep(REQUEST_INTERVAL);
        }
    }

    fn seed(&self) -> u64 {
        self.history.lock().seed
    }

    fn unique_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Reads a possibly stale value from one agent, and compare-and-swaps it at another.
    fn swap(&self, reader: usize, writer: usize, key: u64) {
        let Some(api) = self.api(reader) else { return };
        let Ok(config_map) = api.get(&format!("{CONFIG_MAPS}/hot-{key}?resourceVersion=0")) else { return };
        let (Some(expected), Some(revision)) = (value_of(&config_map), revision_of(&config_map)) else {
            return;
        };
        self.send_and_record(
            writer,
            key,
            Request::Swap { expected, new: self.unique_value() },
            Some(revision),
        );
    }

    /// Sends and records one request. Returns the revision in the response, or 0.
    fn send_and_record(&self, host: usize, key: u64, request: Request, revision: Option<u64>) -> u64 {
        let Some(api) = self.api(host) else { return 0 };
        let called = self.elapsed_micros();
        let response = send(&api, key, request, revision);
        let returned = self.elapsed_micros();
        let outcome = classify(request, response);
        let seen_revision = if let Outcome::Done { revision, .. } = outcome { revision } else { 0 };
        self.observe_revision(seen_revision);
        self.record(|history| history.calls.push(Call { host, key, request, outcome, called, returned }));

        seen_revision
    }

    /// Sends and records one list request. Returns the list's revision, or 0.
    fn list_and_record(&self, host: usize, freshness: Freshness) -> u64 {
        let Some(api) = self.api(host) else { return 0 };
        let called = self.elapsed_micros();
        let (query, stale, at_least) = match freshness {
            Freshness::Latest => (String::new(), false, 0),
            Freshness::Any => ("?resourceVersion=0".to_owned(), true, 0),
            Freshness::AtLeast(seen_revision) => {
                (format!("?resourceVersion={seen_revision}"), true, seen_revision)
            }
        };

        let Ok((list, has_warning)) = api.get_with_warning(&format!("{CONFIG_MAPS}{query}")) else {
            return 0;
        };
        let (Some(revision), Some(items)) = (revision_of(&list), list["items"].as_array()) else { return 0 };

        let items = items.iter().filter_map(|config_map| {
            Some((key_of(config_map)?, value_of(config_map)?, revision_of(config_map)?))
        });
        let list = List {
            host,
            stale,
            at_least,
            has_warning,
            revision,
            items: items.collect(),
            called,
            returned: self.elapsed_micros(),
        };
        self.observe_revision(revision);
        self.record(|history| history.lists.push(list));

        revision
    }

    /// Watches all changes from the start, resuming at a random agent each time.
    pub fn watch_continuously(&self, number: u64) {
        let mut rng = SmallRng::seed_from_u64(self.seed() ^ (number + 101).wrapping_mul(0x9e37_79b9));
        let mut revision = self.start_revision();
        while !self.is_stopped() {
            revision = self.watch(rng.random_range(0..self.cluster.len()), revision, rng.random_range(1..=3));
        }

        // Finally, with all faults healed, catch up with every write.
        for host in 0..self.cluster.len() {
            revision = self.watch(host, revision, 1);
        }
    }

    fn start_revision(&self) -> u64 {
        self.history.lock().start_revision
    }

    /// Starts watches at revisions shortly before and after the latest.
    pub fn watch_near_latest(&self, number: u64) {
        let mut rng = SmallRng::seed_from_u64(self.seed() ^ (number + 201).wrapping_mul(0x9e37_79b9));
        while !self.is_stopped() {
            let latest_revision = self.latest_revision.load(Ordering::Relaxed);
            let from =
                (latest_revision + rng.random_range(0..=200)).saturating_sub(100).max(self.start_revision());
            self.watch(rng.random_range(0..self.cluster.len()), from, rng.random_range(1..=2));
        }
    }

    /// Runs one watch, and returns the revision that it reached.
    fn watch(&self, host: usize, from: u64, seconds: u32) -> u64 {
        let path = format!(
            "{CONFIG_MAPS}?watch=1&resourceVersion={from}&timeoutSeconds={seconds}&allowWatchBookmarks=true"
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
                watch.error = object["code"].as_u64().map(|code| (code, self.elapsed_micros()));
                break;
            };

            if event["type"] == "BOOKMARK" {
                watch.bookmark = Some(revision);
            } else if let Some(key) = key_of(object) {
                watch.bookmark = None;
                self.observe_revision(revision);
                let value = if event["type"] == "DELETED" { None } else { value_of(object) };
                watch.events.push(Event { revision, key, value, time: self.elapsed_micros() });
            }
        }

        let reached_revision =
            watch.events.last().map(|event| event.revision).max(watch.bookmark).unwrap_or(from);
        self.record(|history| history.watches.push(watch));
        reached_revision
    }

    /// Whether the cluster has recovered: a write succeeds at every agent, and all of them list the same state.
    pub fn has_recovered(&self) -> bool {
        let mut states: Vec<BTreeMap<u64, u64>> = Vec::new();
        for host in 0..self.cluster.len() {
            let earlier_count = self.call_count();
            self.send_and_record(host, 0, Request::Write(self.unique_value()), None);
            self.send_and_record(host, 0, Request::Create(self.unique_value()), None);

            let history = self.history.lock();
            let new_calls = &history.calls[earlier_count.min(history.calls.len())..];
            if !new_calls.iter().any(|call| matches!(call.outcome, Outcome::Done { .. })) {
                return false;
            }
        }

        for host in 0..self.cluster.len() {
            let earlier_count = self.list_count();
            self.list_and_record(host, Freshness::Latest);
            let history = self.history.lock();
            let Some(list) = history.lists.get(earlier_count) else { return false };
            states.push(list.items.iter().map(|(key, value, _)| (*key, *value)).collect());
        }

        states.windows(2).all(|pair| pair[0] == pair[1])
    }

    fn list_count(&self) -> usize {
        self.history.lock().lists.len()
    }
}

fn send(api: &Api, key: u64, request: Request, revision: Option<u64>) -> Result<Value, HttpError> {
    let path = format!("{CONFIG_MAPS}/hot-{key}");
    let config_map =
        |value: u64| json!({"metadata": {"name": format!("hot-{key}")}, "data": {"v": value.to_string()}});
    match request {
        Request::Read => api.get(&path),
        Request::Create(value) => api.post(CONFIG_MAPS, &config_map(value)),
        Request::Write(value) => api.merge(&path, &json!({"data": {"v": value.to_string()}})),
        Request::Swap { new, .. } => {
            let mut body = config_map(new);
            body["metadata"]["resourceVersion"] = json!(revision.unwrap_or_default().to_string());
            api.request("PUT", &path, "application/json", &body.to_string())
        }
        Request::Delete => api.delete(&path),
    }
}

/// Classifies the outcome of a request from its response.
fn classify(request: Request, response: Result<Value, HttpError>) -> Outcome {
    match response {
        Ok(_) if request == Request::Delete => Outcome::Done { value: 0, revision: 0 },
        Ok(config_map) => match (value_of(&config_map), revision_of(&config_map)) {
            (Some(value), Some(revision)) => Outcome::Done { value, revision },
            // The response was truncated.
            _ => Outcome::Unknown,
        },
        Err(HttpError::Refused { code: 404, .. }) => Outcome::Absent,
        Err(HttpError::Refused { code: 409, message }) if message.contains("eight times") => Outcome::Nothing,
        Err(HttpError::Refused { code: 409, .. }) => Outcome::Conflict,
        Err(HttpError::Refused { code: 503, .. } | HttpError::Connect { .. }) => Outcome::Nothing,
        Err(_) => Outcome::Unknown,
    }
}

fn key_of(config_map: &Value) -> Option<u64> {
    config_map["metadata"]["name"].as_str()?.strip_prefix("hot-")?.parse().ok()
}

fn value_of(config_map: &Value) -> Option<u64> {
    config_map["data"]["v"].as_str()?.parse().ok()
}

fn revision_of(config_map: &Value) -> Option<u64> {
    config_map["metadata"]["resourceVersion"].as_str()?.parse().ok()
}
