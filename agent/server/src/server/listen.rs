//! The API listeners: TLS on the API port, and plain HTTP on the Unix socket.
//!
//! A TLS peer is identified by its certificate ([`super::certificates`]), and a socket peer by its user ID.

mod closable;
mod dropped_keys;
mod sockets;

use std::fs::{File, TryLockError};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::{self, spawn};
use agent_cluster::identity::credential::Credential;
use agent_cluster::store::Store;
use agent_cluster::store::protocol;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use ingress::clients::{Clients, Requests, StreamExecutor, UNREAD_TIMEOUT, are_limited};
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::Gid;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Notify, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tracing::{debug, info, warn};

use super::certificates::{CertificateUser, Certificates, Presented};
use super::client_connection::{ClientConnection, Protocol};
use super::http::HttpResponse;
use super::{ApiServer, User, request_span, serve_store_stream};
use closable::Closable;
pub use sockets::Sockets;

/// Timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number and the lifetime of unauthenticated connections. None of their requests takes long.
const MAX_UNAUTHENTICATED: usize = 1024;
const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(30);
/// The same for the registry, whose clients present no certificates.
const MAX_REGISTRY_CLIENTS: usize = 2048;
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(24 * 3600);
/// How long a connection may stay open without a request in flight. (Go's clients give up theirs after 90 s.)
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle time before a keep-alive probe, and the time allowed for its response.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a connection outlives its credential, so that a request that revokes it gets its response.
const REVOCATION_GRACE: Duration = Duration::from_secs(1);
/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Attempts to claim the socket, and the delay between them. An agent that was just stopped takes a moment to exit.
const CLAIM_ATTEMPTS: u32 = 40;
const CLAIM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Listening failed.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(
        "cannot listen on {address} (TCP): {cause}; another agent or program may be using the port: find it with 'ss -ltnp' and stop it"
    )]
    Port { address: SocketAddr, cause: std::io::Error },
    #[error("cannot create the socket {path}: {cause}")]
    Socket { path: String, cause: std::io::Error },
    #[error(
        "another agent is running on this machine and listening on {0}: query it with 'skein cluster \
         status', or stop it before you start a new one ('systemctl stop skein' under systemd)"
    )]
    AnotherAgent(String),
    #[error("setting up TLS failed: {0}")]
    Tls(String),
}

/// Handles one request. The user is `None` if unauthenticated.
pub type Handler = Arc<dyn Fn(Option<User>, Request<Incoming>) -> PendingResponse + Send + Sync>;
/// A response in flight.
pub type PendingResponse = std::pin::Pin<Box<dyn Future<Output = HttpResponse> + Send>>;

/// The configuration of a listener.
#[derive(Clone)]
pub struct ListenerOptions {
    handler: Handler,
    /// Holds the records of client certificates.
    credential_store: Store,
    /// If set, store streams are served too.
    store_server: Option<Arc<ApiServer>>,
    /// The number and the lifetime of connections without a client certificate.
    max_unauthenticated: usize,
    unauthenticated_lifetime: Duration,
}

impl ListenerOptions {
    pub fn for_api(handler: Handler, server: Arc<ApiServer>) -> ListenerOptions {
        ListenerOptions {
            handler,
            credential_store: server.cluster.store.clone(),
            store_server: Some(server),
            max_unauthenticated: MAX_UNAUTHENTICATED,
            unauthenticated_lifetime: UNAUTHENTICATED_LIFETIME,
        }
    }

    pub fn for_kubelet(handler: Handler, credentials: Store) -> ListenerOptions {
        ListenerOptions {
            handler,
            credential_store: credentials,
            store_server: None,
            max_unauthenticated: MAX_UNAUTHENTICATED,
            unauthenticated_lifetime: UNAUTHENTICATED_LIFETIME,
        }
    }

    /// Registry users authenticate in each request, and large images take long to transfer.
    pub fn for_registry(handler: Handler, credentials: Store) -> ListenerOptions {
        ListenerOptions {
            handler,
            credential_store: credentials,
            store_server: None,
            max_unauthenticated: MAX_REGISTRY_CLIENTS,
            unauthenticated_lifetime: MAX_TRANSFER_TIME,
        }
    }
}

/// The error for a certificate on a connection that [`Connection::is_unconfirmed`].
pub const UNCONFIRMED_MESSAGE: &str =
    "this node does not know the credential, and has no leader to ask: use another node";

