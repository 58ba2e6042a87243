//! A model of DRBD 8.4 with protocol C, `fencing resource-and-stonith` and `on-no-data-accessible suspend-io`. It follows
//! the states and the handshake of Linux 6.1's driver. The contents of a disk are the IDs of the writes that it has.
//!
//! Each side learns of the other's changes, and of a broken connection, in a step of its own. A write that the peer
//! has acknowledged is in its cache until it flushes, which is weaker than the agent's synchronous files.

use std::collections::BTreeSet;

use crate::replication::{Device, Disk, Link, Peer, Role};

pub type Writes = BTreeSet<u64>;

/// A copy's data and metadata files.
#[derive(Debug, Clone)]
pub struct Files {
    pub durable: Writes,
    pub cached: Writes,
    /// The generation UUIDs, oldest first. A copy is newer than another if its history continues that one.
    history: Vec<u64>,
    disk: Disk,
    /// Still set after a crash, which makes this copy the source if the histories are equal.
    was_primary: bool,
    is_peer_outdated: bool,
}

impl Files {
    pub fn empty() -> Files {
        Files {
            durable: Writes::new(),
            cached: Writes::new(),
            history: Vec::new(),
            disk: Disk::Inconsistent,
            was_primary: false,
            is_peer_outdated: false,
        }
    }

    pub fn contents(&self) -> Writes {
        &self.durable | &self.cached
    }

    pub fn is_same_generation(&self, other: &Files) -> bool {
        self.history == other.history
    }

