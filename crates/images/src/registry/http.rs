//! HTTP requests with redirects, timeouts and size limits. An `Authorization` header is sent only to the
//! server that it was issued for.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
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
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::io::AsyncReadExt;
use tokio::time::{Sleep, sleep, timeout};

use super::RegistryError;
use super::hosts::TlsOptions;
use super::proxy::{Proxies, ProxyConnector};
use super::resolver::Resolver;

/// The timeout for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a server that sends nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum number of bytes per `RATE_WINDOW` until the body ends, so that a slow server cannot stall a pull.
pub const MIN_WINDOW_BYTES: u64 = 64 << 10;
const RATE_WINDOW: Duration = if cfg!(test) { Duration::from_millis(500) } else { Duration::from_secs(60) };
/// The response timeout after a blob is fully uploaded. The server may verify or move the blob first.
const UPLOAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_REDIRECTS: usize = 8;

type Body = BoxBody<Bytes, io::Error>;

/// `Authorization` values by the scheme, host and port of the server that each is for.
pub type Tokens = BTreeMap<String, String>;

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

/// Downloads a URL to a file, with the same proxies and timeouts as an image pull.
pub async fn download(url: &str, to: &mut File) -> io::Result<()> {
    let http = HttpClient::new(&TlsOptions::default()).map_err(io::Error::other)?;
    let response =
        http.send(&Method::GET, url, Vec::new(), &Payload::Empty).await.map_err(io::Error::other)?;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("the server returned {}", response.status())));
    }

    let mut body = RateCheckedBody::new(response.into_body(), url);
    while let Some(chunk) = body.next_chunk().await.map_err(io::Error::other)? {
        io::Write::write_all(to, &chunk)?;
    }

    Ok(())
}

impl HttpClient {
    /// Creates a client that trusts the system's CAs and those in `options`.
    pub fn new(options: &TlsOptions) -> Result<HttpClient, RegistryError> {
        HttpClient::with_proxies(Proxies::from_environment()?, options)
    }

    pub fn with_proxies(proxies: Proxies, options: &TlsOptions) -> Result<HttpClient, RegistryError> {
        Ok(HttpClient::with_tls(proxies, &client_config(options)?))
    }

    /// Creates a client that trusts only these certificates, or the system's CAs if there are none.
    pub fn trusting_only(certificates: Vec<CertificateDer<'static>>) -> Result<HttpClient, RegistryError> {
        let roots = if certificates.is_empty() { system_roots() } else { RootCertStore::empty() };
        let tls = client_config_with(roots, certificates, &TlsOptions::default())?;

        Ok(HttpClient::with_tls(Proxies::from_environment()?, &tls))
    }

    fn with_tls(proxies: Proxies, tls: &ClientConfig) -> HttpClient {
        let resolver = Resolver::default();
        let mut direct = HttpConnector::new_with_resolver(resolver.clone());
        direct.enforce_http(false);
        direct.set_connect_timeout(Some(CONNECT_TIMEOUT));

        let with_tls =
            || HttpsConnectorBuilder::new().with_tls_config(tls.clone()).https_or_http().enable_http1();
        let to_proxy = with_tls().wrap_connector(direct.clone());
        let connector = ProxyConnector { proxies: proxies.clone(), direct, to_proxy };
        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder.pool_timer(TokioTimer::new()).build(with_tls().wrap_connector(connector));

        HttpClient { client, proxies, resolver }
    }

