//! Keeps idle connections, and limits the concurrent requests to each webhook. An agent is one process, and the pool
//! is global to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::clock;
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Trust;
use super::endpoints::Address;

/// More requests to one webhook wait, so that a dead one cannot use up the file descriptors.
const MAX_CONCURRENT: usize = 64;
const MAX_IDLE: usize = 64;
const IDLE_TIMEOUT_MS: u64 = 60_000;

pub type Sender = SendRequest<Full<Bytes>>;
/// The address, the name that was verified and how, and whether a client certificate was offered.
pub type Key = (Address, String, Trust, bool);

struct IdleConnection {
    key: Key,
    sender: Sender,
    since_ms: u64,
}

/// The idle connections that are still usable, oldest first.
fn lock_idle_connections() -> MutexGuard<'static, Vec<IdleConnection>> {
    static IDLE: Mutex<Vec<IdleConnection>> = Mutex::new(Vec::new());

    let mut connections = IDLE.lock();
    let now = clock::millis();
    connections
        .retain(|connection| !connection.sender.is_closed() && connection.since_ms + IDLE_TIMEOUT_MS > now);
    connections
}

pub fn take(key: &Key) -> Option<Sender> {
    let mut connections = lock_idle_connections();
    let newest_index = connections.iter().rposition(|connection| connection.key == *key)?;
    Some(connections.remove(newest_index).sender)
}

pub fn put(key: Key, sender: Sender) {
    let mut connections = lock_idle_connections();
    if connections.len() >= MAX_IDLE {
        connections.remove(0);
    }
    connections.push(IdleConnection { key, sender, since_ms: clock::millis() });
}

/// Waits until another request to this URL may start.
pub async fn acquire_permit(url: String) -> Option<OwnedSemaphorePermit> {
    static SEMAPHORES: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

    let semaphore = {
        let mut semaphores = SEMAPHORES.lock();
        semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        semaphores.entry(url).or_insert_with(|| Arc::new(Semaphore::new(MAX_CONCURRENT))).clone()
    };

    semaphore.acquire_owned().await.ok()
}
