//! API handlers for rebalancing. The leader's [`control::rebalance`] does the work.

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::TransactionBuilder;
use agent_members::members::eviction_pause;
use agent_objects::objects::write_error;
use api::errors::ApiError;
use api::skein_v1::{RebalancePlan, RebalancingSetting, RebalancingStatus};
use control::features;
use control::rebalance::{self, REQUEST, SETTING};
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;

use crate::server::http::{self, Reply};

const VALID_DELAY_SECONDS: std::ops::RangeInclusive<u64> = 1..=86_400;

async fn upgraded_view(cluster: &Cluster) -> Result<View, ApiError> {
    super::view_supporting(cluster, features::HEALING, "rebalancing is").await
}

pub async fn status(cluster: &Cluster) -> Reply {
    let view = upgraded_view(cluster).await?;
    let requested = view.get(REQUEST.as_bytes()).is_some();
    http::reply(200, &RebalancingStatus { setting: rebalance::setting(&view), requested })
}

/// Changes the setting. Turning rebalancing off also withdraws a request.
pub async fn configure(cluster: &Cluster, request: Request<Incoming>) -> Reply {
    let setting: RebalancingSetting = super::read_json(request).await?;
    if !VALID_DELAY_SECONDS.contains(&setting.after_seconds) {
        return Err(ApiError::BadRequest("the waiting time must be between 1s and 24h".into()));
    }

    upgraded_view(cluster).await?;
    let write = TransactionBuilder::new().put(SETTING, serde_json::to_vec(&setting).unwrap_or_default());
    let write = if setting.enabled { write } else { write.delete(REQUEST) };
    cluster.store.transact(write.build(), None).await.map_err(write_error)?;

    http::reply(200, &setting)
}

pub async fn preview(cluster: &Cluster) -> Reply {
    http::reply(200, &plan(cluster, upgraded_view(cluster).await?).await?)
}

/// Asks the leader to rebalance now, if there is anything to move.
pub async fn request(cluster: &Cluster) -> Reply {
    let view = upgraded_view(cluster).await?;
    if eviction_pause::is_on(&view) {
        return Err(ApiError::BadRequest(
            "no pods are moved while many nodes are unreachable: see 'skein cluster status'".into(),
        ));
    }

    let plan = plan(cluster, view).await?;
    if !plan.moves.is_empty() {
        let write = TransactionBuilder::new().put(REQUEST, "{}");
        cluster.store.transact(write.build(), None).await.map_err(write_error)?;
    }

    http::reply(200, &plan)
}

async fn plan(cluster: &Cluster, view: View) -> Result<RebalancePlan, ApiError> {
    // A plan holds a copy of all objects, so only one is computed at a time.
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    let lock_guard = ONE_AT_A_TIME.lock().await;
    let now = control::Now { millis: clock::millis(), wall: clock::agreed() };
    let network = *cluster.network();
    let plan = clock::blocking(move || {
        let _lock_guard = lock_guard;
        rebalance::plan(&view, now, network)
    });

    plan.await.map_err(|error| ApiError::Internal(error.to_string()))
}
