//! Lists conntrack entries by their NAT status, deletes single entries, and counts drops, through ctnetlink.
//!
//! A retransmitted SYN goes to the same endpoint as the first, even if that is gone. So a removed endpoint's
//! unanswered TCP entries and all its UDP entries are deleted, also at startup for those removed meanwhile.
//! Established connections are left to [`super::connections`]. A port's first endpoint also deletes its UDP
//! entries, which would never be translated. A SYN is not retransmitted while it waits up to 3 s for ARP, but
//! gossip keeps the nodes' ARP entries fresh.
//!
//! Filtering in the kernel takes 9 ms, where dumping 30,000 connections takes 240 ms.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use netlink_packet_core::{
    DefaultNla, Emitable, NLM_F_DUMP, NetlinkMessage, NetlinkPayload, Nla, NlasIterator,
};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, ConntrackMessageType, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple,
    Protocol as Number, Status, Tuple,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};

use super::socket::{RawMessage, Requester};
use crate::desired::{Endpoint, Protocol};

// Constants that the crate does not define.
const STATUS_MASK: u16 = 26; // CTA_STATUS_MASK
const FILTER: u16 = 25; // CTA_FILTER
const NESTED: u16 = libc::NLA_F_NESTED as u16;
const FILTER_ORIG_FLAGS: u16 = 1; // CTA_FILTER_ORIG_FLAGS
const FILTER_BY_PROTO: u32 = 1 << 3; // CTA_FILTER_F_CTA_PROTO_NUM
const GET_STATS_CPU: u8 = 4; // IPCTNL_MSG_CT_GET_STATS_CPU
const STATS_DROPS: [u16; 2] = [10, 11]; // CTA_STATS_DROP, CTA_STATS_EARLY_DROP
const NETFILTER_HEADER_BYTES: usize = 4;

