//! API handlers that show, change and test the receivers of notifications and the heartbeat (`agent_operations::notifications`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::keyring::KEYRING_KEY;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::store::TransactionBuilder;
use agent_objects::objects::{no_leader, write_error};
use agent_operations::notifications::alert::{Message, one_line, whole_seconds};
use agent_operations::notifications::delivery::{self, Address, DeliveryError};
use agent_operations::notifications::queue::Queue;
use agent_operations::notifications::settings::{self, HEARTBEAT_KEY, Heartbeat, MAX_RECEIVERS, Receiver};
use api::errors::ApiError;
use api::names::{self, NameForm};
use api::skein_v1::{
    AlertFilter, HeartbeatRequest, HeartbeatStatus, NotificationStatus, ReceiverRequest, ReceiverStatus,
    SilenceRequest, TestDelivery, WebhookTarget,
};
use control::features;
use raft_store::View;
use serde_json::json;

use crate::server::http::{self, Reply};

const HEARTBEAT_INTERVALS_S: RangeInclusive<u64> = 1..=86_400;
/// A forgotten silence ends by itself.
const MAX_SILENCE_S: u64 = 30 * 86_400;
const MAX_FILTER_NAMESPACES: usize = 100;
const FILTERS: &str = "filters and silences are";

pub async fn status(keys: &KeyAccess) -> Reply {
    let view = current_view(keys).await?;
    let mut receivers = Vec::new();
    let mut alerts = BTreeMap::new();

    for Receiver { name, id, format, origin, filter, silenced_until, .. } in Receiver::all(&view) {
        let queue = Queue::of(&view, &id);
        let format = format.as_str().into();
        receivers.push(ReceiverStatus {
            name,
            format,
            origin,
            pending: queue.pending(),
            failure: queue.failure(),
            filter,
            silenced_until: silenced_until.filter(|end| *end > clock::agreed()),
        });
        alerts.extend(queue.announced());
    }

    let heartbeat = Heartbeat::get(&view)
        .map(|Heartbeat { origin, every_seconds, .. }| HeartbeatStatus { origin, every_seconds });
    let problems = alerts.into_values().map(|alert| alert.summary).collect();

    http::reply(200, &NotificationStatus { receivers, heartbeat, problems, supports_filters: true })
}

pub async fn set_receiver(keys: &KeyAccess, name: &str, request: ReceiverRequest) -> Reply {
    if let Some(problem) = names::problem(NameForm::Label, name) {
        // The name is not quoted: it may be a URL in the wrong place.
        return Err(ApiError::BadRequest(format!("invalid name of the receiver: {problem}")));
    }

    let view = match &request.filter {
        Some(filter) if *filter != AlertFilter::default() => {
            check_filter(filter)?;
            super::view_supporting(&keys.cluster, features::ALL_ALERTS, FILTERS).await?
        }
        _ => upgraded_view(keys).await?,
    };

    let old = match Receiver::get(&view, name) {
        Some(old) if request.replace => old,
        Some(_) => {
            return Err(ApiError::BadRequest(format!(
                "the receiver {name} exists: change it with --replace"
            )));
        }
        None if Receiver::all(&view).len() >= MAX_RECEIVERS => {
            return Err(ApiError::BadRequest(format!(
                "there can be at most {MAX_RECEIVERS} receivers: remove one with 'skein notifications rm'"
            )));
        }
        None => Receiver {
            name: name.into(),
            id: format!("{:016x}", clock::random_u64()),
            filter: Some(AlertFilter::default()),
            ..Receiver::default()
        },
    };

    let key = Receiver::key(name);
    let origin = origin_of(&request.target)?;
    let sealed = seal(keys, &key, &request.target).await?;
    let filter = request.filter.or(old.filter);
    let receiver = Receiver { format: request.format, origin, sealed, filter, ..old };

    commit(keys, put_sealed(&view, &key, json!(receiver).to_string())).await
}

pub async fn filter_receiver(keys: &KeyAccess, name: &str, filter: AlertFilter) -> Reply {
    check_filter(&filter)?;
    change_receiver(keys, name, |receiver| receiver.filter = Some(filter)).await
}

pub async fn silence_receiver(
    keys: &KeyAccess,
    name: &str,
    SilenceRequest { seconds }: SilenceRequest,
) -> Reply {
    if seconds > MAX_SILENCE_S {
        return Err(ApiError::BadRequest(
            "a silence can last at most 30d: remove the receiver instead".into(),
        ));
    }

    let end = (seconds > 0).then(|| whole_seconds(clock::agreed() + Duration::from_secs(seconds)));
    change_receiver(keys, name, |receiver| receiver.silenced_until = end).await
}

