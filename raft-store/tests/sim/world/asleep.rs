//! A process that is paused or blocked on its disk. A limited amount of input is queued for it, and it
//! resumes as if no time had passed.

use super::*;

/// What a machine keeps of what nobody reads: Linux' buffer of a UDP socket, as it comes.
const SOCKET_BYTES: usize = 208 << 10;
/// A snapshot's connection ends when the other side says nothing for so long (`agent/src/timing.rs`, `MESH_IDLE`).
const IDLE_MS: u64 = 3_000;

/// What came for a process while it was asleep.
pub struct Unread {
    input: Input,
    /// Who waits to hear that its snapshot came.
    sent_by: Option<u64>,
}

/// A round whose sync takes long.
pub struct Stall {
    /// What waits for it.
    effects: Vec<Effect>,
    took_ms: u64,
    /// The disk as it was when the sync began.
    disk: MemDisk,
}

impl Node {
    /// Whether something waits since it slept.
    pub(super) fn has_slept(&self) -> bool {
        !self.unread.is_empty() || self.stall.is_some()
    }
}

impl World {
    /// Nothing of the round leaves, and nothing that comes is read, before the disk is done.
    pub(super) fn stall(&mut self, id: u64, effects: Vec<Effect>, disk: MemDisk) {
        let node = self.nodes.get_mut(&id).unwrap();
        let took_ms = node.slow_ms;
        let done = self.now + took_ms;
        node.paused_until = node.paused_until.max(done);
        node.stall = Some(Stall { effects, took_ms, disk });
        self.at(done, Event::Woken(id));
        self.count(if took_ms > 1_000 { "sync of seconds" } else { "sync of 300 ms" });
    }

    fn end_stall(&mut self, id: u64) {
        let now = self.clock(id);
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(Stall { effects, took_ms, .. }) = node.stall.take() else { return };
        node.replica.as_mut().unwrap().handle(now, Input::Synced { took_ms });
        self.ends_round(id, effects);
    }

    /// The power goes while a disk is being waited for: it had all of it, or what it had before and some of the rest.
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
        let sleeps_ms = node.paused_until.saturating_sub(self.now);
        let runs = node.replica.is_some() && self.reaches(from, to);
        let input = Input::Message { from: NodeId(from), bytes };
        let sent_by = bulk.then_some(from);
        match sleeps_ms {
            _ if !runs => self.report(sent_by, to, false),
            0 => {
                self.input(to, input);
                self.report(sent_by, to, true);
            }
            IDLE_MS.. if bulk => {
                self.at(self.now + IDLE_MS, Event::Reported { peer: to, to: from, ok: false })
            }
            _ => self.keep_for(to, Unread { input, sent_by }),
        }
    }

    fn report(&mut self, sent_by: Option<u64>, peer: u64, ok: bool) {
        if let Some(to) = sent_by {
            let delay = self.delay(&self.faults_of([peer, to]));
            self.at(self.now + delay, Event::Reported { peer, to, ok });
        }
    }

    /// It is read when the process wakes. Time that passes is not kept: a driver that was asleep counts one tick.
    pub(super) fn keep_for(&mut self, id: u64, unread: Unread) {
        let node = self.nodes.get_mut(&id).unwrap();
        let length = |unread: &Unread| match &unread.input {
            Input::Message { bytes, .. } if unread.sent_by.is_none() => bytes.len(),
            _ => 0,
        };
        let kept: usize = node.unread.iter().map(length).sum();
        if kept + length(&unread) > SOCKET_BYTES {
            self.count("message: beyond a full buffer");
            return;
        }
        let node = self.nodes.get_mut(&id).unwrap();
        node.unread.push(unread);
        if node.unread.len() == 1 {
            let wakes = node.paused_until;
            self.at(wakes, Event::Woken(id));
        }
    }

    pub(super) fn keep_input_for(&mut self, id: u64, input: Input) {
        if !matches!(input, Input::Tick | Input::Peers { .. }) {
            self.keep_for(id, Unread { input, sent_by: None });
        }
    }

    /// It goes on: with what came before anything that comes now.
    pub(super) fn awaken(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.has_slept() {
            return;
        }
        if node.paused_until > self.now {
            // It was put to sleep again.
            let wakes = node.paused_until;
            return self.at(wakes, Event::Woken(id));
        }
        let unread = std::mem::take(&mut node.unread);
        self.end_stall(id);
        for Unread { input, sent_by } in unread {
            self.input(id, input);
            self.report(sent_by, id, true);
        }
    }

    /// The process ended: its connections end with it, and all that waited in them.
    pub(super) fn forget_unread(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.stall = None;
        for Unread { sent_by, .. } in std::mem::take(&mut node.unread) {
            self.report(sent_by, id, false);
        }
    }
}
