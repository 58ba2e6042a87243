//! The DNS server: sockets, response codes and response sections. `records` resolves the names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinEncoder};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use hickory_server::zone_handler::MessageResponseBuilder;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket, sockopt,
};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::client::{Scope, Upstream};
use super::forward::{self, Forwarder, UpstreamResponse};
use super::records::{LookupResult, RecordSet, Records};
use super::{DOMAIN, SERVER, UDP_PAYLOAD};

/// The TTL of responses. It is short because endpoints change.
const TTL_SECONDS: u32 = 5;
/// The maximum length of a CNAME chain.
const MAX_ALIASES: usize = 8;

/// Large enough for a burst from one client, so that other clients' queries are not dropped with it.
const UDP_BUFFER_BYTES: usize = 4 << 20;

/// The response codes that are counted separately. The last counter covers all other codes.
const COUNTED_CODES: [ResponseCode; 3] =
    [ResponseCode::NoError, ResponseCode::NXDomain, ResponseCode::ServFail];
static RESPONSE_COUNTS: [AtomicU64; 4] = [const { AtomicU64::new(0) }; 4];

/// The number of responses by code since the process started.
pub fn responses() -> impl Iterator<Item = (&'static str, u64)> {
    ["NOERROR", "NXDOMAIN", "SERVFAIL", "other"]
        .into_iter()
        .zip(RESPONSE_COUNTS.iter().map(|count| count.load(Relaxed)))
}

/// Why the server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A socket could not be bound.
    #[error("cannot serve DNS at {0}: {1}; another program may be bound there (ss -lntup)")]
    Bind(SocketAddr, #[source] io::Error),
}

/// Bound sockets, for a server in a different network namespace from the caller's.
#[derive(Debug, Default)]
pub struct Sockets(Vec<(SocketAddr, UdpSocket, TcpListener)>);

impl Sockets {
    /// Binds these addresses, including those not yet assigned to an interface.
    pub fn bind(addresses: &[SocketAddr]) -> Result<Self, ServeError> {
        let mut sockets = Self::default();
        for address in addresses {
            let bind_error = |error| ServeError::Bind(*address, error);
            let udp = bound_socket(*address, SockType::Datagram).map_err(bind_error)?;
            let tcp = bound_socket(*address, SockType::Stream).map_err(bind_error)?;
            listen(&tcp, Backlog::MAXALLOWABLE).map_err(|error| bind_error(error.into()))?;
            sockets.0.push((*address, udp.into(), tcp.into()));
        }

        Ok(sockets)
    }
}

fn bound_socket(address: SocketAddr, kind: SockType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;

    if kind == SockType::Stream {
        setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    } else {
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &UDP_BUFFER_BYTES);
    }

    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    Ok(socket)
}

/// A running server; dropping it stops it.
pub struct DnsServer {
    handler: Handler,
    local: Ipv4Addr,
    listeners: BTreeMap<SocketAddr, JoinSet<()>>,
}

impl DnsServer {
    /// Answers from the newest records and forwards all other queries to `upstreams`. It does not listen yet.
    /// `local` is [`DnsAddresses::local`](crate::DnsAddresses::local), where it will send heartbeats.
    pub fn new(records: watch::Receiver<Records>, upstreams: Vec<SocketAddr>, local: Ipv4Addr) -> Self {
        let server = Self {
            handler: Handler { records, forwarder: Arc::default() },
            local,
            listeners: BTreeMap::new(),
        };

        server.forward_to(upstreams);
        server
    }

    /// Replaces the upstream servers.
    pub fn forward_to(&self, upstreams: Vec<SocketAddr>) {
        self.handler.forwarder.set_upstreams(upstreams);
    }

    /// Replaces the servers that answer for particular domains.
    pub fn forward_domains(&self, domains: BTreeMap<String, Vec<SocketAddr>>) {
        self.handler.forwarder.set_domains(domains);
    }

