//! Forwards queries for names outside the cluster to upstream servers, with failover and a small cache.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use hickory_proto::op::{Edns, Header, Message, Query, ResponseCode};
use hickory_proto::rr::{RData, Record};
use hickory_proto::serialize::binary::BinDecodable;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, timeout};

use super::quota::Quota;

const UPSTREAM_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_CACHE_ENTRIES: usize = 4096;
/// The maximum time that a response is cached, regardless of its TTL.
const MAX_CACHE_SECONDS: u32 = 300;
/// The maximum time that a negative response is cached.
const MAX_NEGATIVE_CACHE_SECONDS: u32 = 30;
/// The limit on upstream queries in flight, each of which holds a socket. Excess queries fail immediately.
static IN_FLIGHT: Quota = Quota::new(512, 2048);

/// An upstream server's response.
#[derive(Clone, Debug)]
pub struct UpstreamResponse {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
}

/// A name and a record type.
type CacheKey = (String, u16);

#[derive(Debug)]
struct CacheEntry {
    stored_at: Instant,
    expires_at: Instant,
    reply: UpstreamResponse,
}

/// Queries the upstream servers in order. One that does not respond moves to the end.
#[derive(Debug, Default)]
pub struct Forwarder(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    upstreams: Vec<SocketAddr>,
    /// The servers for particular domains.
    domains: BTreeMap<String, Vec<SocketAddr>>,
    cache: BTreeMap<CacheKey, CacheEntry>,
}

impl Forwarder {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn set_upstreams(&self, upstreams: Vec<SocketAddr>) {
        self.state().upstreams = upstreams;
    }

    pub fn set_domains(&self, domains: BTreeMap<String, Vec<SocketAddr>>) {
        let mut state = self.state();
        state.domains = domains;
        state.cache.clear();
    }

    /// The cached response, or that of the first server that responds; `None` if none does.
    pub async fn resolve(&self, client: IpAddr, name: &str, query: &Query) -> Option<UpstreamResponse> {
        let key = (name.to_owned(), u16::from(query.query_type()));
        if let Some(reply) = self.state().cached(&key, now()) {
            return Some(reply);
        }

        let _permit = IN_FLIGHT.acquire(client)?;
        let upstreams = self.state().servers(name).clone();
        for upstream in upstreams {
            match exchange(upstream, None, query).await {
                Ok(reply) if matches!(reply.code, ResponseCode::NoError | ResponseCode::NXDomain) => {
                    let mut state = self.state();
                    // The servers may have changed meanwhile.
                    if state.servers(name).contains(&upstream) {
                        state.store(key, reply.clone(), now());
                    }
                    return Some(reply);
                }
                Ok(reply) => {
                    tracing::debug!(%upstream, name, code = %reply.code, "upstream DNS server returned an error")
                }
                Err(error) => {
                    tracing::debug!(%upstream, name, %error, "upstream DNS server is unreachable");
                    // Move it to the end of the list.
                    self.state().servers(name).sort_by_key(|other| *other == upstream);
                }
            }
        }

        None
    }
}

/// Queries a client's own servers in order. Responses are not cached, because the servers are specific to
/// that client.
pub async fn resolve_with(
    client: IpAddr,
    servers: &[SocketAddr],
    netns: Option<&Path>,
    query: &Query,
) -> Option<UpstreamResponse> {
    let _permit = IN_FLIGHT.acquire(client)?;
    for server in servers {
        match exchange(*server, netns, query).await {
            Ok(reply) if matches!(reply.code, ResponseCode::NoError | ResponseCode::NXDomain) => {
                return Some(reply);
            }
            Ok(reply) => {
                tracing::debug!(%client, %server, code = %reply.code, "a container's DNS server failed")
            }
            Err(error) => {
                tracing::debug!(%client, %server, %error, "a container's DNS server is unreachable")
            }
        }
    }

    None
}

/// Creates a socket, which stays in the network namespace that it was created in.
async fn create_socket_in<T: Send + 'static>(
    netns: Option<&Path>,
    create: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let Some(netns) = netns.map(Path::to_owned) else { return create() };
    #[expect(clippy::disallowed_methods, reason = "driver: awaited here")]
    tokio::task::spawn_blocking(move || crate::inside(&netns, create)).await?
}

impl State {
    /// The upstream servers for the longest matching domain, or else the node's.
    fn servers(&mut self, name: &str) -> &mut Vec<SocketAddr> {
        let mut parents = std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1));
        let domain = parents.find(|domain| self.domains.contains_key(*domain));
        domain.and_then(|domain| self.domains.get_mut(domain)).unwrap_or(&mut self.upstreams)
    }

    fn cached(&self, key: &CacheKey, now: Instant) -> Option<UpstreamResponse> {
        let entry = self.cache.get(key).filter(|entry| entry.expires_at > now)?;
        let age = now.duration_since(entry.stored_at).as_secs() as u32;
        let mut reply = entry.reply.clone();
        for record in reply.answers.iter_mut().chain(&mut reply.authorities) {
            record.ttl = record.ttl.saturating_sub(age);
        }

        Some(reply)
    }

    /// A negative response is cached for as long as the zone specifies (RFC 2308).
    fn store(&mut self, key: CacheKey, reply: UpstreamResponse, now: Instant) {
        let negative_ttls = reply.authorities.iter().filter_map(|record| match &record.data {
            RData::SOA(zone) => Some(record.ttl.min(zone.minimum).min(MAX_NEGATIVE_CACHE_SECONDS)),
            _ => None,
        });
        let Some(seconds) = reply.answers.iter().map(|record| record.ttl).chain(negative_ttls).min() else {
            return;
        };

        if self.cache.len() >= MAX_CACHE_ENTRIES {
            // Evicts the half that expires first.
            let mut expiries: Vec<Instant> = self.cache.values().map(|entry| entry.expires_at).collect();
            let median_expiry = *expiries.select_nth_unstable(MAX_CACHE_ENTRIES / 2).1;
            self.cache.retain(|_, entry| entry.expires_at > median_expiry);
        }

        let until = now + Duration::from_secs(u64::from(seconds.min(MAX_CACHE_SECONDS)));
        self.cache.insert(key, CacheEntry { stored_at: now, expires_at: until, reply });
    }
}

