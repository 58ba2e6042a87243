//! Checks the address of a receiver or heartbeat, and sends requests to it.
//!
//! No error quotes a URL's path, a token or a response's body, because errors are stored, logged and shown.

use agent_cluster::identity::pki;
use agent_cluster::keyring::data_keys::{DataKeyError, KeyAccess};
use api::skein_v1::WebhookTarget;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_client::{BufferedClient, Proxies};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Method, Request, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use url::Url;

use super::alert::Message;
use super::formats::{self, Payload};
use super::settings::{self, HEARTBEAT_KEY, Heartbeat, Receiver};

const MAX_URL_BYTES: usize = 4 << 10;
const MAX_TOKEN_BYTES: usize = 8 << 10;
const MAX_CA_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("the URL must start with https:// or http://, name a host, and have at most 4 KiB")]
    Url,
    #[error("the token must be one line of at most 8 KiB")]
    Token,
    #[error("the URL has a user name or password, so a token cannot be sent too: omit one")]
    TwoCredentials,
    #[error("the CA file must contain PEM certificates, and have at most 64 KiB")]
    Authority,
    #[error("a CA has no effect on a URL that starts with http://: use https://, or omit the CA")]
    AuthorityWithoutTls,
}

#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error(transparent)]
    Keys(#[from] DataKeyError),
    #[error("its URL cannot be decrypted with this cluster's keys: configure it again")]
    LostKey,
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("the request failed: {0}")]
    Request(Box<dyn std::error::Error + Send + Sync>),
    #[error("it responded with {0}, and redirects are not followed: configure the final URL")]
    Redirect(StatusCode),
    #[error("it responded with {0}")]
    Refused(StatusCode),
}

impl DeliveryError {
    /// Whether the receiver objects to the message itself, so that repeating it is of no use.
    pub fn is_about_content(&self) -> bool {
        let statuses =
            [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];
        matches!(self, DeliveryError::Refused(status) if statuses.contains(status))
    }
}

/// A target that has been checked.
pub struct Address {
    /// The part of the URL that may be shown.
    pub origin: String,
    uri: Uri,
    authorization: Option<HeaderValue>,
}

impl Address {
    pub fn of(target: &WebhookTarget) -> Result<Address, TargetError> {
        let mut url = Url::parse(&target.url).map_err(|_| TargetError::Url)?;
        if target.url.len() > MAX_URL_BYTES || !matches!(url.scheme(), "http" | "https") {
            return Err(TargetError::Url);
        }

        check_authority(&url, &target.ca_certificate)?;
        let authorization = authorization(&url, &target.token)?;

        url.set_username("").and(url.set_password(None)).map_err(|()| TargetError::Url)?;
        url.set_fragment(None);
        let uri = url.as_str().parse().map_err(|_| TargetError::Url)?;

        Ok(Address { origin: url.origin().ascii_serialization(), uri, authorization })
    }

    fn request(self, method: Method) -> Builder {
        let request = Request::builder().method(method).uri(self.uri);
        match self.authorization {
            Some(value) => request.header(AUTHORIZATION, value),
            None => request,
        }
    }
}

fn check_authority(url: &Url, pem: &str) -> Result<(), TargetError> {
    if pem.is_empty() {
        return Ok(());
    }
    if url.scheme() != "https" {
        return Err(TargetError::AuthorityWithoutTls);
    }

    let is_valid = pem.len() <= MAX_CA_BYTES && pki::root_store(pem).is_ok_and(|roots| !roots.is_empty());
    if is_valid { Ok(()) } else { Err(TargetError::Authority) }
}

fn authorization(url: &Url, token: &str) -> Result<Option<HeaderValue>, TargetError> {
    let has_login = !url.username().is_empty() || url.password().is_some();
    let text = match token {
        "" if has_login => {
            let login = format!("{}:{}", url.username(), url.password().unwrap_or(""));
            format!("Basic {}", STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>()))
        }
        "" => return Ok(None),
        _ if has_login => return Err(TargetError::TwoCredentials),
        _ if token.len() > MAX_TOKEN_BYTES => return Err(TargetError::Token),
        _ => format!("Bearer {token}"),
    };

    HeaderValue::try_from(text).map(Some).map_err(|_| TargetError::Token)
}

pub async fn send_message(
    keys: &KeyAccess,
    receiver: &Receiver,
    message: &Message,
) -> Result<(), DeliveryError> {
    let target = open(keys, &receiver.sealed, &Receiver::key(&receiver.name)).await?;
    let payload = formats::payload(receiver.format, &keys.cluster.identity.cluster, message);
    send(&target, Method::POST, payload).await
}

pub async fn send_heartbeat(keys: &KeyAccess, heartbeat: &Heartbeat) -> Result<(), DeliveryError> {
    let target = open(keys, &heartbeat.sealed, HEARTBEAT_KEY).await?;

    // A proxy must not answer in the monitor's place.
    let payload = Payload { headers: vec![("cache-control", "no-cache".into())], body: String::new() };
    send(&target, Method::GET, payload).await
}

async fn open(keys: &KeyAccess, sealed: &str, key: &str) -> Result<WebhookTarget, DeliveryError> {
    let data_keys = keys.data_keys().await?;
    settings::open(sealed, key, &data_keys).ok_or(DeliveryError::LostKey)
}

async fn send(target: &WebhookTarget, method: Method, payload: Payload) -> Result<(), DeliveryError> {
    let mut request = Address::of(target)?.request(method);
    for (name, value) in payload.headers {
        request = request.header(name, value);
    }
    let request =
        request.body(Bytes::from(payload.body)).map_err(|error| DeliveryError::Request(error.into()))?;

    let proxies = Proxies::from_environment().map_err(|error| DeliveryError::Request(error.into()))?;
    let http = BufferedClient::trusting(proxies, pki::certificates_der(&target.ca_certificate)).await;

    match http.send(request).await.map_err(DeliveryError::Request)?.status() {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => Err(DeliveryError::Redirect(status)),
        status => Err(DeliveryError::Refused(status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(url: &str, token: &str, ca_certificate: &str) -> Result<Address, TargetError> {
        Address::of(&WebhookTarget {
            url: url.into(),
            token: token.into(),
            ca_certificate: ca_certificate.into(),
        })
    }

    #[test]
    fn login_moves_from_the_url_to_a_header_and_is_not_shown() {
        let address = address("https://me:p%40ss@a.test:8443/topic?key=1#part", "", "").unwrap();

        assert_eq!(address.origin, "https://a.test:8443");
        assert_eq!(address.uri, "https://a.test:8443/topic?key=1");
        assert_eq!(address.authorization.unwrap(), format!("Basic {}", STANDARD.encode("me:p@ss")));
    }

    #[test]
    fn unusable_targets_are_refused() {
        for (url, token, ca_certificate, expected) in [
            ("a.test/topic", "", "", TargetError::Url),
            ("ftp://a.test/topic", "", "", TargetError::Url),
            ("https://", "", "", TargetError::Url),
            ("https://a.test", "a\r\nTitle: b", "", TargetError::Token),
            ("https://me@a.test", "a", "", TargetError::TwoCredentials),
            ("https://a.test", "", "text", TargetError::Authority),
            ("http://a.test", "", "text", TargetError::AuthorityWithoutTls),
        ] {
            assert_eq!(address(url, token, ca_certificate).err(), Some(expected), "{url}");
        }
    }
}