/// A connection whose destination was translated.
#[derive(Debug, Clone)]
pub struct TranslatedConnection {
    pub protocol: Protocol,
    /// The original source.
    pub client: SocketAddrV4,
    /// The original destination address.
    pub address: Ipv4Addr,
    /// The original destination port.
    pub port: u16,
    /// The translated destination.
    pub endpoint: Endpoint,
    /// Whether a reply has been seen.
    pub answered: bool,
    pub tcp_state: TcpState,
    /// Identifies it for [`delete`].
    pub key: Key,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpState {
    Established,
    HalfClosed,
    /// Also that of a UDP flow.
    NotOpen,
}

impl TcpState {
    fn read(protocols: &[ProtoInfo]) -> TcpState {
        let [ProtoInfo::TCP(fields)] = protocols else { return TcpState::NotOpen };

        // The numbers are those of `enum tcp_conntrack`.
        let state = fields.iter().find_map(|field| match field {
            ProtoInfoTCP::State(3) => Some(TcpState::Established),
            ProtoInfoTCP::State(4 | 5) => Some(TcpState::HalfClosed),
            _ => None,
        });
        state.unwrap_or(TcpState::NotOpen)
    }
}

/// A UDP flow whose destination was not translated.
#[derive(Debug, Clone)]
pub struct UntranslatedFlow {
    /// The sender of its first packet.
    pub source: Ipv4Addr,
    /// The original destination.
    pub destination: SocketAddrV4,
    /// Where replies are expected, if its source was translated.
    pub masqueraded_as: Option<SocketAddrV4>,
    /// Identifies it for [`delete`].
    pub key: Key,
}

/// The original direction of a connection, as the kernel reported it.
#[derive(Debug, Clone)]
pub struct Key(Vec<Tuple>);

/// A conntrack entry.
struct Entry {
    key: Key,
    original: Direction,
    reply: Direction,
    status: Status,
    tcp_state: TcpState,
}

/// One direction of a connection.
#[derive(Default)]
struct Direction {
    source: Option<Ipv4Addr>,
    destination: Option<Ipv4Addr>,
    protocol: Option<Number>,
    source_port: Option<u16>,
    destination_port: Option<u16>,
}

/// Which translated connections to list. The kernel filters the dump, so even 100,000 closed or unaffected
/// connections are not copied.
#[derive(Debug, Clone, Copy)]
pub enum FlowFilter {
    /// No reply has been seen yet.
    Unanswered,
    /// UDP, answered or not.
    Udp,
    All,
}

/// Translated TCP and UDP connections over IPv4. (A kernel before 5.18 ignores the status and lists more.)
pub fn translated(netfilter: &Requester, filter: FlowFilter) -> io::Result<Vec<TranslatedConnection>> {
    let only_unanswered = matches!(filter, FlowFilter::Unanswered);
    let mask = if only_unanswered { Status::DstNat | Status::SeenReply } else { Status::DstNat };
    dump(netfilter, (Status::DstNat, mask), matches!(filter, FlowFilter::Udp), Entry::translated)
}

/// UDP flows over IPv4 whose destination was not translated.
pub fn untranslated(netfilter: &Requester) -> io::Result<Vec<UntranslatedFlow>> {
    dump(netfilter, (Status::empty(), Status::DstNat), true, Entry::untranslated)
}

/// Lists the entries that have `status` within `mask`.
fn dump<T>(
    netfilter: &Requester,
    (status, mask): (Status, Status),
    only_udp: bool,
    convert: fn(Entry) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut attributes = vec![
        to_raw(&ConntrackAttribute::CtaStatus(status)),
        DefaultNla::new(STATUS_MASK, mask.bits().to_be_bytes().to_vec()),
    ];
    if only_udp {
        let udp = Tuple::Proto(vec![ProtoTuple::Protocol(Number::Udp)]);
        let flags = DefaultNla::new(FILTER_ORIG_FLAGS, FILTER_BY_PROTO.to_ne_bytes().to_vec());
        let mut filter = vec![0; flags.buffer_len()];
        flags.emit(&mut filter);
        attributes.push(to_raw(&ConntrackAttribute::CtaTupleOrig(vec![udp])));
        attributes.push(DefaultNla::new(FILTER | NESTED, filter));
    }

    let message = ConntrackMessage::Other { message_type: ConntrackMessageType::Get.into(), attributes };
    let mut entries = Vec::new();
    netfilter.exchange(request(message), NLM_F_DUMP, |response| {
        entries.extend(read_entry(response).and_then(convert))
    })?;

    Ok(entries)
}

/// Converts to a raw attribute. The crate's own types drop the nested flag of an attribute that they do not
/// know, which the kernel rejects. Raw attributes keep the flag.
fn to_raw(attribute: &ConntrackAttribute) -> DefaultNla {
    let mut value = vec![0; attribute.value_len()];
    attribute.emit_value(&mut value);
    let nested = if attribute.is_nested() { NESTED } else { 0 };
    DefaultNla::new(attribute.kind() | nested, value)
}

fn request(message: ConntrackMessage) -> NetlinkMessage<NetfilterMessage> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, 0);
    NetlinkMessage::from(NetfilterMessage::new(header, message))
}

/// The connections that a later endpoint could take over: UDP, and unanswered TCP. Each omitted protocol
/// saves a walk over the kernel's whole table (9 ms with 262,144 buckets, however few are in use).
pub fn list_movable(netfilter: &Requester, protocols: &[Protocol]) -> io::Result<Vec<TranslatedConnection>> {
    let mut connections = Vec::new();
    if protocols.contains(&Protocol::Tcp) {
        let unanswered = translated(netfilter, FlowFilter::Unanswered)?.into_iter();
        connections.extend(
            unanswered.filter(|connection| connection.protocol == Protocol::Tcp && !connection.answered),
        );
    }

    if protocols.contains(&Protocol::Udp) {
        let udp_flows = translated(netfilter, FlowFilter::Udp)?.into_iter();
        connections.extend(udp_flows.filter(|connection| connection.protocol == Protocol::Udp));
    }

    Ok(connections)
}

/// Deletes a connection. It is not an error if it has already ended.
pub fn delete(netfilter: &Requester, key: &Key) -> io::Result<()> {
    let tuple = vec![ConntrackAttribute::CtaTupleOrig(key.0.clone())];
    match netfilter.execute(request(ConntrackMessage::Delete(tuple))) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
        result => result,
    }
}

