//! Queues the work of every object, as a new leader must.
//!
//! The result includes all that [`on_change`] queues for each object, but following the references of every pod and
//! node would find the same work many times over.

use super::{Queue, Work, on_any_node, on_change, volumes};
use crate::cache::Cache;
use crate::priority;

pub fn queue(cache: &Cache, queue: &mut Queue) {
    for (key, cached) in cache.all_objects() {
        if cached.is_deleting() || cached.pod.is_some() || !cached.owner_references().is_empty() {
            queue.insert(Work::Collect(key.clone()));
        }

        if cached.pod.is_some() {
            // Also the claims that do not exist yet.
            volumes::on_version(cache, key, cached, queue);

            if priority::is_unresolved(cached) {
                queue.insert(Work::Priority(key.clone()));
            }
        } else if cached.node.is_some() {
            queue.insert(Work::Node(cached.name().into()));
            on_any_node(queue);
        } else {
            on_change(cache, key, None, Some(cached), queue);
        }
    }

    // Also the nodes that no longer exist.
    queue.extend(cache.nodes_with_pods().map(|node| Work::Node(node.into())));

    if cache.has_unscheduled() {
        queue.insert(Work::Schedule);
    }
}
