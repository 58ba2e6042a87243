//! Reports the limits on clients: as series, whose labels come from fixed lists, and as events.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client_limits::{self, Resource};
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store;
use api::typed::Node;

use super::page::{Labels, Page, labels};

const EVENT_INTERVAL: Duration = Duration::from_secs(30);

/// Records an event while a client reaches a limit, which puts this node on the list of problems.
pub async fn report_refusals(cluster: Arc<Cluster>) {
    let Some(limiter) = client_limits::limiter() else { return };

    loop {
        let (client, resource) = limiter.next_warning().await;
        if let Some(node) = store::get(&cluster.store.view(), Node::KIND, "", cluster.name()) {
            let message = format!("The client {client} has reached the limit on {}", resource.name());
            Report::warning(Node::KIND, &node, "ClientLimitReached", &message).send(&cluster).await;
        }

        tokio::time::sleep(EVENT_INTERVAL).await;
    }
}

pub(super) fn add(page: &mut Page) {
    let Some(limiter) = client_limits::limiter() else { return };
    let row = |resource: Resource, value: u64| (labels([("limit", resource.name())]), value as f64);
    let in_use = |is_memory: bool| -> Vec<(Labels, f64)> {
        let resources = Resource::ALL.into_iter().filter(|resource| resource.is_memory() == is_memory);
        resources.map(|resource| row(resource, limiter.in_use(resource))).collect()
    };

    page.add("skein_client_in_flight", "Requests and connections of clients", in_use(false));
    page.add("skein_client_buffered_bytes", "Memory of clients' requests and responses", in_use(true));

    let refusals = Resource::ALL.map(|resource| row(resource, limiter.refusals(resource)));
    page.add("skein_client_refusals_total", "Times that a client has reached a limit", refusals);

    let waiting = limiter.waiting();
    let queues = [("cpu", waiting.for_cpu), ("store", waiting.for_store), ("memory", waiting.for_memory)];
    let rows = queues.map(|(queue, length)| (labels([("queue", queue)]), length as f64));
    page.add("skein_client_waiting", "Requests of clients that wait for their turn", rows);
}
