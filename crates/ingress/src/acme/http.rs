//! What the clients of CAs and DNS providers need besides `http_client`.

use std::error::Error;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_client::{BufferedClient, Proxies};
use hyper::Response;
use hyper::header::RETRY_AFTER;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

pub type Failure = Box<dyn Error + Send + Sync>;

/// A client that trusts the certificates of a Base64-encoded PEM bundle, or the system's CAs if it is empty.
pub async fn client_trusting(proxies: Proxies, ca_bundle: &str) -> Result<BufferedClient, Failure> {
    let pem = STANDARD.decode(ca_bundle)?;
    let authorities: Vec<_> = CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>()?;

    // Such a bundle must not fall back to the system's CAs.
    if authorities.is_empty() && !ca_bundle.is_empty() {
        return Err("the caBundle has no PEM certificate".into());
    }

    Ok(BufferedClient::trusting(proxies, authorities).await)
}

/// The time that `Retry-After` specifies, in Unix seconds.
pub(super) fn retry_after(response: &Response<Bytes>, now: i64) -> Option<i64> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(delay) = text.parse::<u32>() {
        return Some(now + i64::from(delay));
    }

    let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(date.as_second())
}
