//! Keeps the scheduler from running ahead of a controller that is about to create higher-priority pods.

use api::typed::Pod;

use super::{Queue, Work};
use crate::cache::Cache;
use crate::step::Step;

/// Records whether a controller's pods are delayed, because its step waits for a write in flight or was full. Pods of
/// lower priority are not scheduled in the meantime: they would take the capacity that its pods need.
pub fn track(cache: &mut Cache, queue: &mut Queue, work: &Work, step: &Step, is_blocked: bool) {
    let (Work::ReplicaSet(owner) | Work::StatefulSet(owner) | Work::DaemonSet(owner) | Work::Job(owner)) =
        work
    else {
        return;
    };

    let writes = step.writes.iter().filter(|_| is_blocked || !step.has_capacity());
    let priorities = writes.filter_map(|(key, write)| match (&write.object, cache.get(key)) {
        (_, Some(old)) => old.pod.as_ref().filter(|pod| pod.is_active())?.priority,
        (Some((kind, new)), None) if *kind == Pod::KIND => Pod::of(new).spec().priority(),
        _ => None,
    });

    let highest_priority = priorities.max();
    let previous_priority = cache.awaited_priority();
    cache.set_awaited(owner, highest_priority);

    if cache.awaited_priority() < previous_priority && cache.has_unscheduled() {
        queue.insert(Work::Schedule);
    }
}
