//! Tracks the open connections, and chooses which one to use for each peer.
//!
//! Both ends choose by the connection's age and by who dialled, so two nodes that dial each other at once
//! agree. A redundant connection takes no new work, finishes what is in flight, and is released once it is
//! idle.

use std::collections::HashMap;
use std::sync::Arc;

use agent_cores::timing;
use parking_lot::{Mutex, MutexGuard};
use quinn::Connection;
use raft_store::NodeId;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch};

use super::{Class, refusals};

/// A peer and a connection class.
pub type Pair = (NodeId, Class);

/// When (in milliseconds of [`crate::clock::millis`]) and why the last dial failed. Guarded by the dial lock.
pub type LastFailure = Option<(u64, String)>;

/// One open connection, as its reader sees it.
pub struct Link {
    pub connection: Connection,
    /// Becomes true when another connection has replaced this one.
    pub redundant: watch::Receiver<bool>,
}

struct ActiveConnection {
    connection: Connection,
    dialler: NodeId,
    since: u64,
    redundant: watch::Sender<bool>,
}

#[derive(Default)]
struct Table {
    active: HashMap<Pair, ActiveConnection>,
    /// All connections that are being read, including redundant ones, by quinn's stable ID.
    open: HashMap<usize, (NodeId, Connection)>,
    dial_locks: HashMap<Pair, Arc<AsyncMutex<LastFailure>>>,
    total_opened: u64,
}

/// The table of open connections.
#[derive(Default)]
pub struct Links(Mutex<Table>);

impl Links {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }

    /// The connection to use, if one is open.
    pub fn active(&self, pair: Pair) -> Option<Connection> {
        let table = self.table();
        table
            .active
            .get(&pair)
            .filter(|active| active.connection.close_reason().is_none())
            .map(|active| active.connection.clone())
    }

    /// The pairs that have a connection.
    pub fn pairs(&self) -> Vec<Pair> {
        self.table().active.keys().copied().collect()
    }

    /// The lock that allows one dial at a time for each pair.
    pub fn dial_lock(&self, pair: Pair) -> Arc<AsyncMutex<LastFailure>> {
        self.table().dial_locks.entry(pair).or_default().clone()
    }

    /// Takes the dial lock if it is free.
    pub fn try_lock_dial(&self, pair: Pair) -> Option<OwnedMutexGuard<LastFailure>> {
        self.dial_lock(pair).try_lock_owned().ok()
    }

    /// Adds a connection that `dialler` opened. If the pair already has one, marks one of the two as redundant.
    pub fn add(&self, pair: Pair, dialler: NodeId, connection: Connection, now: u64) -> Link {
        let mut table = self.table();
        table.total_opened += 1;
        table.open.insert(connection.stable_id(), (pair.0, connection.clone()));

        let (sender, receiver) = watch::channel(false);
        let current = table.active.get(&pair).filter(|active| active.connection.close_reason().is_none());
        if current.is_some_and(|active| keeps_old(active.dialler, now.saturating_sub(active.since), dialler))
        {
            sender.send_replace(true);
        } else {
            let new =
                ActiveConnection { connection: connection.clone(), dialler, since: now, redundant: sender };
            if let Some(old) = table.active.insert(pair, new) {
                old.redundant.send_replace(true);
            }

            // The peer may have restarted. The rarely used bulk connection would find out only by failing a request.
            let bulk = (pair.0, Class::Bulk);
            let is_old = |active: &ActiveConnection| {
                now.saturating_sub(active.since) >= timing::SIMULTANEOUS_DIALS.as_millis() as u64
            };

            if pair.1 == Class::Control && table.active.get(&bulk).is_some_and(is_old) {
                // It is still read, because the peer may continue to use it.
                table.active.remove(&bulk);
            }
        }

        Link { connection, redundant: receiver }
    }

    /// The number of connections that are being read, and of those that were ever added.
    pub fn counts(&self) -> (usize, u64) {
        let table = self.table();
        (table.open.len(), table.total_opened)
    }

    /// Forgets a connection that is no longer read.
    pub fn remove(&self, pair: Pair, connection: &Connection) {
        self.table().open.remove(&connection.stable_id());
        self.retire(pair, connection);
    }

    /// Starts no more work on a connection.
    pub fn retire(&self, pair: Pair, connection: &Connection) {
        let mut table = self.table();
        let id = connection.stable_id();
        if table.active.get(&pair).is_some_and(|active| active.connection.stable_id() == id) {
            table.active.remove(&pair);
        }
    }

    /// Closes every connection, including redundant ones, to nodes that are not listed.
    pub fn close_non_members(&self, is_listed: impl Fn(NodeId) -> bool) {
        let mut table = self.table();
        for (_, connection) in table.open.values().filter(|(id, _)| !is_listed(*id)) {
            connection.close(1u32.into(), refusals::REMOVED_REASON);
        }

        table.open.retain(|_, (id, _)| is_listed(*id));
        table.active.retain(|(id, _), _| is_listed(*id));
        table.dial_locks.retain(|(id, _), _| is_listed(*id));
    }
}

/// Whether a connection with this dialler and age (in milliseconds) stays in use when a new one opens.
///
/// Normally the newest is used, because the dialler has lost the old one, perhaps in a restart that the other
/// end has not noticed yet. Only if both ends dialled at the same time does the connection from the lower ID
/// stay.
fn keeps_old(old_dialler: NodeId, age: u64, new_dialler: NodeId) -> bool {
    old_dialler < new_dialler && age < timing::SIMULTANEOUS_DIALS.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_dials_keep_the_same_connection() {
        let low = NodeId(1);
        let high = NodeId(2);
        // One end sees the lower ID's connection first, the other end the higher ID's.
        assert!(keeps_old(low, 5, high));
        assert!(!keeps_old(high, 5, low));
    }

    #[test]
    fn a_later_dial_replaces_the_old_connection() {
        assert!(!keeps_old(NodeId(1), 60_000, NodeId(2)));
        assert!(!keeps_old(NodeId(1), 5, NodeId(1)));
    }
}
