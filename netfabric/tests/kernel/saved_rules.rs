//! Tests with tables that an administrator has saved, or that an earlier release has left.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use netfabric::encryption::{Encryption, PrivateKey, PublicKey, Slot, Tunnel};
use netfabric::*;

use crate::harness::{Netns, VIP, World};

const BALANCER: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 200);
const HOST_TABLE: &str =
    "nft 'table inet host { chain input { type filter hook input priority 0; tcp dport 23 drop; }; }'";

/// Two nodes, with a Service that has session affinity and an endpoint on each.
async fn world_with_service() -> World {
    let mut world = World::running(2, 1).await;
    world.set_web_endpoints(&[world.nodes[0].pods[0].address, world.nodes[1].pods[0].address]);
    world.services[0].traffic.affinity_seconds = Some(10_800);
    world.reconcile_all().await;

    world
}

fn request(world: &World) -> String {
    world.nodes[0].pods[0].netns.tcp_greeting(&format!("{VIP}:80")).unwrap()
}

fn load(netns: &Netns, listing: &str) {
    netns.sh(&format!("nft -f - <<'END'\n{listing}\nEND"));
}

fn every_feature(world: &World) -> Desired {
    let local = world.nodes[0].pods[0].address;
    let remote = world.nodes[1].pods[0].address;
    let mut desired = world.desired(0);

    desired.allowed_sources.push("198.51.100.0/24".parse().unwrap());
    desired.pods[0].host_ports.push(HostPort {
        protocol: Protocol::Udp,
        port: 514,
        target: 514,
        address: None,
    });
    desired.networks.push(internal_network());
    desired.filters =
        Vec::from([Direction::Ingress, Direction::Egress].map(|direction| filter(local, direction)));
    desired.encryption = encryption();

    let services = &mut desired.services;
    services.insert(load_balancer(1, NetworkId(0), world.services[0].ports[0].endpoints.clone()));
    services.insert(load_balancer(2, NetworkId(1), Vec::new()));
    services.set_dns_port(10_053);
    services.set_registry_port(5001);
    services.set_platform_pods([local].into());
    services.set_private_ports([(7800, Some(world.nodes[1].overlay()))].into());
    services.set_stable_addresses(
        [([10, 42, 255, 1].into(), [local, remote].into()), ([10, 42, 255, 2].into(), [].into())].into(),
    );

    let endpoint = Endpoint { address: world.nodes[0].underlay(), port: 6443 };
    services.set_preference(Some(preference::Preference {
        address: [10, 43, 0, 1].into(),
        port: 443,
        endpoint,
    }));

    let holds = [Hold::NodePort(30_002), Hold::StartingEndpoint(endpoint)];
    services.set_holds(holds.map(|hold| (hold, Instant::now() + Duration::from_secs(600))).into());

    desired
}

fn internal_network() -> Network {
    Network {
        id: NetworkId(1),
        name: "internal".into(),
        cidr: "10.44.0.0/16".parse().unwrap(),
        vni: 4201,
        block: "10.44.1.0/24".parse().unwrap(),
        overlay: [10, 44, 1, 0].into(),
        options: NetworkOptions {
            is_internal: true,
            gateway: None,
            fixed: [([10, 44, 1, 9].into(), "n2".into())].into(),
        },
    }
}

fn filter(pod: Ipv4Addr, direction: Direction) -> Filter {
    let ports = vec![(6, 80..=80), (6, 8000..=8080), (17, 53..=53), (132, 0..=65_535)];
    let allowed = vec![
        Allowed {
            peers: vec![RangeInclusive::new(Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST)],
            proxies: true,
            ports: Some(ports),
        },
        Allowed { peers: vec![pod..=pod, Ipv4Addr::new(10, 43, 0, 3)..=VIP], proxies: true, ports: None },
    ];

    Filter { pod, direction, allowed }
}

fn encryption() -> Encryption {
    let tunnel = |slot: Slot| Tunnel {
        slot,
        port: 7444 + slot as u16,
        private_key: PrivateKey([8; 32]),
        public_key: PublicKey([9; 32]),
        peers: Default::default(),
    };

    Encryption {
        tunnels: vec![tunnel(Slot::First), tunnel(Slot::Second)],
        sends_through: Some(Slot::First),
        refuses_clear_text: true,
        numbers: [("n1".into(), 1), ("n2".into(), 2)].into(),
    }
}

fn load_balancer(number: u8, network: NetworkId, endpoints: Vec<Endpoint>) -> Service {
    let port = u16::from(number);
    let sources = Some(vec!["192.168.77.0/24".parse().unwrap()]);

    Service {
        id: ServiceId(format!("default/balancer-{number}")),
        vip: [10, 43, 2, number].into(),
        ports: vec![ServicePort {
            protocol: Protocol::Tcp,
            port,
            node_port: Some(30_000 + port),
            endpoints,
            local: Vec::new(),
        }],
        traffic: Traffic {
            network: Some(network),
            affinity_seconds: None,
            internal_local: false,
            external_local: true,
            balancer: Some(Balancer { address: BALANCER, held: true, by_agent: false, sources }),
        },
    }
}

