//! Limits and measures the memory of the pods that have [`crate::spec::PodSpec::shares_memory_limit`].

use std::sync::Arc;

use super::{Runtime, blocking};
use crate::cgroup::CgroupError;
use crate::state::PodState;

/// A pod within the common limit.
#[derive(Debug)]
pub struct PodMemory {
    pub state: PodState,
    /// What the kernel cannot reclaim.
    pub bytes: u64,
    /// By its lease, a backup or a user.
    pub is_frozen: bool,
}

impl Runtime {
    /// Sets or lifts the common limit, also for later pods. A limit below the usage waits for a later call.
    pub async fn limit_pod_memory(&self, limit: Option<u64>) -> Result<(), CgroupError> {
        *self.inner.memory_limit.lock() = limit;

        let inner = Arc::clone(&self.inner);
        blocking(move || inner.cgroups.configure_group(limit)).await
    }

    /// The memory within the common limit that the kernel cannot reclaim.
    pub async fn total_pod_memory(&self) -> u64 {
        let inner = Arc::clone(&self.inner);
        blocking(move || inner.cgroups.group_memory()).await
    }

    pub async fn pod_memory(&self) -> Vec<PodMemory> {
        let inner = Arc::clone(&self.inner);

        blocking(move || {
            let measure = |state: PodState| {
                let uid = &state.spec.uid;
                let bytes = inner.cgroups.pod_memory(uid)?;
                let is_paused = state
                    .containers
                    .iter()
                    .any(|container| inner.cgroups.is_set_to_freeze(uid, &container.name));

                Some(PodMemory { bytes, is_frozen: is_paused || inner.is_frozen(uid), state })
            };

            let running = inner.all_pods().into_iter().filter(|pod| pod.shim().is_some());
            running.map(|pod| pod.state()).filter_map(measure).collect()
        })
        .await
    }
}
