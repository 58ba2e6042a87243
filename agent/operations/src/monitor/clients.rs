//! The series about the limits on clients. Their labels come from fixed lists.

use agent_cluster::client_limits::{self, Resource};

use super::page::{Labels, Page, labels};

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
