//! Small requests to the APIs of other systems, such as a CA or the receiver of a notification.

use std::error::Error;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use portable::clock;
use rustls::pki_types::CertificateDer;

use crate::error::root_cause;
use crate::proxy::{Proxies, ProxyConnector};
use crate::resolver::Resolver;
use crate::trust::Trust;

type Failure = Box<dyn Error + Send + Sync>;

/// The total connect timeout, divided among a name's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BODY_BYTES: usize = 1 << 20;

/// Resolves the name and opens a connection for each request, reads the whole response, and follows no redirect.
#[derive(Clone)]
pub struct BufferedClient {
    client: Client<HttpsConnector<ProxyConnector>, Full<Bytes>>,
    proxies: Proxies,
    resolver: Resolver,
}

impl BufferedClient {
    /// Trusts only `authorities`, or the system's if there are none.
    pub async fn trusting(proxies: Proxies, authorities: Vec<CertificateDer<'static>>) -> BufferedClient {
        let system = load_system_trust().await;
        let trust = if authorities.is_empty() { system.clone() } else { Trust::only(authorities) };

        BufferedClient::new(proxies, trust, system)
    }

    /// Accepts any certificate from a server. That of a proxy is still verified.
    pub async fn unverified(proxies: Proxies) -> BufferedClient {
        BufferedClient::new(proxies, Trust::any(), load_system_trust().await)
    }

    fn new(proxies: Proxies, server_trust: Trust, proxy_trust: Trust) -> BufferedClient {
        let resolver = Resolver::default();
        let connector =
            ProxyConnector::new(proxies.clone(), resolver.clone(), proxy_trust.config(), CONNECT_TIMEOUT);

        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder.pool_max_idle_per_host(0).build(connector.with_tls(server_trust.config()));

        BufferedClient { client, proxies, resolver }
    }

    pub async fn get(&self, url: &str) -> Result<Response<Bytes>, Failure> {
        self.send(Request::get(url).body(Bytes::new())?).await
    }

    /// An error names the root cause and the proxy, but not the URL, which may be a secret.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let proxy = self.proxies.for_server(request.uri());
        let proxy_note = proxy.as_ref().and_then(|proxy| proxy.uri().authority());
        let proxy_note = proxy_note.map(|proxy| format!(" (through the proxy {proxy})")).unwrap_or_default();

        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(request)).await;
        response.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            let cause = root_cause(&*error).replace("deadline has elapsed", "timed out");
            format!("{cause}{proxy_note}").into()
        })
    }

    async fn exchange(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let url = request.uri().clone();
        let headers = request.headers_mut();
        headers.insert(HOST, url.authority().ok_or("invalid URL")?.as_str().parse()?);
        headers.entry(USER_AGENT).or_insert(HeaderValue::from_static("skein"));
        if let Some(value) = self.proxies.authorization(&url) {
            headers.append(PROXY_AUTHORIZATION, value);
        }

        // A caller may be waiting for a DNS record to change.
        self.resolver.forget();

        let (head, body) = self.client.request(request.map(Full::new)).await?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await?;

        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

async fn load_system_trust() -> Trust {
    clock::blocking(Trust::system).await.unwrap_or_else(|_| Trust::only(Vec::new()))
}
