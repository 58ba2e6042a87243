//! Tests of Service addresses and NodePorts: load balancing, rejected connections, and no hangs while
//! endpoints change.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use netfabric::{HostPort, Protocol};

use crate::harness::{Netns, VIP, World, tcp, udp};
use crate::slowdown::stretch;

fn vip() -> String {
    format!("{VIP}:80")
}

#[tokio::test]
async fn service_is_reachable_from_pods_and_hosts() {
    let mut world = World::running(2, 1).await;
    let remote = world.nodes[1].pods[0].address;
    world.set_web_endpoints(&[remote]);
    world.reconcile_all().await;

    let [a, b] = [&world.nodes[0], &world.nodes[1]];
    assert_eq!(a.pods[0].netns.tcp_greeting(&vip()).unwrap(), format!("n2-10 {}", a.pods[0].address));
    assert_eq!(a.pods[0].netns.udp_greeting(&vip()).unwrap(), format!("n2-10 {}", a.pods[0].address));
    assert_eq!(a.netns.tcp_greeting(&vip()).unwrap(), format!("n2-10 {}", a.overlay()));
    assert_eq!(b.netns.tcp_greeting(&vip()).unwrap(), format!("n2-10 {}", b.overlay()));
}

#[tokio::test]
async fn service_is_reachable_from_its_own_endpoint() {
    let mut world = World::running(1, 2).await;
    let endpoint_pod = world.nodes[0].pods[0].clone();
    world.set_web_endpoints(&[endpoint_pod.address]);
    world.reconcile_all().await;

    let node = &world.nodes[0];
    let neighbour = &node.pods[1];
    assert_eq!(neighbour.netns.tcp_greeting(&vip()).unwrap(), format!("n1-10 {}", neighbour.address));

    // A pod that reaches itself sees the node as the source. Otherwise its reply would never leave the pod.
    assert_eq!(endpoint_pod.netns.tcp_greeting(&vip()).unwrap(), format!("n1-10 {}", node.overlay()));
    assert_eq!(endpoint_pod.netns.udp_greeting(&vip()).unwrap(), format!("n1-10 {}", node.overlay()));
}

#[tokio::test]
async fn node_ports_are_reachable_on_every_node() {
    let mut world = World::running(3, 1).await;
    let endpoint = world.nodes[1].pods[0].address;
    world.set_web_endpoints(&[endpoint]);
    world.reconcile_all().await;

    for node in &world.nodes {
        let address = format!("{}:30080", node.underlay());
        let source: Ipv4Addr = if node.number == 2 { [192, 168, 77, 254].into() } else { node.overlay() };
        assert_eq!(world.outside.tcp_greeting(&address).unwrap(), format!("n2-10 {source}"), "{address}");
        assert_eq!(world.outside.udp_greeting(&address).unwrap(), format!("n2-10 {source}"), "{address}");

        for client in &world.nodes {
            assert!(client.netns.tcp_greeting(&address).is_ok(), "{} at {address}", client.name);
            assert!(
                client.pods[0].netns.tcp_greeting(&address).is_ok(),
                "{} at {address}",
                client.pods[0].uid
            );
        }
    }
}

