//! Sample data for the planner's tests: a node `a` with two peers, pods and services.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use crate::desired::{
    Desired, DnsAddresses, Endpoint, LocalNode, LocalPod, Network, NetworkId, NodeName, Peer, PeerNetwork,
    PodUid, Protocol, Service, ServiceId, ServicePort,
};
use crate::observed::{Observed, Underlay};

pub fn pod(last_octet: u8) -> LocalPod {
    LocalPod {
        uid: PodUid(format!("pod-{last_octet}")),
        address: Ipv4Addr::new(10, 42, 1, last_octet),
        netns: PathBuf::from(format!("/proc/{last_octet}/ns/net")),
        host_ports: Vec::new(),
        interface: Default::default(),
    }
}

pub fn peer(name: &str, number: u8) -> Peer {
    let block = format!("10.42.{number}.0/24").parse().unwrap();
    let peer_network = PeerNetwork { id: NetworkId(0), block, overlay: Ipv4Addr::new(10, 42, number, 0) };
    Peer {
        name: NodeName::from(name),
        underlay: IpAddr::from([192, 168, 0, number]),
        networks: vec![peer_network],
        serves_dns: true,
    }
}

pub fn service(name: &str, last_octet: u8, endpoints: &[u8]) -> Service {
    let endpoints = endpoints
        .iter()
        .map(|end| Endpoint { address: Ipv4Addr::new(10, 42, 1, *end), port: 8080 })
        .collect();
    let port = ServicePort {
        protocol: Protocol::Tcp,
        port: 80,
        node_port: Some(30000 + u16::from(last_octet)),
        local: Vec::new(),
        endpoints,
    };

    Service {
        id: ServiceId::from(name),
        vip: Ipv4Addr::new(10, 43, 1, last_octet),
        ports: vec![port],
        traffic: Default::default(),
    }
}

pub fn desired() -> Desired {
    Desired {
        node: LocalNode { name: NodeName::from("a"), underlay: IpAddr::from([192, 168, 0, 1]) },
        networks: vec![Network {
            id: NetworkId(0),
            name: "default".to_owned(),
            cidr: "10.42.0.0/16".parse().unwrap(),
            vni: 4200,
            block: "10.42.1.0/24".parse().unwrap(),
            overlay: Ipv4Addr::new(10, 42, 1, 0),
            options: Default::default(),
        }],
        peers: vec![peer("b", 2), peer("c", 3)],
        pods: vec![pod(10), pod(11)],
        services: [service("web", 1, &[10, 11]), service("idle", 2, &[])].into_iter().collect(),
        service_cidr: "10.43.0.0/16".parse().unwrap(),
        node_port_addresses: BTreeSet::from([Ipv4Addr::new(192, 168, 0, 1)]),
        node_port_ranges: Vec::new(),
        vxlan_port: 4789,
        encryption: Default::default(),
        checksum_offload: Default::default(),
        filters: Vec::new(),
        allowed_sources: Vec::new(),
        dead_blocks: BTreeSet::new(),
        dns: Some(DnsAddresses {
            local: Ipv4Addr::new(10, 43, 0, 10),
            fallback: Ipv4Addr::new(10, 43, 0, 11),
        }),
    }
}

/// A host without any skein configuration.
pub fn empty_host() -> Observed {
    let underlay = Underlay { link: crate::net::LinkName::foreign("eth0"), mtu: 1500, prefix_length: 24 };
    let mut observed = Observed::default();
    observed.underlays.insert(IpAddr::from([192, 168, 0, 1]), underlay);
    observed.sysctls.insert("net/ipv4/ip_forward".to_owned(), "0".to_owned());
    observed
}