    /// Listens on exactly these addresses, over UDP and TCP. A failure to bind one does not affect the others.
    pub fn listen(&mut self, addresses: &[SocketAddr]) -> Result<(), ServeError> {
        self.listeners.retain(|address, _| addresses.contains(address));
        let mut result = Ok(());
        for address in addresses {
            if !self.listeners.contains_key(address) {
                result = result.and(Sockets::bind(&[*address]).and_then(|sockets| self.listen_on(sockets)));
            }
        }

        result
    }

    /// Also listens on sockets that are already bound. Must be called on a tokio runtime.
    pub fn listen_on(&mut self, sockets: Sockets) -> Result<(), ServeError> {
        for (address, udp, tcp) in sockets.0 {
            let server = super::listen::start(address, udp, tcp, &self.handler, address.ip() == self.local)
                .map_err(|error| ServeError::Bind(address, error))?;
            self.listeners.insert(address, server);
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct Handler {
    records: watch::Receiver<Records>,
    forwarder: Arc<Forwarder>,
}

/// The parts of a response.
#[derive(Default)]
struct Response {
    code: ResponseCode,
    authoritative: bool,
    answers: Vec<Record>,
    authorities: Vec<Record>,
    additionals: Vec<Record>,
}

impl Response {
    fn failure(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }
}

/// A query that other servers must answer. It borrows nothing, so the records can change meanwhile.
pub(super) struct ExternalQuery {
    request: Request,
    /// The CNAME records that led to `name`.
    aliases: Vec<Record>,
    name: String,
    query: Query,
    search_expansions: Vec<String>,
    upstream: Upstream,
}

/// The result of handling a message locally.
pub(super) enum Outcome {
    /// The encoded response, or `None` if the message is not a query.
    Done(Option<Vec<u8>>),
    Forward(Box<ExternalQuery>),
}

impl Handler {
    /// Answers from the records, without waiting.
    pub(super) fn answer_locally(&self, bytes: Vec<u8>, client: SocketAddr, protocol: Protocol) -> Outcome {
        let header = Header::from_bytes(&bytes).ok().map(|header| header.metadata);
        let Some(metadata) = header.filter(|metadata| metadata.message_type == MessageType::Query) else {
            return Outcome::Done(None);
        };

        match Request::from_bytes(bytes, client, protocol) {
            Ok(request) => self.answer(request),
            Err(_) => Outcome::Done(
                Message::error_msg(metadata.id, metadata.op_code, ResponseCode::FormErr).to_vec().ok(),
            ),
        }
    }

    pub(super) async fn answer_from_upstream(&self, mut external: Box<ExternalQuery>) -> Option<Vec<u8>> {
        let mut response = self.forward(&external).await;
        response.answers.splice(0..0, external.aliases.drain(..));
        encode(&external.request, &response)
    }

    fn answer(&self, request: Request) -> Outcome {
        let fail = |code| Outcome::Done(encode(&request, &Response::failure(code)));
        if request.metadata.op_code != OpCode::Query {
            return fail(ResponseCode::NotImp);
        }
        if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
            return fail(ResponseCode::BADVERS);
        }

        let Ok(info) = request.request_info() else { return fail(ResponseCode::FormErr) };
        let mut query = info.query.original().clone();
        let is_transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
        let (IpAddr::V4(client), DNSClass::IN, false) = (info.src.ip(), query.query_class(), is_transfer)
        else {
            return fail(ResponseCode::Refused);
        };

        let all_records = self.records.borrow();
        let records = &all_records.seen_by(client);
        let mut name = to_lookup_key(query.name());
        let mut aliases = Vec::new();

        // Follow CNAME records until a name has other records, or is outside the cluster.
        let mut response = loop {
            match records.find(&name) {
                LookupResult::Found(RecordSet { alias: Some(alias), .. }) => {
                    let Some(target) = absolute_name(alias).filter(|_| aliases.len() < MAX_ALIASES) else {
                        return fail(ResponseCode::ServFail);
                    };

                    aliases.push(record(query.name(), RData::CNAME(CNAME(target.clone()))));
                    if query.query_type() == RecordType::CNAME {
                        break Response { authoritative: true, ..Response::default() };
                    }

                    name = alias.clone();
                    query = Query::query(target, query.query_type());
                }
                LookupResult::Found(record_set) => {
                    break records_response(records, &name, &query, record_set, request.metadata.id);
                }
                LookupResult::NxDomain => break empty_response(ResponseCode::NXDomain, &name),
                LookupResult::External => {
                    let expansions = records.search_expansions(&name);
                    let upstream = records.upstream().clone();
                    return Outcome::Forward(Box::new(ExternalQuery {
                        request,
                        aliases,
                        name,
                        query,
                        search_expansions: expansions,
                        upstream,
                    }));
                }
            }
        };

        response.answers.splice(0..0, aliases);
        Outcome::Done(encode(&request, &response))
    }

    async fn forward(
        &self,
        ExternalQuery { request, name, query, search_expansions: expansions, upstream, .. }: &ExternalQuery,
    ) -> Response {
        let client = request.src().ip();
        let resolve = async |name: &str, query: &Query| match upstream {
            Upstream::Node => self.forwarder.resolve(client, name, query).await,
            Upstream::Own { servers, netns } => {
                forward::resolve_with(client, servers, netns.as_deref(), query).await
            }
        };

        for expansion in expansions {
            let Some(target) = absolute_name(expansion) else { continue };
            match resolve(expansion, &Query::query(target.clone(), query.query_type())).await {
                Some(UpstreamResponse { code: ResponseCode::NoError, mut answers, .. }) => {
                    if !answers.is_empty() {
                        answers.insert(0, record(query.name(), RData::CNAME(CNAME(target))));
                    }
                    return Response { answers, ..Response::default() };
                }
                Some(_) => {}
                None => break,
            }
        }

        match resolve(name, query).await {
            Some(UpstreamResponse { code, answers, authorities }) => {
                Response { code, answers, authorities, ..Response::default() }
            }
            None => Response::failure(ResponseCode::ServFail),
        }
    }
}

/// Builds the response for a known name. `rotation` rotates the records, because clients use the first address.
fn records_response(
    records: &Scope<'_>,
    name: &str,
    query: &Query,
    record_set: &RecordSet,
    rotation: u16,
) -> Response {
    let data: Vec<RData> = match query.query_type() {
        // One record type is a sufficient response to ANY (RFC 8482).
        RecordType::A | RecordType::ANY => address_records(record_set).collect(),
        RecordType::SRV => {
            // All targets have the same priority (0) and an equal share of the weight.
            let weight = (100 / record_set.services.len().max(1)).max(1) as u16;
            let service = |(port, target): &(u16, String)| {
                Some(RData::SRV(SRV::new(0, weight, *port, absolute_name(target)?)))
            };
            record_set.services.iter().filter_map(service).collect()
        }
        RecordType::TXT => {
            let texts = record_set.text.iter().filter_map(|text| TXT::try_from(text.to_string()).ok());
            texts.map(RData::TXT).collect()
        }
        RecordType::PTR => record_set
            .pointers
            .iter()
            .filter_map(|name| Some(RData::PTR(PTR(absolute_name(name)?))))
            .collect(),
        RecordType::SOA if name == DOMAIN => start_of_authority().into_iter().collect(),
        RecordType::NS if name == DOMAIN => {
            absolute_name(SERVER).map(|server| RData::NS(NS(server))).into_iter().collect()
        }
        _ => Vec::new(),
    };

    if data.is_empty() {
        return empty_response(ResponseCode::NoError, name);
    }

    let first_index = if record_set.is_ordered { 0 } else { usize::from(rotation) % data.len() };
    let mut answers: Vec<Record> = data.into_iter().map(|data| record(query.name(), data)).collect();
    answers.rotate_left(first_index);

    let mut additionals = Vec::new();
    if query.query_type() == RecordType::SRV {
        for target in record_set.services.iter().map(|(_, target)| target).collect::<BTreeSet<_>>() {
            if let (LookupResult::Found(record_set), Some(name)) =
                (records.find(target), absolute_name(target))
            {
                additionals.extend(address_records(record_set).map(|data| record(&name, data)));
            }
        }
    }

    Response { authoritative: true, answers, additionals, ..Response::default() }
}

fn address_records(record_set: &RecordSet) -> impl Iterator<Item = RData> {
    record_set.addresses.iter().map(|address| RData::A(A(*address)))
}

/// A response without records. Its authority section sets the negative caching time.
fn empty_response(code: ResponseCode, name: &str) -> Response {
    let zone = [DOMAIN, "in-addr.arpa"].into_iter().find(|zone| name.ends_with(zone)).unwrap_or(name);
    let authority = absolute_name(zone).zip(start_of_authority()).map(|(zone, data)| record(&zone, data));
    Response {
        code,
        authoritative: true,
        authorities: authority.into_iter().collect(),
        ..Response::default()
    }
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL_SECONDS, data)
}

fn absolute_name(name: &str) -> Option<Name> {
    Name::from_labels(name.split('.').map(str::as_bytes)).ok()
}

fn start_of_authority() -> Option<RData> {
    static DATA: LazyLock<Option<RData>> = LazyLock::new(|| {
        let mailbox = absolute_name(&format!("hostmaster.{DOMAIN}"))?;
        // The numbers are the serial, then the refresh, retry and expiry times in seconds.
        Some(RData::SOA(SOA::new(absolute_name(SERVER)?, mailbox, 1, 7200, 1800, 86400, TTL_SECONDS)))
    });

    DATA.clone()
}

/// Formats a name in lower case without the trailing dot. Only unusual labels take the slow path with escaping.
fn to_lookup_key(name: &Name) -> String {
    let is_plain =
        |label: &[u8]| label.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    let mut text = String::with_capacity(64);
    if name.iter().all(is_plain) {
        for label in name.iter() {
            text.extend([std::str::from_utf8(label).unwrap_or(""), "."]);
        }
    } else {
        text = name.to_ascii();
    }

    text.make_ascii_lowercase();
    // Remove the trailing dot.
    text.pop();
    text
}

fn encode(request: &Request, answer: &Response) -> Option<Vec<u8>> {
    RESPONSE_COUNTS
        [COUNTED_CODES.iter().position(|code| *code == answer.code).unwrap_or(COUNTED_CODES.len())]
    .fetch_add(1, Relaxed);

    // Operators turn the query log on with this target.
    tracing::info!(
        target: "hickory_server",
        client = %request.src(),
        query = ?request.request_info().ok().map(|info| info.query.to_string()).unwrap_or_default(),
        code = %answer.code,
        "DNS query"
    );

    let mut metadata = Metadata::response_from_request(&request.metadata);
    metadata.response_code = answer.code;
    metadata.authoritative = answer.authoritative;
    metadata.recursion_available = true;

    // Without EDNS, a UDP message has at most 512 bytes (RFC 1035).
    let mut edns = Edns::new();
    edns.set_rcode_high(answer.code.high());
    edns.set_max_payload(
        request.edns.as_ref().map_or(512, |requested| requested.max_payload().clamp(512, UDP_PAYLOAD)),
    );

    let mut builder = MessageResponseBuilder::from_message_request(request);
    if request.edns.is_some() {
        builder.edns(&edns);
    }

    let response = builder.build(metadata, &answer.answers, &answer.authorities, &[], &answer.additionals);
    let mut encoded = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut encoded);
    encoder.set_max_size(if request.protocol() == Protocol::Udp { edns.max_payload() } else { u16::MAX });

    match response.destructive_emit(&mut encoder) {
        Ok(_) => Some(encoded),
        Err(_) => Message::error_msg(request.metadata.id, request.metadata.op_code, ResponseCode::ServFail)
            .to_vec()
            .ok(),
    }
}