/// The connection of a request, which is among the request's extensions.
#[derive(Clone, Default)]
pub struct Connection {
    /// `None` on the Unix socket.
    pub peer: Option<IpAddr>,
    /// Whether the client presented a certificate, valid or not.
    pub has_certificate: bool,
    /// The certificate that authenticated the connection, or an expired one. This alone authenticates nobody.
    pub credential: Option<Arc<Presented>>,
    /// The subject of a certificate from the cluster's CA that has no live record.
    pub rejected_subject: Option<Arc<User>>,
    /// Its record may only be newer than the state of this node, which has no leader.
    pub is_unconfirmed: bool,
    on_authenticated: Arc<Notify>,
}

impl Connection {
    pub fn credential_of<B>(request: &Request<B>) -> Option<Arc<Presented>> {
        request.extensions().get::<Connection>()?.credential.clone()
    }

    /// Lifts the limits on connections without a certificate, which would cut off a token's watches.
    pub fn mark_authenticated(&self) {
        self.on_authenticated.notify_one();
    }
}

/// One connection's requests and timeouts.
struct Session {
    connection: Connection,
    client: Arc<ClientConnection>,
    /// What the connection occupies until it is authenticated.
    slot: Option<Box<dyn Send>>,
    requests: Requests,
    /// How long it may have no request in flight.
    idle_timeout: Option<Duration>,
    /// How long its client may leave a response unread.
    unread_timeout: Option<Duration>,
}

impl Default for Session {
    /// API clients may pause for long, as in `skein logs | less`.
    fn default() -> Session {
        Session {
            connection: Connection::default(),
            client: Arc::default(),
            slot: None,
            requests: Requests::default(),
            idle_timeout: are_limited().then_some(IDLE_TIMEOUT),
            unread_timeout: None,
        }
    }
}

/// Binds a port.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, ListenError> {
    TcpListener::bind(address).await.map_err(|cause| ListenError::Port { address, cause })
}

/// Accepts connections and authenticates their clients, with one set of CAs.
#[derive(Clone)]
struct Tls {
    roots: Arc<str>,
    certificates: Certificates,
    acceptor: TlsAcceptor,
}

impl Tls {
    fn new(credential: &Credential, with_store: bool) -> Result<Tls, ListenError> {
        let to_error = |error: &dyn std::fmt::Display| ListenError::Tls(error.to_string());
        let roots = credential.roots();
        let certificates = Certificates::trusting_ca(&roots).map_err(|error| to_error(&error))?;
        let config = tls_config(&certificates, credential, with_store).map_err(|error| to_error(&error))?;

        Ok(Tls { roots, certificates, acceptor: TlsAcceptor::from(Arc::new(config)) })
    }
}

