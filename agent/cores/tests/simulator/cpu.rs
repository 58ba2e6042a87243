//! A machine's CPU queue. A limited CPU runs for a share of each period, as under a cgroup's quota or on an overcommitted host.

use std::cell::Cell;

const MESH_WAKE_UP_US: u64 = 50;
const WORKER_WAKE_UP_US: u64 = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Thread {
    /// Gossip and Raft, which run at a higher priority.
    Mesh,
    Worker,
}

#[derive(Debug, Clone, Copy)]
pub struct Quota {
    pub percent: u64,
    pub period_ms: u64,
    /// Different machines stall at different times.
    pub phase_ms: u64,
}

#[derive(Default)]
pub struct Cpu {
    pub quota: Cell<Option<Quota>>,
    mesh_busy_until_us: Cell<u64>,
    workers_busy_until_us: Cell<u64>,
}

impl Cpu {
    /// When a task that is woken now gets to run.
    pub fn reserve(&self, now_us: u64, thread: Thread) -> u64 {
        let after_mesh_us = now_us.max(self.mesh_busy_until_us.get());

        match thread {
            Thread::Mesh => {
                let start_us = self.next_running_time(after_mesh_us);
                self.mesh_busy_until_us.set(start_us + MESH_WAKE_UP_US);
                start_us
            }
            Thread::Worker => {
                let start_us = self.next_running_time(after_mesh_us.max(self.workers_busy_until_us.get()));
                self.workers_busy_until_us.set(start_us + WORKER_WAKE_UP_US);
                start_us
            }
        }
    }

    /// How long work outside the agent takes, such as the start of a container.
    pub fn stretch(&self, ms: u64) -> u64 {
        self.quota.get().map_or(ms, |quota| ms * 100 / quota.percent)
    }

    fn next_running_time(&self, time_us: u64) -> u64 {
        let Some(quota) = self.quota.get() else { return time_us };
        let period_us = quota.period_ms * 1_000;
        let position_us = (time_us + quota.phase_ms * 1_000) % period_us;

        if position_us < period_us * quota.percent / 100 {
            time_us
        } else {
            time_us + period_us - position_us
        }
    }
}
