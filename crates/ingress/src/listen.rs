//! Accepts client connections, reads the PROXY protocol header, performs the TLS handshake, and serves HTTP/1 or
//! HTTP/2 with client timeouts.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::clients::{self, Clients, Connection, Requests, StreamExecutor, UNREAD_TIMEOUT};
use crate::clock;
use crate::entrance::{Entrance, original_destination};
use crate::framing::{MAX_HEAD_BYTES, StrictStream};
use crate::headers::Client;
use crate::origin::Origin;
use crate::port::Port;
use crate::proxy::Proxy;
use crate::proxy_protocol::{self, HeaderError};
use crate::upstream::KEEPALIVE;
use crate::workers::Workers;

/// The timeout for the handshake, for the next request, and for accepting response data. It exceeds the idle
/// timeouts of load balancers in front.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(75);
/// The delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// All ports share their slots, so a connection to one may displace a connection to another.
static CLIENTS: LazyLock<Clients> = LazyLock::new(Clients::default);

/// Opens a listening socket. Accepted connections inherit its options.
pub fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if address.is_ipv6() {
        // IPv4 clients would otherwise get mapped addresses, which no IPv4 range matches.
        socket.set_only_v6(true)?;
    }

    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE.with_time(CLIENT_TIMEOUT / 2))?;
    socket.set_tcp_user_timeout(Some(CLIENT_TIMEOUT))?;
    socket.bind(&address.into())?;
    socket.listen(4096)?;

    Ok(socket.into())
}

/// Serves a listener until the future is dropped. Open connections continue for as long as the workers do.
pub async fn serve(
    proxy: Arc<Proxy>,
    workers: Arc<Workers>,
    listener: std::net::TcpListener,
    port: Port,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let tls =
        port.has_tls.then(|| tls_config(proxy.clone(), port.number)).transpose().map_err(io::Error::other)?;
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(_slot) = CLIENTS.acquire_slot(&proxy.slots, peer.ip()).await else { continue };

        let destination = original_destination(&stream);
        let Some(entrance) = proxy.entrance_of(destination) else { continue };
        let port = match (&entrance, destination) {
            (Entrance::Gateway(_), Some(destination)) => Port { number: destination.port(), ..port },
            _ => port,
        };

        let worker = workers.choose();
        let Ok(stream) = worker.adopt(stream) else { continue };

        let (mut stream, mut entry) = CLIENTS.track(stream, peer.ip());
        let proxy = proxy.clone();
        let tls = tls.clone();
        worker.spawn(async move {
            let mut header = None;
            if proxy.expects_proxy_protocol(peer.ip()) {
                match proxy_protocol::read(&mut stream).await {
                    Ok(read) => header = read,
                    Err(error) => return log_rejection(peer.ip(), error),
                }
            }

            if let Some(header) = header {
                entry.reassign(header.source);
            }

            let origin = Origin::of_connection(peer.ip(), port, header);
            let client = Arc::new(Client {
                origin,
                port: port.number,
                destination,
                entrance,
                server_name: OnceLock::new(),
                flags: Arc::default(),
                _slot,
                _entry: entry,
            });

            // Boxed separately, so that a plain connection does not allocate the TLS state.
            let _ = match tls {
                Some(tls) => Box::pin(serve_tls(proxy, client, stream, tls)).await,
                None => Box::pin(serve_plain(proxy, client, stream)).await,
            };
        });
    }
}

/// Logs at most one warning per minute.
fn log_rejection(peer: IpAddr, error: HeaderError) {
    static LAST_MINUTE: AtomicU64 = AtomicU64::new(0);

    let minute = clock::wall().as_second().unsigned_abs() / 60;
    // TCP health checks only connect and close.
    if error != HeaderError::Closed && LAST_MINUTE.swap(minute, Relaxed) != minute {
        tracing::warn!(
            "the Ingress proxy closed a connection from the trusted proxy {peer}, because {error}: enable the PROXY \
             protocol on it, or remove it from {}",
            api::ingress::proxies::RANGES
        );
    }
}