    pub fn flush(&mut self) {
        self.durable.append(&mut self.cached);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connection {
    StandAlone,
    Connecting,
    Established { session: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resync {
    Source,
    Target,
}

/// A configured device.
#[derive(Debug, Clone)]
pub struct Kernel {
    pub role: Role,
    pub disk: Disk,
    pub is_suspended: bool,
    /// The node that it connects to.
    peer: usize,
    connection: Connection,
    discards: bool,
    peer_role: Role,
    /// `None` is DRBD's `DUnknown`.
    peer_disk: Option<Disk>,
    resync: Option<Resync>,
    has_crashed_as_primary: bool,
    writes: u64,
}

/// What DRBD has on one node.
#[derive(Debug, Default)]
pub struct Host {
    pub files: Option<Files>,
    pub kernel: Option<Kernel>,
}

/// What became of a write.
pub enum Completion {
    Blocked,
    Failed,
    Succeeded,
}

#[derive(Debug, Default)]
pub struct Drbd {
    pub hosts: [Host; 3],
    /// The pairs of nodes that cannot reach each other, the lower first.
    pub broken_links: BTreeSet<(usize, usize)>,
    last_id: u64,
}

/// Observations and local commands. A command returns whether it has succeeded.
impl Drbd {
    pub fn device(&self, node: usize) -> Option<Device> {
        let kernel = self.hosts[node].kernel.as_ref()?;
        let link = match kernel.connection {
            Connection::StandAlone => Link::StandAlone,
            Connection::Connecting => Link::Connecting,
            Connection::Established { .. } => Link::Connected(Peer {
                role: kernel.peer_role,
                disk: kernel.peer_disk.unwrap_or(Disk::Diskless),
                sync_percent: kernel.resync.map(|_| 50),
            }),
        };

        Some(Device {
            role: kernel.role,
            disk: kernel.disk,
            link,
            is_suspended: kernel.is_suspended,
            size: u64::MAX,
            writes: Some(kernel.writes),
        })
    }

    fn kernel(&mut self, node: usize) -> &mut Kernel {
        self.hosts[node].kernel.as_mut().expect("the device is configured")
    }

    pub fn files(&mut self, node: usize) -> &mut Files {
        self.hosts[node].files.as_mut().expect("a device has files")
    }

    pub fn attach(&mut self, node: usize) -> bool {
        let host = &mut self.hosts[node];
        let (Some(files), None) = (&host.files, &host.kernel) else { return false };
        let is_known_newest = files.disk == Disk::Consistent && files.is_peer_outdated;

        host.kernel = Some(Kernel {
            role: Role::Secondary,
            disk: if is_known_newest { Disk::UpToDate } else { files.disk },
            is_suspended: false,
            peer: node,
            connection: Connection::StandAlone,
            discards: false,
            peer_role: Role::Secondary,
            peer_disk: files.is_peer_outdated.then_some(Disk::Outdated),
            resync: None,
            has_crashed_as_primary: files.was_primary,
            writes: 0,
        });
        true
    }

    pub fn connect(&mut self, node: usize, peer: usize, discards: bool) -> bool {
        let kernel = self.kernel(node);
        if kernel.connection != Connection::StandAlone {
            return false;
        }

        kernel.connection = Connection::Connecting;
        kernel.peer = peer;
        kernel.discards = discards;
        true
    }

    pub fn disconnect(&mut self, node: usize) {
        self.lose_connection(node);
        self.kernel(node).connection = Connection::StandAlone;
    }

    /// An I/O error, or `detach --force`. The metadata keeps what it had.
    pub fn detach(&mut self, node: usize) {
        if let Some(kernel) = &mut self.hosts[node].kernel {
            kernel.disk = Disk::Diskless;
            kernel.resync = None;
            self.files(node).cached.clear();
            self.suspend_without_data(node);
        }
    }

    /// With `io-error` instead, a write that only the failed disk has would be acknowledged.
    fn suspend_without_data(&mut self, node: usize) {
        let has_data = self.device(node).is_some_and(|device| device.has_data());
        let kernel = self.kernel(node);
        kernel.is_suspended |= kernel.role == Role::Primary && !has_data;
    }

    pub fn down(&mut self, node: usize) {
        // The primary lets a secondary leave only as outdated, and then continues without suspending.
        if let Some(peer) = self.exchange_states(node)
            && self.kernel(peer).role == Role::Primary
            && self.kernel(node).disk == Disk::UpToDate
        {
            self.kernel(node).disk = Disk::Outdated;
            self.kernel(peer).peer_disk = Some(Disk::Outdated);
            self.lose_connection(peer);
        }

        self.kernel(node).role = Role::Secondary;
        self.write_metadata(node);
        self.files(node).flush();
        self.hosts[node].kernel = None;
    }

    pub fn lose_power(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        host.kernel = None;
        if let Some(files) = &mut host.files {
            files.cached.clear();
        }
    }

    /// Without a connection, the fence-peer handler is asked. It agrees only for a node that is to be alone.
    pub fn promote(&mut self, node: usize, handler_agrees: bool, is_forced: bool) -> bool {
        if matches!(self.kernel(node).connection, Connection::Established { .. }) {
            return self.promote_connected(node);
        }

        let kernel = self.kernel(node);
        let is_peer_outdated = kernel.peer_disk.is_some_and(|disk| disk <= Disk::Outdated);
        let worst_disk = match (is_forced, handler_agrees) {
            (true, _) => Disk::Inconsistent,
            (false, true) => Disk::Consistent,
            (false, false) => Disk::UpToDate,
        };
        if kernel.disk < worst_disk || !(handler_agrees || is_peer_outdated) {
            return false;
        }

        kernel.role = Role::Primary;
        kernel.disk = Disk::UpToDate;
        kernel.peer_disk = Some(Disk::Outdated);
        self.start_generation(node);
        true
    }

    fn promote_connected(&mut self, node: usize) -> bool {
        let Some(peer) = self.exchange_states(node) else { return false };
        if self.kernel(peer).role == Role::Primary || !self.device(node).is_some_and(|own| own.has_data()) {
            return false;
        }

        self.kernel(node).role = Role::Primary;
        self.kernel(peer).peer_role = Role::Primary;
        self.write_metadata(node);

        for (own, other) in [(node, peer), (peer, node)] {
            if self.kernel(other).disk == Disk::Diskless {
                self.start_generation(own);
            }
        }
        true
    }

    pub fn demote(&mut self, node: usize) {
        self.kernel(node).role = Role::Secondary;
        self.write_metadata(node);
    }

    pub fn resume(&mut self, node: usize) {
        if std::mem::take(&mut self.kernel(node).is_suspended) {
            self.start_generation(node);
        }
    }

    pub fn skip_initial_sync(&mut self, node: usize) -> bool {
        let Some(peer) = self.live_peer(node) else { return false };
        let has_disks = [node, peer].iter().all(|side| self.kernel(*side).disk != Disk::Diskless);
        if !has_disks || !self.files(node).history.is_empty() {
            return false;
        }

        let history = vec![self.next_id()];
        for side in [node, peer] {
            self.files(side).history = history.clone();
            self.kernel(side).disk = Disk::UpToDate;
            self.kernel(side).peer_disk = Some(Disk::UpToDate);
            self.write_metadata(side);
        }
        true
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn start_generation(&mut self, node: usize) {
        if self.kernel(node).disk == Disk::UpToDate {
            let generation = self.next_id();
            self.files(node).history.push(generation);
            self.write_metadata(node);
        }
    }

    fn write_metadata(&mut self, node: usize) {
        let kernel = self.kernel(node).clone();
        if kernel.disk == Disk::Diskless {
            return;
        }

        let files = self.files(node);
        files.disk = kernel.disk.min(Disk::Consistent);
        files.was_primary = kernel.role == Role::Primary || kernel.has_crashed_as_primary;
        files.is_peer_outdated = matches!(kernel.peer_disk, Some(Disk::Inconsistent | Disk::Outdated));
    }
}

/// Application I/O.
impl Drbd {
    /// Returns whether the local disk has taken the write.
    pub fn write_locally(&mut self, node: usize, write: u64) -> bool {
        let kernel = self.kernel(node);
        let is_written = kernel.disk != Disk::Diskless && !kernel.is_suspended;
        if is_written {
            kernel.writes += 1;
            self.files(node).durable.insert(write);
        }

        is_written
    }

    pub fn complete_write(&mut self, node: usize, write: u64, is_local: bool) -> Completion {
        let peer = self.exchange_states(node);
        if self.is_blocked(node) {
            return Completion::Blocked;
        }

        // A resynchronization does not overwrite a write that is in flight.
        if is_local && self.kernel(node).disk != Disk::Diskless {
            self.files(node).durable.insert(write);
        }

        let mut is_stored = is_local;
        if let Some(peer) = peer
            && self.kernel(peer).disk != Disk::Diskless
        {
            // A primary without a disk has no second copy to protect from the peer's power cut.
            let has_disk = self.kernel(node).disk != Disk::Diskless;
            let files = self.files(peer);
            let writes = if has_disk { &mut files.cached } else { &mut files.durable };
            writes.insert(write);
            self.kernel(peer).writes += 1;
            is_stored |= self.kernel(peer).disk == Disk::UpToDate;
        }

        if is_stored { Completion::Succeeded } else { Completion::Failed }
    }

    pub fn is_blocked(&mut self, node: usize) -> bool {
        let kernel = self.kernel(node);
        let is_suspended = kernel.is_suspended;
        let awaits_peer = matches!(kernel.connection, Connection::Established { .. });
        is_suspended || (awaits_peer && self.live_peer(node).is_none())
    }

    /// What a read on this node returns. `None` is an I/O error.
    pub fn read(&mut self, node: usize) -> Option<Writes> {
        let sides = std::iter::once(node).chain(self.live_peer(node));
        let source = sides.into_iter().find(|side| self.kernel(*side).disk == Disk::UpToDate)?;
        Some(self.files(source).contents())
    }

    /// An unmount writes the superblock, and leaves the peer time to flush.
    pub fn finish_writing(&mut self, node: usize) {
        self.exchange_states(node);
        self.flush_peer(node);
    }

    /// The peer flushes shortly after each burst of writes.
    pub fn flush_peer(&mut self, node: usize) {
        if let Some(peer) = self.live_peer(node) {
            self.files(peer).flush();
        }
    }
}

/// What the kernel does by itself.
impl Drbd {
    /// Makes one step of progress on a node.
    pub fn step(&mut self, node: usize, finishes_resync: bool) {
        let Some(kernel) = &self.hosts[node].kernel else { return };
        match (kernel.connection, self.live_peer(node)) {
            (Connection::StandAlone, _) => {}
            (Connection::Connecting, _) => self.handshake(node),
            (Connection::Established { .. }, None) => self.lose_connection(node),
            (Connection::Established { .. }, Some(peer)) => {
                self.learn_state(node, peer);
                if finishes_resync {
                    self.finish_resync(node, peer);
                }
            }
        }
    }

    fn can_reach(&self, node: usize, peer: usize) -> bool {
        !self.broken_links.contains(&(node.min(peer), node.max(peer)))
    }

    /// The peer, if both sides have the same working connection.
    fn live_peer(&self, node: usize) -> Option<usize> {
        let own = self.hosts[node].kernel.as_ref()?;
        let other = self.hosts[own.peer].kernel.as_ref()?;
        let is_established = matches!(own.connection, Connection::Established { .. });

        (is_established && own.connection == other.connection && self.can_reach(node, own.peer))
            .then_some(own.peer)
    }

    fn exchange_states(&mut self, node: usize) -> Option<usize> {
        let peer = self.live_peer(node)?;
        self.learn_state(peer, node);

        // The end of a resynchronization travels on another socket than acknowledgements, and may arrive later.
        if self.kernel(peer).disk == Disk::Diskless {
            self.learn_state(node, peer);
        }
        Some(peer)
    }

    fn learn_state(&mut self, node: usize, peer: usize) {
        let other = self.kernel(peer).clone();
        let kernel = self.kernel(node);
        let has_lost_peer_disk = other.disk == Disk::Diskless && kernel.peer_disk != Some(Disk::Diskless);

        kernel.peer_role = other.role;
        kernel.peer_disk = Some(other.disk);
        if other.resync.is_none() {
            kernel.resync = None;
        }
        if kernel.disk == Disk::UpToDate && other.disk == Disk::UpToDate {
            kernel.has_crashed_as_primary = false;
        }

        if has_lost_peer_disk && (kernel.role == Role::Primary || other.role == Role::Primary) {
            self.files(node).flush();
            self.start_generation(node);
        }
        self.write_metadata(node);
        self.suspend_without_data(node);
    }

    fn lose_connection(&mut self, node: usize) {
        let kernel = self.kernel(node);
        if !matches!(kernel.connection, Connection::Established { .. }) {
            return;
        }

        kernel.connection = Connection::Connecting;
        kernel.resync = None;
        kernel.peer_disk.take_if(|disk| !matches!(disk, Disk::Inconsistent | Disk::Outdated));
        if kernel.role == Role::Secondary {
            return;
        }

        // A primary does not wait for a peer that it believes to be behind.
        if kernel.peer_disk.is_some() {
            self.start_generation(node);
        } else {
            kernel.is_suspended = true;
        }
        self.suspend_without_data(node);
    }

    fn handshake(&mut self, node: usize) {
        let peer = self.kernel(node).peer;
        let is_waiting = |kernel: &Kernel| kernel.connection == Connection::Connecting && kernel.peer == node;
        if !self.can_reach(node, peer) || !self.hosts[peer].kernel.as_ref().is_some_and(is_waiting) {
            return;
        }

        // A suspended primary cannot tell what a restarted peer has lost, so it resynchronizes it.
        for (own, other) in [(node, peer), (peer, node)] {
            if self.kernel(own).is_suspended && self.kernel(other).disk != Disk::UpToDate {
                let are_equal = self.files(own).history.clone() == self.files(other).history;
                if are_equal {
                    self.start_generation(own);
                }
            }
        }

        let Ok(source) = self.choose_source(node, peer) else {
            self.kernel(node).connection = Connection::StandAlone;
            self.kernel(peer).connection = Connection::StandAlone;
            return;
        };

        let session = self.next_id();
        for side in [node, peer] {
            let kernel = self.kernel(side);
            kernel.connection = Connection::Established { session };
            kernel.discards = false;
            kernel.is_suspended = false;
            kernel.resync = source.map(|source| if source == side { Resync::Source } else { Resync::Target });

            if kernel.resync == Some(Resync::Target) {
                kernel.disk = Disk::Inconsistent;
            } else if kernel.disk > Disk::Inconsistent {
                kernel.disk = Disk::UpToDate;
            }
        }

        self.learn_state(node, peer);
        self.learn_state(peer, node);
    }

    /// The source of a resynchronization, if one is needed. An error refuses the connection.
    fn choose_source(&mut self, a: usize, b: usize) -> Result<Option<usize>, ()> {
        let own = self.kernel(a).clone();
        let other = self.kernel(b).clone();
        let own_history = self.files(a).history.clone();
        let other_history = self.files(b).history.clone();
        let pick = |is_own: bool| Some(if is_own { a } else { b });

        if own.role == Role::Primary && other.role == Role::Primary {
            return Err(());
        }
        if own.disk == Disk::Diskless || other.disk == Disk::Diskless {
            // A primary without a disk accepts only the data that it has been using.
            let is_primary_blind =
                [&own, &other].iter().any(|side| side.role == Role::Primary && side.disk == Disk::Diskless);
            return if is_primary_blind && own_history != other_history { Err(()) } else { Ok(None) };
        }

        let source = if (own.disk == Disk::Inconsistent) != (other.disk == Disk::Inconsistent) {
            pick(other.disk == Disk::Inconsistent)
        } else if own_history == other_history {
            let has_crashed = own.has_crashed_as_primary || other.has_crashed_as_primary;
            let is_own =
                own.role == Role::Primary || (other.role == Role::Secondary && own.has_crashed_as_primary);
            if has_crashed { pick(is_own) } else { None }
        } else if own_history.starts_with(&other_history) || other_history.starts_with(&own_history) {
            pick(own_history.len() > other_history.len())
        } else if own.discards != other.discards {
            pick(other.discards)
        } else {
            return Err(());
        };

        let (source_side, target_side) = if source == Some(a) { (own, other) } else { (other, own) };
        let is_refused = source_side.disk == Disk::Inconsistent || target_side.role == Role::Primary;
        if source.is_some() && is_refused { Err(()) } else { Ok(source) }
    }

    fn finish_resync(&mut self, node: usize, peer: usize) {
        if self.kernel(node).resync != Some(Resync::Target) {
            return;
        }

        let source = self.files(peer).clone();
        if source.contents() != self.files(node).contents() {
            self.kernel(node).writes += 1;
        }

        let files = self.files(node);
        files.durable = source.contents();
        files.cached.clear();
        files.history = source.history;

        let kernel = self.kernel(node);
        kernel.disk = Disk::UpToDate;
        kernel.resync = None;
        kernel.has_crashed_as_primary = false;
        self.write_metadata(node);
    }
}
