//! `skein net check`: compares each node's kernel network configuration with the cluster state, without
//! changing it.
//!
//! An unreachable node counts as a difference.

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::read_members;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::Store;
use agent_cores::timing;
use agent_network::network::FabricHandle;
use agent_objects::objects::network::local_subnets;
use api::skein_v1::{NetworkCheck, NodeDifferences};
use futures_util::future::join_all;
use raft_store::Revision;

use crate::server::http::{self, Reply};

/// The most differences that are listed for one node.
const MAX_DIFFERENCES: usize = 1_000;

/// Asks every member where its kernel differs from the state.
pub async fn check(cluster: &Cluster, fabric: &FabricHandle) -> Reply {
    let view = cluster.store.linearizable_view().await.unwrap_or_else(|| cluster.store.view());
    let revision = view.revision().0;
    let nodes = read_members(&view).into_iter().map(async |member| {
        let differences = if member.node_id() == cluster.me() {
            local_differences(&cluster.store, fabric, revision).await
        } else {
            let request = Request::CheckNetwork { revision };
            match cluster.mesh.request_with_timeout(member.node_id(), request, timing::NETWORK_CHECK).await {
                Ok(Response::Differences(differences)) => differences,
                _ => vec!["not checked: its agent is unreachable or too old (see 'skein node ls')".into()],
            }
        };

        NodeDifferences { name: member.name, differences }
    });

    http::reply(200, &NetworkCheck { nodes: join_all(nodes).await })
}

/// This node's differences, once it has applied `revision`.
pub async fn local_differences(store: &Store, fabric: &FabricHandle, revision: u64) -> Vec<String> {
    if store.view_at_least(Revision(revision)).await.is_none() {
        return vec![
            "its copy of the cluster state is out of date (run 'skein cluster status' on that node)".into(),
        ];
    }

    let mut differences = fabric.check().await;
    let omitted_count = differences.split_off(differences.len().min(MAX_DIFFERENCES)).len();
    if omitted_count > 0 {
        differences.push(format!("and {omitted_count} more"));
    }

    differences
}

/// The subnets of this node's interfaces.
pub fn subnets() -> Reply {
    Ok(http::json(200, &local_subnets().iter().map(|(_, subnet)| subnet.to_string()).collect()))
}
