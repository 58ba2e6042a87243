//! HTTP requests with redirects, timeouts and size limits. An `Authorization` header is sent only to the
//! server that it was issued for.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http_body_util::channel::{Channel, Sender};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, LOCATION, PROXY_AUTHORIZATION, RANGE,
    USER_AGENT,
};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::ClientConfig;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use crate::body::IDLE_TIMEOUT;
use crate::error::{HttpError, Mismatch, root_cause};
use crate::proxy::{Proxies, ProxyConnector};
use crate::resolver::Resolver;

/// The timeout for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The response timeout after a blob is fully uploaded. The server may verify or move the blob first.
const UPLOAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_REDIRECTS: usize = 8;

type Body = BoxBody<Bytes, io::Error>;

/// `Authorization` values by the scheme, host and port of the server that each is for.
pub type Tokens = BTreeMap<String, String>;

/// Keeps connections open and names resolved, for the length of one transfer.
pub struct HttpClient {
    client: Client<HttpsConnector<ProxyConnector>, Body>,
    proxies: Proxies,
    resolver: Resolver,
}

/// An extension of a response that came from another server than the requested one.
#[derive(Clone)]
pub struct Redirected(pub String);

/// A request body, which is recreated for each attempt.
pub enum Payload<'a> {
    Empty,
    Document(&'a [u8]),
    /// Contains credentials, so it is never redirected to another server.
    Secret(&'a [u8]),
    Blob {
        open: &'a (dyn Fn() -> io::Result<File> + Sync),
        size: u64,
        /// The number of bytes sent so far.
        sent: &'a AtomicU64,
    },
}

impl HttpClient {
    /// `tls` applies to the servers, and to a proxy with an `https://` URL.
    pub fn new(proxies: Proxies, tls: ClientConfig) -> HttpClient {
        let resolver = Resolver::default();
        let connector = ProxyConnector::new(proxies.clone(), resolver.clone(), tls.clone(), CONNECT_TIMEOUT);

        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder.pool_timer(TokioTimer::new()).build(connector.with_tls(tls));

        HttpClient { client, proxies, resolver }
    }

    /// Sends a request and follows redirects. Returns the response with its body unread.
    pub async fn send(
        &self,
        method: &Method,
        url: &str,
        headers: Vec<(HeaderName, String)>,
        payload: &Payload<'_>,
    ) -> Result<Response<Incoming>, HttpError> {
        self.send_with_tokens(method, url, headers, payload, &Tokens::new()).await
    }

    /// Like [`HttpClient::send`], and gives each server on the way its own token, if it has one.
    pub async fn send_with_tokens(
        &self,
        method: &Method,
        url: &str,
        mut headers: Vec<(HeaderName, String)>,
        payload: &Payload<'_>,
        tokens: &Tokens,
    ) -> Result<Response<Incoming>, HttpError> {
        let malformed =
            |url: &str| HttpError::InvalidResponse { server: url.into(), reason: "invalid URL".into() };
        let mut url: Uri = url.parse().map_err(|_| malformed(url))?;
        let requested_server = server(&url);
        for _ in 0..MAX_REDIRECTS {
            let host = url.host().ok_or_else(|| malformed(&url.to_string()))?.to_string();
            let mut request = Request::builder().method(method).uri(&url).header(USER_AGENT, "skein");
            if self.proxies.for_server(&url).is_none() {
                // Done first, because it may take long and has its own error. A proxy resolves the name itself.
                let addresses = self.resolver.resolve(&host).await;
                addresses.map_err(|error| HttpError::Unresolved { host, reason: error.to_string() })?;
            } else if let Some(value) = self.proxies.authorization(&url) {
                request = request.header(PROXY_AUTHORIZATION, value);
            }

            // Google's registry rejects an empty POST without a length.
            if matches!(payload, Payload::Empty) && matches!(*method, Method::POST | Method::PUT) {
                request = request.header(CONTENT_LENGTH, 0);
            }

            for (name, value) in &headers {
                request = request.header(name, value);
            }

            if let Some(token) = tokens.get(&server(&url)) {
                request = request.header(AUTHORIZATION, token);
            }

            let mut response =
                self.send_once(&url, request, payload).await.inspect_err(|_| self.resolver.forget())?;
            if server(&url) != requested_server {
                response.extensions_mut().insert(Redirected(server(&url)));
            }

            let next = match response.headers().get(LOCATION) {
                Some(location) if response.status().is_redirection() => location,
                _ => return Ok(response),
            };

            let next = next.to_str().ok().and_then(|next| resolve_redirect(&url, next));
            let next = next.ok_or_else(|| HttpError::InvalidResponse {
                server: server(&url),
                reason: "invalid or disallowed redirect".into(),
            })?;
            if server(&next) != server(&url) {
                if matches!(payload, Payload::Secret(_)) {
                    let reason =
                        "refusing to follow a redirect that would send credentials to another server".into();
                    return Err(HttpError::InvalidResponse { server: server(&url), reason });
                }

                // Custom headers from hosts.toml may contain credentials too.
                headers.retain(|(name, _)| [ACCEPT, RANGE, CONTENT_TYPE].contains(name));
            }

            url = next;
        }

        Err(HttpError::InvalidResponse { server: server(&url), reason: "too many redirects".into() })
    }

    async fn send_once(
        &self,
        url: &Uri,
        request: Builder,
        payload: &Payload<'_>,
    ) -> Result<Response<Incoming>, HttpError> {
        let malformed =
            |_| HttpError::InvalidResponse { server: url.to_string(), reason: "invalid URL".into() };
        let unreachable = |cause: String| self.unreachable(url, cause);

        let send = async |request: Request<Body>| {
            self.client.request(request).await.map_err(|error| unreachable(root_cause(&error)))
        };
        let (open, size, sent) = match payload {
            Payload::Blob { open, size, sent } => (open, *size, sent),
            Payload::Empty | Payload::Document(_) | Payload::Secret(_) => {
                let body = match payload {
                    Payload::Document(bytes) | Payload::Secret(bytes) => {
                        Full::new(Bytes::copy_from_slice(bytes)).map_err(|never| match never {}).boxed()
                    }
                    _ => Empty::new().map_err(|never| match never {}).boxed(),
                };

                let response = timeout(IDLE_TIMEOUT, send(request.body(body).map_err(malformed)?)).await;
                return response.map_err(|_| unreachable("timed out waiting for a response".into()))?;
            }
        };

        let file = open().map_err(|error| unreachable(format!("cannot read the blob: {error}")))?;
        sent.store(0, Ordering::Relaxed);

        let (sender, body) = Channel::<Bytes, io::Error>::new(4);
        let request = request.header(CONTENT_LENGTH, size).body(body.boxed()).map_err(malformed)?;

        // Wait for the response while the file is sent. Time out only if no bytes went out for a whole
        // interval.
        let mut response = std::pin::pin!(send(request));
        let mut streaming = std::pin::pin!(stream_file(file, sender, sent));
        let mut sent_before = 0;
        let mut is_streamed = false;
        loop {
            let idle_timeout = if is_streamed { UPLOAD_RESPONSE_TIMEOUT } else { IDLE_TIMEOUT };
            tokio::select! {
                response = &mut response => return response,
                () = &mut streaming, if !is_streamed => is_streamed = true,
                () = tokio::time::sleep(idle_timeout) => {
                    let now = sent.load(Ordering::Relaxed);
                    if is_streamed || now == sent_before {
                        return Err(unreachable("timed out sending the request body".into()));
                    }
                    sent_before = now;
                }
            }
        }
    }

    fn unreachable(&self, url: &Uri, cause: String) -> HttpError {
        let mismatch = Mismatch::of(&cause);
        let cause = mismatch.map_or(cause, |mismatch| mismatch.to_string());
        let reason = match self.proxies.for_server(url) {
            Some(proxy) => format!("through the proxy {}: {cause}", server(proxy.uri())),
            None => cause,
        };

        HttpError::Unreachable { server: server(url), reason, mismatch }
    }
}

/// Streams a file into a request body, counting the bytes in `sent`.
async fn stream_file(file: File, mut to: Sender<Bytes, io::Error>, sent: &AtomicU64) {
    let mut file = tokio::fs::File::from_std(file);
    let mut buffer = vec![0; 128 << 10];
    loop {
        match file.read(&mut buffer).await {
            Ok(0) => return,
            Ok(count) => {
                if to.send_data(Bytes::copy_from_slice(&buffer[..count])).await.is_err() {
                    return;
                }
                sent.fetch_add(count as u64, Ordering::Relaxed);
            }
            Err(error) => return to.abort(error),
        }
    }
}

/// Scheme, host and port.
fn server(url: &Uri) -> String {
    let authority = url.authority().map(|authority| authority.as_str()).unwrap_or_default();
    format!("{}://{authority}", url.scheme_str().unwrap_or_default())
}

/// Resolves a redirect's target. A downgrade from HTTPS to HTTP is rejected.
pub fn resolve_redirect(from: &Uri, to: &str) -> Option<Uri> {
    let next = if to.contains("://") {
        to.to_string()
    } else if to.starts_with("//") {
        format!("{}:{to}", from.scheme_str()?)
    } else if to.starts_with('/') {
        format!("{}{to}", server(from))
    } else {
        let (directory, _) = from.path().rsplit_once('/')?;
        format!("{}{directory}/{to}", server(from))
    };

    let next: Uri = next.parse().ok()?;
    let allowed = match next.scheme_str()? {
        "https" => true,
        "http" => from.scheme_str() == Some("http"),
        _ => false,
    };

    allowed.then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_resolve_but_never_downgrade_to_http() {
        let from: Uri = "https://r.io:1/v2/a/blobs/x?y=1".parse().unwrap();
        for (to, next) in [
            ("https://cdn.io/b", Some("https://cdn.io/b")),
            ("//cdn.io/b", Some("https://cdn.io/b")),
            ("/b?c=1", Some("https://r.io:1/b?c=1")),
            ("z", Some("https://r.io:1/v2/a/blobs/z")),
            ("http://cdn.io/b", None),
            ("file:///etc/passwd", None),
        ] {
            assert_eq!(resolve_redirect(&from, to).map(|url| url.to_string()).as_deref(), next, "{to}");
        }

        let plain: Uri = "http://r.io/".parse().unwrap();
        assert!(resolve_redirect(&plain, "http://cdn.io/b").is_some());
    }
}
