//! Applies commands to the state. This is deterministic: the same commands in the same order give the same
//! state, results and hash on every replica and version. It cannot fail; an invalid command gets an error as
//! its result.

use std::collections::BTreeSet;

use super::sessions::{RequestStatus, Session};
use super::{Change, Entry, State};
use crate::command::{Command, Compare, Expect, Key, Op, Outcome, Transaction, Value};
use crate::ids::{Epoch, Revision, SessionId};
use crate::version::Version;

impl State {
    /// Applies the command of the entry at `index` and `term`. `data` is the encoded command.
    pub(crate) fn apply(&mut self, index: u64, term: u64, command: Command, data: &[u8]) -> Outcome {
        let outcome = match command {
            Command::Epoch { term } => self.begin_epoch(term),
            Command::OpenSession { session } => self.open_session(session),
            Command::CloseSession { session } => self.close_session(session),
            Command::Transact { session, sequence, epoch, transaction } => {
                self.transact_once(session, sequence, epoch, &transaction)
            }
            Command::Compact { floor, epoch } => self.compact(floor, epoch),
            Command::Expire { keys, epoch } => self.expire(&keys, epoch),
            Command::SetVersion { version, epoch } => self.set_version(version, epoch),
        };

        self.mark_applied(index, term, data);
        outcome
    }

    fn begin_epoch(&mut self, term: u64) -> Outcome {
        self.epoch = self.epoch.max(Epoch(term));
        self.unchanged_outcome()
    }

    fn open_session(&mut self, session: SessionId) -> Outcome {
        if !self.sessions.contains_key(&session) {
            self.sessions.insert(session, Session::default());
        }
        self.unchanged_outcome()
    }

    fn close_session(&mut self, session: SessionId) -> Outcome {
        if !planted!(ClosedSessionStaysOpen) {
            self.sessions.remove(&session);
        }
        self.unchanged_outcome()
    }

    fn compact(&mut self, floor: Revision, epoch: Epoch) -> Outcome {
        if epoch != self.epoch {
            return Outcome::StaleEpoch { current: self.epoch };
        }

        self.history.compact(floor.min(self.revision));
        self.unchanged_outcome()
    }

    fn expire(&mut self, keys: &[(Key, Revision)], epoch: Epoch) -> Outcome {
        if epoch != self.epoch {
            return Outcome::StaleEpoch { current: self.epoch };
        }

        let is_unchanged = |key: &Key, revision: &Revision| {
            let is_same = |entry: &Entry| entry.mod_revision() == *revision || planted!(ExpireUnchecked);
            self.ttls.contains_key(key) && self.get(&key.0).is_some_and(is_same)
        };
        let expired = keys.iter().filter(|(key, revision)| is_unchanged(key, revision));
        let ops = expired.map(|(key, _)| Op::Delete { key: key.clone() }).collect();

        self.transact(&Transaction { compares: Vec::new(), ops })
    }

    fn set_version(&mut self, version: Version, epoch: Epoch) -> Outcome {
        if epoch != self.epoch {
            return Outcome::StaleEpoch { current: self.epoch };
        }

        self.version = self.version.max(version);
        self.unchanged_outcome()
    }

    fn transact_once(
        &mut self,
        session: SessionId,
        sequence: u64,
        epoch: Option<Epoch>,
        transaction: &Transaction,
    ) -> Outcome {
        let seen = match self.sessions.get(&session) {
            Some(open_session) => open_session.lookup(sequence),
            None => return Outcome::UnknownSession,
        };
        match seen {
            RequestStatus::Answered(_) if planted!(AppliedTwice) => {}
            RequestStatus::Answered(outcome) => return outcome,
            RequestStatus::Forgotten => return Outcome::SequenceBelowWindow,
            RequestStatus::Never => {}
        }

        let outcome = match epoch {
            Some(epoch) if epoch != self.epoch && !planted!(EpochUnchecked) => {
                Outcome::StaleEpoch { current: self.epoch }
            }
            _ => self.transact(transaction),
        };

        if let Some(open_session) = self.sessions.get_mut(&session) {
            open_session.record(sequence, outcome.clone());
        }

        outcome
    }

