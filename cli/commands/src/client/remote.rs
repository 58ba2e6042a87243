//! Sends requests over TLS to whichever node of a cluster can serve them.
//!
//! A read is repeated on another node if its node fails. Anything else is sent exactly once, on a connection whose
//! node has just reported that it is ready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use api::errors::Reason;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HeaderValue, UPGRADE};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::CertificateError;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::kubeconfig::Context;
use super::plugin::Credential;
use super::{Body, ClientError, full_body, reasons, request_builder, spawn};

/// How long one node is tried alone before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(250);
/// The timeout for connecting to a node and checking it.
const SELECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// A node without a quorum responds after 3 seconds, multiplied by its cluster's timeout factor.
const READINESS_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a node is checked while its response is pending.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long those checks may fail. Giving up on a write leaves its outcome unknown, so it waits longer.
const READ_SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
const WRITE_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The seconds before the first TCP keep-alive, and the number of probes, a second apart, that end a silent stream.
const KEEP_ALIVE: u32 = 5;
const READ_ATTEMPTS: usize = 3;
const MAX_IDLE_CONNECTIONS: usize = 8;
/// Why a node that responds is not trusted.
const OTHER_AUTHORITY: &str = "its certificate is from another CA";

/// An extension of a response: the server that sent it. A request with this extension goes only to that server.
#[derive(Debug, Clone, Copy)]
pub struct ServerIndex(usize);

/// A connection to the server with this index.
#[derive(Debug)]
struct Connection {
    server: usize,
    sender: SendRequest<Body>,
}

/// A node's response to a health check.
enum Health {
    Healthy,
    /// The node is a member, but for example has no quorum.
    NotReady,
    /// The node is no longer a member. The text is its explanation.
    Removed(String),
}

impl Connection {
    /// Requests a health endpoint.
    async fn health(&mut self, path: &str) -> Result<Health, String> {
        let request = request_builder(Method::GET, path).body(full_body("")).map_err(error_text)?;
        let (head, body) = self.sender.send_request(request).await.map_err(error_text)?.into_parts();
        let body = Limited::new(body, 1 << 16).collect().await.map_err(error_text)?.to_bytes();
        self.sender.ready().await.map_err(error_text)?;

        if head.status.is_success() {
            return Ok(Health::Healthy);
        }

        let message = String::from_utf8_lossy(&body).trim().to_string();
        match reasons::of_response(&head, &message, false) {
            Some(Reason::NodeRemoved) => Ok(Health::Removed(message)),
            _ => Ok(Health::NotReady),
        }
    }
}

fn error_text(error: impl ToString) -> String {
    error.to_string()
}

fn handshake_error(error: std::io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => OTHER_AUTHORITY.into(),
        _ => error.to_string(),
    }
}

/// The error when no node can be used. `failures` has a line for each.
fn no_node_error(title: &str, failures: &[String]) -> ClientError {
    let summary = if failures.iter().any(|failure| failure.ends_with(OTHER_AUTHORITY)) {
        format!(
            "the cluster's CA is not the one in the {title}, as after a key rotation or a restore; get a new kubeconfig"
        )
    } else {
        format!(
            "cannot reach any node of the {title}; check your network, or get a new kubeconfig if the nodes have changed"
        )
    };

    ClientError::Unreachable(format!("{summary}:{}", failures.concat()))
}

#[derive(Debug)]
pub struct Remote {
    pub context: Context,
    /// The server that is tried first.
    current_server: AtomicUsize,
    /// Whether it has served the last request.
    is_working: AtomicBool,
    idle_connections: Arc<Mutex<Vec<Connection>>>,
    /// The plugin's credential that the last request used.
    last_credential: Mutex<Option<Arc<Credential>>>,
}

