//! Sends copies of requests to another backend, and discards its responses.
//!
//! The original request never waits for a copy: one that would exceed a limit is not made.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::UPGRADE;
use hyper::http::request::Parts;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::body::Upload;
use crate::clock;
use crate::forward::{Fallback, Pool, backend_request};
use crate::routes::BackendId;
use crate::settings::Settings;
use crate::split::Sequence;
use crate::table::Group;
use crate::upstream::{Dialer, Endpoint};

/// The copies in flight on a node.
pub const MAX_COPIES: usize = 256;
/// The part of them that one filter may have, so that a stalled mirror leaves room for the others.
pub const MAX_COPIES_PER_MIRROR: usize = 64;
pub const MAX_BODY_BYTES: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The part of the requests that is copied.
#[derive(Clone, Copy)]
pub struct Fraction {
    pub numerator: u32,
    pub denominator: u32,
}

pub struct Mirror {
    backend: BackendId,
    fraction: Fraction,
    sequence: Sequence,
    slots: Arc<Semaphore>,
}

impl Mirror {
    pub fn new(backend: BackendId, fraction: Fraction) -> Mirror {
        let slots = Arc::new(Semaphore::new(MAX_COPIES_PER_MIRROR));
        Mirror { backend, fraction, sequence: Sequence::default(), slots }
    }

    #[cfg(test)]
    pub fn in_flight(&self) -> usize {
        MAX_COPIES_PER_MIRROR - self.slots.available_permits()
    }

    fn copy(&self, head: &Parts, group: &Group, dialer: &Dialer) -> Option<RequestCopy> {
        if self.sequence.next_below(self.fraction.denominator.into()) >= u64::from(self.fraction.numerator) {
            return None;
        }

        let own_slot = self.slots.clone().try_acquire_owned().ok()?;
        let node_slot = dialer.mirror_copies.clone().try_acquire_owned().ok()?;
        let pool = group.ready_pool(self.backend)?;
        let endpoint = pool.endpoints[pool.next_index.fetch_add(1, Relaxed) % pool.endpoints.len()].clone();

        Some(RequestCopy {
            head: head.clone(),
            endpoint,
            dialer: dialer.for_mirrors(),
            _slots: [own_slot, node_slot],
        })
    }
}

/// Arranges for a request to be copied, once the original backend has read its body.
pub fn start(mirrors: &[Mirror], head: &Parts, body: &mut Upload, group: &Group, dialer: &Dialer) {
    if mirrors.is_empty()
        || head.headers.contains_key(UPGRADE)
        || body.size_hint().lower() > MAX_BODY_BYTES as u64
    {
        return;
    }

    let copies = mirrors.iter().filter_map(|mirror| mirror.copy(head, group, dialer)).collect();
    let recorder = Recorder { copies, body: Vec::new() };

    if body.is_end_stream() {
        recorder.finish();
    } else if !recorder.copies.is_empty() {
        body.recorder = Some(Box::new(recorder));
    }
}

/// Collects a request's body for its copies.
pub struct Recorder {
    copies: Vec<RequestCopy>,
    body: Vec<u8>,
}

impl Recorder {
    /// Returns whether the body is still small enough.
    pub fn append(&mut self, data: &[u8]) -> bool {
        let fits = self.body.len() + data.len() <= MAX_BODY_BYTES;
        if fits {
            self.body.extend_from_slice(data);
        }

        fits
    }

    pub fn finish(self) {
        let body = Bytes::from(self.body);
        for copy in self.copies {
            clock::spawn(tokio::time::timeout(TIMEOUT, copy.send(body.clone())));
        }
    }
}

struct RequestCopy {
    head: Parts,
    endpoint: Arc<Endpoint>,
    dialer: Dialer,
    _slots: [OwnedSemaphorePermit; 2],
}

impl RequestCopy {
    async fn send(self, body: Bytes) {
        let RequestCopy { head, endpoint, dialer, _slots } = self;
        let Some(request) = backend_request(head, Upload::recorded(body), endpoint.protocol) else {
            return;
        };
        let protocol = endpoint.protocol;
        let pool = Pool { protocol, endpoints: vec![endpoint], next_index: 0.into(), waitlist: None };
        let outcome =
            pool.attempt(request, &Settings::default(), &dialer, &mut None, Fallback::Nothing).await;

        // Reading the response keeps the connection reusable.
        if let Ok((mut response, _lease)) = outcome {
            while let Some(Ok(_)) = response.body_mut().frame().await {}
        }
    }
}
