//! Delays stopping a pod's containers until all nodes have stopped sending it new Service connections, or a
//! timeout expires.

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::{get_shared, read_unversioned};
use agent_cores::timing;
use api::fitness::Cause;
use api::kinds::Kind;
use api::typed::{EndpointSlice, Node, Service};
use api::{Object, keys};
use control::features::KERNEL_PROBES;
use futures_util::future::join_all;
use raft_store::{NodeId, Revision, View};

use super::services::is_ready;
use super::stable_addresses;
use crate::network::FabricHandle;
use control::health::{Health, nodes_with_health};

/// Waits until the pod gets no new Service connections.
///
/// The wait for the other nodes does not depend on the grace period: a short one says that the pod stops quickly, not that
/// they are fast.
pub async fn wait_until_drained(cluster: &Cluster, fabric: &FabricHandle, pod: &Object, grace: Duration) {
    let gets_connections =
        |view: &View| is_selected_by_service(view, pod) || stable_addresses::is_backend(view, pod);

    if !grace.is_zero() && gets_connections(&cluster.store.view()) {
        let removal = wait_until_removed_everywhere(cluster, fabric, pod);
        let _ = tokio::time::timeout(timing::LEAVE_ALL_NODES.get(), removal).await;
    }
}

async fn wait_until_removed_everywhere(cluster: &Cluster, fabric: &FabricHandle, pod: &Object) {
    // Not a subscription: its view may end in a stream write, which older nodes never confirm.
    let mut views = cluster.store.objects();
    let updated_view =
        async { views.wait_for(|view| !is_active_endpoint(view, pod)).await.map(|view| view.clone()) };

    // Without a leader, the endpoints do not change.
    let Ok(Ok(view)) = tokio::time::timeout(timing::LEAVE_SERVICES.get(), updated_view).await else { return };
    if view.version() < KERNEL_PROBES {
        return tokio::time::sleep(timing::LEAVE_FALLBACK.get()).await;
    }

    let dead_nodes = nodes_with_health(&view, |health| health == Health::Dead);
    let members = cluster.roster.all().into_iter().filter(|member| !dead_nodes.contains(&member.name));
    let revision = view.revision();

    let waits = members.map(|member| {
        let node = get_shared(&view, Node::KIND, "", &member.name);
        let is_unfit = node.is_some_and(|node| Cause::of(&node).is_some());
        wait_until_applied_or_suspected(cluster, fabric, member.node_id(), revision, is_unfit)
    });
    let waits: Vec<_> = waits.collect();

    drop(view);
    join_all(waits).await;

    // Lets the pod answer the connections that are already in flight.
    tokio::time::sleep(timing::LEAVE_DRAIN.get()).await;
}

/// Like [`wait_for_revision`], but waits only a fixed time for a suspected or unfit member, which may just be slow.
async fn wait_until_applied_or_suspected(
    cluster: &Cluster,
    fabric: &FabricHandle,
    member: NodeId,
    revision: Revision,
    is_unfit: bool,
) {
    let suspicion_timeout = async {
        let _ = cluster.suspects.clone().wait_for(|suspects| is_unfit || suspects.contains(&member)).await;
        tokio::time::sleep(timing::LEAVE_FALLBACK.get()).await;
    };
    tokio::select! {
        () = wait_for_revision(cluster, fabric, member, revision) => {}
        () = suspicion_timeout => {}
    }
}

/// Waits until the member's network has applied this revision.
pub async fn wait_for_revision(cluster: &Cluster, fabric: &FabricHandle, member: NodeId, revision: Revision) {
    if member == cluster.me() {
        fabric.applied(revision).await;
        return;
    }

    let request = Request::WaitForNetwork { revision: revision.0 };
    while !matches!(cluster.mesh.request(member, request.clone()).await, Ok(Response::Done)) {
        tokio::time::sleep(timing::RETRY_PAUSE).await;
    }
}

