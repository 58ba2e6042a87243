//! Selects the node for `skein run`.

use api::skein_v1::copies::ImageHealth;
use api::skein_v1::{ClusterStatus, Endpoint};
use serde_json::Value;

use crate::client::Client;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, if_allowed};

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The node's name, or `None` to let the scheduler choose.
pub async fn select_node(client: &Client, requested: Option<&str>) -> Result<Option<String>, CommandError> {
    let name = match requested {
        None if client.is_remote() => return Ok(None),
        None => {
            let status: ClusterStatus<ImageHealth> = client.fetch(&Endpoint::ClusterStatus.path()).await?;
            return Ok(Some(status.node));
        }
        Some("any") => return Ok(None),
        Some(name) => name,
    };

    let Some(nodes) = if_allowed(client.get(&resources::kind("nodes")?.path(None)).await)? else {
        // A pod for a mistyped node would wait forever.
        return Err(CommandError::Failed(
            "--node needs the permission to list nodes: omit it, or ask an administrator for the role skein:cluster-viewer".into(),
        ));
    };

    let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    match items(&nodes["items"]).find(|node| node["metadata"]["name"] == name) {
        Some(node) if items(&node["status"]["conditions"]).any(is_ready) => Ok(Some(name.into())),
        Some(_) => Err(CommandError::NodeNotReady { name: name.into() }),
        None => Err(CommandError::UnknownNode { name: name.into() }),
    }
}