fn check_filter(filter: &AlertFilter) -> Result<(), ApiError> {
    if filter.namespaces.len() > MAX_FILTER_NAMESPACES {
        return Err(ApiError::BadRequest(format!(
            "a filter can name at most {MAX_FILTER_NAMESPACES} namespaces"
        )));
    }

    match filter.namespaces.iter().find_map(|namespace| names::problem(NameForm::Label, namespace)) {
        Some(problem) => Err(ApiError::BadRequest(format!("invalid name of a namespace: {problem}"))),
        None => Ok(()),
    }
}

async fn change_receiver(keys: &KeyAccess, name: &str, change: impl FnOnce(&mut Receiver)) -> Reply {
    let view = super::view_supporting(&keys.cluster, features::ALL_ALERTS, FILTERS).await?;
    let mut receiver = Receiver::get(&view, name).ok_or_else(|| unknown_receiver(name))?;
    change(&mut receiver);

    commit(keys, put_sealed(&view, &Receiver::key(name), json!(receiver).to_string())).await
}

/// The leader deletes its queue.
pub async fn remove_receiver(keys: &KeyAccess, name: &str) -> Reply {
    find_receiver(keys, name).await?;
    commit(keys, TransactionBuilder::new().delete(&Receiver::key(name))).await
}

pub async fn test_receiver(keys: &KeyAccess, name: &str) -> Reply {
    let receiver = find_receiver(keys, name).await?;
    let message = Message::test(clock::uuid(), name, clock::agreed());

    test_result(keys, delivery::send_message(keys, &receiver, &message).await)
}

pub async fn set_heartbeat(
    keys: &KeyAccess,
    HeartbeatRequest { target, every_seconds }: HeartbeatRequest,
) -> Reply {
    if !HEARTBEAT_INTERVALS_S.contains(&every_seconds) {
        return Err(ApiError::BadRequest("the interval must be between 1s and 24h".into()));
    }

    let view = upgraded_view(keys).await?;
    let origin = origin_of(&target)?;
    let sealed = seal(keys, HEARTBEAT_KEY, &target).await?;
    let heartbeat = Heartbeat { every_seconds, origin, sealed };

    commit(keys, put_sealed(&view, HEARTBEAT_KEY, json!(heartbeat).to_string())).await
}

pub async fn disable_heartbeat(keys: &KeyAccess) -> Reply {
    commit(keys, TransactionBuilder::new().delete(HEARTBEAT_KEY)).await
}

pub async fn test_heartbeat(keys: &KeyAccess) -> Reply {
    let heartbeat = Heartbeat::get(&current_view(keys).await?);
    let heartbeat = heartbeat.ok_or_else(|| ApiError::BadRequest("the heartbeat is off".into()))?;

    test_result(keys, delivery::send_heartbeat(keys, &heartbeat).await)
}

fn test_result(keys: &KeyAccess, result: Result<(), DeliveryError>) -> Reply {
    let error = result.err().map(|error| one_line(&error.to_string()));
    http::reply(200, &TestDelivery { node: keys.cluster.name().into(), error })
}

async fn current_view(keys: &KeyAccess) -> Result<View, ApiError> {
    keys.cluster.store.linearizable_view().await.ok_or_else(no_leader)
}

async fn upgraded_view(keys: &KeyAccess) -> Result<View, ApiError> {
    super::view_supporting(&keys.cluster, features::NOTIFICATIONS, "notifications are").await
}

async fn find_receiver(keys: &KeyAccess, name: &str) -> Result<Receiver, ApiError> {
    let receiver = Receiver::get(&current_view(keys).await?, name);
    receiver.ok_or_else(|| unknown_receiver(name))
}

fn unknown_receiver(name: &str) -> ApiError {
    ApiError::NotFound { resource: "receivers".into(), name: name.into() }
}

fn origin_of(target: &WebhookTarget) -> Result<String, ApiError> {
    let address = Address::of(target).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    Ok(address.origin)
}

async fn seal(keys: &KeyAccess, key: &str, target: &WebhookTarget) -> Result<String, ApiError> {
    let data_keys = keys.data_keys().await.map_err(|error| ApiError::Unavailable(error.to_string()))?;
    let mut nonce = [0; 12];
    clock::fill_random(&mut nonce);

    Ok(settings::seal(target, key, &data_keys, nonce))
}

/// The write fails if a rotation has replaced the data key meanwhile.
fn put_sealed(view: &View, key: &str, value: String) -> TransactionBuilder {
    TransactionBuilder::new()
        .expect_unchanged(KEYRING_KEY, view.get(KEYRING_KEY.as_bytes()))
        .expect_unchanged(key, view.get(key.as_bytes()))
        .put(key, value)
}

async fn commit(keys: &KeyAccess, write: TransactionBuilder) -> Reply {
    keys.cluster.store.transact(write.build(), None).await.map_err(write_error)?;
    http::reply(200, &json!({}))
}
