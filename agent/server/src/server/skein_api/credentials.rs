//! API handlers that issue kubeconfigs, and list, renew and revoke their credentials (`agent_objects::access::credentials`).

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::pki::{self, Credential};
use agent_cluster::identity::roster::{self, Member};
use agent_cluster::keyring::signing::ADMIN;
use agent_cluster::keyring::trust::Trust;
use agent_cluster::mesh::wire;
use agent_cluster::store::{Attempts, TransactError};
use agent_members::members::leader_requests;
use agent_objects::access::credentials::expiry::Lifetime;
use agent_objects::access::credentials::renewal::{self, Renewal};
use agent_objects::access::credentials::{self, MAX_GROUPS, MAX_NAME_BYTES, Record};
use agent_objects::access::{Caller, MASTERS};
use agent_objects::objects::{Freshness, Objects, write_error};
use api::errors::ApiError;
use api::skein_v1::{
    CredentialInfo, CredentialList, KUBECONFIG_EXTENSION, KubeconfigNodes, LEGACY_CREDENTIALS, NewCredential,
    RENEWABLE_UNTIL_FIELD, RenewedCredential, RevokedCredential,
};
use base64::Engine;
use control::features;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::{Value, json};

use super::read_json;
use crate::server::http::{self, Reply};
use crate::server::listen::Connection;
use crate::server::{ApiServer, permissions};

const RESOURCE: &str = "credentials.skein.dev";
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
pub async fn kubeconfig_for_root(server: &ApiServer, caller: &Caller, requester: Option<&str>) -> Reply {
    let view = server.objects.view(Freshness::Linearizable).await?;
    if view.version() >= features::ACCESS_CONTROL {
        // Root passes on who has asked over SSH.
        let issuer = match requester {
            Some(requester) => {
                format!("{} for {:.100}", caller.user.name, requester.escape_default().to_string())
            }
            None => caller.user.name.clone(),
        };
        return issue(server, caller, issuer, None, NewCredential::default()).await;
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
    issue(server, caller, caller.user.name.clone(), user, credential).await
}

fn validate(user: Option<&str>, credential: &NewCredential) -> Result<(), String> {
    let NewCredential { groups, ttl_seconds, renewable_seconds } = credential;
    let lifetime_s = ttl_seconds.unwrap_or(YEAR_S);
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
        _ if renewable_seconds.is_some_and(|seconds| seconds <= lifetime_s || seconds > MAX_LIFETIME_S) => {
            Err("--renewable-for must be longer than --ttl (365 days by default), and at most 3650 days"
                .into())
        }
        _ if groups.len() > MAX_GROUPS => Err(format!("a credential can have at most {MAX_GROUPS} groups")),
        _ => groups.iter().find(is_invalid).map_or(Ok(()), |group| {
            Err(format!("a user cannot be in the group {group:?}: choose another name"))
        }),
    }
}

async fn issue(
    server: &ApiServer,
    caller: &Caller,
    issued_by: String,
    user: Option<&str>,
    credential: NewCredential,
) -> Reply {
    let view = upgraded_view(&server.objects).await?;
    if credential.renewable_seconds.is_some() && view.version() < features::CREDENTIAL_RENEWAL {
        return Err(ApiError::BadRequest(format!(
            "renewable credentials need cluster version {}: upgrade the nodes that 'skein cluster status' lists",
            features::CREDENTIAL_RENEWAL
        )));
    }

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
    let Signed { credential: signed_credential, fingerprint, lifetime } =
        sign(server, name, lifetime_s).await?;
    let renewable_until =
        credential.renewable_seconds.map(|seconds| lifetime.created.saturating_add_unsigned(seconds));
    let info = CredentialInfo {
        id: credentials::id_of(&fingerprint).into(),
        user: name.into(),
        groups,
        issued_by,
        created: lifetime.created,
        expires: lifetime.expires,
        renewable_until,
        ..CredentialInfo::default()
    };
    audit(caller, &info);

    let plan = Record { info, user_uid, fingerprint: Some(fingerprint) }.plan_write(&view);
    server.cluster.store.transact(plan.build(), None).await.map_err(write_error)?;

    let mut config = kubeconfig(&server.cluster, &view, name, &signed_credential);
    if let Some(until) = renewable_until {
        config[RENEWABLE_UNTIL_FIELD] = json!(until);
    }

    Ok(http::json(200, &config))
}

