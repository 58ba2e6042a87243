//! A node's side of fencing: which of its pods have a lease, until when, and which may start.
//!
//! A lease is renewed by a linearizable read that shows the node healthy and the pod still assigned to it.
//! The lease period starts before that read. The guard must never allow more than the published [`Record`]
//! says, so a lease is shortened before the record changes and extended after. The driver reads the clock and
//! writes to the store, in the order that [`Leases::renew`] describes.

use std::collections::{BTreeMap, BTreeSet};

use api::kinds::Kind;
use api::typed::{
    CronJob, Deployment, Job, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicaSet, StatefulSet,
};
use api::{Object, keys};
use raft_store::{Revision, Version, View};

use super::policy::{self, Objects};
use super::{Record, is_force_deleted};
use crate::features;
use crate::health::Health;

/// The kinds that [`policy`] reads, apart from pods.
pub const INPUTS: [&Kind; 8] = [
    Node::KIND,
    CronJob::KIND,
    Job::KIND,
    Deployment::KIND,
    ReplicaSet::KIND,
    StatefulSet::KIND,
    PersistentVolumeClaim::KIND,
    PersistentVolume::KIND,
];

/// A write of the node's own Node object, valid only if that is still at `revision`.
#[derive(Debug, Clone)]
pub struct RecordUpdate {
    pub key: String,
    pub revision: Revision,
    pub node: Object,
}

/// A pod that is bound to this node.
struct LocalPod {
    uid: String,
    /// The object, if the pod has not terminated and can be exclusive.
    candidate: Option<Object>,
}

/// The record that the node should publish, and the inputs that it was computed for.
#[derive(Default)]
struct DesiredRecord {
    record: Record,
    is_armed: bool,
    version: Version,
}

/// Records that were proposed at one revision of the Node. Any of them may still be committed.
#[derive(Default)]
struct ProposedRecords {
    revision: Revision,
    records: Vec<Record>,
}

/// The leases of one node. Times are milliseconds of a clock that counts through suspend.
pub struct Leases {
    node: String,
    last_revision: Option<Revision>,
    /// By store key.
    pods: BTreeMap<Vec<u8>, LocalPod>,
    desired: DesiredRecord,
    proposed: ProposedRecords,
    deadlines: BTreeMap<String, u64>,
    admitted: BTreeSet<String>,
}

impl Leases {
    /// `deadlines` are those that the guard already enforces, by pod UID.
    pub fn new(node: &str, deadlines: BTreeMap<String, u64>) -> Leases {
        Leases {
            node: node.into(),
            last_revision: None,
            pods: BTreeMap::new(),
            desired: DesiredRecord::default(),
            proposed: ProposedRecords::default(),
            deadlines,
            admitted: BTreeSet::new(),
        }
    }

    /// When the guard must freeze each pod, by UID.
    pub fn deadlines(&self) -> &BTreeMap<String, u64> {
        &self.deadlines
    }

    /// The UIDs of the exclusive pods that may start, unless their deadline has passed.
    pub fn admitted(&self) -> &BTreeSet<String> {
        &self.admitted
    }

    /// Whether any pod that is still bound to this node has a lease.
    pub fn is_armed(&self) -> bool {
        self.pods.values().any(|pod| self.deadlines.contains_key(&pod.uid))
    }

    /// Drops the deadlines of pods that no longer exist on this node. A replaced pod stays frozen until then.
    pub fn prune_deadlines(&mut self, exists: impl Fn(&str) -> bool) {
        let local_uids: BTreeSet<&str> = self.pods.values().map(|pod| pod.uid.as_str()).collect();
        self.deadlines.retain(|uid, _| local_uids.contains(uid.as_str()) || exists(uid));
    }

    /// Processes the local state. Returns whether the record or the admitted pods need an update.
    pub fn is_outdated(&mut self, view: &View, can_guard: bool) -> bool {
        self.update_desired(view, can_guard);

        let is_admitted = self.desired.record.by_uid().all(|(uid, _)| self.admitted.contains(uid));
        let differs = |node: &Object| Record::of(node) != self.desired.record;
        let is_published = view.version() < features::FENCING
            || !view.object(Node::KIND, "", &self.node).as_deref().is_some_and(differs);
        !is_admitted || !is_published
    }

    /// Renews the leases from a linearizable read that began at `started_at`. The driver passes [`Leases::deadlines`] to the guard, then
    /// commits the returned update, and lets the [`Leases::admitted`] pods start. Without `can_guard` the node releases its leases.
    pub fn renew(&mut self, started_at: u64, view: &View, can_guard: bool) -> Option<RecordUpdate> {
        self.update_desired(view, can_guard);
        let key = keys::object(Node::KIND, "", &self.node);
        let entry = view.get(key.as_bytes())?;
        let mut node =
            Object::from_slice(entry.value()).ok().filter(|node| Health::of(node) == Health::Healthy)?;

        let revision = entry.mod_revision();
        let desired_record = self.desired.record.clone();
        let published_record =
            if view.version() < features::FENCING { desired_record.clone() } else { Record::of(&node) };

        if self.proposed.revision != revision {
            self.proposed = ProposedRecords { revision, records: Vec::new() };
        }

        let local_uids: Vec<String> = self.pods.values().map(|pod| pod.uid.clone()).collect();
        self.set_deadlines(started_at, local_uids, &published_record);
        self.admitted = published_record.by_uid().map(|(uid, _)| uid.to_string()).collect();

        // Even an unchanged record is written after a proposal with an unknown outcome: the new revision rules that proposal out.
        if published_record == desired_record && self.proposed.records.is_empty() {
            return None;
        }

        desired_record.write_to(&mut node);
        if !self.proposed.records.contains(&desired_record) {
            self.proposed.records.push(desired_record);
        }

        Some(RecordUpdate { key, revision, node })
    }

