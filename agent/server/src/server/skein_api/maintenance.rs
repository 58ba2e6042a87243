//! API handlers for cluster maintenance: the number of voters (`agent_members::members::voters`), recovery
//! (`agent_members::recovery`) and snapshots (`agent_members::recovery::backup`).

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::pki;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::keyring::{self, keeper};
use agent_cluster::mesh::wire::{Request as PeerRequest, Response};
use agent_cluster::store::{Store, TransactionBuilder};
use agent_cores::timing;
use agent_members::members::timeout_factor;
use agent_members::members::{leader_requests, voters};
use agent_members::recovery::backup;
use agent_members::recovery::{Recovery, survey};
use agent_objects::objects::{Freshness, Objects, write_error};
use api::errors::ApiError;
use api::skein_v1::{RecoverRequest, RecoveryKey, VoterCount};
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::super::http::{self, Reply};

/// Chunks of a backup that are buffered for a slow client.
const BUFFERED_CHUNKS: usize = 2;

/// The fields of a JSON body. A body of another shape counts as empty.
async fn read_lenient<T: DeserializeOwned + Default>(request: Request<Incoming>) -> Result<T, ApiError> {
    let body: Value = serde_json::from_slice(&http::body(request).await?)
        .map_err(|error| ApiError::BadRequest(format!("the body is not JSON: {error}")))?;
    if !body.is_object() {
        return Ok(T::default());
    }
    Ok(serde_json::from_value(body).unwrap_or_default())
}

/// Sets the number of voters, or makes it automatic again.
pub async fn pin_voters(store: &Store, request: Request<Incoming>) -> Reply {
    let VoterCount { count } = read_lenient(request).await?;
    let plan = match voters::parse_pinned(&count).map_err(ApiError::BadRequest)? {
        Some(count) => TransactionBuilder::new().put(voters::PINNED_COUNT_KEY, count.to_string()),
        None => TransactionBuilder::new().delete(voters::PINNED_COUNT_KEY),
    };
    store.transact(plan.build(), None).await.map_err(write_error)?;

    Ok(http::json(200, &json!({"voters": count})))
}

/// Stores the timeout factor, which every node applies as soon as it learns of it.
pub async fn set_timeout_factor(store: &Store, request: Request<Incoming>) -> Reply {
    let setting: api::skein_v1::TimeoutFactor = super::read_json(request).await?;
    let factor =
        timeout_factor::check(setting.factor).map_err(|error| ApiError::BadRequest(error.to_string()))?;

    let view = store.linearizable_view().await.ok_or_else(agent_objects::objects::no_leader)?;
    if view.version() < control::features::TIMEOUT_FACTOR {
        return Err(ApiError::BadRequest(
            "the timeout factor is available once all nodes are upgraded: see 'skein cluster status'".into(),
        ));
    }

    let plan = TransactionBuilder::new().put(timeout_factor::KEY, factor.to_string());
    store.transact(plan.build(), None).await.map_err(write_error)?;
    http::reply(200, &setting)
}

pub async fn set_memory_protection(store: &Store, request: Request<Incoming>) -> Reply {
    let setting: api::skein_v1::MemoryProtection = super::read_json(request).await?;

    let view = store.linearizable_view().await.ok_or_else(agent_objects::objects::no_leader)?;
    if agent_cluster::memory::setting(&view).is_none() {
        return Err(ApiError::BadRequest(
            "memory protection is available once all nodes are upgraded: see 'skein cluster status'".into(),
        ));
    }

    let plan =
        TransactionBuilder::new().put(agent_cluster::memory::PROTECTION_KEY, setting.enabled.to_string());
    store.transact(plan.build(), None).await.map_err(write_error)?;
    http::reply(200, &setting)
}