    pub(crate) fn transact(&mut self, transaction: &Transaction) -> Outcome {
        let fails = |compare: &Compare| !self.compare_holds(compare) && !planted!(ComparesIgnored);
        if let Some(failed_index) = transaction.compares.iter().position(fails) {
            let key = transaction.compares[failed_index].key.clone();
            let actual = self.get(&key.0).map(Entry::mod_revision);
            return Outcome::CompareFailed { index: failed_index as u32, key, actual };
        }

        let mut revision = Revision(self.revision.0 + 1);
        let history_length = self.history.len();
        for (at, op) in last_of_each_key(&transaction.ops).into_iter().enumerate() {
            revision.0 += u64::from(planted!(TransactionSplit) && at > 0);
            self.write(op, revision);
        }

        if self.history.len() == history_length {
            return self.unchanged_outcome();
        }

        self.revision = revision;
        self.history.trim();
        Outcome::Applied { revision, changed: true }
    }

    fn compare_holds(&self, compare: &Compare) -> bool {
        match (&compare.expect, self.get(&compare.key.0)) {
            (Expect::Absent, current) => current.is_none(),
            (Expect::Present, current) => current.is_some(),
            (Expect::ModRevision(expected), current) => {
                current.is_some_and(|entry| entry.mod_revision() == *expected)
            }
            (Expect::CreateRevision(expected), current) => {
                current.is_some_and(|entry| entry.create_revision() == *expected)
            }
        }
    }

    fn write(&mut self, op: &Op, revision: Revision) {
        match op {
            // Adding or removing a TTL is a change even if the value is the same, because expiry tracks
            // revisions.
            Op::Put { key, value } => {
                let had_no_ttl = self.ttls.remove(key).is_none();
                self.put(key, value, had_no_ttl, revision);
            }
            Op::PutFor { key, value, seconds } => {
                self.ttls.insert(key.clone(), *seconds);
                self.put(key, value, false, revision);
            }
            Op::Delete { key } => self.delete(key, revision),
        }
    }

    /// Sets a key. With `skip_equal`, writing the same value again is not a change.
    fn put(&mut self, key: &Key, value: &Value, skip_equal: bool, revision: Revision) {
        let before = self.get(&key.0).cloned();
        if skip_equal && before.as_ref().is_some_and(|entry| *entry.value() == *value.0) {
            return;
        }

        let mut create_revision = before.as_ref().map_or(revision, Entry::create_revision);
        if planted!(CreateRevisionKept) && before.is_none() {
            let last_change = self.history.all_from(0).filter(|change| change.key() == &*key.0).last();
            create_revision = last_change
                .and_then(|change| change.before.as_ref())
                .map_or(revision, Entry::create_revision);
        }

        let after = Entry::new(&key.0, &value.0, create_revision, revision);
        if let Some(before) = &before {
            self.content_checksum.remove(before);
        }

        self.content_checksum.insert(&after);
        self.objects.insert(after.clone());
        self.history.push(Change { revision, before, after: Some(after) });
    }

    fn delete(&mut self, key: &Key, revision: Revision) {
        self.ttls.remove(key);
        if let Some(before) = self.objects.remove(&key.0) {
            self.content_checksum.remove(&before);
            if planted!(DeleteNotWatched) {
                return;
            }
            self.history.push(Change { revision, before: Some(before), after: None });
        }
    }

    fn unchanged_outcome(&self) -> Outcome {
        Outcome::Applied { revision: self.revision, changed: false }
    }
}

fn last_of_each_key(ops: &[Op]) -> Vec<&Op> {
    let mut seen_keys = BTreeSet::new();
    let mut last_ops: Vec<&Op> = ops.iter().rev().filter(|op| seen_keys.insert(op.key())).collect();
    last_ops.reverse();
    last_ops
}

#[cfg(test)]
mod tests;
