//! Runs one round of a replica as the real driver does, and performs its effects. Power can be lost at any
//! step.

use super::*;

impl World {
    pub(super) fn advance(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.advance_due = false;

        if node.paused_until > self.now {
            node.advance_due = true;
            let later = node.paused_until;
            return self.at(later, Event::Advance(id));
        }

        // Perform the effects left over from the previous round first.
        self.awaken(id);
        if self.blocks { self.blocking_round(id) } else { self.polling_round(id) }
    }

    fn blocking_round(&mut self, id: u64) {
        let now = self.clock(id);
        let crash_rate = self.faults_of([id, id]).between;
        let node = self.nodes.get_mut(&id).unwrap();
        node.advance_due = false;

        let Some(replica) = &mut node.replica else { return };
        let is_slow = node.slow_until > self.now;
        let uses_outbox = is_slow || self.rng.random_bool(0.5);
        let effects = if uses_outbox { replica.outbox(now) } else { Vec::new() };
        self.leaves_early(id, &effects);

        let node = self.nodes.get_mut(&id).unwrap();
        let Some(replica) = &mut node.replica else { return };

        if uses_outbox {
            if crash_rate > 0.0 && self.rng.random_bool(crash_rate) {
                for effect in effects {
                    self.effect(id, effect);
                }

                self.crash(id);
                self.count("death between messages and disk");

                let restart_at = self.now + self.rng.random_range(1..60);
                return self.at(restart_at, Event::Restart(id));
            }

            if self.rng.random_bool(0.3) {
                replica.handle(now, Input::Tick);
            }
        }

        let syncs = node.disk.syncs();
        let before = is_slow.then(|| node.disk.image());

        let persisted =
            if uses_outbox && self.rng.random_bool(0.5) { replica.persist(now) } else { Ok(Vec::new()) };
        if let Ok(early) = &persisted
            && !early.is_empty()
        {
            if crash_rate > 0.0 && self.rng.random_bool(crash_rate) {
                let effects = joined(effects, persisted.unwrap_or_default());
                for effect in effects {
                    self.effect(id, effect);
                }

                self.crash(id);
                self.count("death between a promise and what is applied");

                let restart_at = self.now + self.rng.random_range(1..60);
                return self.at(restart_at, Event::Restart(id));
            }

            if self.rng.random_bool(0.3) {
                replica.handle(now, Input::Tick);
            }
        }

        let advanced = persisted.and_then(|early| Ok(joined(early, replica.advance(now)?)));
        let late = match advanced {
            Ok(late) => late,
            Err(Fatal::Log(error)) if has_failed(&node.disk, &error) => {
                for effect in effects {
                    self.effect(id, effect);
                }
                return self.died_at_a_step(id);
            }
            Err(fatal) => panic!("node {id}: {fatal}"),
        };

        match before.filter(|_| node.disk.syncs() > syncs) {
            Some(disk) => {
                for effect in effects {
                    self.effect(id, effect);
                }
                self.stall(id, late, disk);
            }
            None => {
                if node.slow_until > 0 {
                    // The disk was slow earlier, but is not now.
                    replica.handle(now, Input::Synced { took_ms: 0 });
                }
                self.ends_round(id, joined(effects, late));
            }
        }
    }

    /// Performs a round's effects once its sync has completed.
    pub(super) fn ends_round(&mut self, id: u64, effects: Vec<Effect>) {
        if !self.blind && self.checks.is_due(NodeId(id), &effects, self.now) {
            crate::changes::look(self);
            let replica = self.nodes[&id].replica.as_ref().unwrap();
            let status = replica.status();
            let view = replica.view();
            self.checks.status(NodeId(id), &status, self.now);

            if status.caught_up {
                self.checks.served(NodeId(id), view.revision());
            }
        }

        for effect in effects {
            self.effect(id, effect);
        }

        self.plan_next(id, self.clock(id));
    }

    /// Schedules the next round for when the replica is due, as a driver does.
    fn plan_next(&mut self, id: u64, now: Millis) {
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(due) = node.replica.as_ref().and_then(Replica::due) else { return };

        // A replica may be due again immediately after a round, but one that stays due would make a driver
        // spin forever.
        node.overdue = if due <= now { node.overdue + 1 } else { 0 };
        assert!(node.overdue < 20, "node {id} was due at {due:?} in so many rounds, at {now:?} still");

        let due = node.clock.when(due);
        // Reschedule if the replica is due earlier than planned.
        if due < node.due {
            node.due = due;
            self.at(due.max(self.now), Event::Due(id));
        }
    }

    pub(super) fn effect(&mut self, id: u64, effect: Effect) {
        if !self.blind {
            self.fold(id, &effect);
        }

        match effect {
            Effect::Send { to, bytes, bulk } => {
                if !self.blind {
                    self.checks.membership.sent(&bytes);
                }
                self.send(id, to.0, bytes, bulk);
            }
            Effect::Answer { id: proposal, outcome } => {
                self.is_safe(id, proposal, &outcome);
                self.clients.answered(proposal, &outcome, self.now);
                self.answers.push((id, proposal, outcome));
            }
            Effect::ReadReady { id: read, revision } => {
                let view = self.nodes[&id].replica.as_ref().unwrap().view();
                assert!(view.revision() >= revision);
                self.clients.read(read, Some(&view), self.now);
                self.reads.push((id, read, Ok(revision)));
            }
            Effect::ReadFailed { id: read, reason } => {
                self.clients.read(read, None, self.now);
                self.reads.push((id, read, Err(reason)));
            }
            Effect::RoleChanged { term, role: Role::Leader, .. } => {
                self.checks.leads(NodeId(id), term);
                crate::times::leads(self, id, term);
            }
            Effect::RoleChanged { .. } => {}
            Effect::EpochBegan { epoch } => {
                self.clients.epoch_began(epoch);
                self.epochs.push((id, epoch));
            }
            Effect::Applied { .. } if self.apart || self.blind => {}
            Effect::Applied { view } => {
                crate::changes::applied(self, &view);
                self.checks.applied(NodeId(id), &view);
                crate::times::applied(self, &view);
            }
        }
    }
}

fn joined(mut first: Vec<Effect>, then: Vec<Effect>) -> Vec<Effect> {
    if first.is_empty() {
        return then;
    }

    first.extend(then);
    first
}

/// Whether the simulator caused this error.
pub(super) fn has_failed(disk: &MemDisk, error: &LogError) -> bool {
    disk.failed_at().is_some() || matches!(error, LogError::Disk(error) if error.is_full())
}
