//! What a node reports when its pods run out of memory.

use crate::Object;
use crate::typed::Pod;

/// The taint of a node with the condition [`crate::node_warnings::MEMORY_PRESSURE`].
pub const PRESSURE_TAINT: &str = "node.kubernetes.io/memory-pressure";

/// The beginning of an evicted pod's message. Tools know it from the kubelet.
pub const EVICTION_MESSAGE: &str = "The node was low on resource: memory.";

pub fn was_evicted(pod: &Object) -> bool {
    Pod::of(pod).status().message().starts_with(EVICTION_MESSAGE)
}
