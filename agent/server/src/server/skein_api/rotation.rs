//! API handlers for key rotation. The leader and the nodes carry it out (`agent_cluster::keyring::rotation`).

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::rotation::{self, RotationError};
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::keyring::trust::Trust;
use agent_cluster::mesh::wire::{self, Response, RotationOrder};
use agent_cluster::store::read_object;
use agent_members::members::leader_requests;
use agent_objects::access::rotation::{Unconfirmed, unpublished_namespaces};
use agent_objects::access::{Caller, credentials};
use agent_objects::objects::no_leader;
use agent_operations::notifications::settings::{HEARTBEAT_KEY, Heartbeat, Receiver};
use agent_storage::backups::exposure::is_exposed;
use agent_storage::backups::settings::Settings;
use api::errors::ApiError;
use api::kinds::Kind;
use api::service_accounts::{self, SECRET_TYPE};
use api::skein_v1::{
    Predating, RotationAccepted, RotationAction, RotationPhase, RotationRequest, RotationStatus,
};
use api::typed::{Pod, Secret, User};
use api::{Object, keys};
use control::features;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;

use crate::server::http::{self, Reply};
use crate::server::passwords::has_password;

/// The newest state, if every node can follow a rotation.
async fn upgraded_view(cluster: &Cluster) -> Result<View, ApiError> {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    if view.version() < features::KEY_ROTATION {
        return Err(ApiError::BadRequest(RotationError::ClusterTooOld.to_string()));
    }

    Ok(view)
}

/// A new recovery key is only in the response. The leader receives its public half.
pub async fn change(keyring: &KeyAccess, caller: &Caller, request: Request<Incoming>) -> Reply {
    let RotationRequest { action } = super::read_json(request).await?;
    let audited_action = match action {
        RotationAction::Start => "start",
        RotationAction::Finish => "finish",
        RotationAction::Replace => "replace compromised keys",
    };
    caller.notes().annotations.insert("skein.dev/rotation".into(), audited_action.into());

    upgraded_view(&keyring.cluster).await?;

    let mut accepted = RotationAccepted::default();
    let order = match action {
        RotationAction::Start => RotationOrder::Start,
        RotationAction::Finish => RotationOrder::Finish,
        RotationAction::Replace => {
            let key = SealKey::from_bytes(agent_cluster::keyring::random_key_bytes());
            accepted.recovery_key = Some(agent_cluster::keyring::recovery_text(&key).to_string());
            RotationOrder::Replace { recovery: key.public() }
        }
    };

    match leader_requests::send(keyring, wire::Request::RotateKeys(order)).await {
        Response::Done => http::reply(200, &accepted),
        Response::Refused(why) => Err(ApiError::BadRequest(why)),
        _ => Err(ApiError::Internal("invalid response from the leader".into())),
    }
}

pub async fn status(cluster: &Cluster) -> Reply {
    let view = upgraded_view(cluster).await?;
    let Some((current, _)) = rotation::read(&view) else {
        return http::reply(200, &RotationStatus::default());
    };

    let trust = Trust::current(cluster, &view);
    // Only the leader has the results of the probes. Suspicions are close enough for a report.
    let Unconfirmed { live, absent } = Unconfirmed::of(&view, &trust, &cluster.suspects());
    let mut status = RotationStatus {
        phase: Some(current.phase),
        compromised: current.is_compromised,
        pending_nodes: live,
        absent_nodes: absent,
        ..RotationStatus::default()
    };

    match (current.phase, current.is_compromised) {
        (RotationPhase::Publish, _) => status.pending_namespaces = unpublished_namespaces(&view, &trust),
        (RotationPhase::Overlap, _) | (RotationPhase::Done, true) => {
            status.predating = current.switched_at.map(|revision| predating(&view, revision));
        }
        _ => {}
    }

    http::reply(200, &status)
}

/// What was created up to this revision, and may depend on the old keys or be known to their holder.
fn predating(view: &View, revision: u64) -> Predating {
    let names = |kind: &Kind, is_wanted: fn(&Object) -> bool| -> Vec<String> {
        let prefix = keys::prefix(kind, None);
        let entries =
            view.prefix(prefix.as_bytes(), None).filter(|entry| entry.create_revision().0 <= revision);
        entries.filter_map(read_object).filter(is_wanted).map(|object| qualified_name(&object)).collect()
    };

    let is_old =
        |key: &str| view.get(key.as_bytes()).is_some_and(|entry| entry.create_revision().0 <= revision);

    let mut old_credentials = credentials::live_credentials(view, clock::agreed().as_second());
    old_credentials.retain(|credential| is_old(&credentials::key(&credential.id)));

    let receivers = Receiver::all(view).into_iter().map(|receiver| receiver.name);
    let old_heartbeat = if is_old(HEARTBEAT_KEY) { Heartbeat::get(view) } else { None };
    let exposed_settings = if is_exposed(view) { Settings::from_view(view).ok() } else { None };

    Predating {
        credentials: old_credentials,
        legacy_credentials: credentials::accepts_legacy(view),
        pods: names(Pod::KIND, mounts_authority),
        token_secrets: names(Secret::KIND, holds_token),
        secrets: names(Secret::KIND, |secret| !holds_token(secret)),
        password_users: names(User::KIND, has_password),
        backup_repository: exposed_settings.map(|settings| settings.location),
        notification_receivers: receivers.filter(|name| is_old(&Receiver::key(name))).collect(),
        heartbeat: old_heartbeat.map(|heartbeat| heartbeat.origin),
    }
}

fn mounts_authority(pod: &Object) -> bool {
    let pod = Pod::of(pod);
    !pod.has_ended() && pod.spec().volumes().any(service_accounts::is_automounted)
}

fn holds_token(secret: &Object) -> bool {
    Secret::of(secret).type_() == SECRET_TYPE
}

fn qualified_name(object: &Object) -> String {
    match object.namespace() {
        "" => object.name().into(),
        namespace => format!("{namespace}/{}", object.name()),
    }
}