    /// Sends a request and follows redirects. Returns the response with its body unread.
    pub async fn send(
        &self,
        method: &Method,
        url: &str,
        headers: Vec<(HeaderName, String)>,
        payload: &Payload<'_>,
    ) -> Result<Response<Incoming>, RegistryError> {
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
    ) -> Result<Response<Incoming>, RegistryError> {
        let malformed =
            |url: &str| RegistryError::InvalidResponse { server: url.into(), reason: "invalid URL".into() };
        let mut url: Uri = url.parse().map_err(|_| malformed(url))?;
        let requested_server = server(&url);
        for _ in 0..MAX_REDIRECTS {
            let host = url.host().ok_or_else(|| malformed(&url.to_string()))?.to_string();
            let mut request = Request::builder().method(method).uri(&url).header(USER_AGENT, "skein");
            if self.proxies.for_server(&url).is_none() {
                // Done first, because it may take long and has its own error. A proxy resolves the name itself.
                self.resolver.resolve(&host).await?;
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
            let next = next.ok_or_else(|| RegistryError::InvalidResponse {
                server: server(&url),
                reason: "invalid or disallowed redirect".into(),
            })?;
            if server(&next) != server(&url) {
                if matches!(payload, Payload::Secret(_)) {
                    let reason =
                        "refusing to follow a redirect that would send credentials to another server".into();
                    return Err(RegistryError::InvalidResponse { server: server(&url), reason });
                }

                // Custom headers from hosts.toml may contain credentials too.
                headers.retain(|(name, _)| [ACCEPT, RANGE, CONTENT_TYPE].contains(name));
            }

            url = next;
        }

        Err(RegistryError::InvalidResponse { server: server(&url), reason: "too many redirects".into() })
    }

    async fn send_once(
        &self,
        url: &Uri,
        request: Builder,
        payload: &Payload<'_>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let malformed =
            |_| RegistryError::InvalidResponse { server: url.to_string(), reason: "invalid URL".into() };
        let unreachable = |reason: String| match self.proxies.for_server(url) {
            Some(proxy) => {
                let reason = format!("through the proxy {}: {reason}", server(proxy.uri()));
                RegistryError::Unreachable { server: server(url), reason }
            }
            None => RegistryError::Unreachable { server: server(url), reason },
        };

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

/// A response body with a minimum transfer rate.
pub struct RateCheckedBody<'a> {
    body: Incoming,
    server: &'a str,
    /// The deadline of the current rate window. `window_bytes` counts the bytes received in it.
    window_end: Pin<Box<Sleep>>,
    window_bytes: u64,
}

impl<'a> RateCheckedBody<'a> {
    /// `server` names the server in errors.
    pub fn new(body: Incoming, server: &'a str) -> RateCheckedBody<'a> {
        RateCheckedBody { body, server, window_end: Box::pin(sleep(RATE_WINDOW)), window_bytes: 0 }
    }

    /// The next chunk, or `None` at the end.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, RegistryError> {
        let interrupted = |reason: String| RegistryError::Unreachable { server: self.server.into(), reason };
        loop {
            let frame = tokio::select! {
                biased;
                frame = timeout(IDLE_TIMEOUT, self.body.frame()) => frame.map_err(|_| interrupted("timed out reading the response".into()))?,
                () = &mut self.window_end => {
                    return Err(interrupted(format!("received less than {MIN_WINDOW_BYTES} bytes in {} s", RATE_WINDOW.as_secs())));
                }
            };

            let frame = frame.transpose().map_err(|error| interrupted(root_cause(&error)))?;
            let Some(frame) = frame else { return Ok(None) };
            let Ok(bytes) = frame.into_data() else { continue };

            self.window_bytes += bytes.len() as u64;
            if self.window_bytes >= MIN_WINDOW_BYTES {
                self.window_bytes = 0;
                self.window_end = Box::pin(sleep(RATE_WINDOW));
            }

            return Ok(Some(bytes));
        }
    }
}

/// Reads a whole body. Fails if it is larger than `limit` bytes.
pub async fn read_to_end(body: Incoming, server: &str, limit: u64) -> Result<Vec<u8>, RegistryError> {
    let mut bytes = Vec::new();
    let mut body = RateCheckedBody::new(body, server);
    while let Some(chunk) = body.next_chunk().await? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > limit {
            let reason = format!("the response is larger than {limit} bytes");
            return Err(RegistryError::InvalidResponse { server: server.into(), reason });
        }
    }

    Ok(bytes)
}

/// Scheme, host and port.
pub fn server(url: &Uri) -> String {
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

/// Describes an error's root cause.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }

    let text = deepest.to_string();
    if text.contains("InvalidContentType") {
        "the server does not use TLS: to use plain HTTP, set an http:// URL in its hosts.toml".into()
    } else if text.contains("invalid HTTP version") {
        "the server does not use plain HTTP: if it uses TLS, set an https:// URL in its hosts.toml".into()
    } else {
        text
    }
}

fn client_config(options: &TlsOptions) -> Result<ClientConfig, RegistryError> {
    let mut pinned_certificates = Vec::new();
    for path in &options.authorities {
        let unusable = |error: pem::Error| unusable(format!("{}: {error}", path.display()));
        for certificate in CertificateDer::pem_file_iter(path).map_err(unusable)? {
            pinned_certificates.push(certificate.map_err(unusable)?);
        }
    }

    client_config_with(system_roots(), pinned_certificates, options)
}

fn unusable(reason: String) -> RegistryError {
    RegistryError::Certificates { reason }
}

fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

fn client_config_with(
    mut roots: RootCertStore,
    pinned_certificates: Vec<CertificateDer<'static>>,
    options: &TlsOptions,
) -> Result<ClientConfig, RegistryError> {
    let provider = Arc::new(ring::default_provider());
    roots.add_parsable_certificates(pinned_certificates.iter().cloned());

    // A node without CA certificates can still use plain HTTP.
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().ok();
    let algorithms = provider.signature_verification_algorithms;

    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| unusable(error.to_string()))?;
    let certificate_verifier = Arc::new(RegistryCertVerifier {
        verifier,
        pinned: pinned_certificates,
        skip_verify: options.skip_verify,
        algorithms,
    });
    let builder = builder.dangerous().with_custom_certificate_verifier(certificate_verifier);
    let Some((certificate, key)) = &options.client else { return Ok(builder.with_no_client_auth()) };

    let invalid = |path: &Path, error: &dyn Display| unusable(format!("{}: {error}", path.display()));
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain = chain.map_err(|error| invalid(certificate, &error))?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| invalid(key, &error))?;

    builder.with_client_auth_cert(chain, key).map_err(|error| invalid(certificate, &error))
}

/// Accepts certificates signed by a trusted CA, and those listed in `hosts.toml`, which are often self-signed.
#[derive(Debug)]
struct RegistryCertVerifier {
    /// `None` if this node has no CA certificates.
    verifier: Option<Arc<WebPkiServerVerifier>>,
    pinned: Vec<CertificateDer<'static>>,
    /// Accept any certificate, if the administrator has configured that.
    skip_verify: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for RegistryCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        stapled: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.skip_verify {
            return Ok(ServerCertVerified::assertion());
        }

        if self.pinned.contains(certificate) {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }

        let no_roots = "this node has no trusted CA certificates: install the ca-certificates package";
        let verifier = self.verifier.as_ref().ok_or_else(|| rustls::Error::General(no_roots.into()))?;
        verifier.verify_server_cert(certificate, intermediates, name, stapled, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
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
