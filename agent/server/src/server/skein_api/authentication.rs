//! API handlers that show and replace the OpenID Connect providers (`agent_objects::access::oidc`).

use agent_cluster::cluster::Cluster;
use agent_cluster::store::TransactionBuilder;
use agent_objects::access::oidc::configuration::{Configuration, Issuer};
use agent_objects::access::oidc::keys::FetchError;
use agent_objects::access::oidc::{KEY, Provider, Settings, keys};
use agent_objects::objects::{no_leader, write_error};
use api::errors::ApiError;
use api::skein_v1::{AuthenticationStatus, IssuerStatus};
use control::features;
use futures_util::future::try_join_all;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::json;

use super::{credentials, read_json};
use crate::server::http::{self, Reply};

pub async fn status(cluster: &Cluster) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    reply(cluster, &view, &Settings::from_view(&view))
}

fn reply(cluster: &Cluster, view: &View, settings: &Settings) -> Reply {
    let issuer_status = |url: &String| {
        let (authenticator, provider) = settings.find(url)?;
        Some(IssuerStatus {
            url: url.clone(),
            audiences: authenticator.issuer.audiences.clone(),
            username_claim: authenticator.claim_mappings.username.claim.clone(),
            certificate_authority: authenticator.issuer.certificate_authority.clone(),
            keys: provider.keys.iter().map(|key| key.common.key_id.clone().unwrap_or_default()).collect(),
            problem: provider.problem.clone(),
        })
    };

    let status = AuthenticationStatus {
        issuers: settings.providers.keys().filter_map(issuer_status).collect(),
        configuration: json!(settings.configuration),
        cluster: credentials::cluster_entry(cluster, view),
    };
    http::reply(200, &status)
}

/// Replaces the configuration, and fetches each provider's keys.
pub async fn set(cluster: &Cluster, request: Request<Incoming>) -> Reply {
    let configuration = Configuration::from_document(&read_json(request).await?)
        .map_err(|error| ApiError::BadRequest(error.to_string()))?;

    let view = super::view_supporting(cluster, features::OIDC, "signing in with a provider is").await?;

    let old_settings = Settings::from_view(&view);
    let issuers = configuration.jwt.iter().map(|authenticator| &authenticator.issuer);
    let providers = try_join_all(issuers.clone().map(|issuer| discover(issuer, &old_settings))).await?;
    let providers = issuers.map(|issuer| issuer.url.clone()).zip(providers).collect();
    let settings = Settings { configuration, providers };

    let write = TransactionBuilder::new().put(KEY, json!(settings).to_string());
    cluster.store.transact(write.build(), None).await.map_err(write_error)?;
    reply(cluster, &view, &settings)
}

/// A provider that is known already keeps its keys if it is down, so that the rest can still be changed.
async fn discover(issuer: &Issuer, old_settings: &Settings) -> Result<Provider, ApiError> {
    let known = old_settings.find(&issuer.url).filter(|(old, _)| old.issuer.has_same_source(issuer));

    match (keys::fetch(issuer).await, known) {
        (Ok(keys), None) if keys.is_empty() => Err(ApiError::BadRequest(format!(
            "{} has no supported signing key: let it sign with RS256, PS256, ES256 or EdDSA",
            issuer.url
        ))),
        (Ok(keys), _) => Ok(Provider { keys, problem: None }),
        (Err(error), Some((_, provider))) => {
            Ok(Provider { keys: provider.keys.clone(), problem: Some(error.to_string()) })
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
    reply(cluster, &cluster.store.view(), &Settings::default())
}
