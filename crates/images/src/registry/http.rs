//! The HTTP client for one server of a registry, and its errors in a registry's terms.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use http_client::{HttpClient, HttpError, Mismatch, Proxies, RateCheckedBody, Trust};
use hyper::body::Incoming;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::RegistryError;
use super::hosts::TlsOptions;

const RATE_WINDOW: Duration = if cfg!(test) { Duration::from_millis(500) } else { http_client::RATE_WINDOW };

/// Creates a client that trusts the system's CAs and those in `options`.
pub fn client(options: &TlsOptions) -> Result<HttpClient, RegistryError> {
    Ok(HttpClient::new(Proxies::from_environment()?, tls_config(options)?))
}

pub fn tls_config(options: &TlsOptions) -> Result<ClientConfig, RegistryError> {
    let mut authorities = Vec::new();
    for path in &options.authorities {
        authorities.extend(read_certificates(path)?);
    }

    let trust =
        if options.skip_verify { Trust::any() } else { Trust::system_and(authorities).accepting_expired() };
    let Some((certificate, key)) = &options.client else { return Ok(trust.config()) };

    let chain = read_certificates(certificate)?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, &error))?;

    trust.builder().with_client_auth_cert(chain, key).map_err(|error| unusable(certificate, &error))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, RegistryError> {
    CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(|error| unusable(path, &error))
}

fn unusable(path: &Path, error: &dyn Display) -> RegistryError {
    RegistryError::Certificates { reason: format!("{}: {error}", path.display()) }
}

/// `server` names the server in errors.
pub fn rate_checked(body: Incoming, server: &str) -> RateCheckedBody<'_> {
    RateCheckedBody::new(body, server, RATE_WINDOW)
}

/// Reads a whole body. Fails if it is larger than `limit` bytes.
pub async fn read_to_end(body: Incoming, server: &str, limit: u64) -> Result<Vec<u8>, RegistryError> {
    Ok(rate_checked(body, server).read_to_end(limit).await?)
}

impl From<HttpError> for RegistryError {
    fn from(error: HttpError) -> RegistryError {
        match error {
            HttpError::Unresolved { host, reason } => RegistryError::Unresolved { host, reason },
            HttpError::Unreachable { server, reason, mismatch } => {
                let remedy = match mismatch {
                    Some(Mismatch::NotTls) => ": to use plain HTTP, set an http:// URL in its hosts.toml",
                    Some(Mismatch::NotPlainHttp) => ": if it uses TLS, set an https:// URL in its hosts.toml",
                    None => "",
                };
                RegistryError::Unreachable { server, reason: reason + remedy }
            }
            HttpError::InvalidResponse { server, reason } => {
                RegistryError::InvalidResponse { server, reason }
            }
            HttpError::Proxy { variable } => RegistryError::Proxy { variable },
        }
    }
}
