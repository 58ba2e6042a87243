//! Tracks the nodes whose store disk is full, and whether the remaining voters still form a quorum.
//!
//! Each node notifies the others directly, because the store cannot accept writes when too many disks are
//! full.

use std::collections::{BTreeMap, BTreeSet};

use agent_cores::timing;
use api::typed::{ConditionStatus, Node};
use parking_lot::Mutex;
use raft_store::NodeId;
use tokio::sync::watch;

use crate::mesh::Mesh;
use crate::mesh::wire::Datagram;

/// The time of each node's latest disk-full notice.
#[derive(Default)]
pub struct FullDisks(Mutex<BTreeMap<NodeId, u64>>);

impl FullDisks {
    /// Records a member's notice about its own disk.
    pub fn record(&self, now: u64, from: NodeId, full: bool) {
        let mut notices = self.0.lock();
        if full {
            notices.insert(from, now);
        } else {
            notices.remove(&from);
        }
    }

    /// The nodes whose notice has not expired.
    pub fn full_nodes(&self, now: u64) -> BTreeSet<NodeId> {
        let mut notices = self.0.lock();
        let lifetime = timing::DISK_FULL_LIFETIME.as_millis() as u64;
        notices.retain(|_, at| now.saturating_sub(*at) < lifetime);
        notices.keys().copied().collect()
    }
}

/// The voters with full disks, if the other responding voters are not a majority but would be with them.
/// During a membership change this applies to either set. A full voter accepts no entries, so nothing commits
/// until one has space.
pub fn blocking_voters(
    sets: [&[NodeId]; 2],
    full: &BTreeSet<NodeId>,
    unreachable: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_majority = |set: &[NodeId], counts: &dyn Fn(&NodeId) -> bool| {
        set.iter().filter(|id| counts(id)).count() * 2 > set.len()
    };
    let responds = |id: &NodeId| !unreachable.contains(id);
    let accepts_writes = |id: &NodeId| responds(id) && !full.contains(id);
    let is_blocked = |set: &&[NodeId]| !is_majority(set, &accepts_writes) && is_majority(set, &responds);
    let voters = sets.into_iter().filter(is_blocked).flatten().copied();

    voters.filter(|id| full.contains(id) && responds(id)).collect()
}

/// Notifies all other nodes repeatedly while this node's disk is full, and once when it has space again.
pub async fn announce(mesh: Mesh, mut disk_full: watch::Receiver<bool>) {
    while disk_full.wait_for(|full| *full).await.is_ok() {
        while *disk_full.borrow_and_update() {
            mesh.broadcast(&Datagram::DiskFull(true));
            let _ = tokio::time::timeout(timing::DISK_FULL_INTERVAL, disk_full.changed()).await;
        }
        mesh.broadcast(&Datagram::DiskFull(false));
    }
}

/// The error for the operator.
pub fn error_message(names: &[String]) -> String {
    format!(
        "the store's disk is full on {}, and a write needs a quorum of the voters: free up space there, and writes resume automatically",
        names.join(" and ")
    )
}

pub use control::health::DISK_PRESSURE;
/// The reason of that condition if the disk holds the store.
pub const STORE_FULL_REASON: &str = "StoreDiskFull";

/// Whether a Node reports that its store accepts no new entries.
pub fn has_full_disk(node: &api::Object) -> bool {
    let mut conditions = Node::of(node).status().conditions();
    let pressure = conditions
        .find(|condition| condition.type_() == DISK_PRESSURE && condition.status() == ConditionStatus::True);
    pressure.is_some_and(|condition| condition.reason() == STORE_FULL_REASON)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_full_notice_lasts_until_it_expires_or_is_withdrawn() {
        let disks = FullDisks::default();
        let lifetime = timing::DISK_FULL_LIFETIME.as_millis() as u64;
        disks.record(10, NodeId(1), true);
        disks.record(10, NodeId(2), true);
        disks.record(20, NodeId(2), false);
        assert_eq!(disks.full_nodes(30), [NodeId(1)].into());
        assert_eq!(disks.full_nodes(10 + lifetime), BTreeSet::new());
    }

    #[test]
    fn full_voters_block_writes_once_the_others_are_not_a_majority() {
        const NONE: [u64; 0] = [];

        let ids = |list: &[u64]| -> Vec<NodeId> { list.iter().copied().map(NodeId).collect() };
        let stuck_without = |voters: &[u64], outgoing: &[u64], full: &[u64], unreachable: &[u64]| {
            let set = |list: &[u64]| ids(list).into_iter().collect();
            let blockers = blocking_voters([&ids(voters), &ids(outgoing)], &set(full), &set(unreachable));
            blockers.into_iter().map(|id| id.0).collect::<Vec<_>>()
        };
        let stuck =
            |voters: &[u64], outgoing: &[u64], full: &[u64]| stuck_without(voters, outgoing, full, &[]);
        assert_eq!(
            stuck_without(&[1, 2, 3], &[], &[2], &[3]),
            [2],
            "with one voter dead, one full disk is enough"
        );
        assert_eq!(
            stuck_without(&[1, 2, 3], &[], &[1], &[2, 3]),
            NONE,
            "free space alone would not restore the quorum"
        );

        assert_eq!(stuck(&[1, 2, 3], &[], &[2, 9]), NONE);
        assert_eq!(stuck(&[1, 2, 3], &[], &[2, 3, 9]), [2, 3], "9 does not vote");
        assert_eq!(stuck(&[1, 2, 3, 4, 5], &[], &[2, 3]), NONE);
        assert_eq!(stuck(&[1], &[], &[1]), [1]);
        assert_eq!(stuck(&[1, 2, 4], &[1, 2, 3], &[2, 3]), [2, 3], "the old voters are needed too");
        assert_eq!(stuck(&[], &[], &[1]), NONE, "the members are not known yet");
    }
}
