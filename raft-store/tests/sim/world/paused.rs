//! A process that is paused or blocked on its disk. A limited amount of input is queued for it, and it
//! resumes as if no time had passed.

use super::*;

/// How much unread data a node buffers: the default size of a UDP socket's buffer on Linux.
const SOCKET_BYTES: usize = 208 << 10;
/// The idle timeout of a snapshot's connection (`MESH_IDLE` in `agent/cores/src/timing.rs`).
const IDLE_MS: u64 = 3_000;

/// An input that arrived while the process was paused.
pub struct QueuedInput {
    input: Input,
    /// For a snapshot, the sender that waits for the delivery report.
    sent_by: Option<u64>,
}

/// A round that is blocked on a slow sync.
pub struct Stall {
    /// The effects that wait for the sync.
    effects: Vec<Effect>,
    took_ms: u64,
    /// The disk as it was when the sync began.
    disk: MemDisk,
}

impl Node {
    /// Whether input or a stalled round is left over from a pause.
    pub(super) fn has_backlog(&self) -> bool {
        !self.queued.is_empty() || self.stall.is_some()
    }
}

impl World {
    /// Blocks the node until its sync completes: the round's effects are withheld, and no input is read.
    pub(super) fn stall(&mut self, id: u64, effects: Vec<Effect>, disk: MemDisk) {
        let node = self.nodes.get_mut(&id).unwrap();
        let took_ms = node.slow_ms;
        let ends_at = self.now + took_ms;
        node.paused_until = node.paused_until.max(ends_at);
        node.stall = Some(Stall { effects, took_ms, disk });
        self.schedule(ends_at, Event::Resume(id));
        self.count(if took_ms > 1_000 { "sync of seconds" } else { "sync of 300 ms" });
    }

    fn end_stall(&mut self, id: u64) {
        let now = self.clock(id);
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(Stall { effects, took_ms, .. }) = node.stall.take() else { return };
        node.replica.as_mut().unwrap().handle(now, Input::Synced { took_ms });
        self.finish_round(id, effects);
    }

    /// Power fails during a slow sync. The disk has either the whole write, or its earlier contents and some
    /// of the rest.
    pub(super) fn cut_off_sync(&mut self, id: u64) {
        let stall = self.nodes.get_mut(&id).unwrap().stall.take();
        if let Some(Stall { disk, .. }) = stall
            && self.rng.random_bool(0.5)
        {
            self.count("power cut before a slow sync was done");
            let node = self.nodes.get_mut(&id).unwrap();
            disk.set_capacity(node.disk.capacity());
            node.disk = disk;
        }
    }

    pub(super) fn deliver(&mut self, from: u64, to: u64, bytes: Vec<u8>, bulk: bool) {
        let node = &self.nodes[&to];
        let paused_ms = node.paused_until.saturating_sub(self.now);
        let is_reachable = node.replica.is_some() && self.reaches(from, to);

        let input = Input::Message { from: NodeId(from), bytes };
        let sent_by = bulk.then_some(from);
        match paused_ms {
            _ if !is_reachable => self.report_snapshot_delivery(sent_by, to, false),
            0 => {
                self.input(to, input);
                self.report_snapshot_delivery(sent_by, to, true);
            }
            IDLE_MS.. if bulk => {
                self.schedule(self.now + IDLE_MS, Event::SnapshotReport { peer: to, to: from, ok: false })
            }
            _ => self.enqueue(to, QueuedInput { input, sent_by }),
        }
    }

    fn report_snapshot_delivery(&mut self, sent_by: Option<u64>, peer: u64, ok: bool) {
        if let Some(to) = sent_by {
            let delay = self.random_delay(&self.faults_of([peer, to]));
            self.schedule(self.now + delay, Event::SnapshotReport { peer, to, ok });
        }
    }

    /// Queues an input until the process resumes. Ticks are not queued, because a driver counts a pause as one tick.
    pub(super) fn enqueue(&mut self, id: u64, queued: QueuedInput) {
        let node = self.nodes.get_mut(&id).unwrap();
        let length = |queued: &QueuedInput| match &queued.input {
            Input::Message { bytes, .. } if queued.sent_by.is_none() => bytes.len(),
            _ => 0,
        };
        let buffered: usize = node.queued.iter().map(length).sum();

        if buffered + length(&queued) > SOCKET_BYTES {
            self.count("message: beyond a full buffer");
            return;
        }

        let node = self.nodes.get_mut(&id).unwrap();
        node.queued.push(queued);

        if node.queued.len() == 1 {
            let resumes_at = node.paused_until;
            self.schedule(resumes_at, Event::Resume(id));
        }
    }

    pub(super) fn enqueue_input(&mut self, id: u64, input: Input) {
        if !matches!(input, Input::Tick | Input::Peers { .. }) {
            self.enqueue(id, QueuedInput { input, sent_by: None });
        }
    }

    /// Resumes a process. Its queued input is handled before any new input.
    pub fn resume(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.has_backlog() {
            return;
        }

        if node.paused_until > self.now {
            // The pause was extended.
            let resumes_at = node.paused_until;
            return self.schedule(resumes_at, Event::Resume(id));
        }

        let queued = std::mem::take(&mut node.queued);
        self.end_stall(id);

        for QueuedInput { input, sent_by } in queued {
            self.input(id, input);
            self.report_snapshot_delivery(sent_by, id, true);
        }
    }

    /// Drops the queued input of a process that has exited, because its connections close with it.
    pub(super) fn drop_queued(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.stall = None;
        for QueuedInput { sent_by, .. } in std::mem::take(&mut node.queued) {
            self.report_snapshot_delivery(sent_by, id, false);
        }
    }
}
