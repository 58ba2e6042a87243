//! API handlers that show and replace the OpenID Connect providers (`agent_objects::access::oidc`).

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire;
use agent_cluster::store::TransactionBuilder;
use agent_objects::access::oidc::configuration::{Configuration, Issuer};
use agent_objects::access::oidc::keys::FetchError;
use agent_objects::access::oidc::{KEY, Provider, Settings, keys, recent};
use agent_objects::objects::{no_leader, write_error};
use api::errors::ApiError;
use api::skein_v1::{AuthenticationStatus, IssuerStatus, RecentTokens, TokenProblem};
use control::features;
use futures_util::future::{join_all, try_join_all};
use hyper::Request;
use hyper::body::Incoming;
use raft_store::{NodeId, View};
use serde_json::json;

use super::{credentials, read_json};
use crate::server::http::{self, Reply};

/// That of a `Request::Report` for a node's recent problems with tokens. An older agent refuses it.
pub const REPORT_PATH: &str = "authentication/recent";
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn status(cluster: &Cluster, includes_recent: bool) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    let settings = Settings::from_view(&view);

    let mut status = status_of(cluster, &view, &settings);
    if includes_recent && !settings.providers.is_empty() {
        status.recent = Some(recent_tokens(cluster, &settings).await);
    }

    http::reply(200, &status)
}

pub fn local_report() -> wire::Response {
    wire::Response::Usage(json!(recent::local()).to_string().into_bytes())
}

async fn recent_tokens(cluster: &Cluster, settings: &Settings) -> RecentTokens {
    let members = cluster.roster.all();
    let reports = join_all(members.iter().map(|member| problems_of_node(cluster, member.node_id()))).await;

    let mut problems = Vec::new();
    let mut missing_nodes = Vec::new();
    for (member, report) in members.iter().zip(reports) {
        match report {
            Some(report) => problems.extend(report),
            None => missing_nodes.push(member.name.clone()),
        }
    }

    problems.retain(|problem: &TokenProblem| settings.providers.contains_key(&problem.issuer));
    RecentTokens { problems: recent::merged(problems), missing_nodes }
}

async fn problems_of_node(cluster: &Cluster, node: NodeId) -> Option<Vec<TokenProblem>> {
    if node == cluster.me() {
        return Some(recent::local());
    }

    let request = wire::Request::Report(REPORT_PATH.into());
    match cluster.mesh.request_with_timeout(node, request, REPORT_TIMEOUT).await {
        Ok(wire::Response::Usage(bytes)) => serde_json::from_slice(&bytes).ok(),
        _ => None,
    }
}

fn status_of(cluster: &Cluster, view: &View, settings: &Settings) -> AuthenticationStatus {
    let issuer_status = |url: &String| {
        let (authenticator, provider) = settings.find(url)?;
        Some(IssuerStatus {
            url: url.clone(),
            audiences: authenticator.issuer.audiences.clone(),
            username_claim: authenticator.claim_mappings.username.claim.clone(),
            scopes: provider.scopes.clone(),
            certificate_authority: authenticator.issuer.certificate_authority.clone(),
            keys: provider.keys.iter().map(|key| key.common.key_id.clone().unwrap_or_default()).collect(),
            problem: provider.problem.clone(),
        })
    };

    AuthenticationStatus {
        issuers: settings.providers.keys().filter_map(issuer_status).collect(),
        configuration: json!(settings.configuration),
        cluster: credentials::cluster_entry(cluster, view),
        recent: None,
    }
}

/// Replaces the configuration, and fetches each provider's keys.
pub async fn set(cluster: &Cluster, request: Request<Incoming>) -> Reply {
    let configuration = Configuration::from_document(&read_json(request).await?)
        .map_err(|error| ApiError::BadRequest(error.to_string()))?;

    let view = super::view_supporting(cluster, features::OIDC, "signing in with a provider is").await?;

    let old_settings = Settings::from_view(&view);
    let issuers = configuration.jwt.iter().map(|authenticator| &authenticator.issuer);
    let providers = try_join_all(issuers.clone().map(|issuer| discover(issuer, &old_settings))).await?;
    let providers = providers.into_iter().map(|provider| provider.storable(&view));
    let providers = issuers.map(|issuer| issuer.url.clone()).zip(providers).collect();
    let settings = Settings { configuration, providers };

    let write = TransactionBuilder::new().put(KEY, json!(settings).to_string());
    cluster.store.transact(write.build(), None).await.map_err(write_error)?;
    http::reply(200, &status_of(cluster, &view, &settings))
}

/// A provider that is known already keeps its keys if it is down, so that the rest can still be changed.
async fn discover(issuer: &Issuer, old_settings: &Settings) -> Result<Provider, ApiError> {
    let known = old_settings.find(&issuer.url).filter(|(old, _)| old.issuer.has_same_source(issuer));

    match (keys::fetch(issuer).await, known) {
        (Ok(provider), None) if provider.keys.is_empty() => Err(ApiError::BadRequest(format!(
            "{} has no supported signing key: let it sign with RS256, PS256, ES256 or EdDSA",
            issuer.url
        ))),
        (Ok(provider), _) => Ok(provider),
        (Err(error), Some((_, provider))) => {
            Ok(Provider { problem: Some(error.to_string()), ..provider.clone() })
        }
        (Err(error), None) => {
            let advice = match error {
                FetchError::Request { .. } | FetchError::Timeout => {
                    ". The nodes must reach the provider, and trust its certificate or have issuer.certificateAuthority"
                }
                _ => "",
            };
            Err(ApiError::BadRequest(format!("cannot fetch the keys of {}: {error}{advice}", issuer.url)))
        }
    }
}

pub async fn disable(cluster: &Cluster) -> Reply {
    cluster.store.transact(TransactionBuilder::new().delete(KEY).build(), None).await.map_err(write_error)?;
    http::reply(200, &status_of(cluster, &cluster.store.view(), &Settings::default()))
}