/// Previews a recovery, or performs it.
pub async fn recover(recovery: &Recovery, request: Request<Incoming>) -> Reply {
    let RecoverRequest { lost, really } = read_lenient(request).await?;
    let verdict = survey::recover(recovery, &lost, really).await;
    Ok(http::json(200, &verdict.map_err(|error| ApiError::BadRequest(error.to_string()))?))
}

/// Streams a backup of the cluster state.
pub async fn download_snapshot(cluster: &Cluster) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(|| {
        ApiError::Unavailable("timed out waiting for a leader to confirm that this node's state is current: try again, or see 'skein cluster status'".into())
    })?;
    let backup =
        backup::create_backup(cluster, view).await.map_err(|error| ApiError::Internal(error.to_string()))?;
    let length = backup.length();

    let (sender, body) = http::chunks(BUFFERED_CHUNKS);
    clock::spawn(async move {
        for chunk in backup {
            // The backup pins its snapshot, whose memory grows with every later write.
            let send_result = tokio::time::timeout(timing::CLIENT_STALL, sender.send(chunk.into())).await;
            if !matches!(send_result, Ok(Ok(()))) {
                return;
            }
        }
    });

    let mut response = http::stream("application/octet-stream", body.boxed());
    // Lets the client detect a truncated response.
    response.headers_mut().insert(CONTENT_LENGTH, length.into());

    Ok(response)
}

/// How often backups are made and how many are kept.
pub async fn schedule(objects: &Objects) -> Reply {
    let view = objects.view(Freshness::Linearizable).await?;
    http::reply(200, &backup::stored_schedule(&view))
}

/// Changes the backup schedule.
pub async fn set_schedule(objects: &Objects, request: Request<Incoming>) -> Reply {
    let change = read_lenient(request).await?;
    let view = objects.view(Freshness::Linearizable).await?;
    let schedule = backup::stored_schedule(&view).with_change(&change).map_err(ApiError::BadRequest)?;
    let plan = TransactionBuilder::new()
        .put(backup::SCHEDULE_KEY, serde_json::to_vec(&schedule).unwrap_or_default());
    objects.store.transact(plan.build(), None).await.map_err(write_error)?;

    http::reply(200, &schedule)
}

/// Replaces the recovery key. The key is only in the response; the leader receives its public half.
pub async fn replace_recovery_key(keyring: &KeyAccess) -> Reply {
    let key = SealKey::from_bytes(keyring::random_key_bytes());
    let peer_request = PeerRequest::SetRecovery { public: pki::hex(&key.public()) };
    match leader_requests::send(keyring, peer_request).await {
        Response::Done => {
            http::reply(201, &RecoveryKey { recovery_key: keyring::recovery_text(&key).to_string() })
        }
        Response::Refused(why) => Err(ApiError::Unavailable(why)),
        _ => Err(ApiError::Internal("invalid response from the leader".into())),
    }
}

/// Opens the keyring with the recovery key, on the leader.
pub async fn unlock(keyring: &KeyAccess, request: Request<Incoming>) -> Reply {
    let RecoveryKey { recovery_key } = read_lenient(request).await?;
    let key = keyring::recovery_key(&recovery_key)
        .ok_or_else(|| ApiError::BadRequest(INVALID_RECOVERY_KEY_MESSAGE.into()))?;

    let Some(epoch) = keyring.cluster.store.leadership().borrow().epoch else {
        return Err(ApiError::BadRequest(
            "this node is not the leader: run the command on the leader, which 'skein cluster status' shows"
                .into(),
        ));
    };

    let unlock_result = keeper::unlock(keyring, epoch, &key).await;
    unlock_result.map_err(|error| ApiError::BadRequest(error.to_string()))?;
    Ok(http::json(200, &json!({"unlocked": true})))
}

/// The error message for a malformed recovery key.
pub const INVALID_RECOVERY_KEY_MESSAGE: &str = "invalid recovery key: expected the line skein-recovery1.<64 hex digits> that 'skein init' or 'skein cluster recovery-key' printed";
