//! Groups planned writes into transactions, and tracks them until the local state shows their result.
//!
//! A step is rejected if it writes an object that already has a write in flight.

use std::collections::{BTreeMap, BTreeSet};

use api::typed::Job;
use raft_store::{Compare, Expect, Key, Op, Revision, Transaction, Value};

use super::cache::Cache;
use super::explanation::Explanation;
use super::key::ObjectKey;
use super::step::{EventRecord, MIN_OP_SIZE, Step};

/// The maximum size of a transaction, unless a single group is larger. All sizes are bytes of a command, as [`super::step`]
/// estimates them.
const MAX_BATCH_BYTES: usize = 512 << 10;
/// A planning round stops at this size, and continues when some of it has been applied.
const MAX_ROUND_BYTES: usize = 512 << 10;
/// The maximum size in flight, over all rounds.
const MAX_IN_FLIGHT_BYTES: usize = 2 * MAX_ROUND_BYTES;
/// The maximum size of a store command, without its frame.
const MAX_COMMAND_BYTES: usize = (4 << 20) - (4 << 10);

/// A transaction to propose, and the events to record once it has been applied.
#[derive(Debug)]
pub struct Batch {
    pub id: u64,
    pub transaction: Transaction,
    pub events: Vec<EventRecord>,
    /// Why it places or deletes pods.
    pub explanations: Vec<Explanation>,
}

/// A planned write to one key.
#[derive(Debug, Clone)]
struct PlannedWrite {
    /// The revision that it replaces; `None` for a creation.
    base: Option<Revision>,
    /// `None` for a deletion.
    value: Option<Value>,
    size: usize,
}

/// Writes that must be applied atomically.
#[derive(Debug, Default)]
struct Group {
    writes: BTreeMap<ObjectKey, PlannedWrite>,
    /// `None` for an object that must still be absent.
    reads: BTreeMap<ObjectKey, Option<Revision>>,
    raw_compares: Vec<Compare>,
    raw_deletes: BTreeSet<String>,
    events: Vec<EventRecord>,
    explanations: Vec<Explanation>,
}

impl Group {
    fn merge(&mut self, other: Group) {
        self.writes.extend(other.writes);
        self.reads.extend(other.reads);
        self.raw_compares.extend(other.raw_compares);
        self.raw_deletes.extend(other.raw_deletes);
        self.events.extend(other.events);
        self.explanations.extend(other.explanations);
    }

    fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.raw_deletes.is_empty()
    }

    fn size(&self) -> usize {
        let writes: usize = self.writes.values().map(|planned| planned.size).sum();
        writes + (self.reads.len() + self.raw_compares.len() + self.raw_deletes.len()) * MIN_OP_SIZE
    }

    fn transaction(&self) -> Transaction {
        let mut transaction = Transaction::default();
        for (key, planned) in &self.writes {
            let expect = planned.base.map_or(Expect::Absent, Expect::ModRevision);
            let key = Key::from(key.as_str());
            transaction.compares.push(Compare { key: key.clone(), expect });
            transaction.ops.push(match &planned.value {
                Some(value) => Op::Put { key, value: value.clone() },
                None => Op::Delete { key },
            });
        }

        for (key, revision) in self.reads.iter().filter(|(key, _)| !self.writes.contains_key(*key)) {
            let expect = revision.map_or(Expect::Absent, Expect::ModRevision);
            transaction.compares.push(Compare { key: Key::from(key.as_str()), expect });
        }

        transaction.compares.extend(self.raw_compares.iter().cloned());
        let raw_deletes = self.raw_deletes.iter().map(|key| Op::Delete { key: Key::from(key) });
        transaction.ops.extend(raw_deletes);

        transaction
    }
}

/// The writes of one round of planning.
#[derive(Debug, Default)]
pub struct Draft {
    groups: BTreeMap<usize, Group>,
    group_by_key: BTreeMap<ObjectKey, usize>,
    last_id: usize,
    size: usize,
    in_flight_size: usize,
}