#[expect(clippy::disallowed_methods, reason = "driver: expiry of cached upstream responses")]
fn now() -> Instant {
    Instant::now()
}

/// One query to one server: over UDP, and over TCP if the response is truncated.
async fn exchange(upstream: SocketAddr, netns: Option<&Path>, query: &Query) -> io::Result<UpstreamResponse> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(query.clone());

    let without_edns = request.to_vec().map_err(io::Error::other)?;
    request.edns.insert(Edns::new()).set_max_payload(super::UDP_PAYLOAD);
    let bytes = request.to_vec().map_err(io::Error::other)?;

    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let mut reply = timeout(UPSTREAM_TIMEOUT, query_udp(upstream, netns, request.metadata.id, query, &bytes))
        .await
        .map_err(timed_out)??;

    // The server does not support EDNS.
    if reply.metadata.response_code == ResponseCode::FormErr {
        reply =
            timeout(UPSTREAM_TIMEOUT, query_udp(upstream, netns, request.metadata.id, query, &without_edns))
                .await
                .map_err(timed_out)??;
    }

    if reply.metadata.truncation {
        reply = timeout(UPSTREAM_TIMEOUT, query_tcp(upstream, netns, &without_edns))
            .await
            .map_err(timed_out)??;
    }

    Ok(UpstreamResponse {
        code: reply.metadata.response_code,
        answers: reply.answers,
        authorities: reply.authorities,
    })
}

async fn query_udp(
    upstream: SocketAddr,
    netns: Option<&Path>,
    id: u16,
    query: &Query,
    bytes: &[u8],
) -> io::Result<Message> {
    let wildcard_address: SocketAddr = match upstream {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (std::net::Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = create_socket_in(netns, move || std::net::UdpSocket::bind(wildcard_address)).await?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;

    socket.connect(upstream).await?;
    socket.send(bytes).await?;

    let mut buffer = vec![0; 4096];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let Some(reply) = parse_datagram(buffer.get(..length).unwrap_or_default()) else { continue };

        // Ignore a datagram that does not match this query, regardless of its sender.
        if reply.metadata.id == id && reply.queries.first().is_none_or(|echoed| echoed.name() == query.name())
        {
            return Ok(reply);
        }
    }
}

/// A response that is cut off inside a record has only a readable header. It counts as truncated, with or
/// without the flag.
fn parse_datagram(bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().or_else(|| {
        let metadata = Header::from_bytes(bytes).ok()?.metadata;
        let mut reply = Message::response(metadata.id, metadata.op_code);
        reply.metadata.truncation = true;
        Some(reply)
    })
}

async fn query_tcp(upstream: SocketAddr, netns: Option<&Path>, bytes: &[u8]) -> io::Result<Message> {
    let create = if upstream.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let mut stream = create_socket_in(netns, create).await?.connect(upstream).await?;

    let mut framed = (bytes.len() as u16).to_be_bytes().to_vec();
    framed.extend_from_slice(bytes);
    stream.write_all(&framed).await?;

    let mut reply = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut reply).await?;
    Message::from_vec(&reply).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    #[tokio::test]
    async fn truncated_response_is_retried_over_tcp() {
        let tcp = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let udp = UdpSocket::bind(address).await.unwrap();

        let name = Name::from_ascii("long.test.").unwrap();
        let upstream = async {
            let mut buffer = [0; 512];
            let (length, client) = udp.recv_from(&mut buffer).await.unwrap();
            let mut reply = Message::from_vec(&buffer[..length]).unwrap().into_response();
            reply
                .answers
                .extend((0..60).map(|n| Record::from_rdata(name.clone(), 1, RData::A(A::new(192, 0, 2, n)))));

            let full_reply = reply.to_vec().unwrap();
            reply.metadata.truncation = true;
            udp.send_to(&reply.to_vec().unwrap()[..512], client).await.unwrap();

            let mut stream = tcp.accept().await.unwrap().0;
            stream.write_u16(full_reply.len() as u16).await.unwrap();
            stream.write_all(&full_reply).await.unwrap();

            stream
        };

        let query = Query::query(name.clone(), RecordType::A);
        let (reply, _stream) =
            tokio::join!(exchange(address, None, &query), timeout(UPSTREAM_TIMEOUT, upstream));
        assert_eq!(reply.unwrap().answers.len(), 60);
    }
}
