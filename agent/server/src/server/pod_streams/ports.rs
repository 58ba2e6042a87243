//! Opens connections to a pod's loopback interface, from any node.

use agent_cluster::mesh::Class;
use agent_cluster::mesh::wire::{self, Response};
use api::errors::ApiError;
use control::features;
use quinn::{RecvStream, SendStream};
use runtime::Runtime;
use runtime::ids::PodUid;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{ContainerLocation, ending, node_of, read_acceptance};
use crate::server::pod_streams::PodAccess;

/// Both directions of a connection; the pod learns that the client sends no more when `write` is shut down.
pub(crate) struct Connection {
    pub read: Box<dyn AsyncRead + Send + Unpin>,
    pub write: Box<dyn AsyncWrite + Send + Unpin>,
}

/// Connects to a port that a process of the pod listens at, if only on localhost.
pub(crate) async fn dial(
    access: &PodAccess,
    location: &ContainerLocation,
    port: u16,
) -> Result<Connection, ApiError> {
    let cluster = &access.cluster;
    if location.node == cluster.name() {
        let stream = connect(&access.runtime, &location.uid, port).await.map_err(ApiError::BadRequest)?;
        let (read, write) = stream.into_split();
        return Ok(Connection { read: Box::new(read), write: Box::new(write) });
    }

    if cluster.store.view().version() < features::SESSIONS {
        return Err(ApiError::Unavailable(format!(
            "the pod is on {}, and not all nodes run this release of skein yet: connect to that node's agent, or upgrade the other nodes",
            location.node
        )));
    }

    let request = wire::Request::Dial { uid: location.uid.clone(), port };
    let open_result = cluster.mesh.open(node_of(&cluster.roster, location)?, Class::Bulk, &request).await;
    let (write, mut read) = open_result.map_err(|error| ApiError::Unavailable(error.to_string()))?;
    read_acceptance(&mut read).await?;

    Ok(Connection { read: Box::new(read), write: Box::new(write) })
}

async fn connect(runtime: &Runtime, uid: &str, port: u16) -> Result<TcpStream, String> {
    let uid = PodUid::new(uid).map_err(|error| error.to_string())?;
    let describe_error =
        |error: std::io::Error| format!("cannot connect to localhost:{port} in the pod: {error}");
    runtime.dial(&uid, port).await.map_err(describe_error)
}

/// Serves a connection for another agent.
pub(crate) async fn serve(
    runtime: &Runtime,
    uid: &str,
    port: u16,
    mut send: SendStream,
    receive: RecvStream,
) {
    let stream = match connect(runtime, uid, port).await {
        Ok(stream) => stream,
        Err(why) => {
            let _ = wire::write_frame(&mut send, &Response::Refused(why)).await;
            let _ = send.finish();
            return;
        }
    };
    if wire::write_frame(&mut send, &Response::Done).await.is_err() {
        return;
    }

    let client_gone = send.stopped();
    ending::splice(tokio::io::join(receive, &mut send), stream, client_gone).await;

    let _ = send.finish();
    let _ = send.stopped().await;
}