impl Draft {
    /// An empty draft that accounts for the batches in flight.
    pub fn new(pending_writes: &InFlight) -> Draft {
        Draft {
            in_flight_size: pending_writes.pending.values().map(|batch| batch.size).sum(),
            ..Draft::default()
        }
    }

    pub fn is_full(&self) -> bool {
        self.size >= MAX_ROUND_BYTES || self.size + self.in_flight_size >= MAX_IN_FLIGHT_BYTES
    }

    /// Whether the draft still fits into one store command with this step. A step that is too large by itself is left for the
    /// store to reject.
    pub fn has_capacity(&self, step: &Step) -> bool {
        self.size == 0 || self.size + step.size() <= MAX_COMMAND_BYTES
    }

    /// Whether a step creates an object that this draft deletes. It must wait: in one transaction, the two writes would look like
    /// an update.
    pub fn recreates(&self, step: &Step) -> bool {
        let puts = step.writes.iter().filter(|(_, write)| write.object.is_some());
        let mut planned =
            puts.filter_map(|(key, _)| self.groups.get(self.group_by_key.get(key)?)?.writes.get(key));
        planned.any(|planned| planned.base.is_some() && planned.value.is_none())
    }

    /// Whether a step deletes a Job that this draft updates. It must wait, or watchers would never see the Job's result.
    pub fn hides_job_result(&self, step: &Step, cache: &Cache) -> bool {
        let mut deletions = step.writes.iter().filter(|(_, write)| write.object.is_none());
        deletions.any(|(key, _)| {
            self.group_by_key.contains_key(key)
                && cache.get(key).is_some_and(|cached| cached.kind == Job::KIND)
        })
    }

    /// Adds a step, before it is applied to the cache. It joins the groups that wrote the keys that it writes or reads.
    pub fn add(&mut self, step: &mut Step, cache: &Cache) {
        let id = self.merge_groups_for(step);
        let group = self.groups.entry(id).or_default();

        for (key, write) in &step.writes {
            let base = cache.get(key).map(|cached| cached.revision);
            let planned =
                group.writes.entry(key.clone()).or_insert(PlannedWrite { base, value: None, size: 0 });
            self.size += write.size.saturating_sub(planned.size);
            planned.value = write.value.clone();
            planned.size = write.size;
            self.group_by_key.insert(key.clone(), id);
        }

        for key in step.reads.iter().filter(|key| !group.writes.contains_key(*key)) {
            group.reads.insert(key.clone(), cache.get(key).map(|cached| cached.revision));
        }

        self.size += (step.raw_compares.len() + step.raw_deletes.len()) * MIN_OP_SIZE;
        group.raw_compares.append(&mut step.raw_compares);
        group.raw_deletes.extend(step.raw_deletes.drain(..));
        group.events.append(&mut step.events);
        group.explanations.append(&mut step.explanations);
    }

    /// The group for a step. All groups that the step touches are merged into the largest one.
    fn merge_groups_for(&mut self, step: &Step) -> usize {
        let touched_keys = step.writes.iter().map(|(key, _)| key).chain(&step.reads);
        let mut group_ids: BTreeSet<usize> =
            touched_keys.filter_map(|key| self.group_by_key.get(key).copied()).collect();
        let write_count = |id: &usize| self.groups.get(id).map_or(0, |group| group.writes.len());
        let Some(largest_id) = group_ids.iter().copied().max_by_key(write_count) else {
            self.last_id += 1;
            return self.last_id;
        };

        group_ids.remove(&largest_id);
        for absorbed_group in group_ids.iter().filter_map(|id| self.groups.remove(id)).collect::<Vec<_>>() {
            self.group_by_key.extend(absorbed_group.writes.keys().map(|key| (key.clone(), largest_id)));
            self.groups.entry(largest_id).or_default().merge(absorbed_group);
        }

        largest_id
    }