/// Responds to another member once this node's network has applied the revision.
pub async fn respond_when_applied(fabric: &FabricHandle, revision: u64) -> Response {
    match tokio::time::timeout(timing::LEAVE_SERVICES.get(), fabric.applied(Revision(revision))).await {
        Ok(true) => Response::Done,
        _ => Response::NotYet,
    }
}

/// Whether a Service selects the pod.
fn is_selected_by_service(view: &View, pod: &Object) -> bool {
    let Some(labels) = pod.labels() else { return false };
    // Every matching selector contains one of these pairs.
    let pairs: Vec<String> = labels.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
    any_object(view, Service::KIND, pod.namespace(), &pairs, |service| {
        let selector = Service::of(service).spec().selector().as_object();
        selector.is_some_and(|selector| {
            !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
        })
    })
}

/// Whether an EndpointSlice has yet to show that the pod is leaving. A terminating endpoint may get connections
/// until its pod ends, if it is the last one or its Service publishes unready addresses, so waiting longer is useless.
fn is_active_endpoint(view: &View, pod: &Object) -> bool {
    let uid = pod.uid();
    any_object(view, EndpointSlice::KIND, pod.namespace(), &[uid.to_string()], |slice| {
        let mut endpoints =
            EndpointSlice::of(slice).endpoints().filter(|endpoint| endpoint.target_ref().uid() == uid);
        endpoints.any(|endpoint| is_ready(&endpoint) && endpoint.conditions().terminating() != Some(true))
    })
}

/// Whether `predicate` holds for an object in the namespace. Only objects that contain one of `texts` are decoded.
fn any_object(
    view: &View,
    kind: &Kind,
    namespace: &str,
    texts: &[String],
    predicate: impl Fn(&Object) -> bool,
) -> bool {
    let contains_text = |document: &str| texts.iter().any(|text| document.contains(text.as_str()));
    view.prefix(keys::prefix(kind, Some(namespace)).as_bytes(), None)
        .filter(|entry| std::str::from_utf8(entry.value()).is_ok_and(contains_text))
        .filter_map(read_unversioned)
        .any(|object| predicate(&object))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use agent_cluster::testing::Bed;

    #[test]
    fn pod_is_listed_while_ready_in_a_slice() {
        let mut bed = Bed::new(&["host1"]);
        let pod = |labels| json!({"metadata": {"name": "a", "labels": labels}, "spec": {}});
        let web = bed.create("Pod", pod(json!({"app": "web", "tier": "front"})));
        let other = bed.create("Pod", pod(json!({"app": "other", "tier": "front"})));
        assert!(!is_selected_by_service(&bed.view(), &web));

        let selector = json!({"tier": "front", "app": "web"});
        bed.create("Service", json!({"metadata": {"name": "web"}, "spec": {"selector": selector}}));
        bed.create("Service", json!({"metadata": {"name": "by-hand"}, "spec": {}}));
        assert!(is_selected_by_service(&bed.view(), &web));
        assert!(!is_selected_by_service(&bed.view(), &other), "one of two labels");

        let endpoint = |ready| json!([{"addresses": ["10.42.1.2"], "conditions": {"ready": ready}, "targetRef": {"uid": web.uid()}}]);
        let slice =
            json!({"metadata": {"name": "web-1"}, "addressType": "IPv4", "endpoints": endpoint(true)});
        bed.create("EndpointSlice", slice);
        assert!(is_active_endpoint(&bed.view(), &web) && !is_active_endpoint(&bed.view(), &other));

        bed.change("EndpointSlice", "web-1", |slice| slice.0["endpoints"] = endpoint(false));
        assert!(!is_active_endpoint(&bed.view(), &web));

        bed.change("EndpointSlice", "web-1", |slice| {
            slice.0["endpoints"][0]["conditions"] = json!({"ready": true, "terminating": true});
        });
        assert!(!is_active_endpoint(&bed.view(), &web), "it stays ready until it has stopped");
    }
}
