//! The input ([`Context`]) and output ([`Step`]) of one reconciliation. A step is applied atomically.

pub mod admission;

use std::cell::Cell;

use api::Object;
use api::duration::rfc3339;
use api::kinds::Kind;
use api::network::ClusterNetwork;
use api::typed::Namespace;
use jiff::Timestamp;
use raft_store::{Compare, Value, Version, View};

use super::cache::{Cache, Cached};
use super::explanation::Explanation;
use super::key::ObjectKey;
use super::outages::Outages;
use admission::{Notes, Tickets};

/// The time of one round of planning.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Monotonic, in milliseconds.
    pub millis: u64,
    /// For timestamps in objects.
    pub wall: Timestamp,
}

/// Seeded randomness (splitmix64) for names and UIDs.
#[derive(Debug)]
pub struct Random(Cell<u64>);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(Cell::new(seed))
    }

    pub fn next(&self) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        mix(self.0.get())
    }

    /// A random UUID (RFC 9562, version 4).
    pub fn uid(&self) -> String {
        let a = self.next();
        let b = self.next();
        // Set the version and variant bits.
        let head = (a & !0xf000) | 0x4000;
        let tail = (b & !(3 << 62)) | (2 << 62);
        format!(
            "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
            head >> 32,
            (head >> 16) & 0xffff,
            head & 0xffff,
            tail >> 48,
            tail & 0xffff_ffff_ffff
        )
    }
}

/// The splitmix64 finalizer.
pub fn mix(number: u64) -> u64 {
    let mut z = number;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Everything that a reconciliation may read.
pub struct Context<'a> {
    pub cache: &'a Cache,
    pub now: Now,
    /// Too many nodes failed at once, so their pods are not replaced.
    pub eviction_paused: bool,
    /// Whether a stored time that contradicts `now` may be rewritten.
    pub is_clock_trusted: bool,
    pub random: &'a Random,
    /// The certificate of the cluster's CA.
    pub ca_certificate: &'a str,
    pub network: ClusterNetwork,
    /// The cluster version. Every object is reconciled again when it is raised.
    pub version: Version,
    /// The store, for keys that are not objects.
    pub view: &'a View,
    pub outages: &'a Outages,
    /// The number of voters that a new replicated volume needs.
    pub required_voters: usize,
    /// What webhooks have decided for this work item.
    pub tickets: &'a Tickets,
    /// The cache holds a state that will never be stored.
    pub is_simulation: bool,
    /// Steps are to carry [`Step::explanations`].
    pub is_explaining: bool,
}

impl<'a> Context<'a> {
    pub fn cached(&self, key: &ObjectKey) -> Option<&'a Cached> {
        self.cache.get(key)
    }

    /// The current time in RFC 3339.
    pub fn time(&self) -> String {
        rfc3339(self.now.wall)
    }

    /// Whether objects may be created in a namespace: it exists and is not terminating.
    pub fn is_namespace_active(&self, namespace: &str) -> bool {
        self.cached(&namespace_key(namespace)).is_some_and(|cached| !cached.is_deleting())
    }

    /// An unused name for an object of this kind.
    pub fn unused_name(&self, kind: &Kind, namespace: &str, prefix: &str) -> String {
        loop {
            let name = api::names::generate(prefix, self.random.next());
            if self.cache.get(&ObjectKey::new(kind, namespace, &name)).is_none() {
                return name;
            }
        }
    }
}

pub fn namespace_key(namespace: &str) -> ObjectKey {
    ObjectKey::new(Namespace::KIND, "", namespace)
}

/// An event to record once its step has been applied.
#[derive(Debug, Clone)]
pub struct EventRecord {
    pub kind: &'static Kind,
    pub object: Object,
    pub warning: bool,
    pub reason: &'static str,
    pub message: String,
}

/// The minimum size of a compare or an operation. A store command holds at most 4 MiB and 4,096 of them, so with this minimum
/// anything under 4 MiB is within both limits.
pub const MIN_OP_SIZE: usize = 1 << 10;
/// A step that writes many objects stops at this size, about forty small pods, and the next step continues. Larger steps would
/// keep slow nodes from responding to the leader.
const MAX_STEP_SIZE: usize = 128 << 10;
/// The number of pods that a step's events name individually.
const MAX_NAMED_PODS: usize = 10;

