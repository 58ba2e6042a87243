//! Generic netlink requests that read and configure WireGuard devices, in the calling thread's network namespace.

use std::io;

use libc::NETLINK_GENERIC;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkMessage, NetlinkPayload};
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use nix::sched::{CloneFlags, unshare};

use super::rtnl::{Routing, links};
use super::socket::Requester;
use crate::encryption::{Device, DevicePeer, PrivateKey, PublicKey, Slot};
use crate::net::LinkName;

/// Explains why a WireGuard device could not be created.
pub fn creation_error(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) => {
            "this kernel has no WireGuard: load the module (modprobe wireguard), or install \
             the kernel's full module package"
                .into()
        }
        _ => format!("cannot create a WireGuard device: {error}"),
    }
}

/// Checks in a temporary network namespace that the kernel has WireGuard. Blocks.
#[expect(clippy::disallowed_methods, reason = "driver: the thread is joined here")]
pub fn check_wireguard() -> Result<(), String> {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        links::create_wireguard(&Routing::open()?, &Slot::First.link(), 1440)
    });
    let result = thread.join().unwrap_or_else(|_| Err(io::Error::other("the probing thread panicked")));
    result.map_err(|error| creation_error(&error))
}

pub fn read(link: &LinkName) -> io::Result<Device> {
    let mut device = Device::default();
    for attribute in request(link, WireguardCmd::GetDevice, Vec::new())? {
        match attribute {
            WireguardAttribute::PublicKey(key) => device.public_key = Some(PublicKey(key)),
            WireguardAttribute::ListenPort(port) => device.port = port,
            WireguardAttribute::Peers(peers) => {
                for peer in &peers {
                    read_peer(&mut device, peer);
                }
            }
            _ => {}
        }
    }

    Ok(device)
}

/// A peer with many ranges continues in the next message.
fn read_peer(device: &mut Device, attributes: &WireguardPeer) {
    let Some(WireguardPeerAttribute::PublicKey(key)) = attributes.first() else { return };
    let peer = device.peers.entry(PublicKey(*key)).or_default();
    for attribute in attributes.iter() {
        match attribute {
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            WireguardPeerAttribute::AllowedIps(ranges) => {
                peer.allowed.extend(ranges.iter().filter_map(read_range))
            }
            _ => {}
        }
    }
}

fn read_range(range: &WireguardAllowedIp) -> Option<(std::net::IpAddr, u8)> {
    let mut address = None;
    let mut length = None;
    for attribute in &range.0 {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(value) => address = Some(*value),
            WireguardAllowedIpAttr::Cidr(value) => length = Some(*value),
            _ => {}
        }
    }

    address.zip(length)
}

pub fn set_key(link: &LinkName, key: &PrivateKey, port: u16) -> io::Result<()> {
    let attributes = vec![WireguardAttribute::PrivateKey(key.0), WireguardAttribute::ListenPort(port)];
    request(link, WireguardCmd::SetDevice, attributes).map(drop)
}

/// Adds or changes a peer, without ending its session.
pub fn put_peer(link: &LinkName, key: PublicKey, peer: &DevicePeer) -> io::Result<()> {
    let allowed = peer.allowed.iter().map(|(address, length)| {
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(*address),
            WireguardAllowedIpAttr::Cidr(*length),
        ])
    });

    let mut attributes = vec![
        WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        WireguardPeerAttribute::AllowedIps(allowed.collect()),
    ];
    attributes.extend(peer.endpoint.map(WireguardPeerAttribute::Endpoint));

    change_peer(link, key, attributes)
}

pub fn delete_peer(link: &LinkName, key: PublicKey) -> io::Result<()> {
    change_peer(link, key, vec![WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe)])
}

fn change_peer(
    link: &LinkName,
    key: PublicKey,
    mut attributes: Vec<WireguardPeerAttribute>,
) -> io::Result<()> {
    attributes.insert(0, WireguardPeerAttribute::PublicKey(key.0));
    let peers = WireguardAttribute::Peers(vec![WireguardPeer(attributes)]);
    request(link, WireguardCmd::SetDevice, vec![peers]).map(drop)
}

/// Returns the attributes of all responses.
fn request(
    link: &LinkName,
    cmd: WireguardCmd,
    mut attributes: Vec<WireguardAttribute>,
) -> io::Result<Vec<WireguardAttribute>> {
    let socket = Requester::open(NETLINK_GENERIC)?;
    attributes.insert(0, WireguardAttribute::IfName(link.to_string()));

    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(family_id(&socket)?);

    let flags = if cmd == WireguardCmd::GetDevice { NLM_F_DUMP } else { NLM_F_ACK };
    let mut response_attributes = Vec::new();
    let mut is_complete = true;
    socket.exchange(NetlinkMessage::from(message), flags, |response| {
        let response = NetlinkMessage::<GenlMessage<WireguardMessage>>::deserialize(response.into_inner());
        match response.map(|response| response.payload) {
            Ok(NetlinkPayload::InnerMessage(response)) => {
                response_attributes.extend(response.payload.attributes)
            }
            _ => is_complete = false,
        }
    })?;

    // The decoder's error may quote the message, which holds the private key.
    if is_complete {
        Ok(response_attributes)
    } else {
        Err(io::Error::other("the kernel's response cannot be decoded"))
    }
}

/// Looks up WireGuard's generic netlink family ID.
fn family_id(socket: &Requester) -> io::Result<u16> {
    let nlas = vec![GenlCtrlAttrs::FamilyName("wireguard".into())];
    let message = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas });
    let mut family = None;
    socket.exchange(NetlinkMessage::from(message), NLM_F_ACK, |response| {
        let response = NetlinkMessage::<GenlMessage<GenlCtrl>>::deserialize(response.into_inner());
        if let Ok(NetlinkPayload::InnerMessage(response)) = response.map(|response| response.payload) {
            family = response.payload.nlas.iter().find_map(|attribute| match attribute {
                GenlCtrlAttrs::FamilyId(id) => Some(*id),
                _ => None,
            });
        }
    })?;

    family.ok_or_else(|| io::Error::other("the kernel names no netlink family for WireGuard"))
}
