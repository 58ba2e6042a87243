//! Limits how many sandboxes and containers are being created at once, so that they do not time each other out.
//!
//! The runtime's deadlines begin with the slot. Pulls, waits for claims, and hooks hold none.

use agent_cluster::slots::{Slot, Slots};
use agent_cores::fair_queue::{Flow, Limits, Stage};
use api::Object;
use api::typed::Pod;

const SLOTS_PER_CORE: usize = 2;
/// Part of a start waits for the disk.
const MIN_SLOTS: usize = 4;
const STALL_TIMEOUT_MS: u64 = 5_000;

pub struct StartQueue(Slots);

impl Default for StartQueue {
    fn default() -> StartQueue {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let slots = MIN_SLOTS.max(cores * SLOTS_PER_CORE);

        StartQueue(Slots::new(Limits { slots, stall_timeout_ms: STALL_TIMEOUT_MS }))
    }
}

impl StartQueue {
    pub async fn for_sandbox(&self, pod: &Object) -> Slot<'_> {
        self.0.acquire(&flow_of(pod), Stage::New).await
    }

    pub async fn for_container(&self, pod: &Object) -> Slot<'_> {
        self.0.acquire(&flow_of(pod), Stage::Continued).await
    }
}

/// Workloads take turns. The pods without a controller in a namespace count as one.
fn flow_of(pod: &Object) -> Flow {
    Flow {
        priority: Pod::of(pod).spec().priority().unwrap_or(0),
        name: pod.controller_uid().unwrap_or(pod.namespace()).into(),
    }
}
