//! Backend endpoints and their pools of keep-alive connections.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::ingress::PROXY_TTL;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::body::Upload;
use crate::clock;
use crate::settings::Protocol;

/// Ends a connection half a minute after its other end has vanished.
pub const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);
/// How long a connection is kept without a request.
pub const IDLE: Duration = Duration::from_secs(60);
/// Requests at once on a connection of HTTP/2: as many as any server is to take (RFC 9113, 6.5.2).
const STREAMS: usize = 100;

/// An address or a name, and a port.
pub type Address = (String, u16);

/// Who answers for a backend.
#[derive(Debug, Default, PartialEq)]
pub struct Endpoints {
    pub protocol: Protocol,
    pub ready: Vec<Address>,
    /// On machines that seem to be gone: what waits for them is sent elsewhere, where it may be.
    pub lost: Vec<Address>,
}

/// Makes connections to backends.
pub struct Dialer {
    /// For HTTP/1 and for HTTP/2.
    tls: [tokio_rustls::TlsConnector; 2],
    places: Arc<Semaphore>,
    /// The addresses of dead machines' pods.
    pub(crate) dead: tokio::sync::watch::Sender<Vec<api::prefix::Ipv4Net>>,
}

impl Dialer {
    /// One that has at most so many at once.
    pub fn new(tls: &rustls::ClientConfig, connections: usize) -> Dialer {
        let offering = |protocol: &str| {
            let mut tls = tls.clone();
            tls.alpn_protocols = vec![protocol.into()];
            Arc::new(tls).into()
        };
        Dialer {
            tls: ["http/1.1", "h2"].map(offering),
            places: Arc::new(Semaphore::new(connections)),
            dead: Default::default(),
        }
    }
}

enum Sender {
    One(http1::SendRequest<Upload>),
    /// Shared by as many requests as hold it.
    Two(Arc<http2::SendRequest<Upload>>),
}

pub struct Endpoint {
    pub name: Arc<str>,
    address: Address,
    pub protocol: Protocol,
    pub is_lost: AtomicBool,
    /// With the time of their last use.
    kept: Mutex<Vec<(Sender, Instant)>>,
}

/// A connection for one request. It goes back when this is dropped.
pub struct Lease {
    sender: Option<Sender>,
    endpoint: Arc<Endpoint>,
}

impl Endpoint {
    pub fn new(address: Address, protocol: Protocol) -> Endpoint {
        let name = format!("{}:{}", address.0, address.1).into();
        Endpoint { name, address, protocol, is_lost: false.into(), kept: Mutex::default() }
    }

    fn kept(&self) -> MutexGuard<'_, Vec<(Sender, Instant)>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_dead(&self, dialer: &Dialer) -> bool {
        self.address
            .0
            .parse()
            .is_ok_and(|address| dialer.dead.borrow().iter().any(|block| block.contains(address)))
    }

    /// Lets go of idle connections.
    pub fn sweep(&self) {
        self.kept().retain(|(_, used)| used.elapsed() < IDLE);
    }

    /// A connection that is there; of HTTP/1, one that was used within so long.
    pub fn reuse(self: &Arc<Self>, within: Duration) -> Option<Lease> {
        let (mut kept, now) = (self.kept(), clock::now());
        for at in (0..kept.len()).rev() {
            let sender = match &mut kept[at] {
                (Sender::One(one), _) if one.is_closed() => None,
                (Sender::Two(two), _) if two.is_closed() => None,
                (Sender::One(one), used) if one.is_ready() && now - *used < within => Some(kept.remove(at).0),
                (Sender::Two(two), used) if Arc::strong_count(two) <= STREAMS => {
                    *used = now;
                    Some(Sender::Two(two.clone()))
                }
                _ => continue,
            };
            match sender {
                Some(_) => return Some(Lease { sender, endpoint: self.clone() }),
                None => drop(kept.remove(at)),
            }
        }
        None
    }

    pub async fn dial(self: &Arc<Self>, dialer: &Dialer) -> io::Result<Lease> {
        // A server that serves one connection at a time would wait on an idle one.
        self.kept().retain(|(sender, _)| !matches!(sender, Sender::One(one) if one.is_ready()));
        let place = dialer.places.clone().acquire_owned().await.map_err(io::Error::other)?;
        let stream = self.connect().await?;
        let sender = if self.protocol.tls {
            let name = self.address.0.clone().try_into().map_err(io::Error::other)?;
            self.greet(dialer.tls[usize::from(self.protocol.http2)].connect(name, stream).await?, place).await
        } else {
            self.greet(stream, place).await
        };
        Ok(Lease { sender: Some(sender.map_err(io::Error::other)?), endpoint: self.clone() })
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        // What only this machine reaches is not for the world. (Tests have nothing else.)
        let is_open = |to: &SocketAddr| {
            matches!(to, SocketAddr::V4(to) if !(to.ip().is_link_local() || to.ip().is_unspecified()))
                && (cfg!(test) || !to.ip().is_loopback())
        };
        let to = tokio::net::lookup_host(&*self.name)
            .await?
            .find(is_open)
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE)?;
        SockRef::from(&socket).set_ttl_v4(PROXY_TTL)?;
        socket.connect(to).await
    }

    async fn greet(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        place: OwnedSemaphorePermit,
    ) -> hyper::Result<Sender> {
        if self.protocol.http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            clock::spawn(async move { (connection.await, place) });
            let sender = Arc::new(sender);
            self.kept().push((Sender::Two(sender.clone()), clock::now()));
            return Ok(Sender::Two(sender));
        }
        let (sender, connection) =
            http1::Builder::new().title_case_headers(true).handshake(TokioIo::new(stream)).await?;
        clock::spawn(async move { (connection.with_upgrades().await, place) });
        Ok(Sender::One(sender))
    }
}

impl Lease {
    /// A request of which nothing was sent comes back with the error.
    pub async fn send(
        &mut self,
        request: Request<Upload>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Upload>>> {
        match self.sender.as_mut().expect("the connection is present until the lease is dropped") {
            Sender::One(one) => one.try_send_request(request).await,
            Sender::Two(two) => (**two).clone().try_send_request(request).await,
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(sender @ Sender::One(_)) = self.sender.take() {
            self.endpoint.kept().push((sender, clock::now()));
        }
    }
}