/// The packets that could not be tracked and the entries that were evicted, on all CPUs.
pub fn drop_count(netfilter: &Requester) -> io::Result<u64> {
    let message = ConntrackMessage::Other { message_type: GET_STATS_CPU, attributes: Vec::new() };
    let mut total = 0;

    netfilter.exchange(request(message), NLM_F_DUMP, |response| {
        let attributes = response.payload().get(NETFILTER_HEADER_BYTES..).unwrap_or_default();

        for attribute in NlasIterator::new(attributes).map_while(Result::ok) {
            if STATS_DROPS.contains(&attribute.kind()) {
                total += u64::from(attribute.value().try_into().map_or(0, u32::from_be_bytes));
            }
        }
    })?;

    Ok(total)
}

/// Also returns `None` for an entry that the crate cannot decode, so that connection is left alone.
fn read_entry(response: RawMessage<'_>) -> Option<Entry> {
    let message = NetlinkMessage::<NetfilterMessage>::deserialize(response.into_inner()).ok()?;
    let NetlinkPayload::InnerMessage(message) = message.payload else { return None };
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner else {
        return None;
    };

    let mut original = Vec::new();
    let mut reply = Vec::new();
    let mut status = Status::empty();
    let mut tcp_state = TcpState::NotOpen;
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuples) => original = tuples,
            ConntrackAttribute::CtaTupleReply(tuples) => reply = tuples,
            ConntrackAttribute::CtaStatus(flags) => status = flags,
            ConntrackAttribute::CtaProtoInfo(protocols) => tcp_state = TcpState::read(&protocols),
            _ => {}
        }
    }

    Some(Entry {
        original: read_direction(&original),
        reply: read_direction(&reply),
        key: Key(original),
        status,
        tcp_state,
    })
}

impl Entry {
    fn translated(self) -> Option<TranslatedConnection> {
        let Entry { key, original, reply, status, tcp_state } = self;
        if !status.contains(Status::DstNat) {
            return None;
        }

        let protocol = match original.protocol? {
            Number::Tcp => Protocol::Tcp,
            Number::Udp => Protocol::Udp,
            _ => return None,
        };

        Some(TranslatedConnection {
            protocol,
            client: SocketAddrV4::new(original.source?, original.source_port?),
            address: original.destination?,
            port: original.destination_port?,
            endpoint: Endpoint { address: reply.source?, port: reply.source_port? },
            answered: status.contains(Status::SeenReply),
            tcp_state,
            key,
        })
    }

    fn untranslated(self) -> Option<UntranslatedFlow> {
        let Entry { key, original, reply, status, .. } = self;
        if status.contains(Status::DstNat) || original.protocol? != Number::Udp {
            return None;
        }

        let replies_to = SocketAddrV4::new(reply.destination?, reply.destination_port?);
        Some(UntranslatedFlow {
            source: original.source?,
            destination: SocketAddrV4::new(original.destination?, original.destination_port?),
            masqueraded_as: status.contains(Status::SrcNat).then_some(replies_to),
            key,
        })
    }
}

fn read_direction(tuples: &[Tuple]) -> Direction {
    let mut direction = Direction::default();
    for tuple in tuples {
        match tuple {
            Tuple::Ip(parts) => {
                for part in parts {
                    read_address(&mut direction, part);
                }
            }
            Tuple::Proto(parts) => {
                for part in parts {
                    read_protocol(&mut direction, part);
                }
            }
            _ => {}
        }
    }

    direction
}

fn read_address(direction: &mut Direction, part: &IPTuple) {
    match part {
        IPTuple::SourceAddress(IpAddr::V4(address)) => direction.source = Some(*address),
        IPTuple::DestinationAddress(IpAddr::V4(address)) => direction.destination = Some(*address),
        _ => {}
    }
}

fn read_protocol(direction: &mut Direction, part: &ProtoTuple) {
    match part {
        ProtoTuple::Protocol(number) => direction.protocol = Some(*number),
        ProtoTuple::SourcePort(port) => direction.source_port = Some(*port),
        ProtoTuple::DestinationPort(port) => direction.destination_port = Some(*port),
        _ => {}
    }
}
