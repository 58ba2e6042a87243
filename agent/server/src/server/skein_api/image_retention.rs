//! API handlers for the setting of image retention. The leader's [`retention`] does the work.

use agent_cluster::cluster::Cluster;
use agent_cluster::store::TransactionBuilder;
use agent_disks::images::retention;
use agent_objects::objects::write_error;
use api::errors::ApiError;
use api::skein_v1::ImageRetention;
use control::features;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;

use crate::server::http::{self, Reply};

const VALID_SECONDS: std::ops::RangeInclusive<u64> = 1..=3650 * 86_400;

async fn upgraded_view(cluster: &Cluster) -> Result<View, ApiError> {
    super::view_supporting(cluster, features::RELEASE_0_4, "image retention is").await
}

pub async fn show(cluster: &Cluster) -> Reply {
    http::reply(200, &retention::setting(&upgraded_view(cluster).await?))
}

pub async fn configure(cluster: &Cluster, request: Request<Incoming>) -> Reply {
    let setting: ImageRetention = super::read_json(request).await?;
    let times = [setting.pulled_seconds, setting.rule.map(|rule| rule.unused_seconds)];
    if times.iter().flatten().any(|seconds| !VALID_SECONDS.contains(seconds)) {
        return Err(ApiError::BadRequest("a retention time must be between 1s and 3650d".into()));
    }

    upgraded_view(cluster).await?;
    let value = serde_json::to_vec(&setting).unwrap_or_default();
    let write = TransactionBuilder::new().put(retention::SETTING_KEY, value);
    cluster.store.transact(write.build(), None).await.map_err(write_error)?;

    http::reply(200, &setting)
}
