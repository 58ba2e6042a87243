//! What `stack deploy` says about the nodes that a stack depends on. Users who may not read nodes are told less.

use api::skein_v1::{ClusterStatus, Endpoint};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use docker_compat::stack::Stack;
use docker_compat::stack::survival::{self, Cluster};
use serde_json::Value;

use super::list;
use crate::client::Client;

/// The stack is deployed by now, so a request that fails only leaves something out.
pub async fn print_survival(client: &Client, namespace: &str, stack: &mut Stack) {
    let status: Option<ClusterStatus<Value>> = client.fetch(&Endpoint::ClusterStatus.path()).await.ok();
    let nodes = list(client, &[Node::KIND], "", None).await.ok();

    if let Some(nodes) = &nodes {
        let mut storage = Vec::new();
        for kind in [PersistentVolumeClaim::KIND, PersistentVolume::KIND] {
            storage.extend(list(client, &[kind], namespace, None).await.unwrap_or_default());
        }
        survival::check_copies(stack, nodes, &storage);
    }

    let cluster = Cluster { voters: status.map(|status| status.voters.len()), nodes };
    for line in survival::summary(stack, &cluster) {
        eprintln!("{line}");
    }
}