#[tokio::test]
async fn host_port_forwards_until_its_pod_is_removed() {
    let mut world = World::running(2, 2).await;
    let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| HostPort {
        protocol,
        port: 8081,
        target: 8080,
        address: None,
    });

    world.nodes[0].pods[1].host_ports = ports.to_vec();
    world.reconcile_all().await;

    let [own_node, other_node] = [&world.nodes[0], &world.nodes[1]];
    let address = format!("{}:8081", own_node.underlay());
    assert_eq!(
        world.outside.tcp_greeting(&address).unwrap(),
        "n1-11 192.168.77.254",
        "the client's own address is seen"
    );
    assert_eq!(world.outside.udp_greeting(&address).unwrap(), "n1-11 192.168.77.254");

    for client in [
        &own_node.netns,
        &other_node.netns,
        &own_node.pods[0].netns,
        &own_node.pods[1].netns,
        &other_node.pods[0].netns,
    ] {
        assert!(client.tcp_greeting(&address).unwrap().starts_with("n1-11 "));
        assert!(client.udp_greeting(&address).unwrap().starts_with("n1-11 "));
    }

    let other_node_error =
        world.outside.tcp_greeting(&format!("{}:8081", other_node.underlay())).unwrap_err();
    assert_eq!(other_node_error.kind(), ErrorKind::ConnectionRefused, "no other node has it");
    assert_eq!(world.full_pass(0).await.changes, 0, "a second pass has nothing to do");

    world.nodes[0].pods.pop();
    world.reconcile_all().await;
    let removed_error = world.outside.tcp_greeting(&address).unwrap_err();
    assert_eq!(removed_error.kind(), ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn without_endpoints_connections_are_refused_at_once() {
    let mut world = World::running(1, 1).await;
    world.set_web_endpoints(&[]);
    world.reconcile_all().await;

    let node = &world.nodes[0];
    let assert_refused = |from: &Netns, to: String| {
        let started = Instant::now();
        let error = from.tcp_greeting(&to).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}: {error}");
        assert!(started.elapsed() < stretch(Duration::from_millis(300)), "{to} took {:?}", started.elapsed());
    };

    assert_refused(&node.pods[0].netns, vip());
    assert_refused(&node.netns, vip());
    assert_refused(&world.outside, format!("{}:30080", node.underlay()));
    assert_refused(&node.pods[0].netns, "10.43.9.9:1234".to_owned());
    assert_eq!(node.pods[0].netns.udp_greeting(&vip()).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    let counters = node.netns.sh("nft list counters table inet skein");
    assert!(!counters.contains("counter untranslated {\n\t\tpackets 0"), "{counters}");
    assert!(!counters.contains("counter no_endpoints {\n\t\tpackets 0"), "{counters}");
}

/// Opens new connections continuously until it is stopped.
struct Load {
    stop: Arc<AtomicBool>,
    connections: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<Vec<String>>>,
}

impl Load {
    fn start(from: &[&Netns], to: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let connections = Arc::new(AtomicUsize::new(0));

        let to: SocketAddr = to.parse().unwrap();
        let threads = from.iter().map(|netns| {
            let stop = stop.clone();
            let connections = connections.clone();
            netns.spawn(move || {
                let mut failures = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    if let Err(error) = tcp(to, Duration::from_millis(900)) {
                        failures.push(format!("after {:?}: {error}", started.elapsed()));
                    }
                    connections.fetch_add(1, Ordering::Relaxed);
                }

                failures
            })
        });

        Self { threads: threads.collect(), stop, connections }
    }

    /// Waits until every client has reconnected.
    async fn wait_for_progress(&self) {
        let target_count = self.connections.load(Ordering::Relaxed) + 2 * self.threads.len();
        let progress = async {
            while self.connections.load(Ordering::Relaxed) < target_count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(stretch(Duration::from_secs(10)), progress).await.expect("connections are made");
    }

    fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let failures: Vec<String> =
            self.threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        let connections = self.connections.load(Ordering::Relaxed);
        assert_eq!(failures, Vec::<String>::new(), "of {connections}");

        connections
    }
}

#[tokio::test]
async fn scaling_up_and_down_loses_no_connection() {
    let mut world = World::running(2, 5).await;
    let local: Vec<_> = world.nodes[0].pods.iter().map(|pod| pod.address).collect();
    let remote: Vec<_> = world.nodes[1].pods.iter().map(|pod| pod.address).collect();
    let endpoints = [remote[0], local[0], remote[1], local[1], remote[2]];
    world.set_web_endpoints(&endpoints[..1]);
    world.reconcile_all().await;

    let clients = [world.nodes[0].pods[4].netns.clone(), world.nodes[1].netns.clone()];
    let load = Load::start(&[&clients[0], &clients[1]], &vip());

    for _ in 0..8 {
        for count in [2, 3, 4, 5, 4, 3, 2, 1, 5, 1] {
            // From the front, so that slots in the middle have to move.
            let subset: Vec<_> =
                if count % 2 == 0 { endpoints[5 - count..].to_vec() } else { endpoints[..count].to_vec() };
            world.set_web_endpoints(&subset);
            world.reconcile_all().await;
            load.wait_for_progress().await;
        }
    }

    let connections = load.stop();
    println!("{connections} new connections while endpoints changed 80 times");
    assert!(connections > 300, "only {connections} connections: nothing was tested");
}

