//! Tests of connections that wait for an endpoint.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use netfabric::{Endpoint, Hold, Holds};

use crate::harness::{Netns, VIP, World, tcp};
use crate::slowdown::stretch;

const STABLE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 42, 255, 255);
const LONG: Duration = Duration::from_secs(60);

fn holds(duration: Duration, holds: &[Hold]) -> Holds {
    let until = Instant::now() + duration;
    holds.iter().map(|hold| (*hold, until)).collect()
}

async fn apply(world: &mut World, endpoints: &[Ipv4Addr], holds: &Holds) -> usize {
    world.set_web_endpoints(endpoints);

    let report = world.pass_with(0, |desired| {
        desired.services.set_stable_addresses([(STABLE_ADDRESS, endpoints.iter().copied().collect())].into());
        desired.services.set_holds(holds.clone());
    });
    report.await.changes
}

fn connect(from: &Netns, address: Ipv4Addr, port: u16) -> JoinHandle<io::Result<String>> {
    from.spawn(move || tcp(SocketAddr::from((address, port)), stretch(Duration::from_secs(20))))
}

async fn until_packets_are_held(world: &World, count: usize) {
    let held_count = || -> usize {
        let listing = world.nodes[0].netns.sh("nft list counter inet skein held");
        listing.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
    };

    while held_count() < count {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn held_connections_reach_a_replacement_that_listens_late() {
    let mut world = World::running(2, 1).await;
    let replacement = world.nodes[1].add_pod();
    world.reconcile_all().await;

    let waiting =
        [Hold::Port { address: VIP, port: 80 }, Hold::NodePort(30080), Hold::Address(STABLE_ADDRESS)];
    let waiting = holds(LONG, &waiting);
    apply(&mut world, &[], &waiting).await;
    assert_eq!(apply(&mut world, &[], &waiting).await, 0, "a second pass has nothing to do");

    let node = &world.nodes[0];
    let clients = [
        connect(&node.pods[0].netns, VIP, 80),
        connect(&node.netns, VIP, 80),
        connect(&world.outside, node.underlay(), 30080),
        connect(&node.pods[0].netns, STABLE_ADDRESS, 8080),
    ];
    until_packets_are_held(&world, clients.len()).await;

    let starting = Hold::StartingEndpoint(Endpoint { address: replacement.address, port: 8080 });
    apply(&mut world, &[replacement.address], &holds(LONG, &[starting])).await;
    world.nodes[0].netns.sh("nft reset counter inet skein held");
    until_packets_are_held(&world, clients.len()).await;

    replacement.netns.serve("late", 8080);
    for client in clients {
        assert!(client.join().unwrap().unwrap().starts_with("late "));
    }

    apply(&mut world, &[replacement.address], &Holds::new()).await;
    let table = world.nodes[0].netns.sh("nft list table inet skein");
    assert!(!table.contains("expires") && !table.contains("chain starting"), "{table}");
}

#[tokio::test]
async fn hold_ends_without_the_fabric() {
    let mut world = World::running(1, 1).await;
    let duration = stretch(Duration::from_millis(800));
    apply(&mut world, &[], &holds(duration, &[Hold::Port { address: VIP, port: 80 }])).await;
    world.nodes[0].fabric = None;

    let start = Instant::now();
    let error = connect(&world.nodes[0].pods[0].netns, VIP, 80).join().unwrap().unwrap_err();

    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    assert!(start.elapsed() > Duration::from_millis(900), "the first SYN was refused");
}

#[tokio::test]
async fn hold_spares_exempt_clients_and_is_lifted_by_the_next_fabric() {
    let mut world = World::running(1, 2).await;
    let [server, client] = [0, 1].map(|index| world.nodes[0].pods[index].clone());

    let exemption = Hold::Exemption { client: server.address, address: STABLE_ADDRESS };
    apply(&mut world, &[server.address], &holds(LONG, &[Hold::Address(STABLE_ADDRESS), exemption])).await;

    let held_client = connect(&client.netns, STABLE_ADDRESS, 8080);
    until_packets_are_held(&world, 1).await;
    server.netns.tcp_greeting(&format!("{STABLE_ADDRESS}:8080")).unwrap();
    client.netns.tcp_greeting(&format!("{VIP}:80")).unwrap();

    let mut desired = world.desired(0);
    desired.services.set_stable_addresses([(STABLE_ADDRESS, [server.address].into())].into());
    world.nodes[0].open_fabric().await;
    assert_eq!(world.nodes[0].fabric.as_mut().unwrap().check(Arc::new(desired)).await, [""; 0]);

    apply(&mut world, &[server.address], &Holds::new()).await;
    held_client.join().unwrap().unwrap();
}