    /// Packs the groups into transactions, or gives each its own if `isolate` is set.
    fn pack(self, isolate: bool) -> Vec<Group> {
        let mut batches: Vec<Group> = Vec::new();
        let mut size = 0;
        for mut group in self.groups.into_values() {
            // An object that is created and deleted in the same round needs no write.
            group.writes.retain(|_, planned| planned.base.is_some() || planned.value.is_some());
            if group.is_empty() {
                continue;
            }

            size += group.size();
            match batches.last_mut() {
                Some(last) if !isolate && size <= MAX_BATCH_BYTES => last.merge(group),
                _ => {
                    size = group.size();
                    batches.push(group);
                }
            }
        }

        batches
    }
}

/// The result of proposing a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchResult {
    /// The writes are visible from this revision on.
    Applied(Revision),
    /// Nothing was written.
    Rejected,
    /// The store did not tell. If the writes were applied by the time of a later read, they are visible at this revision.
    /// They may also be applied afterwards, but not together with a plan that replaces them, which compares the same revisions.
    Unknown(Revision),
}

#[derive(Debug)]
struct PendingBatch {
    writes: Vec<(ObjectKey, Option<Value>)>,
    size: usize,
    result: Option<BatchResult>,
}

/// Batches that have been proposed and whose result is not in the cache yet.
#[derive(Debug, Default)]
pub struct InFlight {
    pending: BTreeMap<u64, PendingBatch>,
    keys: BTreeSet<ObjectKey>,
    last_id: u64,
    /// A batch was rejected. The next round proposes each group separately, so that one conflict does not block the others.
    isolate: bool,
}

impl InFlight {
    pub fn contains(&self, key: &ObjectKey) -> bool {
        self.keys.contains(key)
    }

    /// The ID of the most recent batch.
    pub fn last_batch_id(&self) -> u64 {
        self.last_id
    }

    /// Whether this batch and all earlier ones have completed.
    pub fn are_complete(&self, id: u64) -> bool {
        self.pending.keys().all(|pending| *pending > id)
    }

    /// Whether a step writes or reads an object that has a write in flight.
    pub fn conflicts_with(&self, step: &Step) -> bool {
        let mut touched_keys = step.writes.iter().map(|(key, _)| key).chain(&step.reads);
        touched_keys.any(|key| self.contains(key))
    }

    /// Turns a draft into batches.
    pub fn submit(&mut self, draft: Draft) -> Vec<Batch> {
        let isolate = std::mem::take(&mut self.isolate);
        draft.pack(isolate).into_iter().map(|group| self.register(group)).collect()
    }

    fn register(&mut self, group: Group) -> Batch {
        self.last_id += 1;
        let transaction = group.transaction();
        let size = group.size();
        self.keys.extend(group.writes.keys().cloned());

        let writes = group.writes.into_iter().map(|(key, planned)| (key, planned.value)).collect();
        self.pending.insert(self.last_id, PendingBatch { writes, size, result: None });
        Batch { id: self.last_id, transaction, events: group.events, explanations: group.explanations }
    }

    pub fn record_result(&mut self, id: u64, result: BatchResult) {
        self.isolate |= result == BatchResult::Rejected;
        if let Some(batch) = self.pending.get_mut(&id) {
            batch.result = Some(result);
        }
    }

    /// Removes the batches whose result is visible at this revision, and returns their keys and planned values.
    pub fn take_completed(&mut self, visible_revision: Revision) -> Vec<(ObjectKey, Option<Value>)> {
        let is_complete = |batch: &PendingBatch| match batch.result {
            Some(BatchResult::Applied(revision) | BatchResult::Unknown(revision)) => {
                revision <= visible_revision
            }
            Some(BatchResult::Rejected) => true,
            None => false,
        };

        let completed_ids: Vec<u64> =
            self.pending.iter().filter(|(_, batch)| is_complete(batch)).map(|(id, _)| *id).collect();
        let completed_batches = completed_ids.iter().filter_map(|id| self.pending.remove(id));
        let writes: Vec<_> = completed_batches.flat_map(|batch| batch.writes).collect();
        for (key, _) in &writes {
            self.keys.remove(key);
        }

        writes
    }
}
