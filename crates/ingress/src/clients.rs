//! Shares a listener's connection slots fairly among client addresses.
//!
//! One address may use every free slot, as a NAT gateway or load balancer does. When none is free, the address
//! with the most connections loses an idle one. Requests in flight and WebSockets are closed last, and only those
//! of an address that holds more than a quarter of the slots.
//!
//! An IPv6 client can choose any address of its /64, so these count as one address.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, Shutdown};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::clock;
pub use requests::{InFlight, Requests, StreamExecutor, Tracked, UNREAD_TIMEOUT};

/// How long a connection must be idle before it can be closed for a client with about as many connections.
const MIN_IDLE: Duration = Duration::from_secs(5);
const SHED_INTERVAL: Duration = Duration::from_millis(100);
/// How many of a client's oldest connections are compared to find an idle one.
const MAX_CONNECTIONS_SEARCHED: usize = 256;
/// How many of the addresses with the most connections are searched for an idle one.
const MAX_ADDRESSES_SEARCHED: usize = 8;

static ARE_LIMITED: AtomicBool = AtomicBool::new(true);

/// Turns off shedding, per-client limits and the optional timeouts at every listener of this process.
pub fn disable_limits() {
    ARE_LIMITED.store(false, Relaxed);
}

/// False after [`disable_limits`].
pub fn are_limited() -> bool {
    ARE_LIMITED.load(Relaxed)
}

/// The address under which a client's connections are counted.
pub(crate) fn counted_address(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
    }
}

/// The connections that may be closed to admit new ones.
#[derive(Clone, Default)]
pub struct Clients(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    next_id: u64,
    total: usize,
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Arc<Socket>>>,
    by_count: BTreeSet<(usize, IpAddr)>,
}

struct Socket {
    stream: TcpStream,
    opened_at: Instant,
    /// The time of the last read or write, in milliseconds since `opened_at`.
    active_ms: AtomicU64,
    requests: Requests,
}

impl Socket {
    fn age_ms(&self) -> u64 {
        clock::now().duration_since(self.opened_at).as_millis() as u64
    }

    fn idle_time(&self) -> Duration {
        Duration::from_millis(self.age_ms().saturating_sub(self.active_ms.load(Relaxed)))
    }
}

impl Table {
    /// Stores the socket, or removes it with `None`, and keeps the counts in step.
    fn set_socket(&mut self, address: IpAddr, id: u64, socket: Option<Arc<Socket>>) {
        let sockets = self.by_address.entry(address).or_default();
        self.by_count.remove(&(sockets.len(), address));
        self.total -= sockets.len();

        match socket {
            Some(socket) => sockets.insert(id, socket),
            None => sockets.remove(&id),
        };
        self.total += sockets.len();

        let count = sockets.len();
        if count == 0 {
            self.by_address.remove(&address);
        } else {
            self.by_count.insert((count, address));
        }
    }

    /// The longest-idle of an address's oldest connections. `is_busy` selects those with or without a request
    /// in flight.
    fn idlest_connection(&self, address: IpAddr, is_busy: bool) -> Option<(IpAddr, u64, &Socket)> {
        let sockets = self.by_address.get(&address)?.iter();
        let oldest =
            sockets.filter(|(_, socket)| socket.requests.is_busy() == is_busy).take(MAX_CONNECTIONS_SEARCHED);
        let (id, socket) = oldest.min_by_key(|(_, socket)| std::cmp::Reverse(socket.idle_time()))?;
        Some((address, *id, socket))
    }

    /// Closes one connection in favor of `newcomer`, if that is fair.
    fn shed(&mut self, newcomer: IpAddr) -> Option<()> {
        // Every slot belongs to a connection that is already closing.
        let Some(&(count, heaviest)) = self.by_count.last() else { return Some(()) };

        let is_heavier = count > self.by_address.get(&newcomer).map_or(0, BTreeMap::len) + 1;
        let heaviest_addresses = self.by_count.iter().rev().take(MAX_ADDRESSES_SEARCHED);
        let idle_connection =
            heaviest_addresses.filter_map(|(_, address)| self.idlest_connection(*address, false)).find(
                |(address, _, socket)| is_heavier && *address == heaviest || socket.idle_time() >= MIN_IDLE,
            );
        let (address, id, socket) = match idle_connection {
            Some(idle_connection) => idle_connection,
            None if is_heavier && count > self.total / 4 => self.idlest_connection(heaviest, true)?,
            None => return None,
        };

        let _ = SockRef::from(&socket.stream).shutdown(Shutdown::Both);
        self.set_socket(address, id, None);

        Some(())
    }
}

impl Clients {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }

    /// Takes one of `slots` for a new connection from `address`. Returns `None` if no slot can fairly be
    /// freed, because waiting would block the other clients in the accept queue.
    pub async fn acquire_slot(
        &self,
        slots: &Arc<Semaphore>,
        address: IpAddr,
    ) -> Option<OwnedSemaphorePermit> {
        loop {
            if slots.available_permits() == 0 && are_limited() {
                self.table().shed(counted_address(address))?;
            }
            if let Ok(slot) = timeout(SHED_INTERVAL, slots.clone().acquire_owned()).await {
                return slot.ok();
            }
        }
    }

    /// Tracks a connection. It may be shed for as long as the [`Entry`] exists.
    pub fn track(&self, stream: TcpStream, address: IpAddr) -> (Connection, Entry) {
        let address = counted_address(address);
        let socket = Arc::new(Socket {
            stream,
            opened_at: clock::now(),
            active_ms: AtomicU64::new(0),
            requests: Requests::default(),
        });

        let mut table = self.table();
        table.next_id += 1;
        let id = table.next_id;
        table.set_socket(address, id, Some(socket.clone()));

        (Connection(socket), Entry { clients: self.clone(), address, id })
    }
}

