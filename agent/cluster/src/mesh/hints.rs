//! Addresses at which members were found that differ from the member list.
//!
//! A node is identified by its key, so a hint is only another address to dial. Hints let nodes form a quorum
//! after their addresses changed together, which they need in order to correct the member list.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;

use parking_lot::{Mutex, MutexGuard};
use raft_store::NodeId;

use super::wire::Datagram;
use super::{Class, Mesh, connection};

/// As many as fit into a datagram.
const MAX_HINTS_PER_DATAGRAM: usize = 32;

#[derive(Default)]
pub struct Hints(Mutex<BTreeMap<NodeId, SocketAddr>>);

impl Hints {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, SocketAddr>> {
        self.0.lock()
    }
}

impl Mesh {
    /// Records that a member is, or is said to be, at this IP address.
    pub(super) fn record_address(&self, id: NodeId, address: SocketAddr) {
        if id == self.me() {
            return;
        }
        let Some(member) = self.0.roster.get(id) else { return };

        match SocketAddr::new(address.ip().to_canonical(), member.address.port()) {
            address if address == member.address => self.0.hints.lock().remove(&id),
            address => self.0.hints.lock().insert(id, address),
        };
    }

    /// Where a member was last found, if not at its listed address.
    pub fn address_hint(&self, id: NodeId) -> Option<SocketAddr> {
        let listed = self.0.roster.get(id)?.address;
        self.0.hints.lock().get(&id).copied().filter(|hint| *hint != listed)
    }

    /// Whether another member than `id` is known to have this member's listed IP address now.
    pub fn is_address_reused(&self, id: NodeId) -> bool {
        let Some(listed) = self.0.roster.get(id).map(|member| member.address) else { return false };
        let mut others = self.0.roster.all().into_iter().filter(|member| member.node_id() != id);
        others.any(|member| member.address == listed || self.address_hint(member.node_id()) == Some(listed))
    }

    /// Tells all members about those that are connected from an unlisted address.
    pub fn share_hints(&self) {
        let ids: Vec<NodeId> = self.0.hints.lock().keys().copied().collect();
        let connected = ids.into_iter().filter(|id| self.is_connected(*id));
        let hints: Vec<_> = connected.filter_map(|id| Some((id.0, self.address_hint(id)?))).collect();
        for hints in hints.chunks(MAX_HINTS_PER_DATAGRAM) {
            self.broadcast(&Datagram::Hints(hints.to_vec()));
        }
    }

    /// Merges another member's hints about nodes that this one has no connection to.
    pub(super) fn merge_hints(&self, hints: &[(u64, SocketAddr)]) {
        let unconnected = hints.iter().filter(|(id, _)| !self.is_connected(NodeId(*id)));
        for (id, address) in unconnected {
            self.record_address(NodeId(*id), *address);
        }
    }

    /// Replaces every open connection with a new one, and dials all other members, so that each learns this
    /// node's current address.
    pub fn reconnect(&self) {
        let others = self.0.roster.all().into_iter().map(|member| (member.node_id(), Class::Control));
        let pairs = self.0.links.pairs().into_iter().chain(others).filter(|(to, _)| *to != self.me());
        for (to, class) in pairs.collect::<HashSet<_>>() {
            self.dial_in_background(to, class);
        }
    }

    /// Connects to whichever member is at this address.
    pub async fn locate(&self, address: SocketAddr) -> Result<NodeId, String> {
        Ok(connection::dial_address(self, None, address, Class::Control).await?.0)
    }
}
