//! What `stack deploy` says about the nodes that a stack depends on. Users who may not read nodes are told less.

use api::Object;
use api::skein_v1::{ClusterStatus, Endpoint};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use docker_compat::driver::{self, Driver};
use docker_compat::stack::survival::{self, Cluster};
use docker_compat::stack::{Stack, find};
use serde_json::Value;

use super::list;
use crate::client::Client;
use crate::commands::{CommandError, if_allowed};

/// The error for new replicated volumes that could not have two copies.
pub async fn copy_refusal(
    client: &Client,
    stack: &Stack,
    existing: &[Object],
) -> Result<Option<CommandError>, CommandError> {
    let is_new_and_replicated = |object: &&Object| {
        find(existing, object.kind(), object.name()).is_none()
            && Driver::of(&object.0, &Value::Null) == Driver::Replicated
    };
    let sizes =
        stack.shared.iter().filter(is_new_and_replicated).map(|claim| driver::requested_bytes(&claim.0));
    let Some(bytes) = sizes.max() else { return Ok(None) };

    let nodes = if_allowed(list(client, &[Node::KIND], "", None).await)?;
    let obstacle = nodes.and_then(|nodes| survival::replication_obstacle(&Vec::from_iter(&nodes), bytes));

    Ok(obstacle
        .map(|why| CommandError::Failed(format!("{why}: fix that, or deploy with --highly-available off"))))
}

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
