//! The HTTPS client for the cluster's extensions: admission webhooks, conversion webhooks and aggregated APIs.
//!
//! A Service is reached at one of its ready endpoints, and must prove the name `NAME.NAMESPACE.svc`. Endpoints on nodes
//! that this node cannot reach are tried last. Redirects are not followed.

mod endpoints;
mod pool;
mod tls;

use std::time::Duration;

use agent_cluster::clock::spawn;
use agent_cluster::identity::credential::Credential;
use agent_cluster::store::Store;
use agent_cores::timing;
use api::typed::WebhookClientConfig;
use api::webhooks::Url;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{ACCEPT, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use raft_store::View;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use endpoints::Address;
pub use endpoints::{Destination, Unreachable, avoid_nodes};
pub use tls::Trust;

/// The limit of a response, in addition to twice the size of its request.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// How long one endpoint may take to accept a connection while there are others to try.
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_secs(1);

/// A server, and how both sides authenticate.
#[derive(Clone)]
pub struct Peer {
    pub destination: Destination,
    pub trust: Trust,
    /// The client certificate. Webhooks get none.
    pub credential: Option<Credential>,
}

/// Posts JSON to the webhook of a `clientConfig`, and returns its JSON response.
pub async fn call(
    store: &Store,
    client_config: &Value,
    body: &Value,
    timeout: Duration,
) -> Result<Value, String> {
    let config = WebhookClientConfig::new(client_config);
    let (place, path) = match (config.url(), config.service()) {
        (Some(url), _) => {
            let Url { host, port, path } = Url::parse(url).map_err(|why| format!("the URL {why}"))?;
            (Destination::Host { name: host.into(), port }, path)
        }
        (None, service) => (
            Destination::service(service.namespace(), service.name(), service.port()),
            service.path().unwrap_or(""),
        ),
    };

    let peer = Peer { destination: place, trust: Trust::of(config.ca_bundle()), credential: None };
    let path = format!("{}?timeout={}s", if path.is_empty() { "/" } else { path }, timeout.as_secs());
    let request = Request::builder().method(Method::POST).uri(path).header(CONTENT_TYPE, "application/json");
    let request = request.body(Bytes::from(body.to_string())).map_err(|error| error.to_string())?;

    peer.fetch(store, request, timeout).await
}

impl Peer {
    /// Sends a request that is safe to repeat, and returns its JSON response.
    pub async fn fetch(
        &self,
        store: &Store,
        request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Value, String> {
        let exchange = async {
            let _permit =
                pool::acquire_permit(format!("{}{}", self.destination.authority(), request.uri().path()))
                    .await;
            self.exchange(&store.view(), &request).await
        };
        // Includes the phrase that Kubernetes uses, which people search for.
        let timed_out = |_| {
            let server = self.destination.authority();
            let url = format!("https://{server}{}", request.uri());
            let seconds = timeout.as_secs();
            format!("{url:?}: context deadline exceeded: no response from {server} within {seconds} s")
        };

        match tokio::time::timeout(timeout, exchange).await.map_err(timed_out)?? {
            (status, body) if status.is_success() => {
                serde_json::from_slice(&body).map_err(|error| format!("the response is not JSON: {error}"))
            }
            (status, body) => {
                let text = String::from_utf8_lossy(&body[..body.len().min(200)]);
                Err(format!("{} responded with {status}: {:?}", self.destination.authority(), text.trim()))
            }
        }
    }

    async fn exchange(&self, view: &View, request: &Request<Bytes>) -> Result<(StatusCode, Bytes), String> {
        let mut addresses = self.destination.addresses(view).map_err(|why| why.to_string())?;
        let has_alternatives = addresses.len() > 1;

        if let Some(mut idle_sender) =
            addresses.first().and_then(|address| pool::take(&self.pool_key(address)))
        {
            match self.send(&mut idle_sender, request).await {
                Ok(response) => {
                    pool::put(self.pool_key(&addresses[0]), idle_sender);
                    return Ok(response);
                }
                // The server has closed the idle connection just now, or the path to it has broken.
                Err(_) => addresses.rotate_left(1),
            }
        }

        let (address, stream) = self.connect_to(addresses).await?;
        if has_alternatives {
            fail_when_unacknowledged(stream.get_ref().0)?;
        }

        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(|error| error.to_string())?;
        // Ends when the sender is dropped, or the server closes the connection.
        spawn(connection);

        let response = self.send(&mut sender, request).await?;
        pool::put(self.pool_key(&address), sender);
        Ok(response)
    }

    fn pool_key(&self, address: &Address) -> pool::Key {
        (address.clone(), self.destination.server_name(), self.trust.clone(), self.credential.is_some())
    }

    async fn send(
        &self,
        sender: &mut pool::Sender,
        request: &Request<Bytes>,
    ) -> Result<(StatusCode, Bytes), String> {
        let describe_error = |error: &dyn std::fmt::Display| {
            format!("request to {} failed: {error}", self.destination.authority())
        };
        let limit = MAX_RESPONSE_BYTES + 2 * request.body().len();
        let mut request = request.clone().map(Full::new);
        let host =
            HeaderValue::try_from(self.destination.authority()).map_err(|error| describe_error(&error))?;
        request.headers_mut().insert(HOST, host);
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
        sender.ready().await.map_err(|error| describe_error(&error))?;

        let (head, body) =
            sender.send_request(request).await.map_err(|error| describe_error(&error))?.into_parts();
        let body = Limited::new(body, limit).collect().await.map_err(|error| describe_error(&error))?;
        Ok((head.status, body.to_bytes()))
    }

    /// A new connection. The caller limits the time.
    pub async fn connect(&self, view: &View) -> Result<TlsStream<TcpStream>, String> {
        let addresses = self.destination.addresses(view).map_err(|why| why.to_string())?;
        Ok(self.connect_to(addresses).await?.1)
    }

    async fn connect_to(
        &self,
        mut addresses: Vec<Address>,
    ) -> Result<(Address, TlsStream<TcpStream>), String> {
        addresses.reverse();
        let mut failure = String::new();
        while let Some(address) = addresses.pop() {
            let timeout = if addresses.is_empty() { Duration::MAX } else { NEXT_ENDPOINT_AFTER };
            match tokio::time::timeout(timeout, TcpStream::connect((address.0.as_str(), address.1))).await {
                Ok(Ok(stream)) => return Ok((address, tls::handshake(self, stream).await?)),
                Ok(Err(error)) => failure = error.to_string(),
                Err(elapsed) => failure = elapsed.to_string(),
            }
        }

        Err(format!("cannot connect to {}: {failure}", self.destination.authority()))
    }
}

/// Makes a connection fail once its path has broken, so that the request still has time for another endpoint. A slow server
/// is not affected, because its kernel acknowledges the request.
fn fail_when_unacknowledged(stream: &TcpStream) -> Result<(), String> {
    let limit_ms = u32::try_from(timing::WEBHOOK_ACKNOWLEDGEMENT.get().as_millis()).unwrap_or(u32::MAX);

    setsockopt(stream, sockopt::TcpUserTimeout, &limit_ms)
        .map_err(|error| format!("cannot set the connection's timeout: {error}"))
}