    /// Renews existing leases from another node's [`confirmed_record`], in response to a request that was sent at `started_at`.
    pub fn renew_relayed(&mut self, started_at: u64, record: &Record) {
        let leased = record.by_uid().filter(|(_, lease)| lease.is_some());
        self.set_deadlines(started_at, leased.map(|(uid, _)| uid.to_string()).collect(), record);
    }

    /// Gives each of these pods the shortest lease that the leader reads now or may read later.
    fn set_deadlines(&mut self, started_at: u64, uids: Vec<String>, published: &Record) {
        for uid in uids {
            let records = [published, &self.desired.record].into_iter().chain(&self.proposed.records);
            let entries = records.flat_map(Record::by_uid).filter(|(listed_uid, _)| *listed_uid == uid);
            match entries.filter_map(|(_, lease)| lease).min() {
                Some(seconds) => {
                    self.deadlines.insert(uid, started_at.saturating_add(seconds.saturating_mul(1_000)))
                }
                None => self.deadlines.remove(&uid),
            };
        }
    }

    fn update_desired(&mut self, view: &View, can_guard: bool) {
        let is_supported = view.version() >= features::FENCING;
        let is_armed = can_guard && is_supported;
        let has_changed = self.read_changes(view);
        if !has_changed && self.desired.is_armed == is_armed && self.desired.version == view.version() {
            return;
        }

        let candidates = self.pods.values().filter_map(|pod| pod.candidate.as_ref());
        let exclusive = candidates.filter(|pod| policy::is_exclusive(view, pod));
        let entries =
            exclusive.map(|pod| (Record::entry_key(pod), policy::lease(view, pod).filter(|_| is_armed)));
        self.desired = DesiredRecord { record: Record(entries.collect()), is_armed, version: view.version() };
    }

    /// Updates the node's pods. Returns whether they, or another input of the policy, have changed.
    fn read_changes(&mut self, view: &View) -> bool {
        let pod_prefix = keys::prefix(Pod::KIND, None);
        let input_prefixes = INPUTS.map(|kind| keys::prefix(kind, None));

        let last_revision = self.last_revision.replace(view.revision());
        let changes = last_revision.map(|revision| view.changes(revision));
        let (changed_keys, mut is_relevant): (Vec<&[u8]>, bool) = match changes {
            Some(Ok(changes)) => (changes.map(|change| change.key()).collect(), false),
            // On the first call, or if the changes are no longer available, all pods are read again.
            _ => {
                self.pods.clear();
                (view.prefix(pod_prefix.as_bytes(), None).map(|entry| entry.key()).collect(), true)
            }
        };

        for key in changed_keys {
            is_relevant |= input_prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
            if key.starts_with(pod_prefix.as_bytes()) {
                is_relevant |= self.pods.remove(key).is_some();
                if let Some(pod) = local_pod(view, key, &self.node) {
                    is_relevant = true;
                    self.pods.insert(key.to_vec(), LocalPod::from(pod));
                }
            }
        }

        is_relevant
    }
}

impl From<Object> for LocalPod {
    fn from(pod: Object) -> LocalPod {
        let is_terminated = Pod::of(&pod).has_ended();
        let is_candidate = policy::may_be_exclusive(&pod);
        LocalPod { uid: pod.uid().into(), candidate: (is_candidate && !is_terminated).then_some(pod) }
    }
}

/// The pod at this key, if it is bound to the node and has not been force-deleted.
fn local_pod(view: &View, key: &[u8], node: &str) -> Option<Object> {
    let text = std::str::from_utf8(view.get(key)?.value()).ok()?;
    // Most pods belong to other nodes, and this search is much cheaper than decoding them.
    if !text.contains(&format!("\"nodeName\":\"{node}\"")) {
        return None;
    }

    let pod = Object::from_slice(text.as_bytes()).ok()?;
    (Pod::of(&pod).spec().node_name() == node && !is_force_deleted(&pod)).then_some(pod)
}

/// The entries of a node's record that a linearizable read confirms: none unless the node is healthy, and only pods still bound to it.
/// This is the response to a lease request from a node that cannot reach the leader.
pub fn confirmed_record(view: &View, node: &str) -> Record {
    let healthy_node = view.object(Node::KIND, "", node).filter(|node| Health::of(node) == Health::Healthy);
    let mut record = healthy_node.as_deref().map(Record::of).unwrap_or_default();
    record.0.retain(|entry, _| {
        let [namespace, name, uid] = entry.split('/').collect::<Vec<_>>()[..] else { return false };
        let key = keys::object(Pod::KIND, namespace, name);
        local_pod(view, key.as_bytes(), node).is_some_and(|pod| pod.uid() == uid)
    });

    record
}
