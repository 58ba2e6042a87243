//! Finds out when both ends of a silent path have set it up. Until then, it looks like a closed port.
//!
//! A Node does not tell: its agent reports Ready while it still configures the network, and every other node needs
//! time to add it. So the peer is asked, which writes nothing to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::spawn;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster;
use agent_members::members::encryption;
use control::features::KERNEL_PROBES;
use raft_store::{NodeId, View};
use tokio::task::JoinHandle;

use crate::network::{FabricHandle, draining};

/// After this long, a path is judged without a confirmation. The firewall may drop the mesh's packets too.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The tasks that wait for a confirmation, by peer. They outlast a round, in which a slow peer may not respond.
#[derive(Default)]
pub struct Confirmations(BTreeMap<NodeId, JoinHandle<()>>);

impl Confirmations {
    /// Waits for these peers from now on, and for no others.
    pub fn request(&mut self, cluster: &Arc<Cluster>, fabric: &FabricHandle, peers: &BTreeSet<NodeId>) {
        for (peer, task) in &self.0 {
            if !peers.contains(peer) {
                task.abort();
            }
        }
        self.0.retain(|peer, _| peers.contains(peer));

        for &peer in peers {
            self.0.entry(peer).or_insert_with(|| spawn(confirm(cluster.clone(), fabric.clone(), peer)));
        }
    }

    /// The peers that have confirmed, or whose time is up.
    pub fn completed(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, task)| task.is_finished()).map(|(peer, _)| *peer).collect()
    }
}

async fn confirm(cluster: Arc<Cluster>, fabric: FabricHandle, peer: NodeId) {
    let _ = tokio::time::timeout(TIMEOUT, wait_for_both_ends(&cluster, &fabric, peer)).await;
}

/// Waits until both nodes have applied a state that describes the other.
async fn wait_for_both_ends(cluster: &Cluster, fabric: &FabricHandle, peer: NodeId) {
    let peer_name = cluster.mesh.name_of(peer);
    let describes_both = |view: &View| describes(view, cluster.name()) && describes(view, &peer_name);

    // Not a subscription: its view may end in a stream write, which older nodes never confirm.
    let mut views = cluster.store.objects();
    let Ok(view) = views.wait_for(describes_both).await.map(|view| view.clone()) else { return };
    let revision = view.revision();
    let can_peer_confirm = view.version() >= KERNEL_PROBES;
    drop(view);

    fabric.applied(revision).await;
    if can_peer_confirm {
        draining::wait_for_revision(cluster, fabric, peer, revision).await;
    }
}

/// Whether the state has all that other nodes need to reach this one: its record, and its key if it needs one.
fn describes(view: &View, node: &str) -> bool {
    let is_member = view.get(roster::key(node).as_bytes()).is_some();
    let needs_key = !encryption::setting(view).ports().is_empty();

    is_member && (!needs_key || encryption::report(view, node).is_some())
}
