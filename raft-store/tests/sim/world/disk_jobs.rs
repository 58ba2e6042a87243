//! Runs rounds as the agent does: a disk job takes time, and the replica keeps running meanwhile.

use super::round::is_injected;
use super::*;

pub struct Job {
    /// When the stage ends.
    until: u64,
    stage: Stage,
}

enum Stage {
    /// Nothing has reached the disk, so a power cut loses all of it.
    Started(DiskJob<MemDisk>),
    /// All of it has, but the replica does not know yet.
    Done(FinishedJob<MemDisk>),
}

impl World {
    pub(super) fn polling_round(&mut self, id: u64) {
        let now = self.clock(id);
        self.nodes.get_mut(&id).unwrap().advance_due = false;
        if !self.is_running(id) {
            return;
        }

        if self.rng.random_bool(0.7) {
            let messages = self.replica(id).outbox(now);
            self.start_job(id);
            for message in messages {
                self.perform(id, message);
            }
        }

        let crash_rate = self.faults_of([id, id]).crash_before_sync;
        if crash_rate > 0.0 && self.rng.random_bool(crash_rate / 2.0) {
            self.crash(id);
            self.count("death between messages and disk");
            let restart_at = self.now + self.rng.random_range(1..60);
            return self.schedule(restart_at, Event::Restart(id));
        }

        match self.replica(id).poll(now) {
            Ok(effects) => {
                self.start_job(id);
                self.finish_round(id, effects);
            }
            Err(fatal) => self.handle_fatal(id, &fatal),
        }
    }

    pub(super) fn continue_job(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(job) = node.job.take_if(|job| job.until <= self.now) else { return };

        match job.stage {
            Stage::Started(job) => {
                let syncs_before = node.disk.syncs();
                let finished = job.run();
                let extra_syncs = (node.disk.syncs() - syncs_before).saturating_sub(1);

                let slow_ms = (extra_syncs * node.slow_ms).min(node.slow_until.saturating_sub(self.now));
                let has_failed = node.disk.failed_at().is_some();
                self.enter_stage(id, Stage::Done(finished), if has_failed { 0 } else { slow_ms });
            }
            Stage::Done(_) if node.paused_until > self.now && node.disk.failed_at().is_none() => {
                self.enter_stage(id, job.stage, timing::TICK_MS);
            }
            Stage::Done(finished) => {
                let now = self.clock(id);
                match self.replica(id).finish_job(now, finished) {
                    Ok(()) => self.wake(id),
                    Err(fatal) => self.handle_fatal(id, &fatal),
                }
            }
        }
    }

    /// The disk works again, so the running job waits no longer.
    pub(super) fn end_slow_sync(&mut self, id: u64) {
        if let Some(job) = self.nodes.get_mut(&id).unwrap().job.take() {
            self.enter_stage(id, job.stage, 0);
        }
    }

    fn start_job(&mut self, id: u64) {
        let Some(job) = self.replica(id).take_job() else { return };

        let node = &self.nodes[&id];
        let sync_ms = if node.slow_until > self.now { node.slow_ms } else { self.rng.random_range(0..2) };
        if sync_ms >= timing::SLOW_SYNC_MS {
            self.count(if sync_ms > 1_000 { "sync of seconds" } else { "sync of 300 ms" });
        }
        self.enter_stage(id, Stage::Started(job), sync_ms);
    }

    fn enter_stage(&mut self, id: u64, stage: Stage, takes_ms: u64) {
        let until = self.now + takes_ms;
        self.nodes.get_mut(&id).unwrap().job = Some(Job { until, stage });
        self.schedule(until, Event::Disk(id));
    }

    fn handle_fatal(&mut self, id: u64, fatal: &Fatal) {
        match fatal {
            Fatal::Log(error) if is_injected(&self.nodes[&id].disk, error) => self.die_from_disk_failure(id),
            _ => panic!("node {id}: {fatal}"),
        }
    }

    fn replica(&mut self, id: u64) -> &mut Replica<MemDisk> {
        self.nodes.get_mut(&id).unwrap().replica.as_mut().unwrap()
    }
}
