//! Waits until the overlay between this node and another is set up. Until then, it looks like a closed port.

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_network::network::{FabricHandle, draining};
use control::features::KERNEL_PROBES;

use super::encryption;

/// With the other checks of a path, this must fit into the time that a member has for its findings.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Whether both nodes have applied a state that contains the other, after waiting a limited time for that.
pub async fn is_ready(cluster: &Cluster, fabric: &FabricHandle, peer: &Member) -> bool {
    tokio::time::timeout(TIMEOUT, wait(cluster, fabric, peer)).await.is_ok()
}

async fn wait(cluster: &Cluster, fabric: &FabricHandle, peer: &Member) {
    for name in [cluster.name(), peer.name.as_str()] {
        encryption::wait_for_key_of(cluster, name).await;
    }

    // Not the newest view: it may end in a stream write, which older nodes never confirm.
    let view = cluster.store.objects().borrow().clone();
    let revision = view.revision();
    let peer_can_confirm = view.version() >= KERNEL_PROBES;
    drop(view);

    fabric.applied(revision).await;
    if peer_can_confirm {
        draining::wait_for_revision(cluster, fabric, peer.node_id(), revision).await;
    }
}