impl Remote {
    pub fn new(context: Context) -> Remote {
        Remote {
            context,
            current_server: AtomicUsize::new(0),
            is_working: AtomicBool::new(false),
            idle_connections: Arc::default(),
            last_credential: Mutex::default(),
        }
    }

    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, ClientError> {
        let Some(plugin) = &self.context.plugin else {
            return self.send_as(self.context.authorization.as_ref(), request).await;
        };

        let credential = plugin.credential().await.map_err(ClientError::Unreachable)?;
        let previous = self.last_credential.lock().replace(credential.clone());
        if previous.is_some_and(|previous| previous.has_certificate() && !Arc::ptr_eq(&previous, &credential))
        {
            // They have authenticated with the previous certificate.
            self.idle_connections.lock().clear();
        }

        let response = self.send_as(credential.authorization.as_ref(), request).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            plugin.discard(&credential);
        }

        Ok(response)
    }

    async fn send_as(
        &self,
        authorization: Option<&HeaderValue>,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ClientError> {
        if let Some(authorization) = authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }

        if let Some(ServerIndex(server)) = request.extensions().get().copied() {
            let connection = timeout(SELECTION_TIMEOUT, self.connect(server)).await;
            let connection =
                connection.unwrap_or_else(|_| Err("no response".into())).map_err(ClientError::Unreachable)?;
            return self.exchange(connection, request, WRITE_SILENCE_TIMEOUT).await;
        }

        // A GET that upgrades the connection may run a command.
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD)
            && !request.headers().contains_key(UPGRADE)
            && request.body().size_hint().exact() == Some(0);
        if !is_read {
            return self.exchange(self.select_node().await?, request, WRITE_SILENCE_TIMEOUT).await;
        }

        let head = request.into_parts().0;
        let read = |connection| {
            self.exchange(connection, Request::from_parts(head.clone(), full_body("")), READ_SILENCE_TIMEOUT)
        };
        if let Some(connection) = self.reuse_connection().await
            && let Ok(response) = read(connection).await
            && response.status() != StatusCode::SERVICE_UNAVAILABLE
        {
            return Ok(response);
        }

        for _ in 1..READ_ATTEMPTS {
            if let Ok(response) = read(self.select_node().await?).await {
                return Ok(response);
            }
        }

        read(self.select_node().await?).await
    }

    /// A connection to the current server without a readiness check, if that server is working.
    async fn reuse_connection(&self) -> Option<Connection> {
        if !self.is_working.load(Relaxed) {
            return None;
        }

        let server = self.current_server.load(Relaxed);
        match self.take_idle(server) {
            Some(connection) => Some(connection),
            None => timeout(CHECK_INTERVAL, self.connect(server)).await.ok()?.ok(),
        }
    }

    fn take_idle(&self, server: usize) -> Option<Connection> {
        let mut idle = self.idle_connections.lock();
        idle.retain(|connection| connection.server == server && connection.sender.is_ready());
        idle.pop()
    }

    /// The first node that is ready. Failing that, a member that is not: some requests need no quorum.
    async fn select_node(&self) -> Result<Connection, ClientError> {
        let servers = &self.context.servers;
        let first_server = self.current_server.load(Relaxed);

        let mut untried_servers = (0..servers.len()).map(|offset| (first_server + offset) % servers.len());
        let mut probes = FuturesUnordered::new();
        let mut fallback = None;
        let mut failures = Vec::new();
        let chosen_connection = loop {
            if let Some(server) = untried_servers.next() {
                probes.push(async move {
                    let no_response = |_| Err("no response".into());
                    (server, timeout(SELECTION_TIMEOUT, self.probe(server)).await.unwrap_or_else(no_response))
                });
            }

            match timeout(HEAD_START, probes.next()).await {
                Ok(Some((_, Ok((connection, Health::Healthy))))) => break Some(connection),
                Ok(Some((_, Ok((connection, Health::NotReady))))) => fallback = fallback.or(Some(connection)),
                Ok(Some((server, Ok((_, Health::Removed(reason))) | Err(reason)))) => {
                    failures.push(format!("\n  {}: {reason}", servers[server]))
                }
                Ok(None) => break fallback,
                Err(_) => {}
            }
        };

        let connection = chosen_connection.ok_or_else(|| no_node_error(&self.context.title, &failures))?;

        self.current_server.store(connection.server, Relaxed);
        Ok(connection)
    }

    async fn probe(&self, server: usize) -> Result<(Connection, Health), String> {
        // An idle connection may have been closed, or dropped by a NAT gateway.
        if server == self.current_server.load(Relaxed)
            && let Some(mut connection) = self.take_idle(server)
            && let Ok(Ok(readiness)) = timeout(CHECK_INTERVAL, connection.health("/readyz")).await
        {
            return Ok((connection, readiness));
        }

        let mut connection = self.connect(server).await?;
        if let Ok(readiness) = timeout(READINESS_TIMEOUT, connection.health("/readyz")).await {
            return Ok((connection, readiness?));
        }

        // It may still be waiting for a quorum, and the first connection for its response.
        let mut connection = self.connect(server).await?;
        connection.health("/livez").await?;
        Ok((connection, Health::NotReady))
    }

    async fn connect(&self, server: usize) -> Result<Connection, String> {
        let Context { servers, server_name, tls, .. } = &self.context;
        let stream = TcpStream::connect(servers[server].as_str()).await.map_err(error_text)?;

        // If an option is rejected, its default stays.
        let _ = stream.set_nodelay(true);
        let keep_alive = TcpKeepalive::new()
            .with_time(Duration::from_secs(KEEP_ALIVE.into()))
            .with_interval(Duration::from_secs(1))
            .with_retries(KEEP_ALIVE);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&keep_alive);

        let stream = TlsConnector::from(tls.clone())
            .connect(server_name.clone(), stream)
            .await
            .map_err(handshake_error)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(error_text)?;
        spawn(async move {
            let _ = connection.with_upgrades().await;
        });

        Ok(Connection { server, sender })
    }

    /// Sends a request once, and waits for its response for as long as the node is alive.
    async fn exchange(
        &self,
        mut connection: Connection,
        request: Request<Body>,
        silence_timeout: Duration,
    ) -> Result<Response<Incoming>, ClientError> {
        let server = connection.server;
        let response = tokio::select! {
            response = connection.sender.send_request(request) => response.map_err(error_text),
            () = self.until_silent(server, silence_timeout) => Err("the node stopped responding".into()),
        };
        self.is_working.store(response.is_ok(), Relaxed);

        let mut response = response.map_err(|reason| {
            self.current_server.store((server + 1) % self.context.servers.len(), Relaxed);
            ClientError::Broken(format!("{}: {reason}", self.context.servers[server]))
        })?;
        response.extensions_mut().insert(ServerIndex(server));

        // After a 401, only a new connection presents the certificate again.
        if !matches!(response.status(), StatusCode::SWITCHING_PROTOCOLS | StatusCode::UNAUTHORIZED) {
            self.return_to_pool(connection);
        }

        Ok(response)
    }

    /// Keeps a connection for reuse once its response has been read.
    fn return_to_pool(&self, mut connection: Connection) {
        let idle = self.idle_connections.clone();
        spawn(async move {
            if connection.sender.ready().await.is_ok() {
                let mut idle = idle.lock();
                idle.truncate(MAX_IDLE_CONNECTIONS - 1);
                idle.push(connection);
            }
        });
    }

    /// Returns once a node has answered no check for this long. TCP alone would miss a frozen agent.
    async fn until_silent(&self, server: usize, silence_timeout: Duration) {
        let mut check_connection: Option<Connection> = None;
        loop {
            sleep(CHECK_INTERVAL).await;

            let check = async {
                loop {
                    let connection = match check_connection.take() {
                        Some(connection) => Ok(connection),
                        None => self.connect(server).await,
                    };
                    if let Ok(mut connection) = connection
                        && connection.health("/livez").await.is_ok()
                    {
                        return connection;
                    }

                    sleep(HEAD_START).await;
                }
            };

            let Ok(connection) = timeout(silence_timeout, check).await else { return };
            check_connection = Some(connection);
        }
    }
}

#[cfg(test)]
mod tests;
