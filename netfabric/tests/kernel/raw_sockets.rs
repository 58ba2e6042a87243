//! Isolation from a pod with NET_RAW, which can send any IP packet and any Ethernet frame.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::time::Duration;

use netfabric::{Allowed, Direction, Filter, LocalPod, Mac, Network, NetworkId, arp};
use nix::sys::socket::{MsgFlags, sendto};
use socket2::{Domain, Socket, Type};

use crate::harness::{Netns, Pod, World};
use crate::slowdown::stretch;

const VXLAN_PORT: u16 = 4789;
const PORT: u16 = 9000;
const ETHERTYPE_IPV4: &[u8] = &[8, 0];
const MORE_FRAGMENTS: u16 = 0x2000;
const BROADCAST: Mac = Mac([0xff; 6]);

fn udp_segment(from: u16, to: u16, payload: &[u8]) -> Vec<u8> {
    let header = [from, to, 8 + payload.len() as u16, 0].map(u16::to_be_bytes);
    [header.as_flattened(), payload].concat()
}

/// A UDP packet with the highest TTL, as the Ingress proxy sends them.
fn ip_packet(from: Ipv4Addr, to: Ipv4Addr, fragment: u16, options: &[u8], payload: &[u8]) -> Vec<u8> {
    let length = 20 + options.len() as u16;
    // Version and header length, total length, ID, fragment offset, TTL and protocol, and space for the
    // checksum.
    let words = [0x4000 | (length / 4) << 8, length + payload.len() as u16, 7, fragment, 0xff11, 0];
    let mut header =
        [words.map(u16::to_be_bytes).as_flattened(), &from.octets(), &to.octets(), options].concat();
    let sum: u32 = header.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum();
    header[10..12].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());

    [&header, payload].concat()
}

fn datagram(from: Ipv4Addr, to: Ipv4Addr, text: &str) -> Vec<u8> {
    ip_packet(from, to, 0, &[], &udp_segment(PORT, PORT, text.as_bytes()))
}

/// `kind` is the EtherType, after any VLAN tags.
fn send_frame(pod: &Pod, to: Mac, from: Mac, kind: &[u8], payload: &[u8]) {
    let frame = [&to.0, &from.0, kind, payload].concat();
    pod.netns.run(move || {
        let links = nix::ifaddrs::getifaddrs().unwrap().filter(|link| link.interface_name == "eth0");
        let link = links.filter_map(|link| link.address?.as_link_addr().copied()).next().unwrap();
        let socket = Socket::new(Domain::PACKET, Type::RAW, None).unwrap();
        sendto(socket.as_raw_fd(), &frame, &link, MsgFlags::empty()).unwrap();
    });
}

fn send(pod: &Pod, packet: &[u8]) {
    send_frame(pod, Mac::GATEWAY, Mac::of_pod(pod.address), ETHERTYPE_IPV4, packet);
}

/// Sends one datagram by each method, with the method's name as its payload.
fn send_by_all_methods(pod: &Pod, from: Ipv4Addr, to: Ipv4Addr) {
    let packet = datagram(from, to, "raw IP");
    pod.netns.run(move || {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(libc::IPPROTO_RAW.into())).unwrap();
        socket.send_to(&packet, &SocketAddr::from((to, 0)).into()).unwrap();
    });

    let own_mac = Mac::of_pod(pod.address);
    for (method, to_mac, from_mac, kind) in [
        ("frame", Mac::GATEWAY, own_mac, ETHERTYPE_IPV4),
        ("forged MAC", Mac::GATEWAY, Mac::of_pod(to), ETHERTYPE_IPV4),
        ("direct MAC", Mac::of_pod(to), own_mac, ETHERTYPE_IPV4),
        ("broadcast", BROADCAST, own_mac, ETHERTYPE_IPV4),
        ("VLAN 0", Mac::GATEWAY, own_mac, &[0x81, 0, 0, 0, 8, 0]),
        ("VLAN 5", Mac::GATEWAY, own_mac, &[0x81, 0, 0, 5, 8, 0]),
        ("two tags", Mac::GATEWAY, own_mac, &[0x88, 0xa8, 0, 0, 0x81, 0, 0, 0, 8, 0]),
    ] {
        send_frame(pod, to_mac, from_mac, kind, &datagram(from, to, method));
    }
}

fn bind(netns: &Netns, port: u16) -> UdpSocket {
    let socket = netns.run(move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap());
    socket.set_read_timeout(Some(stretch(Duration::from_secs(10)))).unwrap();
    socket
}

/// The datagrams that `socket` receives before an end marker, which `witness` sends to it at `address`.
fn datagrams_received(socket: &UdpSocket, witness: &Netns, address: Ipv4Addr) -> Vec<String> {
    bind(witness, 0).send_to(b"end", (address, socket.local_addr().unwrap().port())).unwrap();
    let next = || {
        let mut buffer = [0; 200];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };

    std::iter::repeat_with(next).take_while(|text| text != "end").collect()
}