/// Serves HTTPS and store streams until the process ends.
pub fn serve_https(
    listener: Sockets,
    credential: &Credential,
    options: ListenerOptions,
) -> Result<(), ListenError> {
    let credential = credential.clone();
    let with_store = options.store_server.is_some();
    let mut tls = Tls::new(&credential, with_store)?;

    info!(address = listener.local_addr().ok().map(tracing::field::display), "HTTPS server is listening");

    let slots = Arc::new(Semaphore::new(options.max_unauthenticated));
    let clients = Clients::default();

    let runtime = agent_cluster::client_runtime::handle();
    let _on_client_runtime = runtime.enter();
    spawn(async move {
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                // Out of descriptors: others must end first.
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            // A key rotation has changed the CAs. Sessions from before cannot be resumed.
            if tls.roots != credential.roots() {
                match Tls::new(&credential, with_store) {
                    Ok(new_tls) => tls = new_tls,
                    Err(error) => {
                        warn!(%error, "cannot accept connections with the cluster's new CA");
                        continue;
                    }
                }
            }

            let _ = stream.set_nodelay(true);
            enable_keep_alive(&stream);

            let unread_limit = (options.store_server.is_none() && are_limited()).then_some(UNREAD_TIMEOUT);
            if let Some(unread_limit) = unread_limit {
                let _ = setsockopt(&stream, sockopt::TcpUserTimeout, &(unread_limit.as_millis() as u32));
            }

            // Without shedding, a wait for a slot here would hold up clients that have a certificate.
            let slot = if are_limited() { clients.acquire_slot(&slots, peer.ip()).await } else { None };
            if are_limited() && slot.is_none() {
                debug!(%peer, "too many unauthenticated connections");
                continue;
            }

            let (stream, entry) = clients.track(stream, peer.ip());

            let mut session =
                Session { requests: stream.requests(), unread_timeout: unread_limit, ..Session::default() };
            let slots = slots.clone();
            let Tls { roots, certificates, acceptor } = tls.clone();
            let credential = credential.clone();
            let options = options.clone();
            spawn(async move {
                let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
                match handshake.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())) {
                    Ok(stream) => {
                        // A valid certificate counts only if its record in the store is live.
                        let mut identity = authenticate_peer(&stream, &certificates);
                        if let Some(unconfirmed_identity) = identity.take() {
                            let subject = unconfirmed_identity.subject();
                            identity = unconfirmed_identity.confirm(&options.credential_store).await;
                            let connection = &mut session.connection;
                            connection.rejected_subject = identity.is_none().then(|| Arc::new(subject));
                            connection.is_unconfirmed =
                                identity.is_none() && options.credential_store.leader().is_none();
                        }

                        session.connection.credential = presented(&stream, &certificates, identity.as_ref());

                        let slot = slot.or_else(|| slots.try_acquire_owned().ok());
                        if identity.is_none() && slot.is_none() {
                            return debug!(%peer, "too many unauthenticated connections");
                        }

                        // A client with a certificate needs no slot after the handshake, and is never shed.
                        session.slot = identity.is_none().then_some(Box::new((slot, entry)));

                        // The pair is the socket and its TLS state.
                        let tls = stream.get_ref().1;
                        session.connection.peer = Some(peer.ip());
                        session.connection.has_certificate = tls.peer_certificates().is_some();

                        let is_store_stream = tls.alpn_protocol() == Some(protocol::ALPN);
                        let certificate =
                            identity.as_ref().and(tls.peer_certificates().and_then(<[_]>::first));
                        let keys_dropped = dropped_keys::wait(credential, roots, certificate.cloned());
                        let lapsed = until_credential_lapses(identity.clone(), options.credential_store);
                        let evicted = until_evicted(&session.client, identity.as_ref());
                        let stream = Closable::until(stream, async {
                            tokio::select! {
                                () = keys_dropped => {}
                                () = evicted => {}
                                () = lapsed => {}
                            }
                        });
                        match options.store_server {
                            Some(server) if is_store_stream => {
                                let user = identity.map(|identity| identity.user);
                                serve_store_stream(&server, user, session.connection, stream).await
                            }
                            _ => {
                                serve_tls(
                                    stream,
                                    identity,
                                    options.handler,
                                    options.unauthenticated_lifetime,
                                    session,
                                )
                                .await
                            }
                        }
                    }
                    Err(error) => debug!(%peer, %error, "TLS handshake failed"),
                }
            });
        }
    });

    Ok(())
}

/// Enables TCP keep-alive to detect clients that vanish: one that waits for events never writes.
fn enable_keep_alive(stream: &TcpStream) {
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    // If an option is rejected, its default stays.
    let _ = setsockopt(stream, sockopt::KeepAlive, &true);
    let _ = setsockopt(stream, sockopt::TcpKeepIdle, &seconds(KEEP_ALIVE));
    let _ = setsockopt(stream, sockopt::TcpKeepInterval, &seconds(KEEP_ALIVE_TIMEOUT / 4));
    let _ = setsockopt(stream, sockopt::TcpKeepCount, &4);
}

fn authenticate_peer<S>(stream: &TlsStream<S>, certificates: &Certificates) -> Option<CertificateUser> {
    let chain = stream.get_ref().1.peer_certificates()?;
    certificates.authenticate(chain, clock::agreed())
}

fn presented<S>(
    stream: &TlsStream<S>,
    certificates: &Certificates,
    identity: Option<&CertificateUser>,
) -> Option<Arc<Presented>> {
    let expired = || certificates.expired(stream.get_ref().1.peer_certificates()?, clock::agreed());
    identity.map(CertificateUser::presented).or_else(expired).map(Arc::new)
}

/// Counts a connection with a certificate at once, because it may never send a request.
fn until_evicted(
    client: &Arc<ClientConnection>,
    identity: Option<&CertificateUser>,
) -> impl Future<Output = ()> + use<> {
    if let Some(identity) = identity {
        // A request on a refused connection gets the error.
        let _ = client.count_for(&client.share_of(Protocol::Api, &identity.user.name));
    }

    client.clone().until_evicted()
}

/// Returns when a connection must end, with all its watches and streams, because its certificate is no longer valid.
async fn until_credential_lapses(identity: Option<CertificateUser>, credentials: Store) {
    let Some(identity) = identity else { return std::future::pending().await };
    identity.until_invalid(&credentials).await;
    tokio::time::sleep(REVOCATION_GRACE).await;
    debug!(user = identity.user.name, "closed a connection because its certificate expired or was revoked");
}

fn tls_config(
    certificates: &Certificates,
    credential: &Credential,
    with_store: bool,
) -> Result<rustls::ServerConfig, rustls::Error> {
    let provider = portable::tls::provider();
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(certificates.clone()))
        .with_cert_resolver(Arc::new(credential.clone()));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    if with_store {
        config.alpn_protocols.push(protocol::ALPN.to_vec());
    }

    Ok(config)
}

