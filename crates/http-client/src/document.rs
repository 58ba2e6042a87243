//! Fetches one document or file, with the proxies and timeouts of an image pull.

use std::fs::File;
use std::io::{self, Write};

use hyper::header::ACCEPT;
use hyper::{Method, StatusCode};
use rustls::pki_types::CertificateDer;

use crate::body::{RATE_WINDOW, RateCheckedBody};
use crate::client::{HttpClient, Payload};
use crate::error::HttpError;
use crate::proxy::Proxies;
use crate::trust::Trust;

/// A document could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("the server returned {0}")]
    Status(StatusCode),
    #[error("{0}")]
    Transport(String),
}

impl From<HttpError> for DocumentError {
    fn from(error: HttpError) -> DocumentError {
        DocumentError::Transport(error.into_reason())
    }
}

/// Fetches JSON of at most `limit` bytes, without decoding it. Trusts only `authorities`, or the system's if there are
/// none. A redirect never leads from HTTPS to HTTP.
pub async fn fetch_document(
    url: &str,
    authorities: Vec<CertificateDer<'static>>,
    limit: u64,
) -> Result<Vec<u8>, DocumentError> {
    let trust = if authorities.is_empty() { Trust::system() } else { Trust::only(authorities) };
    let client = HttpClient::new(Proxies::from_environment()?, trust.accepting_expired().config());

    let headers = vec![(ACCEPT, "application/json, application/jwk-set+json".into())];
    let response = client.send(&Method::GET, url, headers, &Payload::Empty).await?;
    if response.status() != StatusCode::OK {
        return Err(DocumentError::Status(response.status()));
    }

    Ok(RateCheckedBody::new(response.into_body(), url, RATE_WINDOW).read_to_end(limit).await?)
}

/// Downloads a URL to a file.
pub async fn download(url: &str, to: &mut File) -> io::Result<()> {
    let proxies = Proxies::from_environment().map_err(io::Error::other)?;
    let client = HttpClient::new(proxies, Trust::system().config());

    let response =
        client.send(&Method::GET, url, Vec::new(), &Payload::Empty).await.map_err(io::Error::other)?;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("the server returned {}", response.status())));
    }

    let mut body = RateCheckedBody::new(response.into_body(), url, RATE_WINDOW);
    while let Some(chunk) = body.next_chunk().await.map_err(io::Error::other)? {
        to.write_all(&chunk)?;
    }

    Ok(())
}