/// A connection's entry in [`Clients`].
pub struct Entry {
    clients: Clients,
    address: IpAddr,
    id: u64,
}

impl Entry {
    /// Attributes the connection to the client that a load balancer has reported.
    pub fn reassign(&mut self, client: IpAddr) {
        let address = counted_address(client);
        let mut table = self.clients.table();
        let socket = table.by_address.get(&self.address).and_then(|sockets| sockets.get(&self.id)).cloned();

        table.set_socket(self.address, self.id, None);
        table.set_socket(address, self.id, socket);
        self.address = address;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.clients.table().set_socket(self.address, self.id, None);
    }
}

/// A TCP connection that records when it was last used.
pub struct Connection(Arc<Socket>);

impl Connection {
    pub fn stream(&self) -> &TcpStream {
        &self.0.stream
    }

    /// The counter in which the server must record this connection's requests, to protect them from shedding.
    pub fn requests(&self) -> Requests {
        self.0.requests.clone()
    }

    fn transfer(
        &self,
        mut poll_ready: impl FnMut(&TcpStream) -> Poll<io::Result<()>>,
        mut attempt: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(poll_ready(self.stream()))?;
            match attempt(self.stream()) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => {
                    self.0.active_ms.store(self.0.age_ms(), Relaxed);
                    return Poll::Ready(result);
                }
            }
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.transfer(|tcp| tcp.poll_read_ready(cx), |tcp| read(tcp, buffer)).map_ok(drop)
    }
}

/// A short read means that the socket is drained. Reporting that to tokio saves a system call that would
/// return nothing.
fn read(tcp: &TcpStream, buffer: &mut ReadBuf<'_>) -> io::Result<usize> {
    let capacity = buffer.remaining();
    let mut short_length = None;
    let result = tcp.try_io(Interest::READABLE, || {
        let length = tcp.try_read_buf(buffer)?;
        short_length = (0 < length && length < capacity).then_some(length);
        if short_length.is_some() { Err(ErrorKind::WouldBlock.into()) } else { Ok(length) }
    });

    short_length.map_or(result, Ok)
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.transfer(|tcp| tcp.poll_write_ready(cx), |tcp| tcp.try_write(data))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.transfer(|tcp| tcp.poll_write_ready(cx), |tcp| tcp.try_write_vectored(data))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(self.stream()).shutdown(Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn full_listener_sheds_only_its_heaviest_client() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let clients = Clients::default();
        let slots = Arc::new(Semaphore::new(4));
        let [light, heavy, newcomer] = [1, 2, 3].map(|last| IpAddr::from([127, 0, 0, last]));

        let mut peers = Vec::new();
        for address in [light, heavy, heavy, heavy] {
            peers.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
            let slot = clients.acquire_slot(&slots, address).await;
            let (mut connection, entry) = clients.track(listener.accept().await.unwrap().0, address);
            clock::spawn(async move {
                let _held = (slot, entry);
                connection.read_u8().await
            });
        }

        assert_eq!(clients.table().shed(heavy), None, "its own connections were just used");
        assert!(timeout(MIN_IDLE / 2, clients.acquire_slot(&slots, newcomer)).await.unwrap().is_some());
        assert_eq!(peers[1].read(&mut [0]).await.unwrap(), 0);
        assert!(clients.table().by_count.contains(&(1, light)));
    }

    #[tokio::test]
    async fn ipv6_clients_are_counted_per_subnet() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let clients = Clients::default();
        let slots = Arc::new(Semaphore::new(3));
        let address = |subnet: u16, host: u16| IpAddr::from([0x2001, 0xdb8, 0, subnet, host, 0, 0, 1]);

        let mut peers = Vec::new();
        for host in 0..3 {
            peers.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
            let slot = clients.acquire_slot(&slots, address(1, host)).await;
            let (mut connection, entry) = clients.track(listener.accept().await.unwrap().0, address(1, host));
            let request = connection.requests().begin();
            clock::spawn(async move {
                let _held = (slot, entry, request);
                connection.read_u8().await
            });
        }

        assert!(clients.acquire_slot(&slots, address(1, 99)).await.is_none(), "a new address gains nothing");
        assert!(clients.acquire_slot(&slots, address(2, 0)).await.is_some());
    }

    #[tokio::test]
    async fn busy_connections_are_shed_last() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let clients = Clients::default();
        let open = async |last_octet: u8, status: Option<u16>| {
            let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (connection, entry) =
                clients.track(listener.accept().await.unwrap().0, [127, 0, 0, last_octet].into());
            let response = status.map(|status| {
                let response = hyper::Response::builder().status(status).body(()).unwrap();
                connection.requests().begin().until_end_of(response)
            });

            // The response to an upgrade ends at once.
            (entry, peer, response.filter(|_| status != Some(101)))
        };

        let [heavy, newcomer] = [1, 99].map(|last_octet| IpAddr::from([127, 0, 0, last_octet]));
        let connections = [open(1, Some(101)).await, open(1, Some(200)).await, open(1, None).await];
        assert_eq!(clients.table().shed(newcomer), Some(()));

        let remaining: Vec<u64> = clients.table().by_address[&heavy].keys().copied().collect();
        assert_eq!(remaining, [connections[0].0.id, connections[1].0.id]);
        assert_eq!(clients.table().shed(heavy), None, "an address does not displace its own requests");

        let mut others = Vec::new();
        for last_octet in 2..8 {
            others.push(open(last_octet, Some(200)).await);
        }

        assert_eq!(clients.table().shed(newcomer), None, "no address has more than a quarter");
        others.clear();
        assert_eq!(clients.table().shed(newcomer), Some(()));
    }
}
