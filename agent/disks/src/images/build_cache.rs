//! The cluster-wide build cache: a record for each step in the store, with its layer on the nodes that built
//! or used it.
//!
//! Records expire. A cache failure never fails a build: the step runs again.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{Store, TransactError, TransactionBuilder, read_json};
use images::Digest;
use images::build::StepResult;
use raft_store::View;
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::images::Images;

/// Below the data directory: the directories of `RUN --mount=type=cache`.
pub const MOUNTS_DIRECTORY: &str = "build-cache";
/// Prefix of the records; a step's key follows.
const RECORD_PREFIX: &str = "build/";
const DAY_SECONDS: i64 = 86_400;
/// Counted from a record's last use.
const LIFETIME: Duration = Duration::from_secs(14 * DAY_SECONDS as u64);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
struct Record {
    made: StepResult,
    used_seconds: i64,
}

pub async fn get(images: &Images, key: &Digest) -> Option<StepResult> {
    let view = images.cluster.store.view();
    let Record { made: step_result, used_seconds } =
        read_json(view.get(format!("{RECORD_PREFIX}{key}").as_bytes())?)?;
    if let Some(layer) = step_result.layer
        && !images.fetch_from_any_node(&layer.blob, layer.size).await
    {
        return None;
    }

    if clock::agreed().as_second() - used_seconds > DAY_SECONDS {
        put(&images.cluster.store, key, step_result).await;
    }

    Some(step_result)
}

pub async fn put(store: &Store, key: &Digest, step_result: StepResult) {
    let record = serde_json::to_vec(&Record { made: step_result, used_seconds: clock::agreed().as_second() })
        .unwrap_or_default();
    let transaction =
        TransactionBuilder::new().put_with_ttl(&format!("{RECORD_PREFIX}{key}"), record, LIFETIME);
    if let Err(error) = store.transact(transaction.build(), None).await {
        debug!(%error, "cannot record a step in the build cache");
    }
}

/// Each with its size.
pub fn layers(view: &View) -> Vec<(Digest, u64)> {
    let records = view.prefix(RECORD_PREFIX.as_bytes(), None).filter_map(read_json::<Record>);
    records.filter_map(|record| record.made.layer).map(|layer| (layer.blob, layer.size)).collect()
}

/// Runs while this node is the leader. The records' TTL is not enough, because every election restarts it.
pub async fn expire(store: &Store) {
    loop {
        let oldest_use = clock::agreed().as_second() - LIFETIME.as_secs().cast_signed();
        if let Err(error) = clear_used_before(store, &store.view(), oldest_use).await {
            debug!(%error, "cannot remove expired steps from the build cache");
        }

        tokio::time::sleep(EXPIRY_INTERVAL).await;
    }
}

/// Removes all records and returns their number.
pub async fn clear(store: &Store, view: &View) -> Result<usize, TransactError> {
    clear_used_before(store, view, i64::MAX).await
}

/// Removes the records whose last use was noted before a Unix time, and returns their number. A use is noted once a day.
pub async fn clear_used_before(store: &Store, view: &View, seconds: i64) -> Result<usize, TransactError> {
    let keys: Vec<String> = view
        .prefix(RECORD_PREFIX.as_bytes(), None)
        .filter(|entry| read_json::<Record>(entry).is_none_or(|record| record.used_seconds < seconds))
        .map(|entry| String::from_utf8_lossy(entry.key()).into())
        .collect();
    for batch in keys.chunks(1_000) {
        let deletions =
            batch.iter().fold(TransactionBuilder::new(), |transaction, key| transaction.delete(key));
        store.transact(deletions.build(), None).await?;
    }

    Ok(keys.len())
}