/// One write of a step.
#[derive(Debug, Clone)]
pub struct Write {
    /// `None` deletes the object.
    pub object: Option<(&'static Kind, Object)>,
    /// The serialized object.
    pub value: Option<Value>,
    pub size: usize,
}

/// The result of one reconciliation.
#[derive(Debug, Default)]
pub struct Step {
    pub writes: Vec<(ObjectKey, Write)>,
    /// Objects that must not have changed since they were read.
    pub reads: Vec<ObjectKey>,
    /// Conditions on keys that are not objects.
    pub raw_compares: Vec<Compare>,
    /// Further keys to delete: allocations and expired events.
    pub raw_deletes: Vec<String>,
    pub events: Vec<EventRecord>,
    pub explanations: Vec<Explanation>,
    /// When to reconcile again.
    pub wake: Option<Timestamp>,
    /// There is more to do: reconcile again after the other queued work.
    pub requeue: bool,
    /// Its writes are not urgent, and more will follow soon. They are combined for a moment.
    pub can_wait: bool,
    /// The size of the writes.
    pub write_size: usize,
    pub admission: Notes,
}

/// The extent of a step's writes and events at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Checkpoint {
    writes: usize,
    write_size: usize,
    events: usize,
    explanations: usize,
}

impl Step {
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            writes: self.writes.len(),
            write_size: self.write_size,
            events: self.events.len(),
            explanations: self.explanations.len(),
        }
    }

    /// Discards the writes and events that were added since the checkpoint. No quota may have been charged since then.
    pub fn roll_back(&mut self, checkpoint: Checkpoint) {
        self.writes.truncate(checkpoint.writes);
        self.write_size = checkpoint.write_size;
        self.events.truncate(checkpoint.events);
        self.explanations.truncate(checkpoint.explanations);
    }

    pub fn put(&mut self, key: ObjectKey, kind: &'static Kind, object: Object) {
        let value = Value::from(object.to_vec());
        self.write(key, Some((kind, object)), Some(value));
    }

    fn write(&mut self, key: ObjectKey, object: Option<(&'static Kind, Object)>, value: Option<Value>) {
        // A write is a compare and an operation, each with the key.
        let size = 2 * (MIN_OP_SIZE + key.as_str().len()) + value.as_ref().map_or(0, |value| value.0.len());
        self.write_size += size;
        self.writes.push((key, Write { object, value, size }));
    }

    /// Whether the step can take more writes. Loops over an unbounded number of objects check this before each write.
    pub fn has_capacity(&self) -> bool {
        self.write_size < MAX_STEP_SIZE
    }

    pub fn size(&self) -> usize {
        self.write_size + (self.reads.len() + self.raw_compares.len() + self.raw_deletes.len()) * MIN_OP_SIZE
    }

    /// Writes an object if it differs from the cached one.
    pub fn put_changed(&mut self, key: &ObjectKey, cached: &Cached, object: Object) {
        if object != *cached.object() {
            self.put(key.clone(), cached.kind, object);
        }
    }

    pub fn delete(&mut self, key: ObjectKey) {
        self.write(key, None, None);
    }

    /// Makes the step conditional on this object being unchanged.
    pub fn read(&mut self, key: ObjectKey) {
        self.reads.push(key);
    }

    pub fn read_namespace(&mut self, namespace: &str) {
        self.reads.push(namespace_key(namespace));
    }

    /// The earliest requested time applies.
    pub fn wake_at(&mut self, at: Timestamp) {
        self.wake = Some(self.wake.map_or(at, |other| other.min(at)));
    }

    pub fn record_event(&mut self, subject: (&'static Kind, &Object), reason: &'static str, message: String) {
        self.events.push(new_event(subject, false, reason, message));
    }

    /// Records an event about one of many pods. The first few are named, and the rest share one event.
    pub fn record_pod_event(
        &mut self,
        subject: (&'static Kind, &Object),
        reason: &'static str,
        verb: &str,
        pod: &Object,
    ) {
        match self.events.iter().filter(|event| event.reason == reason).count() {
            0..MAX_NAMED_PODS => self.record_event(subject, reason, format!("{verb} pod: {}", pod.name())),
            MAX_NAMED_PODS => self.record_event(subject, reason, format!("{verb} more pods")),
            _ => {}
        }
    }

    pub fn warn(&mut self, subject: (&'static Kind, &Object), reason: &'static str, message: String) {
        self.events.push(new_event(subject, true, reason, message));
    }
}

/// Keeps only the object's metadata, which is all that an event needs.
fn new_event(
    (kind, object): (&'static Kind, &Object),
    warning: bool,
    reason: &'static str,
    message: String,
) -> EventRecord {
    let object = Object(serde_json::json!({ "metadata": object.meta().json() }));
    EventRecord { kind, object, warning, reason, message }
}
