//! Reports a whole node's resource usage: CPU time that is neither idle nor stolen, and memory that cannot be
//! reclaimed. Also serves the recent usage of nodes and pods.

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_objects::objects::{Freshness, Objects, Target};
use agent_operations::monitor::Monitor;
use api::errors::ApiError;
use api::skein_v1::ResourceUsage;
use api::typed::Pod;
use serde_json::json;

use crate::server::http::{self, Reply};

pub async fn handle(cluster: &Cluster, name: &str) -> Reply {
    let Some(member) = cluster.roster.by_name(name) else {
        return Err(ApiError::BadRequest(format!("{name} is not a member of the cluster")));
    };

    let node = member.node_id();
    if node == cluster.me() {
        return Ok(http::text(200, "application/json", local_usage()));
    }

    match cluster.mesh.request(node, Request::NodeUsage).await {
        Ok(Response::Usage(usage)) => Ok(http::text(200, "application/json", usage)),
        Ok(_) => Err(ApiError::Unavailable(format!("{name} did not report its resource usage"))),
        Err(error) => Err(ApiError::Unavailable(format!("{name} is unreachable: {error}"))),
    }
}

pub async fn recent_of_node(monitor: &Monitor, name: &str) -> Reply {
    Ok(http::text(200, "application/json", monitor.recent_usage_of(name, "").await?))
}

pub async fn recent_of_pod(monitor: &Monitor, objects: &Objects, namespace: &str, name: &str) -> Reply {
    let pod = objects.get(Target { kind: Pod::KIND, namespace, name }, Freshness::Any).await?;
    let node = Pod::of(&pod).spec().node_name();
    if node.is_empty() {
        return Ok(http::json(200, &json!([])));
    }

    Ok(http::text(200, "application/json", monitor.recent_usage_of(node, pod.uid()).await?))
}

/// This node's usage, as JSON.
pub fn local_usage() -> Vec<u8> {
    let (usage, _) = agent_operations::monitor::usage::read_machine();
    json!(ResourceUsage { cpu_ns: usage.cpu_ns, memory_bytes: usage.memory_bytes }).to_string().into_bytes()
}
