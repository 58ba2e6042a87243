//! Asks the nodes how the last requests through their Ingress proxies have ended.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::wire::{Request, Response};
use control::features;
use futures_util::future::join_all;
use ingress::Outcomes;
use parking_lot::Mutex;
use raft_store::View;

use super::{CACHE_LIFETIME_MS, REQUEST_TIMEOUT};

/// That of a `Request::Report`. An older agent refuses it.
pub const PATH: &str = "proxy/outcomes";

/// The outcomes on each node, by the `NAMESPACE/NAME` of an Ingress or a route.
pub type Proxies = BTreeMap<String, Vec<Outcomes>>;

/// The latest answers, with their time.
static CACHE: Mutex<Option<(u64, Arc<Proxies>)>> = Mutex::new(None);

pub(super) fn recent() -> Option<Arc<Proxies>> {
    let (time_ms, proxies) = CACHE.lock().clone()?;
    (clock::millis().saturating_sub(time_ms) < CACHE_LIFETIME_MS).then_some(proxies)
}

/// This node's answer.
pub fn local_report() -> Response {
    Response::Usage(serde_json::json!(ingress::recent_outcomes()).to_string().into_bytes())
}

pub(super) async fn fetch(cluster: &Cluster, view: &View) -> Arc<Proxies> {
    let suspects = cluster.suspects();
    let mut members = cluster.roster.all();
    members.retain(|member| member.node_id() != cluster.me() && !suspects.contains(&member.node_id()));
    if view.version() < features::MONITORING {
        members.clear();
    }

    let reports = join_all(members.iter().map(|member| of_node(cluster, member))).await;
    let mut proxies = Proxies::new();
    for (route, outcomes) in reports.into_iter().flatten().flatten().chain(ingress::recent_outcomes()) {
        proxies.entry(route).or_default().push(outcomes);
    }

    let proxies = Arc::new(proxies);
    *CACHE.lock() = Some((clock::millis(), proxies.clone()));
    proxies
}

async fn of_node(cluster: &Cluster, member: &Member) -> Option<BTreeMap<String, Outcomes>> {
    let request = Request::Report(PATH.into());

    match cluster.mesh.request_with_timeout(member.node_id(), request, REQUEST_TIMEOUT).await {
        Ok(Response::Usage(bytes)) => serde_json::from_slice(&bytes).ok(),
        _ => None,
    }
}
