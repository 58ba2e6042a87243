//! What the commands say about the nodes that a stack depends on. Users who may not read nodes are told less.

use api::Object;
use api::skein_v1::{ClusterStatus, Endpoint};
use api::typed::{Node, PersistentVolumeClaim, Pod};
use docker_compat::driver::Driver;
use docker_compat::inspect;
use docker_compat::stack::survival::{self, Cluster};
use docker_compat::stack::{Stack, find, required_node};
use serde_json::Value;

use super::{DeployedStack, list, waiting};
use crate::client::Client;
use crate::commands::{CommandError, if_allowed};

/// The stack is deployed by now, so a request that fails only leaves something out.
pub async fn print_survival(client: &Client, stack: &Stack) {
    let status: Option<ClusterStatus<Value>> = client.fetch(&Endpoint::ClusterStatus.path()).await.ok();
    let nodes = list(client, &[Node::KIND], "", None).await.ok();

    let cluster = Cluster { voters: status.map(|status| status.voters.len()), nodes };
    for line in survival::summary(stack, &cluster) {
        eprintln!("{line}");
    }
}

/// What decides whether a pod waits for a node.
pub struct Outages {
    nodes: Vec<Object>,
    claims: Vec<Object>,
}

impl Outages {
    pub async fn read(stack: DeployedStack<'_>) -> Result<Outages, CommandError> {
        let nodes = if_allowed(list(stack.client, &[Node::KIND], "", None).await)?;
        let claims =
            if_allowed(list(stack.client, &[PersistentVolumeClaim::KIND], stack.namespace, None).await)?;

        Ok(Outages { nodes: nodes.unwrap_or_default(), claims: claims.unwrap_or_default() })
    }

    /// Names the pod's node, or the only one that it may run on, if that is not ready.
    pub fn problem_of(&self, pod: &Object) -> Option<String> {
        let fields = Pod::of(pod);
        let pinned_node = required_node(pod);
        let assigned_node = Some(fields.spec().node_name()).filter(|name| !name.is_empty());

        let name = assigned_node.or(pinned_node)?;
        let node = find(&self.nodes, Node::KIND.kind, name)?;
        if fields.has_ended() || waiting::has_condition(node, "Ready") {
            return None;
        }

        if waiting::has_condition(pod, "Ready") {
            return Some(format!("node {name} is not ready: see 'skein node ls'"));
        }

        Some(match (self.local_volume_of(pod), pinned_node) {
            (Some(volume), _) => {
                format!("waiting for node {name}, which has volume {volume} and is not ready")
            }
            (None, Some(_)) => {
                format!("waiting for node {name}, to which it is pinned and which is not ready")
            }
            (None, None) => format!("node {name} is not ready"),
        })
    }

    fn local_volume_of(&self, pod: &Object) -> Option<&str> {
        let is_local = |claim: &&Object| {
            Driver::of(&claim.0, &Value::Null) == Driver::Local
                && api::nfs::options_of(&claim.0).is_none()
                && api::tmpfs::options_of(&claim.0).is_none()
        };

        let names = inspect::claims(&pod.0);
        let mut claims = names.filter_map(|name| find(&self.claims, PersistentVolumeClaim::KIND.kind, name));
        claims.find(is_local).map(|claim| api::containers::names::display_name(&claim.0))
    }
}