/// Ensures that no other agent serves this socket while the result is held. A second agent would take the first one's clients.
pub async fn claim(socket: &Path) -> Result<File, ListenError> {
    let path = socket.with_extension("lock");
    let to_error = |cause| ListenError::Socket { path: path.display().to_string(), cause };
    let lock = File::options().create(true).truncate(false).write(true).open(&path).map_err(to_error)?;
    for _ in 0..CLAIM_ATTEMPTS {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(CLAIM_RETRY_DELAY).await,
            Err(TryLockError::Error(cause)) => return Err(to_error(cause)),
        }
    }

    Err(ListenError::AnotherAgent(socket.display().to_string()))
}

/// Serves a Unix socket to root, and to the members of `group`, on the current runtime until the process ends.
pub fn serve_unix(path: &Path, group: Option<Gid>, handler: Handler) -> Result<(), ListenError> {
    let to_error = |cause| ListenError::Socket { path: path.display().to_string(), cause };
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path).map_err(to_error)?;

    let mode = if group.is_some() { 0o660 } else { 0o600 };
    std::os::unix::fs::chown(path, None, group.map(Gid::as_raw)).map_err(to_error)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(to_error)?;

    spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            let user = match stream.peer_cred().map(|peer| peer.uid()) {
                Ok(0) => Some(User::root()),
                // The kernel has checked the membership, by the socket's mode.
                Ok(uid) if group.is_some() => Some(User { name: format!("local:{uid}"), ..User::root() }),
                _ => None,
            };
            let process = stream.peer_cred().ok().and_then(|peer| peer.pid()).map(PeerProcess);

            let session = Session::default();
            let stream = Closable::until(stream, session.client.clone().until_evicted());
            spawn(serve(stream, move || user.clone(), with_process(handler.clone(), process), session));
        }
    });

    Ok(())
}

/// The ID of the process that has connected to a Unix socket, as an extension of its requests.
#[derive(Debug, Clone, Copy)]
pub struct PeerProcess(pub i32);

fn with_process(handler: Handler, process: Option<PeerProcess>) -> Handler {
    let Some(process) = process else { return handler };

    Arc::new(move |user, mut request: Request<Incoming>| {
        request.extensions_mut().insert(process);
        handler(user, request)
    })
}

/// Serves authenticated clients without a time limit, and others for a limited time.
async fn serve_tls<S>(
    stream: S,
    identity: Option<CertificateUser>,
    handler: Handler,
    lifetime: Duration,
    mut session: Session,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let is_unauthenticated = identity.is_none();
    let slot = session.slot.take();
    let on_authenticated = session.connection.on_authenticated.clone();
    let lifetime_expiry = async move {
        if !is_unauthenticated || tokio::time::timeout(lifetime, on_authenticated.notified()).await.is_ok() {
            drop(slot);
            std::future::pending::<()>().await;
        }
    };

    tokio::select! {
        () = serve(stream, move || identity.as_ref()?.current_user(), handler, session) => {}
        // The timeout needs no response: the client has had one, or has sent nothing.
        () = lifetime_expiry => {}
    }
}

/// Handles requests, checking their user at each. Closes the connection once it has had no request in flight for
/// the session's idle time, or at most three times as long.
async fn serve<S>(stream: S, user: impl Fn() -> Option<User>, handler: Handler, session: Session)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Session {
        connection, client, requests, idle_timeout: idle_limit, unread_timeout: unread_limit, ..
    } = session;
    let is_authenticated = user().is_some();
    let mut is_closing = false;
    let mut seen_activity = 0;

    let request_counter = requests.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        request.extensions_mut().insert(client.clone());
        let in_flight = request_counter.begin();
        let span = request_span::new(&request);
        let response = request_span::run(span, handler(user(), request));
        async move { Ok::<_, !>(in_flight.until_end_of(response.await)) }
    });

    let mut builder = Builder::new(StreamExecutor { unread_timeout: unread_limit });
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);

    let mut connection =
        std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    loop {
        match tokio::time::timeout(idle_limit.unwrap_or(Duration::MAX), &mut connection).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => return debug!(%error, "API connection closed"),
            Err(_) if requests.was_busy(&mut seen_activity) => {}
            // The first idle timeout starts a graceful shutdown.
            Err(_) if !std::mem::replace(&mut is_closing, true) => connection.as_mut().graceful_shutdown(),
            // The end of a response may still be buffered for a client that has paused.
            Err(_) if is_authenticated => {}
            Err(_) => return debug!("closed an idle connection"),
        }
    }
}

#[cfg(test)]
mod tests;