#[tokio::test]
async fn connection_that_races_with_a_change_reaches_the_first_endpoint() {
    let mut world = World::running(1, 2).await;
    let endpoints: Vec<_> = world.nodes[0].pods.iter().map(|pod| pod.address).collect();
    world.set_web_endpoints(&endpoints);
    world.reconcile_all().await;
    world.nodes[0].fabric = None;

    let node = &world.nodes[0];
    let node_port = format!("{}:30080", node.underlay());

    // What a packet can see while a transaction commits: a deleted slot, and new chains without their rules.
    let deleted_slot = format!(
        "delete element inet skein vip_endpoints {{ 0x10000 . {VIP} . tcp . 80 }}; \
         delete element inet skein port_endpoints {{ 0x10000 . tcp . 30080 }}"
    );
    for change in [&deleted_slot, "flush chain inet skein slot_1", "flush chain inet skein draw_2"] {
        node.netns.sh(&format!("nft '{change}'"));

        for _ in 0..20 {
            assert!(node.netns.tcp_greeting(&vip()).expect(change).starts_with(&node.pods[0].uid));
            assert!(world.outside.tcp_greeting(&node_port).expect(change).starts_with(&node.pods[0].uid));
        }
    }
}

#[tokio::test]
async fn every_endpoint_gets_its_share() {
    let mut world = World::running(1, 4).await;
    let endpoints: Vec<_> = world.nodes[0].pods.iter().map(|pod| pod.address).collect();
    world.set_web_endpoints(&endpoints);
    world.reconcile_all().await;

    let greetings: Vec<String> = world.nodes[0].netns.run(|| {
        let to = (VIP, 80).into();
        (0..400).map(|_| tcp(to, stretch(Duration::from_secs(1))).unwrap()).collect()
    });
    for pod in &world.nodes[0].pods {
        let count = greetings.iter().filter(|greeting| greeting.starts_with(&pod.uid)).count();
        assert!((50..150).contains(&count), "{} got {count} of 400", pod.uid);
    }
}

#[tokio::test]
async fn udp_clients_of_a_removed_endpoint_move_to_another() {
    let mut world = World::running(2, 1).await;
    let [local, remote] = [world.nodes[0].pods[0].address, world.nodes[1].pods[0].address];
    world.set_web_endpoints(&[remote]);
    world.reconcile_all().await;

    // A single socket, so the kernel always sees the same flow.
    let socket = world.nodes[0].netns.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect((VIP, 80)).unwrap();
        socket.set_read_timeout(Some(stretch(Duration::from_secs(1)))).unwrap();
        socket
    });
    assert!(udp(&socket).unwrap().starts_with("n2-10"));

    world.set_web_endpoints(&[local]);
    world.reconcile_all().await;
    assert!(udp(&socket).unwrap().starts_with("n1-10"));
}

