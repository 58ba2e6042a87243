//! API handlers that issue kubeconfigs, and list and revoke their credentials (`agent_objects::access::credentials`).

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::pki::{self, Credential};
use agent_cluster::identity::roster::{self, Member};
use agent_cluster::keyring::signing::ADMIN;
use agent_cluster::keyring::trust::Trust;
use agent_cluster::mesh::wire;
use agent_members::members::leader_requests;
use agent_objects::access::credentials::{self, MAX_GROUPS, MAX_NAME_BYTES, Record};
use agent_objects::access::{Caller, MASTERS};
use agent_objects::objects::{Freshness, Objects, write_error};
use api::errors::ApiError;
use api::skein_v1::{
    CredentialInfo, CredentialList, KUBECONFIG_EXTENSION, KubeconfigNodes, LEGACY_CREDENTIALS, NewCredential,
};
use base64::Engine;
use control::features;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::{Value, json};

use super::read_json;
use crate::server::http::{self, Reply};
use crate::server::{ApiServer, permissions};

const YEAR_S: u64 = 365 * 86_400;
const MAX_LIFETIME_S: u64 = 10 * YEAR_S;
/// The most nodes that a kubeconfig lists besides its server.
const MAX_OTHER_SERVERS: usize = 9;

/// The newest state, if every node checks the records.
async fn upgraded_view(objects: &Objects) -> Result<View, ApiError> {
    let view = objects.view(Freshness::Linearizable).await?;
    if view.version() < features::ACCESS_CONTROL {
        return Err(ApiError::BadRequest(format!(
            "revocable credentials need cluster version {}: upgrade the nodes that 'skein cluster status' lists",
            features::ACCESS_CONTROL
        )));
    }

    Ok(view)
}

/// An administrator's kubeconfig. Its certificate is a legacy one while older nodes remain.
pub async fn kubeconfig_for_root(server: &ApiServer, caller: &Caller) -> Reply {
    let view = server.objects.view(Freshness::Linearizable).await?;
    if view.version() >= features::ACCESS_CONTROL {
        return issue(server, caller, None, NewCredential::default()).await;
    }

    let request = wire::Request::SignClient { user: ADMIN.into(), groups: vec![MASTERS.into()] };
    let signed_credential =
        leader_requests::sign(&server.keyring, request).await.map_err(ApiError::Unavailable)?;
    Ok(http::json(200, &kubeconfig(&server.cluster, &view, ADMIN, &signed_credential)))
}

/// A kubeconfig for a user, or else for an administrator. The route has authorized impersonating the user.
pub async fn create(
    server: &ApiServer,
    caller: &Caller,
    user: Option<&str>,
    request: Request<Incoming>,
) -> Reply {
    let credential: NewCredential = read_json(request).await?;
    validate(user, &credential).map_err(ApiError::BadRequest)?;

    for group in &credential.groups {
        caller.authorizer.require(&caller.user, &permissions::credential_group(group)).await?;
    }
    issue(server, caller, user, credential).await
}

fn validate(user: Option<&str>, NewCredential { groups, ttl_seconds }: &NewCredential) -> Result<(), String> {
    let is_invalid = |group: &&String| {
        !(1..=MAX_NAME_BYTES).contains(&group.len())
            || group.contains(char::is_control)
            || matches!(group.as_str(), "system:nodes" | "system:unauthenticated")
    };

    match user {
        Some(name @ (ADMIN | "root")) => Err(format!(
            "the name {name} is reserved for administrators in the API: add a user with another name"
        )),
        None if !groups.is_empty() => Err("groups need a user: add --user".into()),
        _ if ttl_seconds.is_some_and(|ttl| !(1..=MAX_LIFETIME_S).contains(&ttl)) => {
            Err("the lifetime must be between 1 second and 3650 days".into())
        }
        _ if groups.len() > MAX_GROUPS => Err(format!("a credential can have at most {MAX_GROUPS} groups")),
        _ => groups.iter().find(is_invalid).map_or(Ok(()), |group| {
            Err(format!("a user cannot be in the group {group:?}: choose another name"))
        }),
    }
}

