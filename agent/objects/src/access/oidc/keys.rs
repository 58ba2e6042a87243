//! Fetches a provider's public keys and scopes, by OpenID Connect Discovery.

use std::time::Duration;

use http_client::{DocumentError, fetch_document};
use jsonwebtoken::jwk::{AlgorithmParameters, CommonParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

use super::configuration::Issuer;
use super::{Provider, crypto};

/// The timeout for both requests together.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_DOCUMENT_BYTES: u64 = 256 << 10;
/// The limits on what is stored for one provider. A token without a key ID is checked against every key.
const MAX_KEYS: usize = 32;
const MAX_KEY_BYTES: usize = 2 << 10;
/// The scopes that provide names, groups and refresh tokens.
const USEFUL_SCOPES: [&str; 4] = ["email", "profile", "groups", "offline_access"];

/// Why a provider's keys could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("{url}: {source}")]
    Request { url: String, source: DocumentError },
    #[error("no response within {} seconds", FETCH_TIMEOUT.as_secs())]
    Timeout,
    #[error("the provider's metadata is not JSON with an issuer and an HTTPS jwks_uri: check the URL")]
    Metadata,
    #[error("the provider calls itself {0:?}: issuer.url must be exactly that")]
    OtherIssuer(String),
    #[error("the provider's jwks_uri is not a JSON Web Key Set")]
    KeySet,
    #[error("the provider has more than {MAX_KEYS} signing keys: remove some there")]
    TooManyKeys,
}

#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

pub async fn fetch(issuer: &Issuer) -> Result<Provider, FetchError> {
    let get = async |url: String| {
        let document = fetch_document(&url, issuer.authorities(), MAX_DOCUMENT_BYTES).await;
        document.map_err(|source| FetchError::Request { url, source })
    };

    let requests = async {
        let metadata = get(issuer.metadata_url()).await?;
        let key_set = get(key_set_url(&metadata, &issuer.url)?).await?;
        signing_keys(&key_set).map(|keys| Provider { keys, scopes: scopes(&metadata), problem: None })
    };
    tokio::time::timeout(FETCH_TIMEOUT, requests).await.map_err(|_| FetchError::Timeout)?
}

pub fn key_set_url(metadata: &[u8], issuer_url: &str) -> Result<String, FetchError> {
    let Metadata { issuer, jwks_uri } = serde_json::from_slice(metadata).map_err(|_| FetchError::Metadata)?;
    if issuer != issuer_url {
        return Err(FetchError::OtherIssuer(issuer.chars().take(256).collect()));
    }

    if !jwks_uri.starts_with("https://") || jwks_uri.len() > 2_048 {
        return Err(FetchError::Metadata);
    }

    Ok(jwks_uri)
}

/// The list is optional, so a malformed one counts as empty.
pub fn scopes(metadata: &[u8]) -> Vec<String> {
    let metadata: Value = serde_json::from_slice(metadata).unwrap_or_default();
    let Some(supported) = metadata["scopes_supported"].as_array() else { return Vec::new() };

    USEFUL_SCOPES
        .into_iter()
        .filter(|scope| supported.contains(&Value::from(*scope)))
        .map(String::from)
        .collect()
}

/// The keys of a set that can verify a token. They are sorted, so that a provider that shuffles them causes no write.
pub fn signing_keys(key_set: &[u8]) -> Result<Vec<Jwk>, FetchError> {
    let key_set: KeySet = serde_json::from_slice(key_set).map_err(|_| FetchError::KeySet)?;

    let mut keys: Vec<Jwk> = key_set.keys.iter().filter_map(signing_key).collect();
    if keys.len() > MAX_KEYS {
        return Err(FetchError::TooManyKeys);
    }

    keys.sort_by_cached_key(|key| serde_json::json!(key).to_string());
    Ok(keys)
}

/// Keeps only what verification needs. Other keys are skipped, as RFC 7517 (section 5) asks.
fn signing_key(document: &Value) -> Option<Jwk> {
    let Jwk { common, algorithm } = Jwk::deserialize(document).ok()?;
    let CommonParameters { public_key_use, key_algorithm, key_id, .. } = common;

    let has_supported_type = match &algorithm {
        AlgorithmParameters::RSA(_) => true,
        AlgorithmParameters::EllipticCurve(key) => {
            matches!(key.curve, EllipticCurve::P256 | EllipticCurve::P384)
        }
        AlgorithmParameters::OctetKeyPair(key) => key.curve == EllipticCurve::Ed25519,
        _ => false,
    };
    let has_supported_algorithm =
        key_algorithm.is_none_or(|named| Algorithm::try_from(named).is_ok_and(crypto::supports));
    let is_for_signatures = public_key_use.is_none_or(|purpose| purpose == PublicKeyUse::Signature);

    let key = Jwk { common: CommonParameters { key_algorithm, key_id, ..Default::default() }, algorithm };
    let is_well_formed =
        DecodingKey::from_jwk(&key).is_ok() && serde_json::json!(key).to_string().len() <= MAX_KEY_BYTES;

    (has_supported_type && has_supported_algorithm && is_for_signatures && is_well_formed).then_some(key)
}
