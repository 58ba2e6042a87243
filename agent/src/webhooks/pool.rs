//! Keeps idle connections, and limits the concurrent requests to each webhook. An agent is one process, and the pool
//! is global to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Trust;
use super::endpoints::Address;
use crate::clock;

/// More requests to one webhook wait, so that a dead one cannot use up the file descriptors.
const MAX_CONCURRENT: usize = 64;
const MAX_IDLE: usize = 64;
const IDLE_MS: u64 = 60_000;

pub type Sender = SendRequest<Full<Bytes>>;
/// The address, the name that was verified and how, and whether a client certificate was offered.
pub type Key = (Address, String, Trust, bool);

/// Oldest first, each with the time when it became idle.
fn idle() -> MutexGuard<'static, Vec<(Key, Sender, u64)>> {
    static IDLE: Mutex<Vec<(Key, Sender, u64)>> = Mutex::new(Vec::new());
    let mut idle = IDLE.lock();
    let now = clock::millis();
    idle.retain(|(_, sender, since)| !sender.is_closed() && since + IDLE_MS > now);
    idle
}

pub fn take(key: &Key) -> Option<Sender> {
    let mut idle = idle();
    let newest = idle.iter().rposition(|(other, ..)| other == key)?;
    Some(idle.remove(newest).1)
}

pub fn put(key: Key, sender: Sender) {
    let mut idle = idle();
    if idle.len() >= MAX_IDLE {
        idle.remove(0);
    }
    idle.push((key, sender, clock::millis()));
}

/// Waits until another request to this URL may start.
pub async fn turn(url: String) -> Option<OwnedSemaphorePermit> {
    static TURNS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

    let semaphore = {
        let mut turns = TURNS.lock();
        turns.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        turns.entry(url).or_insert_with(|| Arc::new(Semaphore::new(MAX_CONCURRENT))).clone()
    };

    semaphore.acquire_owned().await.ok()
}
