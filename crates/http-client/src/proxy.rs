//! Chooses between a direct connection and a proxy, using HTTPS_PROXY, HTTP_PROXY and NO_PROXY as Docker and
//! containerd do. Localhost and the cluster's registry are never proxied. A proxy can read the traffic only
//! if the server uses plain HTTP.

use std::io::{Error, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use api::reference::OWN_REGISTRY;
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower_service::Service;

use crate::error::HttpError;
use crate::resolver::Resolver;

/// Selects the proxy for each server.
#[derive(Clone)]
pub struct Proxies(Arc<Matcher>);

impl Proxies {
    pub fn from_environment() -> Result<Proxies, HttpError> {
        let read = |name| variable_in_either_case(name, |name| std::env::var(name).ok());
        Proxies::new(&read("HTTPS_PROXY"), &read("HTTP_PROXY"), &read("NO_PROXY"))
    }

    /// Takes the values of the three variables. An empty value means no proxy.
    pub fn new(https: &str, http: &str, no_proxy: &str) -> Result<Proxies, HttpError> {
        for (variable, value) in [("HTTPS_PROXY", https), ("HTTP_PROXY", http)] {
            let matcher = Matcher::builder().all(value).build_lossy();
            let proxy = matcher.intercept(&Uri::from_static("https://any"));
            let is_supported =
                proxy.is_some_and(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https")));
            if !value.is_empty() && !is_supported {
                return Err(HttpError::Proxy { variable });
            }
        }

        Ok(Proxies(Arc::new(Matcher::builder().https(https).http(http).no(no_proxy).build_lossy())))
    }

    pub(crate) fn for_server(&self, server: &Uri) -> Option<Intercept> {
        let host = server.host()?.trim_matches(['[', ']']);
        let is_local = host == "localhost"
            || OWN_REGISTRY.split(':').next() == Some(host)
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if is_local { None } else { self.0.intercept(server) }
    }

    /// The `Proxy-Authorization` value for a plain HTTP request. For HTTPS it is sent once, when the tunnel
    /// is opened.
    pub(crate) fn authorization(&self, server: &Uri) -> Option<HeaderValue> {
        if server.scheme_str() != Some("http") {
            return None;
        }

        self.for_server(server)?.basic_auth().cloned()
    }
}

/// The value of a variable, or that of its lowercase form if it is unset or empty.
fn variable_in_either_case(name: &str, lookup: impl Fn(&str) -> Option<String>) -> String {
    let value = lookup(name).filter(|value| !value.is_empty());
    value.or_else(|| lookup(&name.to_lowercase())).unwrap_or_default()
}

/// Opens connections, directly or through a proxy.
#[derive(Clone)]
pub struct ProxyConnector {
    proxies: Proxies,
    direct: HttpConnector<Resolver>,
    /// The connection to the proxy may itself use TLS.
    to_proxy: HttpsConnector<HttpConnector<Resolver>>,
}

impl ProxyConnector {
    pub fn new(proxies: Proxies, resolver: Resolver, proxy_tls: ClientConfig, timeout: Duration) -> Self {
        let mut direct = HttpConnector::new_with_resolver(resolver);
        direct.enforce_http(false);
        direct.set_connect_timeout(Some(timeout));

        let to_proxy = with_tls(direct.clone(), proxy_tls);
        ProxyConnector { proxies, direct, to_proxy }
    }

    /// Adds TLS with the server, for `https://` URLs.
    pub fn with_tls(self, tls: ClientConfig) -> HttpsConnector<ProxyConnector> {
        with_tls(self, tls)
    }
}

fn with_tls<C>(connector: C, tls: ClientConfig) -> HttpsConnector<C> {
    HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(connector)
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Service<Uri> for ProxyConnector {
    type Response = ProxyStream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<ProxyStream, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.direct.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let Some(proxy) = self.proxies.for_server(&server) else {
            let connecting = self.direct.call(server);
            return Box::pin(async {
                Ok(ProxyStream { stream: connecting.await?.into(), is_http_proxy: false })
            });
        };
        if server.scheme_str() == Some("http") {
            let connecting = self.to_proxy.call(proxy.uri().clone());
            return Box::pin(async { Ok(ProxyStream { stream: connecting.await?, is_http_proxy: true }) });
        }

        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.to_proxy.clone());
        if let Some(authorization) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(authorization.clone());
        }

        let connecting = tunnel.call(server);
        Box::pin(async { Ok(ProxyStream { stream: connecting.await?, is_http_proxy: false }) })
    }
}

/// A connection to a server or proxy.
pub struct ProxyStream {
    stream: MaybeHttpsStream<TokioIo<TcpStream>>,
    /// Whether the peer is an HTTP proxy, so that requests must carry absolute URLs.
    is_http_proxy: bool,
}

impl Connection for ProxyStream {
    fn connected(&self) -> Connected {
        self.stream.connected().proxy(self.is_http_proxy)
    }
}

impl Read for ProxyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<Result<(), Error>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl Write for ProxyStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize, Error>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<Result<usize, Error>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_variable_does_not_hide_its_lowercase_form() {
        for (uppercase, expected) in [(Some("upper"), "upper"), (Some(""), "lower"), (None, "lower")] {
            let value = variable_in_either_case("HTTPS_PROXY", |name| match name {
                "https_proxy" => Some("lower".into()),
                _ => uppercase.map(String::from),
            });
            assert_eq!(value, expected);
        }
    }

    #[test]
    fn no_proxy_and_loopback_bypass_the_proxy() {
        let configured_proxies =
            Proxies::new("proxy.test:3128", "https://proxy.test", "corp.test,10.0.0.0/8").unwrap();
        for (server, expected_proxy) in [
            ("https://r.io/v2/", Some("http://proxy.test:3128/")),
            ("http://r.io/v2/", Some("https://proxy.test/")),
            ("https://r.corp.test/", None),
            ("https://notcorp.test/", Some("http://proxy.test:3128/")),
            ("https://10.1.2.3:5000/", None),
            ("http://localhost:5000/", None),
            ("https://registry.skein:5000/", None),
            ("http://127.0.0.9/", None),
            ("http://[::1]:5000/", None),
        ] {
            let chosen_proxy =
                configured_proxies.for_server(&server.parse().unwrap()).map(|proxy| proxy.uri().to_string());
            assert_eq!(chosen_proxy.as_deref(), expected_proxy, "{server}");
        }

        assert!(Proxies::new("", "", "").unwrap().for_server(&"https://r.io/".parse().unwrap()).is_none());
        for invalid in ["socks5://proxy.test", "http://", "a b"] {
            let message = Proxies::new(invalid, "", "").err().unwrap().to_string();
            assert!(message.starts_with("HTTPS_PROXY in the agent's environment"), "{message}");
        }
    }
}
