//! The unauthenticated health endpoints, for load balancers and monitors.

use agent_cluster::cluster::Cluster;
use agent_cores::timing;
use agent_members::members::lifecycle::{Lifecycle, Stage};
use api::errors::Reason;
use hyper::header::DATE;

use super::http::{self, HttpResponse};

/// `/livez` and `/healthz` report that the agent runs, and `/readyz` that its API can serve requests.
pub async fn handle(
    cluster: &Cluster,
    lifecycle: &Lifecycle,
    path: &str,
    query: Option<&str>,
) -> HttpResponse {
    let checks_clock = !query.is_some_and(|query| query.split('&').any(|pair| pair == "exclude=clock"));
    let problem =
        if path == "/readyz" { readiness_problem(cluster, lifecycle, checks_clock).await } else { None };
    let mut response = match problem {
        None => http::plain(200, "ok"),
        Some(problem) => http::plain(503, &format!("not ready: {problem}\n")),
    };

    if !response.status().is_success() && lifecycle.is_removed() {
        http::set_reason(&mut response, Reason::NodeRemoved);
    }

    // Doctor compares clocks by this header, and hyper's own stands still after the clock was set back.
    let now = agent_cluster::clock::wall().strftime("%a, %d %b %Y %T GMT").to_string();
    if let Ok(now) = now.parse() {
        response.headers_mut().insert(DATE, now);
    }

    response
}

async fn readiness_problem(cluster: &Cluster, lifecycle: &Lifecycle, checks_clock: bool) -> Option<String> {
    if lifecycle.is_removed() {
        return Some("this node has been removed from the cluster".into());
    }
    if *lifecycle.shutdown.borrow() != Stage::Up {
        return Some("this node is shutting down".into());
    }
    if checks_clock && let Some(suspicion) = *cluster.clock_suspicion.borrow() {
        return Some(suspicion.to_string());
    }

    let quorum_read =
        tokio::time::timeout(timing::READINESS_TIMEOUT.get(), cluster.store.durable_view()).await;
    match quorum_read {
        Ok(Some(_)) => None,
        _ if let Some(fault) = cluster.store.own_disk_fault() => Some(fault.to_string()),
        _ => Some("this node cannot reach a quorum".into()),
    }
}