const NOTHING: [&str; 0] = [];

#[tokio::test]
async fn forged_source_is_dropped_however_it_is_sent() {
    let world = World::running(2, 3).await;
    let node = &world.nodes[0];
    let remote_pod = &world.nodes[1].pods[0];
    let [sender, neighbour, local_pod] = [0, 1, 2].map(|index| &node.pods[index]);
    for (netns, to) in [
        (&local_pod.netns, local_pod.address),
        (&remote_pod.netns, remote_pod.address),
        (&node.netns, node.underlay()),
    ] {
        let socket = bind(netns, PORT);
        send_by_all_methods(sender, sender.address, to);
        let honest_datagrams = datagrams_received(&socket, &sender.netns, to);
        assert!(
            ["raw IP", "frame", "VLAN 0"].iter().all(|method| honest_datagrams.contains(&method.to_string())),
            "{honest_datagrams:?}"
        );

        for from in [neighbour.address, node.overlay(), world.nodes[1].underlay(), [10, 43, 0, 10].into()] {
            send_by_all_methods(sender, from, to);
            assert_eq!(datagrams_received(&socket, &sender.netns, to), NOTHING, "from {from} to {to}");
        }
    }
}

#[tokio::test]
async fn forged_fragment_is_not_reassembled() {
    let world = World::running(1, 3).await;
    let [sender, neighbour, target] = [0, 1, 2].map(|index| &world.nodes[0].pods[index]);
    let socket = bind(&target.netns, PORT);
    let fragment =
        |offset, payload: &[u8]| ip_packet(neighbour.address, target.address, offset, &[], payload);
    send(sender, &fragment(MORE_FRAGMENTS, &udp_segment(PORT, PORT, b"forged, rest")[..16]));
    send(neighbour, &fragment(2, b"rest"));
    send(neighbour, &fragment(MORE_FRAGMENTS, &udp_segment(PORT, PORT, b"honest, rest")[..16]));
    assert_eq!(datagrams_received(&socket, &neighbour.netns, target.address), ["honest, rest"]);
}

#[tokio::test]
async fn networks_and_policies_hold_for_crafted_packets() {
    let mut world = World::running(2, 3).await;
    let [sender, friend, protected] = [0, 1, 2].map(|index| world.nodes[0].pods[index].clone());
    let remote_pod = world.nodes[1].pods[0].clone();
    let overlay = world.nodes[0].overlay();
    let isolated = Netns::new();
    let isolated_address = Ipv4Addr::new(10, 50, 1, 10);

    let mut desired = world.desired(0);
    desired.networks.push(Network {
        id: NetworkId(1),
        name: "other".to_owned(),
        cidr: "10.50.0.0/16".parse().unwrap(),
        vni: 4201,
        block: "10.50.1.0/24".parse().unwrap(),
        overlay: [10, 50, 1, 0].into(),
        options: Default::default(),
    });

    let uid = "apart".into();
    let netns = isolated.path();
    desired.pods.push(LocalPod {
        uid,
        address: isolated_address,
        netns,
        host_ports: Vec::new(),
        interface: Default::default(),
    });

    let allowed = vec![Allowed {
        peers: vec![RangeInclusive::new(friend.address, friend.address)],
        proxies: true,
        ports: None,
    }];
    desired.filters.push(Filter { pod: protected.address, direction: Direction::Ingress, allowed });
    let fabric = world.nodes[0].fabric.as_mut().unwrap();
    assert_eq!(fabric.reconcile(desired.into()).await.failures, []);

    let node = &world.nodes[0].netns;
    assert!(remote_pod.netns.can_ping(friend.address, 56));

    for (netns, to, witness) in
        [(&protected.netns, protected.address, &friend.netns), (&isolated, isolated_address, node)]
    {
        // As on a host that is configured as a router; its pods inherit the setting.
        for netns in [node, netns] {
            netns.sh("echo 1 > /proc/sys/net/ipv4/conf/all/accept_source_route");
        }

        let socket = bind(netns, PORT);
        for pod in [&sender, &remote_pod] {
            send_by_all_methods(pod, pod.address, to);
            send_by_all_methods(pod, friend.address, to);
            // IP option 131 is a loose source route.
            let route = [&[131, 7, 4][..], &to.octets(), &[0]].concat();
            send(pod, &ip_packet(pod.address, overlay, 0, &route, &udp_segment(PORT, PORT, b"source route")));
        }

        assert_eq!(datagrams_received(&socket, witness, to), NOTHING, "to {to}");
    }
}

