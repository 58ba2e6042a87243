//! Outgoing HTTP requests with time and size limits, through the proxy that HTTPS_PROXY, HTTP_PROXY and
//! NO_PROXY select. The rules are those of image pulls.

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tower_service::Service;

use crate::clock;

pub type Failure = Box<dyn Error + Send + Sync>;

/// The total connect timeout, divided among a name's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BODY_BYTES: usize = 1 << 20;

/// Selects the proxy for a URL.
#[derive(Clone)]
pub struct Proxies(Arc<Matcher>);

impl Proxies {
    pub fn from_environment() -> Result<Proxies, Failure> {
        Proxies::from_variables(|name| {
            let value = std::env::var(name).ok().filter(|value| !value.is_empty());
            value.or_else(|| std::env::var(name.to_lowercase()).ok()).unwrap_or_default()
        })
    }

    pub(super) fn from_variables(variable: impl Fn(&str) -> String) -> Result<Proxies, Failure> {
        for name in ["HTTPS_PROXY", "HTTP_PROXY"].into_iter().filter(|name| !variable(name).is_empty()) {
            let proxy =
                Matcher::builder().all(variable(name)).build().intercept(&Uri::from_static("https://any"));
            if !proxy.is_some_and(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https"))) {
                return Err(format!(
                    "{name} must be an http:// or https:// URL: fix it in /etc/default/skein"
                )
                .into());
            }
        }

        let matcher = Matcher::builder().https(variable("HTTPS_PROXY")).http(variable("HTTP_PROXY"));
        Ok(Proxies(Arc::new(matcher.no(variable("NO_PROXY")).build())))
    }

    pub(super) fn for_url(&self, url: &Uri) -> Option<Intercept> {
        let host = url.host()?.trim_matches(['[', ']']);
        let is_local =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if is_local { None } else { self.0.intercept(url) }
    }
}

/// Opens one connection per request.
#[derive(Clone)]
pub struct Http {
    proxies: Proxies,
    tls_config: ClientConfig,
}

impl Http {
    pub fn new(proxies: Proxies, tls_config: ClientConfig) -> Http {
        Http { proxies, tls_config }
    }

    /// Trusts the CAs of a base64-encoded PEM bundle, or those of this node if it is empty.
    pub async fn trusting(proxies: Proxies, bundle: &str) -> Result<Http, Failure> {
        Ok(Http { proxies, tls_config: tls_config(bundle).await? })
    }

    pub(super) async fn get(&self, url: &str) -> Result<Response<Bytes>, Failure> {
        self.send(Request::get(url).body(Bytes::new())?).await
    }

    /// An error names the root cause and the proxy, but not the URL.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let proxy = self.proxies.for_url(request.uri());
        let proxy_note = proxy.as_ref().and_then(|proxy| proxy.uri().authority());
        let proxy_note = proxy_note.map(|proxy| format!(" (through the proxy {proxy})")).unwrap_or_default();
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.send_through(proxy, request)).await;

        response.unwrap_or_else(|_| Err("timed out".into())).map_err(|error| {
            let outermost: &(dyn Error + 'static) = &*error;
            let cause =
                std::iter::successors(Some(outermost), |cause| (*cause).source()).last().unwrap_or(outermost);
            format!("{}{proxy_note}", cause.to_string().replace("deadline has elapsed", "timed out")).into()
        })
    }

    async fn send_through(
        &self,
        proxy: Option<Intercept>,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Failure> {
        let url = request.uri().clone();
        request.headers_mut().insert(HOST, url.authority().ok_or("invalid URL")?.as_str().parse()?);
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static("skein"));
        *request.uri_mut() = url.path_and_query().map_or("/", |path| path.as_str()).parse()?;

        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));

        let Some(proxy) = proxy else {
            return exchange(with_tls(self.tls_config.clone(), tcp).call(url).await?, request).await;
        };

        let is_secure = proxy.uri().scheme_str() == Some("https");
        let mut proxy_connector =
            with_tls(if is_secure { tls_config("").await? } else { self.tls_config.clone() }, tcp);
        // Plain HTTP goes to the proxy with an absolute URL. HTTPS needs a tunnel.
        if url.scheme_str() == Some("http") {
            if let Some(value) = proxy.basic_auth() {
                request.headers_mut().append(PROXY_AUTHORIZATION, value.clone());
            }
            *request.uri_mut() = url;
            return exchange(proxy_connector.call(proxy.uri().clone()).await?, request).await;
        }

        let mut tunnel = Tunnel::new(proxy.uri().clone(), proxy_connector);
        if let Some(value) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(value.clone());
        }

        exchange(with_tls(self.tls_config.clone(), tunnel).call(url).await?, request).await
    }
}

fn with_tls<C>(tls: ClientConfig, connector: C) -> HttpsConnector<C> {
    HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(connector)
}

async fn exchange(
    stream: impl hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, Failure> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    clock::spawn(connection);
    let (head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
    Ok(Response::from_parts(head, Limited::new(body, MAX_BODY_BYTES).collect().await?.to_bytes()))
}

async fn tls_config(bundle: &str) -> Result<ClientConfig, Failure> {
    let mut roots = RootCertStore::empty();
    let certificates = match bundle {
        "" => clock::blocking(|| rustls_native_certs::load_native_certs().certs).await.unwrap_or_default(),
        _ => CertificateDer::pem_slice_iter(&STANDARD.decode(bundle)?).collect::<Result<Vec<_>, _>>()?,
    };
    roots.add_parsable_certificates(certificates);

    let builder = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    Ok(builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth())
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
