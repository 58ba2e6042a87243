//! API handlers for Docker-style container operations such as stop and start.
//!
//! The request is recorded in the store, so the container's node acts on it even after a restart.

pub(crate) mod events;

use agent_cluster::mesh::wire::{Request, Response};
use agent_objects::objects::Target;
use agent_objects::objects::container_requests::{Action, parse_signal, submit_request};
use agent_pods::pods::pods;
use api::errors::ApiError;
use runtime::Runtime;
use serde_json::json;

use crate::server::http::{self, Reply};
use crate::server::pod_streams::{PodAccess, locate_container, node_of};

const KILL: i32 = nix::sys::signal::Signal::SIGKILL as i32;

/// Records an action for the container's node, and responds with the pod.
pub async fn request_action(access: &PodAccess, namespace: &str, name: &str, action: Action) -> Reply {
    let pod = submit_request(&access.objects, Target { kind: pods(), namespace, name }, None, action).await?;
    Ok(http::json(200, &pod.0))
}

/// SIGKILL, the default, is recorded like a stop. Any other signal is sent at once.
pub async fn kill(access: &PodAccess, namespace: &str, name: &str, signal_name: Option<&str>) -> Reply {
    match signal_name.map(parse_signal).transpose()? {
        None | Some(KILL) => request_action(access, namespace, name, Action::Kill).await,
        Some(signal) => {
            send_signal(access, namespace, name, signal).await?;
            Ok(http::json(200, &json!({"signalled": name})))
        }
    }
}

/// Sends a signal to a container's first process, on any node.
pub async fn send_signal(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    signal: i32,
) -> Result<(), ApiError> {
    let cluster = &access.cluster;
    let location = locate_container(&access.objects, namespace, name, None).await?;
    let node = node_of(&cluster.roster, &location)?;
    let uid = location.uid;
    let container = location.container;

    // Other pods, and a container whose start has not been reported yet, get the signal without an event.
    let _ = submit_request(
        &access.objects,
        Target { kind: pods(), namespace, name },
        Some(&uid),
        Action::Signal(signal),
    )
    .await;

    let response = if node == cluster.me() {
        signal_local(&access.runtime, &uid, &container, signal).await
    } else {
        let result = cluster.mesh.request(node, Request::Signal { uid, container, signal }).await;
        result.map_err(|error| ApiError::Unavailable(format!("the pod's node is unreachable: {error}")))?
    };

    match response {
        Response::Refused(why) => Err(ApiError::BadRequest(why)),
        _ => Ok(()),
    }
}

/// Signals a container on this node.
pub async fn signal_local(runtime: &Runtime, uid: &str, container: &str, signal: i32) -> Response {
    let names = (runtime::ids::PodUid::new(uid), runtime::ids::ContainerName::new(container));
    let (Ok(uid), Ok(container)) = names else { return Response::Refused("no such container".into()) };

    match runtime.signal(&uid, &container, signal).await {
        Ok(()) => Response::Done,
        Err(error) => Response::Refused(error.to_string()),
    }
}

/// A container's resource usage, on any node.
pub async fn usage(access: &PodAccess, namespace: &str, name: &str, container: Option<&str>) -> Reply {
    let cluster = &access.cluster;
    let location = locate_container(&access.objects, namespace, name, container).await?;
    let node = node_of(&cluster.roster, &location)?;

    let uid = location.uid;
    let container = location.container;
    let response = if node == cluster.me() {
        local_usage(&access.runtime, &uid, &container).await
    } else {
        let result = cluster.mesh.request(node, Request::Usage { uid, container }).await;
        result.map_err(|error| ApiError::Unavailable(format!("the pod's node is unreachable: {error}")))?
    };

    match response {
        Response::Usage(usage) => Ok(http::text(200, "application/json", usage)),
        Response::Refused(why) => Err(ApiError::BadRequest(why)),
        _ => Err(ApiError::Internal("invalid response from the pod's node".into())),
    }
}

/// The same for a container on this node.
pub async fn local_usage(runtime: &Runtime, uid: &str, container: &str) -> Response {
    let names = (runtime::ids::PodUid::new(uid), runtime::ids::ContainerName::new(container));
    let (Ok(uid), Ok(container)) = names else { return Response::Refused("no such container".into()) };
    let usage = runtime.usage(&uid, &container).await;
    Response::Usage(serde_json::to_vec(&usage).unwrap_or_default())
}
