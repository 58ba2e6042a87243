//! Limits how many sandboxes and containers are being created at once, so that they do not time each other out.
//!
//! The runtime's deadlines begin with the slot. Pulls, waits for claims, and hooks hold none.

use std::sync::atomic::{AtomicU64, Ordering};

use agent_cluster::clock;
use agent_cluster::metrics::METRICS;
use agent_cluster::slots::{Slot, Slots};
use agent_cores::fair_queue::{Flow, Limits, Stage};
use api::Object;
use api::typed::Pod;

const SLOTS_PER_CORE: usize = 2;
/// Part of a start waits for the disk.
const MIN_SLOTS: usize = 4;
const STALL_TIMEOUT_MS: u64 = 5_000;
/// The last starts of a series, and the exits of short pods, still keep the node busy.
const CONGESTION_TAIL_MS: u64 = 10_000;

pub struct StartQueue {
    slots: Slots,
    congested_until_ms: AtomicU64,
}

impl Default for StartQueue {
    fn default() -> StartQueue {
        StartQueue::new(None)
    }
}

impl StartQueue {
    /// See [`agent_cluster::config::Config::max_pod_starts`].
    pub fn new(max_starts: Option<u32>) -> StartQueue {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let slots = match max_starts {
            None => MIN_SLOTS.max(cores * SLOTS_PER_CORE),
            Some(0) => u32::MAX as usize,
            Some(count) => count as usize,
        };

        StartQueue {
            slots: Slots::new(Limits { slots, stall_timeout_ms: STALL_TIMEOUT_MS }),
            congested_until_ms: AtomicU64::new(0),
        }
    }

    /// Whether starts are waiting, or were a moment ago.
    pub fn is_congested(&self) -> bool {
        self.slots.waiting() > 0 || clock::millis() < self.congested_until_ms.load(Ordering::Relaxed)
    }

    pub async fn for_sandbox(&self, pod: &Object) -> Slot<'_> {
        self.acquire(pod, Stage::New).await
    }

    pub async fn for_container(&self, pod: &Object) -> Slot<'_> {
        self.acquire(pod, Stage::Continued).await
    }

    async fn acquire(&self, pod: &Object, stage: Stage) -> Slot<'_> {
        let _counted = WaitingStart::new();
        let slot = self.slots.acquire(&flow_of(pod), stage).await;

        if self.slots.waiting() > 0 {
            self.congested_until_ms.store(clock::millis() + CONGESTION_TAIL_MS, Ordering::Relaxed);
        }
        slot
    }
}

/// Counts a start in the metrics until its wait ends or is cancelled.
struct WaitingStart;

impl WaitingStart {
    fn new() -> WaitingStart {
        METRICS.waiting_pod_starts.inc();
        WaitingStart
    }
}

impl Drop for WaitingStart {
    fn drop(&mut self) {
        METRICS.waiting_pod_starts.dec();
    }
}

/// Workloads take turns. The pods without a controller in a namespace count as one.
fn flow_of(pod: &Object) -> Flow {
    Flow {
        priority: Pod::of(pod).spec().priority().unwrap_or(0),
        name: pod.controller_uid().unwrap_or(pod.namespace()).into(),
    }
}
