//! The series that only a search for leaks needs. They are costly, so the agent has them only with [`VARIABLE`] set.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent_cluster::client_limits::{self, Limiter};
use agent_cluster::store::Store;
use api::keys;
use raft_store::View;

use super::page::{Page, labels};

/// The environment variable that turns the census on, with the value `1`.
pub const VARIABLE: &CStr = c"SKEIN_CENSUS";

/// The bytes that are allocated and not yet freed. The allocator counts them only for a census.
pub static LIVE_HEAP_BYTES: AtomicUsize = AtomicUsize::new(0);

pub(super) fn add(page: &mut Page, store: &Store, view: &View) {
    let heap_bytes = LIVE_HEAP_BYTES.load(Ordering::Relaxed);
    if heap_bytes == 0 {
        return;
    }
    page.gauge("skein_census_heap_bytes", "Allocated memory that is not yet freed", heap_bytes as f64);

    let tasks = agent_cluster::client_runtime::task_count();
    page.gauge("skein_census_tasks", "Tasks of the agent's main and client runtimes", tasks as f64);

    let age_seconds = store.oldest_view_age_ms().unwrap_or(0) as f64 / 1_000.0;
    let help = "How long ago the oldest view of the store that a task still holds was replaced";
    page.gauge("skein_census_oldest_view_age_seconds", help, age_seconds);

    // One series for each, so that a user who is never forgotten shows as a leaked series.
    let users = client_limits::limiter().map(Limiter::users).unwrap_or_default();
    let rows = users.iter().map(|user| (labels([("client", user)]), 1.0));
    page.add("skein_census_clients", "Clients for which the limits keep state", rows);

    let mut counts = BTreeMap::<String, f64>::new();
    for entry in view.prefix(b"", None) {
        *counts.entry(prefix_of(&String::from_utf8_lossy(entry.key()))).or_default() += 1.0;
    }

    let rows = counts.iter().map(|(prefix, count)| (labels([("prefix", prefix)]), *count));
    page.add("skein_census_store_keys", "Keys in the store", rows);
}

/// The collection of an object's key, the sort of an allocation or a running operation, or the first segment of any other key.
fn prefix_of(key: &str) -> String {
    let segments = key.split_inclusive('/');
    let count = match segments.clone().next() {
        Some(keys::OBJECTS) => 3,
        Some("a/" | "c/") => 2,
        _ => 1,
    };

    segments.take(count).collect()
}
