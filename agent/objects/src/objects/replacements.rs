//! Finds out whether pods would be recreated if this node deleted them. `control::replacement` decides, and this
//! module calls the webhooks for it.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::clock;
use api::Object;
use api::errors::ApiError;
use api::network::ClusterNetwork;
use control::Now;
use control::admission::Request;
use control::replacement::{Obstacle, Progress, Rehearsal};
use futures_util::future::join_all;
use raft_store::View;

use super::{Objects, WriteOptions};

impl Objects {
    /// The pods that would not be recreated if all of these were deleted now, by UID. Webhooks see dry runs, and
    /// count as failed after `timeout`.
    pub async fn replacement_obstacles(
        &self,
        view: &View,
        network: ClusterNetwork,
        pods: &[Object],
        timeout: Duration,
    ) -> Result<BTreeMap<String, Obstacle>, ApiError> {
        if pods.is_empty() {
            return Ok(BTreeMap::new());
        }

        let now = Now { millis: clock::millis(), wall: clock::agreed() };
        let view = view.clone();
        let pods = pods.to_vec();
        let load_task =
            clock::blocking(move || Rehearsal::new(view, now, network, clock::random_u64(), &pods));
        let mut rehearsal = load_task.await.map_err(|error| ApiError::Internal(error.to_string()))?;

        loop {
            let requests = match rehearsal.advance() {
                Progress::Asking(requests) => requests,
                Progress::Finished(obstacles) => return Ok(obstacles),
            };

            let calls = requests.into_iter().map(|request| self.admit_dry_run(request, timeout));
            for (id, result) in join_all(calls).await {
                rehearsal.record_admission(id, result);
            }
        }
    }

    async fn admit_dry_run(&self, request: Request, timeout: Duration) -> (u64, Result<Object, String>) {
        let id = request.id;
        let options = WriteOptions { dry_run: true, ..WriteOptions::default() };

        match tokio::time::timeout(timeout, self.admit_for_controller(request, options)).await {
            Ok(result) => (id, result),
            Err(_) => (id, Err(format!("the webhooks did not answer within {} s", timeout.as_secs()))),
        }
    }
}