async fn issue(server: &ApiServer, caller: &Caller, user: Option<&str>, credential: NewCredential) -> Reply {
    let view = upgraded_view(&server.objects).await?;
    let (name, user_uid, groups) = match user {
        None => (ADMIN, String::new(), vec![MASTERS.into()]),
        Some(name) => {
            let missing_user_message =
                format!("user {name:?} not found: add it with 'skein user add {name}'");
            (
                name,
                credentials::uid_of(&view, name).ok_or(ApiError::BadRequest(missing_user_message))?,
                credential.groups,
            )
        }
    };

    let lifetime_s = credential.ttl_seconds.unwrap_or(YEAR_S);
    let request = wire::Request::SignCredential { user: name.into(), lifetime_s };
    let signed_credential =
        leader_requests::sign(&server.keyring, request).await.map_err(ApiError::Unavailable)?;
    let to_error = |error: pki::PkiError| ApiError::Internal(error.to_string());
    let der = pki::certificate_der(&signed_credential.certificate).map_err(to_error)?;
    let (not_before, expires) = pki::validity(&der).map_err(to_error)?;

    let fingerprint = pki::fingerprint(&der);
    let info = CredentialInfo {
        id: credentials::id_of(&fingerprint).into(),
        user: name.into(),
        groups,
        issued_by: caller.user.name.clone(),
        created: not_before + pki::BACKDATED_S,
        expires,
    };

    let audit_details = json!({"id": info.id, "groups": info.groups, "expires": expires});
    caller.notes().annotations.insert("skein.dev/credential".into(), audit_details.to_string());

    let plan = Record { info, user_uid, fingerprint: Some(fingerprint) }.plan_write(&view);
    server.cluster.store.transact(plan.build(), None).await.map_err(write_error)?;
    Ok(http::json(200, &kubeconfig(&server.cluster, &view, name, &signed_credential)))
}

fn encode(text: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(text)
}

fn kubeconfig(cluster: &Cluster, view: &View, user: &str, signed_credential: &Credential) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "skein", "preferences": {},
        "clusters": [cluster_entry(cluster, view)],
        "users": [{"name": user, "user": {"client-certificate-data": encode(&signed_credential.certificate), "client-key-data": encode(&signed_credential.key)}}],
        "contexts": [{"name": "skein", "context": {"cluster": "skein", "user": user}}],
    })
}

/// The cluster as an entry of a kubeconfig's `clusters`.
pub(super) fn cluster_entry(cluster: &Cluster, view: &View) -> Value {
    let url = |member: &Member| {
        format!("https://{}", std::net::SocketAddr::new(member.address.ip(), member.api_port))
    };

    let stable_url = control::api_service::setting(view).address;
    let stable_url = stable_url.map(|address| format!("https://{address}:{}", api::api_address::PORT));
    let mut fallback_members = roster::read_members(view);
    fallback_members.retain(|member| stable_url.is_some() || member.name != cluster.name());
    // Voters come first.
    fallback_members.sort_by_key(|member| !view.members().voters.contains(&member.node_id()));

    let nodes =
        KubeconfigNodes { servers: fallback_members.iter().take(MAX_OTHER_SERVERS).map(url).collect() };
    // A CA that a rotation is about to drop must not stay trusted for the life of the kubeconfig.
    let authority = Trust::current(cluster, view).authority;
    let server = stable_url.unwrap_or_else(|| url(&cluster.identity.member));
    json!({"name": "skein", "cluster": {
        "server": server, "certificate-authority-data": encode(&authority),
        "extensions": [{"name": KUBECONFIG_EXTENSION, "extension": nodes}],
    }})
}

/// With `expired=true`, also lists those that would authenticate again if the clock was set back.
pub async fn list(objects: &Objects, query: Option<&str>) -> Reply {
    let view = objects.view(Freshness::Linearizable).await?;
    let includes_expired = query.is_some_and(|query| query.split('&').any(|pair| pair == "expired=true"));
    let valid_at = if includes_expired { i64::MIN } else { clock::agreed().as_second() };

    let items = credentials::live_credentials(&view, valid_at);
    http::reply(200, &CredentialList { items, accepts_legacy: credentials::accepts_legacy(&view) })
}

pub async fn revoke(objects: &Objects, id: &str) -> Reply {
    let view = upgraded_view(objects).await?;
    if id != LEGACY_CREDENTIALS && view.get(credentials::key(id).as_bytes()).is_none() {
        return Err(ApiError::NotFound { resource: "credentials.skein.dev".into(), name: id.into() });
    }

    credentials::revoke(&objects.store, id).await.map_err(write_error)?;
    Ok(http::json(200, &json!({"id": id})))
}