#[derive(Debug)]
struct CertificateResolver {
    proxy: Arc<Proxy>,
    entrance: Entrance,
    port: u16,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.proxy.certificate(&self.entrance, self.port, hello.server_name().unwrap_or(""))
    }
}

/// The settings for the shared entrance.
fn tls_config(proxy: Arc<Proxy>, port: u16) -> Result<Arc<ServerConfig>, rustls::Error> {
    let resolver = Arc::new(CertificateResolver { proxy, entrance: Entrance::Shared, port });
    let builder = ServerConfig::builder_with_provider(portable::tls::provider());
    let mut config =
        builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_cert_resolver(resolver);
    config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
    config.ticketer = rustls::crypto::ring::Ticketer::new()?;

    Ok(Arc::new(config))
}

async fn serve_plain(proxy: Arc<Proxy>, client: Arc<Client>, stream: Connection) -> io::Result<()> {
    let mut first_bytes = [0; 4];
    timeout(CLIENT_TIMEOUT, stream.stream().peek(&mut first_bytes)).await??;
    // HTTP/2 without TLS starts with `PRI * HTTP/2.0`.
    serve_http(proxy, client, stream.requests(), stream, first_bytes == *b"PRI ").await;
    Ok(())
}

async fn serve_tls(
    proxy: Arc<Proxy>,
    client: Arc<Client>,
    stream: Connection,
    mut config: Arc<ServerConfig>,
) -> io::Result<()> {
    if client.entrance != Entrance::Shared {
        let resolver = CertificateResolver {
            proxy: proxy.clone(),
            entrance: client.entrance.clone(),
            port: client.port,
        };
        Arc::make_mut(&mut config).cert_resolver = Arc::new(resolver);
    }

    let stream = timeout(CLIENT_TIMEOUT, TlsAcceptor::from(config).accept(stream)).await??;
    if let Some(name) = stream.get_ref().1.server_name() {
        client.server_name.get_or_init(|| name.trim_end_matches('.').into());
    }

    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    serve_http(proxy, client, stream.get_ref().0.requests(), stream, is_http2).await;
    Ok(())
}

async fn serve_http(
    proxy: Arc<Proxy>,
    client: Arc<Client>,
    in_flight: Requests,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_http2: bool,
) {
    let request_count = AtomicU64::new(0);
    let service = service_fn(|request| {
        request_count.fetch_add(1, Relaxed);
        let proxy = proxy.clone();
        let client = client.clone();
        let request_guard = in_flight.begin();
        async move { Ok::<_, !>(request_guard.until_end_of(proxy.handle(request, &client).await)) }
    });

    if !is_http2 {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(CLIENT_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .title_case_headers(true);

        let stream = TokioIo::new(StrictStream::new(stream, client.flags.clone()));
        let _ = builder.serve_connection(stream, service).with_upgrades().await;
        return;
    }

    let mut builder = http2::Builder::new(StreamExecutor {
        unread_timeout: clients::are_limited().then_some(UNREAD_TIMEOUT),
    });
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(CLIENT_TIMEOUT)
        .max_header_list_size(MAX_HEAD_BYTES as u32);

    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
    let mut last_count = 0;
    let mut last_finished = 0;
    let mut idle_time = Duration::ZERO;
    while timeout(CLIENT_TIMEOUT, &mut connection).await.is_err() {
        // The unread end of a response would hold up a graceful shutdown forever.
        idle_time =
            if in_flight.was_busy(&mut last_finished) { Duration::ZERO } else { idle_time + CLIENT_TIMEOUT };

        if idle_time >= UNREAD_TIMEOUT && clients::are_limited() {
            return;
        }

        // Close a connection that has had no new request for a whole timeout.
        match request_count.load(Relaxed) {
            0 => return,
            count if count == last_count => connection.as_mut().graceful_shutdown(),
            count => last_count = count,
        }
    }
}