/// Renews the certificate of the connection, whichever user the request impersonates.
pub async fn renew(server: &ApiServer, caller: &Caller, request: Request<Incoming>) -> Reply {
    let Some(presented) = Connection::credential_of(&request) else {
        return Err(ApiError::BadRequest(
            "only a client certificate can be renewed: use the kubeconfig that has it".into(),
        ));
    };

    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = server.objects.view(Freshness::Linearizable).await?;
        let renewal = Renewal::of(&view, &presented.id, clock::agreed().as_second())
            .map_err(|refusal| ApiError::Forbidden(refusal.to_string()))?;

        let signed = sign(server, renewal.user(), renewal.lifetime_s.unsigned_abs()).await?;
        let record = renewal.record(signed.fingerprint, signed.lifetime);
        audit(caller, &record.info);

        match server.cluster.store.transact(renewal.plan(&view, &record).build(), None).await {
            Ok(_) => {
                let renewed = RenewedCredential {
                    info: record.info,
                    certificate: signed.credential.certificate.clone(),
                    key: signed.credential.key.clone(),
                };
                return http::reply(200, &renewed);
            }
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(write_error(error)),
        }
    }

    Err(conflict(&presented.id))
}

/// A new certificate, which has no record yet.
struct Signed {
    credential: Credential,
    fingerprint: String,
    lifetime: Lifetime,
}

async fn sign(server: &ApiServer, user: &str, lifetime_s: u64) -> Result<Signed, ApiError> {
    let request = wire::Request::SignCredential { user: user.into(), lifetime_s };
    let credential = leader_requests::sign(&server.keyring, request).await.map_err(ApiError::Unavailable)?;

    let to_error = |error: pki::PkiError| ApiError::Internal(error.to_string());
    let der = pki::certificate_der(&credential.certificate).map_err(to_error)?;
    let (not_before, expires) = pki::validity(&der).map_err(to_error)?;

    let lifetime = Lifetime { created: not_before + pki::BACKDATED_S, expires };
    Ok(Signed { credential, fingerprint: pki::fingerprint(&der), lifetime })
}

fn audit(caller: &Caller, info: &CredentialInfo) {
    let mut details = json!({"id": info.id, "groups": info.groups, "expires": info.expires});
    if let Some(until) = info.renewable_until {
        details[RENEWABLE_UNTIL_FIELD] = json!(until);
    }

    caller.notes().annotations.insert("skein.dev/credential".into(), details.to_string());
}

fn conflict(id: &str) -> ApiError {
    let why = "it keeps changing; try again".into();
    ApiError::Conflict { resource: RESOURCE.into(), name: id.into(), why }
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

/// Also revokes the credentials that renewals connect it with.
pub async fn revoke(objects: &Objects, id: &str) -> Reply {
    if id == LEGACY_CREDENTIALS {
        upgraded_view(objects).await?;
        credentials::revoke(&objects.store, id).await.map_err(write_error)?;
        return http::reply(200, &RevokedCredential { id: id.into(), related: Vec::new() });
    }

    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = upgraded_view(objects).await?;
        let mut chain = renewal::chain(&view, id);
        if chain.is_empty() {
            return Err(ApiError::NotFound { resource: RESOURCE.into(), name: id.into() });
        }

        match objects.store.transact(renewal::plan_revocation(&view, &chain).build(), None).await {
            Ok(_) => {
                chain.retain(|other| other != id);
                return http::reply(200, &RevokedCredential { id: id.into(), related: chain });
            }
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(write_error(error)),
        }
    }

    Err(conflict(id))
}
