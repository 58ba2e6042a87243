//! Fencing: pods that must run at most once, even when their node is only partitioned.
//!
//! The node renews a lease for each such pod ([`Leases`]), and its guard freezes the pod when the lease
//! expires. The node publishes in its own Node object which pods the guard covers ([`Record`]). The leader
//! replaces only pods that this record covers, and only after it has seen the node unreachable for longer
//! than their lease ([`crate::nodes`]). The leader never infers a node's local state, so edits made during a
//! partition cannot lead to two instances.
//!
//! This module defines the record and the timing.

mod leases;
pub(crate) mod policy;
pub mod writers;

use std::collections::BTreeMap;

use api::Object;

pub use leases::{INPUTS, Leases, RecordUpdate, confirmed_record};
pub use policy::{Delay, delay, is_exclusive, is_pinned, may_be_exclusive};

/// The annotation of a Node that holds its [`Record`].
pub const RECORD: &str = "skein.dev/fenced-pods";

/// The lease of a pod without a toleration.
pub const LEASE_SECONDS: u64 = 10;

/// Nodes take leases only with this many voters. With fewer, the loss of one node could freeze the pods of the others.
pub const MIN_VOTERS: usize = 3;

/// How long the leader waits, after it has seen a node unreachable, before a lease of this length has certainly expired. The margin
/// covers a late guard, and clocks whose rates differ by 0.1 %.
pub(crate) fn expiry_millis(lease_seconds: u64) -> u64 {
    lease_seconds.saturating_mul(1_001).saturating_add(2_490)
}

/// The exclusive pods that a node may run, by `NAMESPACE/NAME/UID`, each with its lease in seconds. The guard never freezes a pod
/// without a lease. A node starts an exclusive pod only after it is listed here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record(BTreeMap<String, Option<u64>>);

impl Record {
    pub fn of(node: &Object) -> Record {
        node.annotation(RECORD).map(Record::parse).unwrap_or_default()
    }

    /// Invalid text counts as an empty record, which the node then rewrites.
    pub fn parse(text: &str) -> Record {
        Record(serde_json::from_str(text).unwrap_or_default())
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(&self.0).unwrap_or_default()
    }

    fn entry_key(pod: &Object) -> String {
        format!("{}/{}/{}", pod.namespace(), pod.name(), pod.uid())
    }

    pub(crate) fn contains(&self, pod: &Object) -> bool {
        self.0.contains_key(&Record::entry_key(pod))
    }

    pub(crate) fn lease(&self, pod: &Object) -> Option<u64> {
        self.0.get(&Record::entry_key(pod)).copied().flatten()
    }

    /// The UID and the lease of each pod.
    fn by_uid(&self) -> impl Iterator<Item = (&str, Option<u64>)> {
        self.0.iter().filter_map(|(entry, lease)| Some((entry.rsplit_once('/')?.1, *lease)))
    }

    fn write_to(&self, node: &mut Object) {
        if !self.0.is_empty() {
            node.set_annotation(RECORD, &self.to_json());
        } else {
            node.edit_meta().annotations().key(RECORD).remove();
        }
    }
}

/// Whether the cluster no longer waits for this pod to stop, so a replacement may already run. Only a finalizer keeps its object.
pub fn is_force_deleted(pod: &Object) -> bool {
    pod.is_deleting() && pod.meta().deletion_grace_period_seconds().unwrap_or(0) == 0
}
