//! Expiry of keys with a TTL. The leader counts from when it applied the key or was elected, whichever is
//! later, and proposes deleting the key at the revision it knows. A new leader restarts the count, so a TTL
//! is not safe as a lock.

use std::collections::{BTreeMap, BTreeSet};

use super::Replica;
use crate::command::{Command, Key};
use crate::disk::Disk;
use crate::ids::{Millis, Revision};
use crate::limits;
use crate::state::{Change, State};
use crate::timing;

/// The leader's TTL deadlines. Empty on other replicas.
#[derive(Default)]
pub(super) struct Expiry {
    /// The last revision whose changes are tracked. `None` if this replica is not the leader.
    tracked_revision: Option<Revision>,
    last_check: Millis,
    deadlines: BTreeMap<Key, (Millis, Revision)>,
    queue: BTreeSet<(Millis, Key)>,
}

impl Expiry {
    /// Tracks new changes, and returns the expired keys with their mod revisions.
    fn poll(&mut self, now: Millis, state: &State) -> Vec<(Key, Revision)> {
        if now.since(self.last_check) < timing::EXPIRY_INTERVAL_MS && self.tracked_revision.is_some() {
            return Vec::new();
        }

        self.last_check = now;
        let changed_keys = self.tracked_revision.and_then(|revision| {
            let changes = state.history.after(revision).ok()?;
            let has_ttl = |key: &&[u8]| state.ttls.contains_key(*key) || self.deadlines.contains_key(*key);
            let keys = changes.map(Change::key).filter(has_ttl);
            Some(keys.map(Key::from).collect::<Vec<Key>>())
        });

        let keys = match changed_keys {
            Some(keys) => keys,
            None => {
                // A new leader, or one whose history was compacted, starts over with all keys that have a TTL.
                *self = Expiry { last_check: now, ..Expiry::default() };
                let key_count = if planted!(InheritedTtlsIgnored) { 0 } else { state.ttls.len() };
                state.ttls.keys().take(key_count).cloned().collect()
            }
        };

        self.tracked_revision = Some(state.revision);
        for key in keys {
            self.track(now, state, key);
        }

        self.expired_keys(now, state)
    }

    fn track(&mut self, now: Millis, state: &State, key: Key) {
        let entry = state.ttls.get(&key).zip(state.get(&key.0));
        let deadline = self.deadlines.get(&key);
        if deadline.map(|(_, revision)| *revision) == entry.map(|(_, entry)| entry.mod_revision()) {
            return;
        }

        let old_deadline = self.deadlines.remove(&key).map(|(at, _)| at);
        if let Some(at) = old_deadline {
            self.queue.remove(&(at, key.clone()));
        }

        if let Some((seconds, entry)) = entry {
            let new_deadline = Millis(now.0 + u64::from(*seconds) * 1_000);
            let at =
                if planted!(TtlNotRestarted) { old_deadline.unwrap_or(new_deadline) } else { new_deadline };
            self.deadlines.insert(key.clone(), (at, entry.mod_revision()));
            self.queue.insert((at, key));
        }
    }

    /// Returns the expired keys. They stay queued until they are deleted, so a lost proposal is retried at
    /// the next check.
    fn expired_keys(&self, now: Millis, state: &State) -> Vec<(Key, Revision)> {
        let mut key_bytes = 0;
        let mut value_bytes = 0;
        let fits = |(at, key): &&(Millis, Key)| {
            key_bytes += key.0.len() + size_of::<Revision>();
            value_bytes += state.get(&key.0).map_or(0, |entry| entry.value().len());
            *at <= now && key_bytes <= limits::EXPIRE_KEY_BYTES && value_bytes <= limits::EXPIRE_VALUE_BYTES
        };

        let expired = self.queue.iter().take_while(fits);
        expired
            .filter_map(|(_, key)| self.deadlines.get(key).map(|(_, revision)| (key.clone(), *revision)))
            .collect()
    }
}

