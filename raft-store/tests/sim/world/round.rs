//! Runs one round of a replica as the real driver does, and performs its effects. Power can be lost at any
//! step.

use super::*;

impl World {
    pub(super) fn advance(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.advance_due = false;

        if node.paused_until > self.now {
            node.advance_due = true;
            let resumes_at = node.paused_until;
            return self.schedule(resumes_at, Event::Advance(id));
        }

        // Perform the effects left over from the previous round first.
        self.resume(id);
        if self.uses_blocking_driver { self.blocking_round(id) } else { self.polling_round(id) }
    }

    fn blocking_round(&mut self, id: u64) {
        let now = self.clock(id);
        let crash_rate = self.faults_of([id, id]).crash_before_sync;
        let node = self.nodes.get_mut(&id).unwrap();
        node.advance_due = false;

        let Some(replica) = &mut node.replica else { return };
        // First the outbox, after which power may fail.
        let is_slow = node.slow_until > self.now;
        let uses_outbox = is_slow || self.rng.random_bool(0.5);
        let effects = if uses_outbox { replica.outbox(now) } else { Vec::new() };
        self.check_early_messages(id, &effects);

        let node = self.nodes.get_mut(&id).unwrap();
        let Some(replica) = &mut node.replica else { return };

        if uses_outbox {
            if crash_rate > 0.0 && self.rng.random_bool(crash_rate) {
                for effect in effects {
                    self.perform(id, effect);
                }

                self.crash(id);
                self.count("death between messages and disk");

                let restart_at = self.now + self.rng.random_range(1..60);
                return self.schedule(restart_at, Event::Restart(id));
            }

            if self.rng.random_bool(0.3) {
                replica.handle(now, Input::Tick);
            }
        }

        // Then the sync, after which power may fail too.
        let syncs_before = node.disk.syncs();
        let disk_before = is_slow.then(|| node.disk.image());

        let persist_result =
            if uses_outbox && self.rng.random_bool(0.5) { replica.persist(now) } else { Ok(Vec::new()) };
        if let Ok(early_effects) = &persist_result
            && !early_effects.is_empty()
        {
            if crash_rate > 0.0 && self.rng.random_bool(crash_rate) {
                let effects = concat(effects, persist_result.unwrap_or_default());
                for effect in effects {
                    self.perform(id, effect);
                }

                self.crash(id);
                self.count("death between a promise and what is applied");

                let restart_at = self.now + self.rng.random_range(1..60);
                return self.schedule(restart_at, Event::Restart(id));
            }

            // On a slow disk, `now` is from before the sync and its effects are still withheld. A real
            // driver would perform them and read its clock before it handles more input.
            if self.rng.random_bool(0.3) && !is_slow {
                replica.handle(now, Input::Tick);
            }
        }

        // Then the rest of the round. On a slow disk its effects are withheld until the sync ends.
        let result =
            persist_result.and_then(|early_effects| Ok(concat(early_effects, replica.advance(now)?)));
        let late_effects = match result {
            Ok(late_effects) => late_effects,
            Err(Fatal::Log(error)) if is_injected(&node.disk, &error) => {
                for effect in effects {
                    self.perform(id, effect);
                }
                return self.die_from_disk_failure(id);
            }
            Err(fatal) => panic!("node {id}: {fatal}"),
        };

        match disk_before.filter(|_| node.disk.syncs() > syncs_before) {
            Some(disk) => {
                for effect in effects {
                    self.perform(id, effect);
                }
                self.stall(id, late_effects, disk);
            }
            None => {
                if node.slow_until > 0 {
                    // The disk was slow earlier, but is not now.
                    replica.handle(now, Input::Synced { took_ms: 0 });
                }
                self.finish_round(id, concat(effects, late_effects));
            }
        }
    }

    /// Performs a round's effects once its sync has completed.
    pub(super) fn finish_round(&mut self, id: u64, effects: Vec<Effect>) {
        if !self.skips_checks && self.checks.claim_status_check(NodeId(id), &effects, self.now) {
            crate::membership::check_joint_duration(self);
            let replica = self.nodes[&id].replica.as_ref().unwrap();
            let status = replica.status();
            let view = replica.view();
            self.checks.check_status(NodeId(id), &status, self.now);

            if status.caught_up {
                self.checks.check_served(NodeId(id), view.revision());
            }
        }

        for effect in effects {
            self.perform(id, effect);
        }

        crate::volatile::check_newest_view(self, id);
        self.schedule_next_round(id, self.clock(id));
    }

    /// Schedules the next round for when the replica is due, as a driver does.
    fn schedule_next_round(&mut self, id: u64, now: Millis) {
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(due) = node.replica.as_ref().and_then(Replica::due) else { return };

        // A replica may be due again immediately after a round, but one that stays due would make a driver
        // spin forever.
        node.overdue_rounds = if due <= now { node.overdue_rounds + 1 } else { 0 };
        assert!(node.overdue_rounds < 20, "node {id} was due at {due:?} in so many rounds, at {now:?} still");

        let due = node.clock.true_time_of(due);
        // Reschedule if the replica is due earlier than planned.
        if due < node.due {
            node.due = due;
            self.schedule(due.max(self.now), Event::Due(id));
        }
    }

    pub(super) fn perform(&mut self, id: u64, effect: Effect) {
        if !self.skips_checks {
            self.add_to_trace(id, &effect);
        }

        match effect {
            Effect::Send { to, bytes, bulk } => {
                if !self.skips_checks {
                    self.checks.membership.check_message(&bytes);
                }
                self.send(id, to.0, bytes, bulk);
            }
            Effect::Answer { id: proposal, outcome } => {
                self.assert_on_a_majority(id, proposal, &outcome);
                self.clients.handle_outcome(proposal, &outcome, self.now);
                self.outcomes.push((id, proposal, outcome));
            }
            Effect::ReadReady { id: read, revision } => {
                let view = crate::volatile::finish_read(self, id, read, true);
                assert!(view.revision() >= revision, "A1: a read at {revision} is served from {view:?}");
                self.clients.read(read, Some(&view), self.now);
                self.reads.push((id, read, Ok(revision)));
            }
            Effect::ReadFailed { id: read, reason } => {
                crate::volatile::finish_read(self, id, read, false);
                self.clients.read(read, None, self.now);
                self.reads.push((id, read, Err(reason)));
            }
            Effect::RoleChanged { term, role: Role::Leader, .. } => {
                self.checks.check_leader(NodeId(id), term);
                crate::ttl::record_leader(self, id, term);
            }
            Effect::RoleChanged { .. } => {}
            Effect::EpochBegan { epoch } => {
                self.clients.epoch_began(epoch);
                self.epochs.push((id, epoch));
            }
            Effect::Applied { .. } if self.expects_divergence || self.skips_checks => {}
            Effect::Applied { view } => {
                crate::membership::check_view(self, &view);
                self.checks.check_view(NodeId(id), &view);
                crate::ttl::check_view(self, &view);
            }
        }
    }
}

fn concat(mut first: Vec<Effect>, second: Vec<Effect>) -> Vec<Effect> {
    if first.is_empty() {
        return second;
    }

    first.extend(second);
    first
}

/// Whether the simulator caused this error.
pub(super) fn is_injected(disk: &MemDisk, error: &LogError) -> bool {
    disk.failed_at().is_some() || matches!(error, LogError::Disk(error) if error.is_full())
}
