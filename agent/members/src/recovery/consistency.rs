//! Verifies that all replicas have the same state: about once a minute, the leader collects their checksums
//! and compares them with [`raft_store::consistency`].
//!
//! A difference is reported but never repaired, because only an operator can say which copy is right.
//! Otherwise nothing is written.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::mesh::wire::{self, Request, Response};
use agent_cluster::store::{self, Store};
use api::typed::Node;
use raft_store::NodeId;
use raft_store::consistency::{Difference, Marks, compare};
use tracing::error;

/// Runs while this node is the leader.
pub async fn run(cluster: &Cluster) {
    let mut reported = BTreeSet::new();
    loop {
        tokio::time::sleep(cluster.config.compare_states).await;
        for difference in compare(&gather_checksums(cluster).await) {
            if reported.insert(difference) {
                report(cluster, difference).await;
            }
        }
    }
}

/// The checksums of all members that respond.
async fn gather_checksums(cluster: &Cluster) -> BTreeMap<NodeId, Marks> {
    let member_ids = cluster.roster.all().into_iter().map(|member| member.node_id());
    let mut checksums = BTreeMap::new();
    for id in member_ids.filter(|id| *id != cluster.me()) {
        if let Ok(Response::Checksums(bytes)) = cluster.mesh.request(id, Request::Checksums).await
            && let Ok(marks) = wire::decode::<Marks>(&bytes)
        {
            checksums.insert(id, marks);
        }
    }

    if let Some(status) = cluster.store.status().await {
        checksums.insert(cluster.me(), status.marks);
    }

    checksums
}

/// This node's checksums, for the leader.
pub async fn checksums_response(store: &Store) -> Response {
    match store.status().await {
        Some(status) => Response::Checksums(wire::encode(&status.marks)),
        None => Response::Refused("the store has stopped".into()),
    }
}

async fn report(cluster: &Cluster, Difference { node, index }: Difference) {
    let name = cluster.roster.get(node).map_or_else(|| node.to_string(), |member| member.name);
    error!(machine = %name, index, "{}", message(&name, index));

    let Some(object) = store::get(&cluster.store.view(), Node::KIND, "", &name) else { return };
    Report::warning(Node::KIND, &object, "StateDiffers", &message(&name, index)).send(cluster).await;
}

fn message(name: &str, index: u64) -> String {
    format!(
        "the store of {name} differs from the other nodes' at log index {index}. This should never happen, \
         and the node may serve wrong data. Keep a copy of its data directory for a bug report, then run \
         'skein node rm {name}' on another node and 'skein node reset' on {name}, and join it again"
    )
}
