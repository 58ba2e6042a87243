//! Decides what a node does with its copy of a replicated volume (docs/decisions/0262-replicated-volumes.md).
//!
//! DRBD copies the blocks, and the volume's [`Record`] says who may write. Two planners turn the record and the
//! node's [`Facts`] into a list of actions: [`roles`] for DRBD, and [`storage`] for the files and the file system.
//! They run independently, because a mount can block on I/O that only [`roles`] can resume. Neither has a memory or
//! a clock.
//!
//! The caller's duties:
//!
//! 1. Read the record linearizably, and observe the facts after that.
//! 2. Perform the actions in order, and stop at the first that fails.
//! 3. Write a record only if the stored one still has the epoch that was read, with [`write()`].
//!
//! What the leader asks of the nodes is decided in `volumes::replicated`. Safety does not depend on it.

mod changes;
pub mod connecting;
pub mod promotion;
pub mod roles;
#[cfg(test)]
mod simulation;
pub mod stalls;
pub mod storage;
pub mod verification;

use api::Object;
use api::replication::{RECORD_ANNOTATION, Record, Replica};
use api::typed::PersistentVolume;

use crate::volumes::binding;
pub use changes::with_problem;
use connecting::Attempt;

/// What a node has observed about one volume.
#[derive(Debug, Clone, Copy, Default)]
pub struct Facts<'a> {
    pub node: &'a str,
    /// The ID of the store that the record was read from.
    pub store: &'a str,
    /// `None` if the volume is not configured in the kernel.
    pub device: Option<Device>,
    pub is_mounted: bool,
    /// A pod on this node has a container on the volume, or is about to start one.
    pub is_in_use: bool,
    /// The cluster has declared the node of [`watched_peer`] dead. This may be wrong.
    pub is_peer_dead: bool,
    pub attempt: Attempt,
    /// What [`roles::Action::NoteWrites`] has saved since the device was attached.
    pub noted_writes: Option<u64>,
}

/// The other copy or, for a node that has only a retired one, the primary.
pub fn watched_peer<'a>(record: &'a Record, node: &str) -> &'a Replica {
    record.peer_of(node).unwrap_or(&record.primary)
}

/// The state of a DRBD device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Device {
    pub role: Role,
    pub disk: Disk,
    pub link: Link,
    /// It has lost its peer, and holds back all I/O.
    pub is_suspended: bool,
    /// In bytes.
    pub size: u64,
    /// A counter that every write to its disk changes. `None` if DRBD does not report it.
    pub writes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Primary,
    Secondary,
}

/// DRBD's view of a disk, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disk {
    /// It has failed, or is not attached.
    Diskless,
    /// It is empty, or partly resynchronized.
    Inconsistent,
    Outdated,
    /// It was attached, and has not been compared with the peer since.
    Consistent,
    UpToDate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// It neither has nor accepts a connection. Only in this state can the peer not change the device.
    StandAlone,
    Connecting,
    /// The connection may be broken without DRBD having noticed.
    Connected(Peer),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    pub role: Role,
    pub disk: Disk,
    /// Set during a resynchronization, in either direction.
    pub sync_percent: Option<u8>,
}

impl Device {
    pub fn peer(&self) -> Option<Peer> {
        match self.link {
            Link::Connected(peer) => Some(peer),
            Link::StandAlone | Link::Connecting => None,
        }
    }

    /// Whether it can read current data, from its own disk or from the peer's.
    pub fn has_data(&self) -> bool {
        self.disk == Disk::UpToDate || self.peer().is_some_and(|peer| peer.disk == Disk::UpToDate)
    }
}

/// Stores a record in its volume with the next epoch, and makes the volume's node affinity name the primary.
pub fn write(volume: &mut Object, record: &Record) {
    let next_record = Record { epoch: record.epoch + 1, ..record.clone() };

    volume.set_annotation(RECORD_ANNOTATION, &next_record.to_json());
    PersistentVolume::edit(volume).spec().node_affinity().set_json(binding::affinity(&record.primary.node));
}
