//! Lets users take turns at computing the chunks of their lists. No slot is held while a client reads.

use std::sync::LazyLock;
use std::time::Duration;

use agent_cluster::client_runtime;
use agent_cluster::slots::Slots;
use agent_cores::fair_queue::{Flow, Limits, Stage};
use agent_objects::objects::Objects;
use api::errors::ApiError;

const MAX_WAITING_PER_USER: usize = 512;
/// A chunk takes this long only if it waits for a conversion webhook.
const STALL_TIMEOUT_MS: u64 = 1000;
/// Slows down a client that ignores `Retry-After`.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

static SLOTS: LazyLock<Slots> = LazyLock::new(|| {
    Slots::new(Limits { slots: client_runtime::worker_count(), stall_timeout_ms: STALL_TIMEOUT_MS })
});

/// The turns of one list.
pub struct Turns {
    /// `None` if the list is exempt.
    flow: Option<Flow>,
    stage: Stage,
}

impl Turns {
    pub async fn admit(objects: &Objects) -> Result<Turns, ApiError> {
        let is_limited = objects.keys.cluster.config.limits_clients;
        let caller = objects.caller.as_ref().filter(|caller| is_limited && !caller.user.is_local);
        let flow = caller.map(|caller| Flow { priority: 0, name: caller.user.name.clone() });

        if flow.as_ref().is_some_and(|flow| SLOTS.waiting(flow) >= MAX_WAITING_PER_USER) {
            tokio::time::sleep(REFUSAL_DELAY).await;
            return Err(ApiError::TooManyLists);
        }
        Ok(Turns { flow, stage: Stage::New })
    }

    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> T {
        let Some(flow) = &self.flow else { return work.await };
        let _slot = SLOTS.acquire(flow, self.stage).await;
        self.stage = Stage::Continued;

        // Otherwise one chunk would follow another on this thread, ahead of the tasks that are already runnable.
        tokio::task::yield_now().await;
        work.await
    }
}