/// Adds the tables of load balancers and drills.
fn add_other_tables(netns: &Netns) {
    let listeners = ["0.0.0.0:80", "192.168.77.1:81", "[::]:82", "[2001:db8::1]:83"];
    let isolation = drill::Isolation {
        delay: Duration::from_secs(600),
        duration: Duration::from_secs(600),
        mesh_port: 7443,
        nodes: vec!["192.168.77.2:6443".parse().unwrap()],
        listeners: listeners.map(|socket| (Protocol::Tcp, socket.parse().unwrap())).into(),
        stop_token: [0xa5; 16],
    };

    netns.run(|| arp::yield_when_announced(&[BALANCER].into())).unwrap();
    netns.run(|| netfabric::handover::forward(&[(BALANCER, [192, 168, 77, 2].into())].into())).unwrap();
    netns.run(move || drill::isolate(&isolation)).unwrap();
}

/// The chains that the layout's source code names literally.
fn chains_in_source() -> Vec<String> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/table/layout");
    let files = directory
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .chain([directory.with_extension("rs")]);
    let source: String = files.map(|file| std::fs::read_to_string(file).unwrap()).collect();

    let names =
        source.split("_chain(").filter_map(|call| call.trim_start().strip_prefix('"')?.split('"').next());
    names.map(String::from).collect()
}

/// The rules as text and as the kernel's instructions, without counts and the numbers of anonymous sets.
fn meaning(netns: &Netns) -> String {
    netns.sh(r"nft --stateless list ruleset
          nft --debug=netlink list ruleset | sed -En 's/__(set|map)[0-9]+//; s/pkts.*//; /^  \[/p'")
}

#[tokio::test]
async fn listing_of_every_feature_loads_at_boot_with_the_same_meaning() {
    let mut world = world_with_service().await;
    let netns = world.nodes[0].netns.clone();
    netns.sh(HOST_TABLE);
    request(&world);

    let mut listings = String::new();
    for desired in [world.desired(0), every_feature(&world)] {
        // The rules for WireGuard do not need a kernel that has it.
        let report = world.nodes[0].fabric.as_mut().unwrap().reconcile(Arc::new(desired)).await;
        assert!(report.failures.iter().all(|failure| failure.subject != Subject::Rules), "{report:?}");
        add_other_tables(&netns);

        let listing = netns.sh("nft list ruleset");
        let booted = Netns::new();
        load(&booted, &listing);
        assert_eq!(meaning(&booted), meaning(&netns));
        listings += &listing;
    }

    let mut chains = chains_in_source();
    assert!(chains.contains(&"tunnel_leave".to_owned()), "{chains:?}");
    chains.retain(|chain| !listings.contains(&format!("chain {chain} {{")));
    assert!(chains.is_empty(), "add the features of {chains:?} to every_feature");
    assert!(listings.contains("table arp skein_drill"));
}

#[tokio::test]
async fn saved_table_is_brought_up_to_date() {
    let mut world = world_with_service().await;
    let netns = world.nodes[0].netns.clone();
    netns.sh(HOST_TABLE);
    let listing = netns.sh("nft list ruleset");

    // Without a flush, every rule is there twice.
    load(&netns, &listing);
    world.reconcile_all().await;
    assert!(listing.contains(&netns.sh("nft list table inet skein")));

    let pod = world.nodes[0].add_serving_pod();
    world.set_web_endpoints(&[pod.address]);
    load(&netns, &format!("flush ruleset\n{listing}"));
    world.nodes[0].open_fabric().await;
    world.reconcile_all().await;

    assert!(request(&world).starts_with(&pod.uid));
    assert!(world.full_pass(0).await.is_quiet());
    assert!(netns.sh("nft list table inet host").contains("tcp dport 23 drop"));
}

#[tokio::test]
async fn upgrade_replaces_the_slot_maps_and_keeps_session_affinity() {
    let mut world = world_with_service().await;
    let netns = world.nodes[0].netns.clone();
    let response = request(&world);
    world.nodes[0].fabric = None;

    netns.sh(&format!(
        "for chain in slot_0 slot_1 translate translate_out; do nft flush chain inet skein $chain; done
         nft 'delete map inet skein vip_endpoints; delete map inet skein port_endpoints
         add map inet skein vip_slots {{ type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; }}
         add map inet skein port_slots {{ type inet_proto . inet_service . mark : ipv4_addr . inet_service; }}
         add element inet skein vip_slots {{ {VIP} . tcp . 80 . 0 : 10.42.1.10 . 8080 }}
         add chain inet skein slot_2
         add rule inet skein slot_2 dnat ip to meta l4proto . th dport . (meta mark & 0 | 0x20000) map @port_slots
         add rule inet skein slot_0 dnat ip to ip daddr . meta l4proto . th dport . (meta mark & 0) map @vip_slots'"
    ));
    world.nodes[0].open_fabric().await;
    world.reconcile_all().await;

    assert!(!netns.sh("nft list ruleset").contains("_slots"));
    assert!(netns.sh("nft list set inet skein clients").contains("10.42.1.10"));
    assert_eq!(request(&world), response);
    assert!(world.full_pass(0).await.is_quiet());
}