#[tokio::test]
async fn ipv6_from_a_pod_is_dropped_even_if_the_host_enables_it() {
    const EXPERIMENTAL: u8 = 253;

    let world = World::running(1, 1).await;
    let node = &world.nodes[0].netns;
    let pod = &world.nodes[0].pods[0];
    node.sh("echo 0 > /proc/sys/net/ipv6/conf/all/disable_ipv6");

    let open = || Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(i32::from(EXPERIMENTAL).into()));
    let socket = UdpSocket::from(node.run(open).unwrap());

    let [from, to] = ["fe80::2", "ff02::1"].map(|text| text.parse::<std::net::Ipv6Addr>().unwrap().octets());
    let packet = [&[0x60, 0, 0, 0, 0, 1, EXPERIMENTAL, 255][..], &from, &to, b"x"].concat();
    let send =
        || send_frame(pod, Mac([0x33, 0x33, 0, 0, 0, 1]), Mac::of_pod(pod.address), &[0x86, 0xdd], &packet);
    send();
    node.sh("nft flush chain inet skein guard");
    assert!(socket.recv(&mut [0; 8]).is_err());

    send();
    socket.set_nonblocking(false).unwrap();
    socket.set_read_timeout(Some(stretch(Duration::from_secs(10)))).unwrap();
    assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 1, "without the rule it arrives");
}

#[tokio::test]
async fn forged_arp_changes_nothing_on_the_node() {
    let world = World::running(1, 2).await;
    let node = &world.nodes[0];
    let held_address = Ipv4Addr::new(192, 168, 77, 200);
    let sender = &node.pods[0];
    let neighbour = &node.pods[1];
    node.netns.run(move || arp::yield_when_announced(&[held_address].into())).unwrap();

    let mac = Mac([2, 0, 0, 0, 0, 66]);
    let forge = |operation: u8, from: Ipv4Addr, to: Ipv4Addr| {
        let arp = [&[0, 1, 8, 0, 6, 4, 0, operation][..], &mac.0, &from.octets(), &[0; 6], &to.octets()];
        send_frame(sender, BROADCAST, mac, &[8, 6], &arp.concat());
    };
    let neighbours_before = node.netns.sh("ip -4 neighbour");

    for from in [sender.address, neighbour.address, [192, 168, 77, 254].into(), held_address] {
        for operation in [1, 2] {
            forge(operation, from, from);
            forge(operation, from, node.underlay());
        }
    }

    assert_eq!(node.netns.sh("ip -4 neighbour"), neighbours_before);
    let yielded_set = node.netns.sh("nft list set arp skein yielded");
    assert!(
        !yielded_set.contains(&held_address.to_string()),
        "the node still answers for its address: {yielded_set}"
    );

    let probe = node.netns.spawn(move || arp::claimed(&[held_address].into()).unwrap());
    while !probe.is_finished() {
        forge(2, held_address, held_address);
    }

    assert_eq!(probe.join().unwrap(), BTreeSet::new(), "no address conflict");
}

#[tokio::test]
async fn vxlan_from_a_pod_reaches_no_overlay() {
    let world = World::running(2, 2).await;
    let own_node = &world.nodes[0];
    let peer = &world.nodes[1];
    let sender = &world.nodes[0].pods[0];
    let second_address = Ipv4Addr::new(192, 168, 77, 102);
    peer.netns.sh(&format!("ip addr add {second_address}/24 dev u0"));
    assert!(sender.netns.can_ping(second_address, 56) && sender.netns.can_ping(peer.underlay(), 56));

    for (node, other_node, extra_address) in
        [(own_node, peer, Ipv4Addr::BROADCAST), (peer, own_node, second_address)]
    {
        let target = &node.pods[1];
        let mac = Mac::of_overlay(&node.name, 0);
        let socket = bind(&target.netns, PORT);
        let vxlan = |text: &str| {
            let inner = datagram(other_node.pods[1].address, target.address, text);
            [&[8, 0, 0, 0][..], &(4200_u32 << 8).to_be_bytes(), &mac.0, &[2; 6], ETHERTYPE_IPV4, &inner]
                .concat()
        };
        bind(&other_node.netns, 0).send_to(&vxlan("from a node"), (node.underlay(), VXLAN_PORT)).unwrap();

        for to in [node.underlay(), node.overlay(), extra_address] {
            for from in [sender.address, other_node.underlay()] {
                let packet = udp_segment(PORT, VXLAN_PORT, &vxlan(&format!("from {from} to {to}")));
                send(sender, &ip_packet(from, to, 0, &[], &packet));
            }
        }

        assert_eq!(datagrams_received(&socket, &sender.netns, target.address), ["from a node"]);
    }
}

#[tokio::test]
async fn pod_cannot_divert_a_peers_vxlan() {
    let world = World::running(2, 1).await;
    let own_node = &world.nodes[0];
    let peer = &world.nodes[1];
    let pod = &world.nodes[0].pods[0];
    assert!(pod.netns.can_ping(peer.underlay(), 56));

    let socket = bind(&pod.netns, VXLAN_PORT);
    socket.send_to(b"opens a flow", (peer.underlay(), PORT)).unwrap();
    bind(&peer.netns, PORT).send_to(b"overlay traffic", (own_node.underlay(), VXLAN_PORT)).unwrap();
    assert_eq!(datagrams_received(&socket, &pod.netns, pod.address), NOTHING);
}