impl<D: Disk> Replica<D> {
    /// Proposes deleting the expired keys.
    pub(super) fn expire(&mut self) {
        if !self.is_established() {
            if self.expiry.tracked_revision.is_some() {
                self.expiry = Expiry::default();
            }
            return;
        }

        if self.log.is_disk_full() || self.has_uncommitted_internal() {
            return;
        }

        let keys = self.expiry.poll(self.now, &self.state);
        if !keys.is_empty() {
            self.propose_internal(&Command::Expire { keys, epoch: self.state.epoch });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Op, Transaction};
    use crate::config::Config;
    use crate::effect::Input;
    use crate::ids::{ClusterId, NodeId, ProposalId, SessionId};
    use crate::sim_disk::MemDisk;

    struct Fixture {
        replica: Replica<MemDisk>,
        disk: MemDisk,
        now: u64,
        sequence: u64,
    }

    fn config() -> Config {
        Config::new(NodeId(1), ClusterId([1; 16]), 1)
    }

    impl Fixture {
        fn new() -> Fixture {
            let disk = MemDisk::new();
            let replica = Replica::create_first(disk.clone(), config()).unwrap();
            let mut fixture = Fixture { replica, disk, now: 0, sequence: 0 };
            fixture.run(100);
            fixture.propose(Command::OpenSession { session: SessionId(1) });
            fixture
        }

        fn propose(&mut self, command: Command) {
            self.replica.handle(Millis(self.now), Input::Propose { id: ProposalId(self.now), command });
            self.replica.advance(Millis(self.now)).unwrap();
        }

        fn put(&mut self, value: &str, seconds: Option<u32>) {
            self.sequence += 1;

            let key = "k".into();
            let value = value.into();
            let op = match seconds {
                Some(seconds) => Op::PutFor { key, value, seconds },
                None => Op::Put { key, value },
            };
            let transaction = Transaction { compares: vec![], ops: vec![op] };
            let sequence = self.sequence;
            self.propose(Command::Transact { session: SessionId(1), sequence, epoch: None, transaction });
        }

        fn run(&mut self, milliseconds: u64) {
            let end = self.now + milliseconds;
            while self.now < end {
                self.now += timing::TICK_MS;
                self.replica.handle(Millis(self.now), Input::Tick);
                self.replica.advance(Millis(self.now)).unwrap();
            }
        }

        fn has_key(&self) -> bool {
            self.replica.view().get(b"k").is_some()
        }
    }

    #[test]
    fn key_expires_after_its_ttl() {
        let mut fixture = Fixture::new();
        fixture.put("v", Some(10));
        fixture.run(9_000);
        assert!(fixture.has_key());

        fixture.run(3_000);
        assert!(!fixture.has_key());

        let revision = fixture.replica.view().revision();
        fixture.run(60_000);
        assert_eq!(fixture.replica.view().revision(), revision, "at rest nothing is written");
    }

    #[test]
    fn rewrite_restarts_the_ttl_and_put_clears_it() {
        let mut fixture = Fixture::new();
        fixture.put("v", Some(10));
        fixture.run(8_000);
        fixture.put("w", Some(10));
        fixture.run(8_000);
        assert!(fixture.has_key());

        fixture.put("x", None);
        fixture.run(60_000);
        assert!(fixture.has_key());
    }

    #[test]
    fn ttl_changes_even_if_the_value_does_not() {
        let mut fixture = Fixture::new();
        fixture.put("v", Some(10));
        fixture.run(8_000);
        fixture.put("v", Some(10));
        fixture.run(8_000);
        assert!(fixture.has_key(), "a repeated write restarts the TTL");

        fixture.put("v", None);
        fixture.run(60_000);
        assert!(fixture.has_key(), "a plain put was acknowledged: the key stays");

        fixture.put("v", Some(10));
        fixture.run(12_000);
        assert!(!fixture.has_key(), "a TTL can be added later");
    }

    #[test]
    fn new_leader_restarts_the_ttl() {
        let mut fixture = Fixture::new();
        fixture.put("v", Some(10));
        fixture.run(8_000);
        fixture.replica = Replica::open(fixture.disk.image(), config()).unwrap();
        fixture.run(8_000);
        assert!(fixture.has_key());

        fixture.run(4_000);
        assert!(!fixture.has_key());
    }

    #[test]
    fn thousands_of_keys_expire_within_seconds() {
        let mut fixture = Fixture::new();
        for round in 0..5 {
            let put = |n: u32| Op::PutFor {
                key: format!("{round}/{n}").as_str().into(),
                value: "v".into(),
                seconds: 10,
            };

            let transaction = Transaction { compares: vec![], ops: (0..1_000).map(put).collect() };
            let sequence = round + 1;
            fixture.propose(Command::Transact { session: SessionId(1), sequence, epoch: None, transaction });
        }

        assert_eq!(fixture.replica.view().len(), 5_000);
        fixture.run(13_000);
        assert_eq!(fixture.replica.view().len(), 0);
    }

    #[test]
    fn expiry_pauses_on_a_full_disk() {
        let mut fixture = Fixture::new();
        fixture.put("v", Some(10));
        fixture.disk.set_capacity(Some(fixture.disk.used()));

        while !fixture.replica.is_disk_full() {
            fixture.put(&"w".repeat(100_000), Some(10));
            fixture.run(100);
        }

        let last_index = fixture.replica.status().last_index;
        // Longer than the history's retention, so a compaction would be due too.
        fixture.run(500_000);
        assert_eq!(fixture.replica.status().last_index, last_index);

        fixture.disk.set_capacity(None);
        fixture.run(15_000);
        assert!(!fixture.has_key());
    }
}
