//! This node's connection to its cluster: its identity, its peers and the store. Contains no logic.

use std::collections::BTreeSet;

use api::network::ClusterNetwork;
use raft_store::NodeId;
use tokio::sync::watch;

use crate::clock::comparison::Suspicion;
use crate::config::{Config, PublishAddresses};
use crate::identity::Identity;
use crate::identity::address_choice::Choice;
use crate::identity::roster::Roster;
use crate::mesh::{Mesh, unknown_nodes};
use crate::store::Store;

/// What a driver needs to act as a cluster member. The state of a subsystem belongs in that subsystem's handle.
pub struct Cluster {
    pub config: Config,
    pub identity: Identity,
    /// Which address is this node's own, as it was last saved.
    pub address_choice: watch::Sender<Choice>,
    pub roster: Roster,
    pub mesh: Mesh,
    pub store: Store,
    /// The nodes that gossip currently suspects.
    pub suspects: watch::Receiver<BTreeSet<NodeId>>,
    /// Why this node's clock is suspect, if it is.
    pub clock_suspicion: watch::Sender<Option<Suspicion>>,
    /// What has happened, if this node's pods have run out of memory lately.
    pub memory_pressure: watch::Sender<Option<String>>,
}

impl Cluster {
    /// What the operator should do if this node has no leader, and its member list may be too old to find one.
    pub fn outdated_members_advice(&self) -> Option<String> {
        if self.store.leader().is_some() {
            return None;
        }

        unknown_nodes::advice(self.name(), self.mesh.unknown_nodes())
    }

    /// This node's name.
    pub fn name(&self) -> &str {
        &self.identity.member.name
    }

    pub fn me(&self) -> NodeId {
        self.identity.member.node_id()
    }

    /// The cluster's pod range, Service range and VXLAN port.
    pub fn network(&self) -> &ClusterNetwork {
        &self.identity.network
    }

    /// Where this node's published ports answer.
    pub fn publish_addresses(&self) -> PublishAddresses {
        let default_addresses = if self.network().publish_on_all_addresses {
            PublishAddresses::All
        } else {
            PublishAddresses::Primary
        };
        self.config.publish_addresses.clone().unwrap_or(default_addresses)
    }

    /// The address that this node's pods can bind in the host network.
    pub fn host_ip(&self) -> String {
        self.identity.local_ip().to_string()
    }

    pub fn suspects(&self) -> BTreeSet<NodeId> {
        self.suspects.borrow().clone()
    }
}
