//! Lists the deleted pods whose logs the nodes still have, and serves those logs.
//!
//! The store has no record of them, so every node is asked. Nodes select pods by the UID of the namespace,
//! which keeps the logs from a later namespace of the same name.

use std::time::Duration;

use agent_cluster::client_limits::Share;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::wire::{Request, Response};
use agent_disks::disks::deleted_logs;
use api::errors::ApiError;
use api::skein_v1::{DeletedPod, DeletedPods};
use control::features;
use futures_util::future::join_all;
use runtime::Runtime;

use super::PodAccess;
use super::logs::{self, Source};
use crate::server::http::{self, Reply};
use crate::server::path::Query;

/// How long a node may take to list its pods.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// `GET /skein/v1/deleted-pods/NS[/NAME]`. An empty `name` selects all pods.
pub async fn list(access: &PodAccess, namespace: &str, name: &str) -> Reply {
    let namespace_uid = namespace_uid(&access.cluster, namespace).await?;
    let members = access.cluster.roster.all();
    let lists =
        join_all(members.iter().map(|member| list_on_node(access, member, &namespace_uid, name))).await;

    let mut response = DeletedPods::default();
    for (member, pods) in members.iter().zip(lists) {
        match pods {
            Some(pods) => response
                .pods
                .extend(pods.into_iter().map(|pod| DeletedPod { node: member.name.clone(), ..pod })),
            None => response.unreachable_nodes.push(member.name.clone()),
        }
    }

    response.pods.sort_by(|a, b| b.removed.cmp(&a.removed));
    http::reply(200, &response)
}

/// `GET /skein/v1/deleted-pods/NS/NAME/log?node=&uid=&container=`, with the parameters of a pod's log.
pub async fn log(access: &PodAccess, share: Share, namespace: &str, name: &str, query: &Query) -> Reply {
    let [Some(node), Some(uid), Some(container)] = ["node", "uid", "container"].map(|key| query.get(key))
    else {
        return Err(ApiError::BadRequest("the log of a deleted pod needs node, uid and container".into()));
    };

    let namespace_uid = namespace_uid(&access.cluster, namespace).await?;
    if access.cluster.roster.by_name(node).is_some_and(|member| !keeps_logs(&access.cluster, &member)) {
        return Err(ApiError::BadRequest(format!("the release on {node} keeps no logs of deleted pods")));
    }

    let location =
        super::ContainerLocation { uid: uid.into(), container: container.into(), node: node.into() };
    logs::stream(access, share, location, Source::Deleted { namespace_uid, name: name.into() }, query).await
}

/// Uses the local state if there is no quorum.
async fn namespace_uid(cluster: &Cluster, name: &str) -> Result<String, ApiError> {
    let view = if cluster.store.leader().is_some() { cluster.store.linearizable_view().await } else { None };
    deleted_logs::namespace_uid(&view.unwrap_or_else(|| cluster.store.view()), name)
        .ok_or_else(|| ApiError::NotFound { resource: "namespaces".into(), name: name.into() })
}

fn keeps_logs(cluster: &Cluster, member: &Member) -> bool {
    member.node_id() == cluster.me() || member.version_range().newest >= features::HEALING
}

/// `None` if the node does not respond.
async fn list_on_node(
    access: &PodAccess,
    member: &Member,
    namespace_uid: &str,
    name: &str,
) -> Option<Vec<DeletedPod>> {
    let cluster = &access.cluster;
    let id = member.node_id();
    if id == cluster.me() {
        return Some(list_local(&access.runtime, namespace_uid, name));
    }
    if !keeps_logs(cluster, member) {
        return Some(Vec::new());
    }
    if cluster.suspects().contains(&id) {
        return None;
    }

    let request = Request::DeletedPods { namespace_uid: namespace_uid.into(), name: name.into() };
    match tokio::time::timeout(LIST_TIMEOUT, cluster.mesh.request(id, request)).await {
        Ok(Ok(Response::Usage(json))) => serde_json::from_slice(&json).ok(),
        _ => None,
    }
}

/// The deleted pods of this node.
pub fn list_local(runtime: &Runtime, namespace_uid: &str, name: &str) -> Vec<DeletedPod> {
    let pods = runtime
        .deleted_pods(|pod| pod.namespace_uid == namespace_uid && (name.is_empty() || pod.name == name));

    let describe = |pod: runtime::DeletedPod| DeletedPod {
        name: pod.name,
        uid: pod.uid.into(),
        node: String::new(),
        // With nine fractional digits, so that the text sorts by time.
        removed: pod.removed_at.to_string(),
        bytes: pod.bytes,
        containers: pod.containers.into_iter().map(|(name, _)| name.into()).collect(),
    };

    pods.into_iter().map(describe).collect()
}
