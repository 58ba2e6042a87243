//! What a node has besides its agent: a CPU, a disk, clocks, a link and containers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use raft_store::NodeId;
use raft_store::sim_disk::MemDisk;

use crate::containers::Containers;
use crate::cpu::Cpu;

/// The true Unix time at which a simulation starts.
pub const START_WALL_MS: i64 = 1_800_000_000_000;
const NORMAL_SYNC_MS: u64 = 2;

pub struct Machine {
    pub id: NodeId,
    pub is_on: Cell<bool>,
    /// How often its agent has started.
    pub boots: Cell<u64>,
    /// The members in the response to its join request.
    pub initial_members: Vec<NodeId>,
    pub cpu: Rc<Cpu>,
    pub disk: MemDisk,
    /// Replaces the usual duration of a sync.
    pub slow_sync_ms: Cell<Option<u64>>,
    pub monotonic_offset_ms: Cell<u64>,
    /// How much faster than the true time its monotonic clock runs, in millionths.
    pub drift_ppm: u64,
    pub wall_offset_ms: Cell<i64>,
    pub containers: RefCell<Containers>,
    /// The true time at which it last had a fault, or its agent started.
    pub disturbed_at_ms: Cell<u64>,
    /// Both count only gossip and the replica.
    pub wake_ups: Cell<u64>,
    pub sent_packets: Cell<u64>,
}

impl Machine {
    pub fn monotonic_ms(&self, true_ms: u64) -> u64 {
        self.monotonic_offset_ms.get() + true_ms + true_ms * self.drift_ppm / 1_000_000
    }

    pub fn wall_ms(&self, true_ms: u64) -> i64 {
        START_WALL_MS + true_ms as i64 + self.wall_offset_ms.get()
    }

    pub fn sync_ms(&self) -> u64 {
        self.slow_sync_ms.get().unwrap_or(NORMAL_SYNC_MS)
    }
}
