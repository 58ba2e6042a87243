//! Pod streams: logs, exec, attach, copies and port forwarding. Any agent accepts the request and relays it to the
//! pod's node.

mod channels;
mod client;
pub(crate) mod deleted;
pub(crate) mod ending;
mod exec;
pub(crate) mod files;
mod forward;
mod frames;
pub(crate) mod logs;
pub(crate) mod multiplex;
pub(crate) mod ports;
mod process;
pub(crate) mod sessions;
pub(crate) mod spdy;

use std::sync::Arc;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Roster;
use agent_cluster::mesh::wire::{self, Response};
use agent_objects::objects::{Freshness, Objects, Target};
use agent_pods::pods::pods;
use api::Object;
use api::errors::ApiError;
use quinn::RecvStream;
use runtime::Runtime;

pub use ending::splice;
pub(crate) use exec::exec_or_attach;
pub(crate) use forward::forward;
pub(crate) use frames::{attach, copy, exec, forward as framed_forward, log as framed_log};
pub use frames::{read_frame, write_frame};
pub(crate) use logs::{Source, log, serve_log};

/// Reaches a pod's containers: through the runtime on this node, or through the mesh on another.
pub struct PodAccess {
    pub cluster: Arc<Cluster>,
    pub objects: Objects,
    pub runtime: Arc<Runtime>,
}

/// Where a container is.
pub(crate) struct ContainerLocation {
    pub uid: String,
    pub container: String,
    node: String,
}

/// Finds a pod's container: the named one, or the only one.
pub(crate) async fn locate_container(
    objects: &Objects,
    namespace: &str,
    name: &str,
    container: Option<&str>,
) -> Result<ContainerLocation, ApiError> {
    let (pod, location) = locate_pod(objects, namespace, name).await?;
    Ok(ContainerLocation { container: choose_container(&pod, container)?, ..location })
}

/// Finds a pod without selecting a container.
async fn locate_pod(
    objects: &Objects,
    namespace: &str,
    name: &str,
) -> Result<(Object, ContainerLocation), ApiError> {
    locate_pod_at(objects, namespace, name, Freshness::Linearizable).await
}

/// Like [`locate_pod`], in a state of the given freshness.
async fn locate_pod_at(
    objects: &Objects,
    namespace: &str,
    name: &str,
    freshness: Freshness,
) -> Result<(Object, ContainerLocation), ApiError> {
    let target = Target { kind: pods(), namespace, name };
    let pod = objects.get(target, freshness).await?;

    let node = pod.text("/spec/nodeName").to_string();
    if node.is_empty() {
        return Err(ApiError::BadRequest(format!("pod {name} does not have a host assigned")));
    }

    let location = ContainerLocation { uid: pod.uid().into(), container: String::new(), node };
    Ok((pod, location))
}

fn choose_container(pod: &Object, requested: Option<&str>) -> Result<String, ApiError> {
    let names: Vec<&str> = ["/spec/containers", "/spec/initContainers", "/spec/ephemeralContainers"]
        .iter()
        .flat_map(|list| pod.list(list))
        .filter_map(|container| container["name"].as_str())
        .collect();

    let main_names: Vec<&str> =
        pod.list("/spec/containers").iter().filter_map(|container| container["name"].as_str()).collect();
    match (requested, main_names.as_slice()) {
        (Some(requested), _) if names.contains(&requested) => Ok(requested.into()),
        (Some(requested), _) => {
            Err(ApiError::BadRequest(format!("container {requested} is not valid for pod {}", pod.name())))
        }
        (None, [only_name]) => Ok((*only_name).into()),
        (None, _) => Err(ApiError::BadRequest(format!(
            "a container name must be specified for pod {}, choose one of: [{}]",
            pod.name(),
            main_names.join(" ")
        ))),
    }
}

pub(crate) fn node_of(roster: &Roster, location: &ContainerLocation) -> Result<raft_store::NodeId, ApiError> {
    let member = roster.by_name(&location.node);
    member.map(|member| member.node_id()).ok_or_else(|| {
        ApiError::Unavailable(format!("node {} is no longer a member of the cluster", location.node))
    })
}

/// Reads the response with which the pod's node accepts or refuses a stream.
async fn read_acceptance(receive: &mut RecvStream) -> Result<(), ApiError> {
    match wire::read_frame::<Response>(receive).await {
        Ok(Response::Done) => Ok(()),
        Ok(Response::Refused(why)) => Err(ApiError::BadRequest(why)),
        Ok(_) => Err(ApiError::Internal("invalid response from the pod's node".into())),
        Err(error) => Err(ApiError::Unavailable(format!("the pod's node is unreachable: {error}"))),
    }
}
