//! Fetches a small document from a server that is not a registry, through the same proxies as an image pull.

use hyper::header::ACCEPT;
use hyper::{Method, StatusCode};
use rustls::pki_types::CertificateDer;

use super::RegistryError;
use super::http::{HttpClient, Payload, read_to_end};

/// A document could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("the server returned {0}")]
    Status(StatusCode),
    #[error("{0}")]
    Transport(String),
}

impl From<RegistryError> for DocumentError {
    fn from(error: RegistryError) -> DocumentError {
        // Their whole messages speak of registries.
        DocumentError::Transport(match error {
            RegistryError::Unresolved { reason, .. }
            | RegistryError::Unreachable { reason, .. }
            | RegistryError::InvalidResponse { reason, .. }
            | RegistryError::Certificates { reason } => reason,
            error => error.to_string(),
        })
    }
}

/// Fetches JSON of at most `limit` bytes, without decoding it. Trusts only `authorities`, or the system's if there are
/// none. A redirect never leads from HTTPS to HTTP.
pub async fn fetch_document(
    url: &str,
    authorities: Vec<CertificateDer<'static>>,
    limit: u64,
) -> Result<Vec<u8>, DocumentError> {
    let client = HttpClient::trusting_only(authorities)?;
    let headers = vec![(ACCEPT, "application/json, application/jwk-set+json".into())];
    let response = client.send(&Method::GET, url, headers, &Payload::Empty).await?;
    if response.status() != StatusCode::OK {
        return Err(DocumentError::Status(response.status()));
    }

    Ok(read_to_end(response.into_body(), url, limit).await?)
}
