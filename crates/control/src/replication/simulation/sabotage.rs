//! Removes one rule at a time, by falsifying the inputs of a decision or editing its result.

use api::replication::{Record, ReplicaState};

use crate::replication::roles::Action;
use crate::replication::{Disk, Facts, Role};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sabotage {
    None,
    /// A primary resumes I/O without recording that its peer is stale.
    ResumeWithoutCommit,
    /// A secondary takes over without flushing.
    NoFlush,
    /// A copy counts as up to date after a restart.
    TrustRestartedCopy,
    /// A deposed primary lets its processes see their writes complete.
    NoKill,
    /// Nodes act on records that are no longer current.
    StaleReads,
    /// A secondary records itself as in sync, without the primary's confirmation.
    NoConfirmation,
    /// A primary whose disk has failed may declare the other copy stale.
    DropLastGoodCopy,
    /// A restored record is believed.
    TrustRestoredRecord,
    /// A restarted primary does not wait for a copy that has begun to join.
    IgnoreJoiningCopy,
    /// A joining copy calls itself stale although it has received writes.
    GiveUpWithoutProof,
    /// A copy waits for its connection without end.
    JoinWithoutTimeout,
    /// Nobody withdraws a promotion when the other copy serves again.
    KeepPromotion,
    /// The leader replaces a copy only if its node is dead, or reports a problem.
    KeepImpairedCopy,
    /// The status takes every node that is not dead for a working one.
    IgnoreImpairment,
    /// A retired copy cannot be promoted.
    ForgetRetiredCopy,
}

impl Sabotage {
    pub fn plan(
        self,
        record: &Record,
        mut facts: Facts<'_>,
        planner: fn(Option<&Record>, &Facts<'_>) -> Vec<Action>,
    ) -> Vec<Action> {
        let mut record = record.clone();
        self.falsify(&mut record, &mut facts);

        let mut actions = planner(Some(&record), &facts);
        self.edit(&mut actions, &facts);
        actions
    }

    fn falsify(self, record: &mut Record, facts: &mut Facts<'_>) {
        let is_running = facts.device.is_some_and(|device| device.role == Role::Primary);
        let is_starting = record.primary.node == facts.node && !is_running;

        match (self, &mut facts.device) {
            (Sabotage::TrustRestartedCopy, Some(device)) if device.disk == Disk::Consistent => {
                device.disk = Disk::UpToDate;
            }
            (Sabotage::DropLastGoodCopy, Some(device)) if is_running => device.disk = Disk::UpToDate,
            (Sabotage::GiveUpWithoutProof, Some(device)) => facts.noted_writes = device.writes,
            (Sabotage::KeepPromotion, _) if record.pending_promotion() == Some(facts.node) => {
                facts.is_peer_dead = true;
            }
            (Sabotage::TrustRestoredRecord, _) if record.is_confirmed => record.store = facts.store.into(),
            (Sabotage::IgnoreJoiningCopy, _)
                if is_starting && record.secondary.state == ReplicaState::Joining =>
            {
                record.secondary.state = ReplicaState::Stale;
            }
            _ => {}
        }
    }

    fn edit(self, actions: &mut Vec<Action>, facts: &Facts<'_>) {
        match (self, actions.as_mut_slice()) {
            (Sabotage::ResumeWithoutCommit, [Action::Commit(_), Action::Resume]) => {
                *actions = vec![Action::Resume];
            }
            (Sabotage::NoFlush, _) => actions.retain(|action| *action != Action::Flush),
            (Sabotage::NoKill, [Action::KillUsers, Action::Disconnect | Action::Resume, ..]) => {
                actions.remove(0);
            }
            (Sabotage::TrustRestartedCopy, [Action::Commit(record)])
                if facts.device.is_none() && record.is_confirmed && record.is_formatted() =>
            {
                let is_unverified =
                    |node| record.replica_on(node).is_some_and(|own| own.state == ReplicaState::Unverified);
                if is_unverified(facts.node) {
                    *actions = vec![Action::Attach];
                }
            }
            (Sabotage::NoConfirmation, [Action::Commit(record)])
                if record.is_confirmed && record.secondary.state == ReplicaState::Synced =>
            {
                record.secondary.state = ReplicaState::InSync;
            }
            _ => {}
        }
    }
}
