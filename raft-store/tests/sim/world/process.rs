//! Crashes and restarts of processes and machines, and what their disks retain. `faults` chooses when they
//! happen.

use super::*;

impl World {
    /// Handles an injected disk failure: the process exits, and sometimes the machine loses power too.
    pub(super) fn die_from_disk_failure(&mut self, id: u64) {
        let step = self.nodes[&id].disk.failed_at().unwrap_or_else(|| "anything more on a full disk".into());
        self.count(&format!("death before {step}"));
        self.nodes[&id].disk.fail_step(None);
        self.nodes[&id].disk.fail_read(None);

        if self.rng.random_bool(0.5) {
            self.crash(id);
        } else {
            self.kill(id);
        }

        let restart_at = self.now + self.rng.random_range(1..800);
        self.schedule(restart_at, Event::Restart(id));
    }

    /// Sends the early messages, then cuts the power before `advance`.
    pub fn crash_after_outbox(&mut self, id: u64) {
        if !self.is_awake(id) {
            return self.crash(id);
        }

        let now = self.clock(id);
        let Some(replica) = &mut self.nodes.get_mut(&id).unwrap().replica else { return };

        let effects = replica.outbox(now);
        for effect in effects {
            self.perform(id, effect);
        }

        self.crash(id);
    }

    /// Power cut on one node.
    pub fn crash(&mut self, id: u64) {
        self.cut_off_sync(id);
        let seed = self.rng.random();
        self.nodes[&id].disk.crash(seed);
        self.kill(id);
    }

    /// Kills the process. Its writes stay readable, even if they are not durable.
    pub fn kill(&mut self, id: u64) {
        crate::volatile::forget_process(self, id);
        self.nodes.get_mut(&id).unwrap().replica = None;
        self.nodes.get_mut(&id).unwrap().job = None;
        self.drop_queued(id);
        self.checks.forget_process(NodeId(id));
        self.clients.node_died(id);
    }

    pub fn restart(&mut self, id: u64) {
        if self.nodes[&id].replica.is_some() || self.nodes[&id].broken {
            return;
        }
        if self.nodes[&id].boots >= 2 && self.binaries.remove(&id).is_some() {
            self.count("upgrade");
        }

        let config = self.config(id, self.nodes[&id].boots);
        let node = self.nodes.get_mut(&id).unwrap();
        node.boots += 1;
        node.paused_until = 0;

        // A new process has not received a peer list yet.
        node.peer_report = None;

        match Replica::open(node.disk.clone(), config) {
            Ok(replica) => node.replica = Some(replica),
            Err(_) if node.disk.failed_at().is_some() => return self.die_from_disk_failure(id),
            Err(OpenError::Write(LogError::Disk(error))) if error.is_full() => {
                return self.die_from_disk_failure(id);
            }
            Err(error) => panic!("node {id} does not open: {error}"),
        }

        self.wake(id);
    }

    pub fn heal(&mut self) {
        self.cut_links.clear();
        self.muted.clear();
        self.core.clear();
        self.faults = NO_FAULTS;

        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.revive(id);
        }
    }

    /// Clears a node's faults and restarts it, unless it is permanently broken.
    pub fn revive(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.paused_until = 0;
        node.slow_until = 0;
        node.starved_until = 0;
        node.clock.resume(self.now);
        node.disk.fail_step(None);
        node.disk.fail_read(None);
        node.disk.set_capacity(None);

        // Run the round that was waiting for the pause to end now.
        node.advance_due = false;
        self.end_slow_sync(id);
        self.restart(id);
        self.resume(id);
        self.wake(id);
    }
}