#[tokio::test]
async fn unanswered_syn_is_retried_at_another_endpoint() {
    let mut world = World::running(2, 1).await;
    let [local, remote] = [world.nodes[0].pods[0].address, world.nodes[1].pods[0].address];
    world.set_web_endpoints(&[remote]);
    world.reconcile_all().await;

    // Populate the ARP cache, as gossip between nodes would. Otherwise the SYN waits for ARP.
    assert!(world.nodes[0].netns.can_ping(world.nodes[1].underlay(), 56));

    world.bridge.sh("ip link set p2 down");
    let client = world.nodes[0].netns.spawn(|| {
        let started = Instant::now();
        (tcp((VIP, 80).into(), Duration::from_secs(10)), started.elapsed())
    });
    let node = world.nodes[0].netns.clone();
    let is_in_flight = || {
        let table = node.sh("conntrack -L -p tcp 2>/dev/null");
        table.lines().any(|line| line.contains("dst=10.43.1.1") && line.contains("SYN_SENT"))
    };
    let in_flight = async {
        while !is_in_flight() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    tokio::time::timeout(stretch(Duration::from_secs(5)), in_flight).await.expect("the SYN is in flight");
    world.set_web_endpoints(&[local]);
    let report = world.pass(0).await;
    assert_eq!(report.failures, []);

    let (greeting, elapsed) = client.join().unwrap();
    assert!(greeting.unwrap().starts_with("n1-10"));

    println!("a SYN that was in flight was answered elsewhere after {elapsed:?}");
    assert!(elapsed < Duration::from_millis(2500), "{elapsed:?}");
}

#[tokio::test]
async fn established_connections_persist_until_the_node_is_dead() {
    let mut world = World::running(2, 1).await;
    let [local, remote] = [world.nodes[0].pods[0].address, world.nodes[1].pods[0].address];
    world.set_web_endpoints(&[remote]);
    world.reconcile_all().await;

    let stream = world.nodes[0].netns.run(|| std::net::TcpStream::connect((VIP, 80)).unwrap());
    let tracked_count = |world: &World| {
        let table = world.nodes[0].netns.sh("conntrack -L -p tcp 2>/dev/null");
        table.lines().filter(|line| line.contains("dst=10.43.1.1") && line.contains("ESTABLISHED")).count()
    };
    world.set_web_endpoints(&[local]);
    world.reconcile_all().await;
    assert_eq!(tracked_count(&world), 1, "a graceful removal keeps the connection");

    world.dead_nodes = vec![2];
    assert_eq!(world.pass(0).await.failures, []);
    assert_eq!(tracked_count(&world), 0);
    assert_eq!(world.pass(0).await.changes, 0, "cut once only");

    drop(stream);
}

#[tokio::test]
async fn two_services_with_one_address_do_not_mix() {
    let mut world = World::running(1, 2).await;
    let [first, second] = [world.nodes[0].pods[0].address, world.nodes[0].pods[1].address];
    world.set_web_endpoints(&[first]);

    let mut duplicate = world.services[0].clone();
    duplicate.id = "default/zz-other".into();

    for port in &mut duplicate.ports {
        port.endpoints[0].address = second;
    }

    world.services.push(duplicate);
    let report = world.pass(0).await;
    assert_eq!(report.failures.len(), 4, "two protocols, address and node port each: {report:?}");
    assert!(report.failures[0].reason.to_string().contains("already belongs to default/web"), "{report:?}");
    assert!(world.nodes[0].netns.tcp_greeting(&vip()).unwrap().starts_with("n1-10"));
}

#[tokio::test]
async fn local_node_port_without_an_endpoint_serves_only_its_own_node() {
    let mut world = World::running(2, 1).await;
    let remote = world.nodes[1].pods[0].clone();
    let node_port = format!("{}:30080", world.nodes[0].underlay());
    world.set_web_endpoints(&[remote.address]);
    world.services[0].traffic.external_local = true;

    for affinity_seconds in [None, Some(60)] {
        world.services[0].traffic.affinity_seconds = affinity_seconds;
        world.reconcile_all().await;

        for client in [&world.nodes[0].netns, &world.nodes[0].pods[0].netns] {
            assert!(client.tcp_greeting(&node_port).unwrap().starts_with(&remote.uid));
            assert!(client.udp_greeting(&node_port).unwrap().starts_with(&remote.uid));
        }

        for result in [world.outside.tcp_greeting(&node_port), world.outside.udp_greeting(&node_port)] {
            assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
        }
        assert!(world.full_pass(0).await.is_quiet());
    }

    let local = world.nodes[0].pods[0].clone();
    world.services[0].ports[0].local.push(netfabric::Endpoint { address: local.address, port: 8080 });
    world.pass(0).await;
    assert_eq!(world.outside.tcp_greeting(&node_port).unwrap(), format!("{} 192.168.77.254", local.uid));
}
