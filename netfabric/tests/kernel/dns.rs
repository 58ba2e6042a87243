//! DNS tests, using `dig` inside pods.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use netfabric::Protocol;
use netfabric::dns::{
    DnsServer, NamedEndpoint, NamedPod, NamedPort, NamedService, Records, ServiceAddresses, Sockets,
};
use socket2::{Domain, Socket};
use tokio::sync::watch;

use crate::harness::{Netns, OUTSIDE_ADDRESS, VIP, World};
use crate::slowdown::stretch;

const LOCAL_DNS: &str = "10.43.0.10";
const FALLBACK_DNS: &str = "10.43.0.11";

fn records(count: u8) -> Records {
    let service = |name: String, vip| NamedService {
        name,
        namespace: "default".to_owned(),
        addresses: ServiceAddresses::Vip(vip),
        endpoints: Vec::new(),
        ports: vec![NamedPort { name: Some("http".to_owned()), protocol: Protocol::Tcp, port: 80 }],
    };

    let mut services = vec![service("web".to_owned(), VIP)];
    services.extend((0..count).map(|n| service(format!("s{n}"), Ipv4Addr::new(10, 43, 2, n))));

    let addresses = ServiceAddresses::Alias("web.default.svc.cluster.local".to_owned());
    services.push(NamedService { addresses, ..service("other".to_owned(), VIP) });

    let pod =
        NamedPod { namespace: "default".to_owned(), address: [10, 42, 1, 10].into(), names: Vec::new() };
    let endpoint =
        |last| NamedEndpoint { address: [10, 42, 9, last].into(), hostname: None, ports: Vec::new() };
    let addresses = ServiceAddresses::Endpoints;
    let endpoints = (1..=50).map(endpoint).collect();
    services.push(NamedService { addresses, endpoints, ..service("many".to_owned(), VIP) });

    Records::build("default", &services, &[pod])
}

/// Starts a server on these addresses in a namespace. Also returns the sender that updates its records.
fn start_server(
    netns: &Netns,
    addresses: Vec<SocketAddr>,
    upstream: Vec<SocketAddr>,
) -> (DnsServer, watch::Sender<Records>) {
    let sockets = netns.run(move || Sockets::bind(&addresses).unwrap());
    let (sender, receiver) = watch::channel(records(0));
    let mut server = DnsServer::new(receiver, upstream, [10, 43, 0, 10].into());
    server.listen_on(sockets).unwrap();
    (server, sender)
}

async fn dig(netns: &Netns, arguments: &str) -> String {
    let netns = netns.clone();
    let arguments = arguments.to_owned();
    let task = tokio::task::spawn_blocking(move || netns.sh(&format!("dig +tries=1 +time=3 {arguments}")));
    task.await.unwrap()
}

fn listen_addresses(world: &World, index: usize) -> Vec<SocketAddr> {
    vec![format!("{LOCAL_DNS}:53").parse().unwrap(), (world.nodes[index].overlay(), 53).into()]
}

#[tokio::test]
async fn pods_find_services_and_pods_by_name() {
    let world = World::running(1, 1).await;
    let (_server, _sender) = start_server(&world.nodes[0].netns, listen_addresses(&world, 0), Vec::new());

    let pod = &world.nodes[0].pods[0].netns;
    let dig_short =
        async |arguments: &str| dig(pod, &format!("@{LOCAL_DNS} +short {arguments}")).await.trim().to_owned();
    assert_eq!(dig_short("web.default.svc.cluster.local").await, "10.43.1.1");
    assert_eq!(dig_short("+tcp WEB.default.SVC.cluster.local").await, "10.43.1.1");
    assert_eq!(
        dig_short("other.default.svc.cluster.local").await,
        "web.default.svc.cluster.local.\n10.43.1.1",
        "an alias"
    );

    assert_eq!(dig_short("TXT dns-version.cluster.local").await, "\"1.1.0\"");
    assert_eq!(dig_short("10-42-1-10.default.pod.cluster.local").await, "10.42.1.10");
    assert_eq!(dig_short("-x 10.43.1.1").await, "web.default.svc.cluster.local.");
    assert_eq!(
        dig_short("SRV _http._tcp.web.default.svc.cluster.local").await,
        "0 100 80 web.default.svc.cluster.local."
    );
}

#[tokio::test]
async fn missing_names_and_missing_types_are_distinguished() {
    let world = World::running(1, 1).await;
    let (_server, _sender) = start_server(&world.nodes[0].netns, listen_addresses(&world, 0), Vec::new());
    let pod = &world.nodes[0].pods[0].netns;
    let missing_name = dig(pod, &format!("@{LOCAL_DNS} nope.default.svc.cluster.local")).await;
    assert!(missing_name.contains("status: NXDOMAIN") && missing_name.contains("SOA"), "{missing_name}");

    let no_v6 = dig(pod, &format!("@{LOCAL_DNS} AAAA web.default.svc.cluster.local")).await;
    assert!(no_v6.contains("status: NOERROR") && no_v6.contains("ANSWER: 0"), "{no_v6}");
    assert!(no_v6.contains("SOA"), "clients may remember it: {no_v6}");

    let ancestor = dig(pod, &format!("@{LOCAL_DNS} default.svc.cluster.local")).await;
    assert!(ancestor.contains("status: NOERROR") && ancestor.contains("ANSWER: 0"), "{ancestor}");

    let start = Instant::now();
    let external = dig(pod, &format!("@{LOCAL_DNS} example.com")).await;
    assert!(external.contains("status: SERVFAIL"), "{external}");
    assert!(start.elapsed() < stretch(Duration::from_secs(1)));
}

#[tokio::test]
async fn record_changes_take_effect_immediately() {
    let world = World::running(1, 1).await;
    let (_server, sender) = start_server(&world.nodes[0].netns, listen_addresses(&world, 0), Vec::new());
    let pod = &world.nodes[0].pods[0].netns;
    let query = format!("@{LOCAL_DNS} +short s7.default.svc.cluster.local");
    assert_eq!(dig(pod, &query).await, "");

    sender.send(records(8)).unwrap();
    assert_eq!(dig(pod, &query).await.trim(), "10.43.2.7");
}

#[tokio::test]
async fn other_names_are_forwarded_and_cached() {
    let world = World::running(1, 1).await;
    // A second skein server acts as the upstream and has the names that the node forwards: in-addr.arpa is
    // outside the cluster domain.
    let outside: SocketAddr = format!("{OUTSIDE_ADDRESS}:53").parse().unwrap();
    let (server, _outside_sender) = start_server(&world.outside, vec![outside], Vec::new());
    let dead_upstream: SocketAddr = "192.168.77.254:5353".parse().unwrap();
    let sockets = world.nodes[0].netns.run(|| Sockets::bind(&["10.42.1.0:53".parse().unwrap()]).unwrap());
    let (_sender, receiver) = watch::channel(Records::default());

    // The forwarder creates its sockets in the runtime's namespace, so query from there.
    let node = world.nodes[0].netns.clone();
    let (stop_sender, stop_receiver) = std::sync::mpsc::channel::<()>();
    let (ready_sender, ready_receiver) = std::sync::mpsc::channel::<()>();
    let thread = node.spawn(move || {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let _inside = runtime.enter();
        let mut server = DnsServer::new(receiver, vec![dead_upstream, outside], [10, 43, 0, 10].into());
        server.listen_on(sockets).unwrap();
        ready_sender.send(()).unwrap();

        let _ = stop_receiver.recv();
    });

    ready_receiver.recv().unwrap();
    let pod = &world.nodes[0].pods[0].netns;
    let query = "@10.42.1.0 +short -x 10.43.1.1";
    assert_eq!(dig(pod, query).await.trim(), "web.default.svc.cluster.local.");

    drop(server);
    assert_eq!(dig(pod, query).await.trim(), "web.default.svc.cluster.local.", "from the cache");

    drop(stop_sender);
    thread.join().unwrap();
}

#[tokio::test]
async fn other_nodes_answer_while_the_local_server_is_down() {
    let world = World::running(3, 1).await;
    let mut servers: Vec<_> = (0..3)
        .map(|index| start_server(&world.nodes[index].netns, listen_addresses(&world, index), Vec::new()))
        .collect();
    let pod = &world.nodes[0].pods[0].netns;
    let query_to = |server: &str| format!("@{server} +short web.default.svc.cluster.local");

    for _ in 0..6 {
        assert_eq!(dig(pod, &query_to(FALLBACK_DNS)).await.trim(), "10.43.1.1");
    }

    let connections = world.nodes[0].netns.sh("conntrack -L -p udp 2>/dev/null");
    assert!(
        !connections.contains("dst=10.43.0.10"),
        "the local address costs no tracked connection: {connections}"
    );

    drop(servers.remove(0));
    tokio::task::yield_now().await;

    for options in ["+notcp", "+tcp"] {
        assert_eq!(dig(pod, &format!("{options} {}", query_to(LOCAL_DNS))).await.trim(), "10.43.1.1");
    }

    assert_eq!(dig(pod, &query_to(FALLBACK_DNS)).await.trim(), "10.43.1.1");
}

#[tokio::test]
async fn query_is_dropped_without_a_server() {
    let world = World::running(1, 1).await;
    let error = world.nodes[0].pods[0].netns.udp_greeting(&format!("{LOCAL_DNS}:53")).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
}

#[tokio::test]
async fn responses_respect_the_clients_size_limit() {
    let world = World::running(1, 1).await;
    let (_server, _sender) = start_server(&world.nodes[0].netns, listen_addresses(&world, 0), Vec::new());

    for (options, expected) in [
        ("+ignore +noedns many.default.svc", " tc "),
        ("+ignore +bufsize=600 many.default.svc", " tc "),
        ("+ignore many.default.svc", "ANSWER: 50"),
        ("SRV many.default.svc", "ANSWER: 50, AUTHORITY: 0, ADDITIONAL: 51"),
        ("+edns=1 +noednsnegotiation web.default.svc", "status: BADVERS"),
    ] {
        let answer =
            dig(&world.nodes[0].pods[0].netns, &format!("@{LOCAL_DNS} {options}.cluster.local")).await;
        assert!(answer.contains(expected), "{options}: {answer}");
    }
}

#[tokio::test]
async fn another_node_answers_for_a_frozen_server() {
    let world = World::running(2, 1).await;
    let node = &world.nodes[0];
    let (_other, _records) = start_server(&world.nodes[1].netns, listen_addresses(&world, 1), Vec::new());

    // The server runs only while this runtime is driven.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

    let netns = node.netns.clone();
    let addresses = listen_addresses(&world, 0);
    let (runtime, _frozen) = node.netns.run(move || {
        let server = runtime.block_on(async {
            let server = start_server(&netns, addresses, Vec::new());
            while !netns.sh("nft list set inet skein dns_alive").contains(LOCAL_DNS) {
                tokio::task::yield_now().await;
            }
            server
        });

        while netns.sh("nft list set inet skein dns_alive").contains(LOCAL_DNS) {
            std::thread::sleep(Duration::from_millis(100));
        }

        (runtime, server)
    });

    for client in [&node.pods[0].netns, &node.netns] {
        for options in ["+notcp", "+tcp"] {
            let answer =
                dig(client, &format!("{options} @{LOCAL_DNS} +short web.default.svc.cluster.local")).await;
            assert_eq!(answer.trim(), "10.43.1.1");
        }
    }

    runtime.shutdown_background();
}

#[tokio::test]
async fn one_pod_cannot_take_all_tcp_connections() {
    use tokio::io::AsyncReadExt;

    let world = World::running(1, 2).await;
    let (_server, _sender) = start_server(&world.nodes[0].netns, listen_addresses(&world, 0), Vec::new());
    let [greedy_pod, other_pod] = [0, 1].map(|index| &world.nodes[0].pods[index].netns);
    // One more than the limit for a client.
    let mut streams: Vec<_> =
        greedy_pod.run(|| (0..257).map(|_| std::net::TcpStream::connect((LOCAL_DNS, 53)).unwrap()).collect());
    let surplus = streams.pop().unwrap();
    surplus.set_nonblocking(true).unwrap();

    let mut surplus = tokio::net::TcpStream::from_std(surplus).unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(5), surplus.read_u8()).await.unwrap().is_err());

    let query = format!("@{LOCAL_DNS} +short web.default.svc.cluster.local");
    assert_eq!(dig(other_pod, &format!("+tcp {query}")).await.trim(), "10.43.1.1");
    assert_eq!(dig(greedy_pod, &query).await.trim(), "10.43.1.1");
}

#[tokio::test]
async fn query_without_a_checksum_reaches_a_server_on_another_port() {
    const PORT: u16 = 10_053;

    let mut world = World::running(2, 1).await;
    let mut servers = Vec::new();
    for index in 0..2 {
        let mut desired = world.desired(index);
        desired.services.set_dns_port(PORT);
        world.nodes[index].fabric.as_mut().unwrap().reconcile(desired.into()).await;

        let addresses =
            listen_addresses(&world, index).into_iter().map(|address| (address.ip(), PORT).into());
        servers.push(start_server(&world.nodes[index].netns, addresses.collect(), Vec::new()));
    }

    let pod = world.nodes[0].pods[0].netns.clone();
    for server in [LOCAL_DNS, FALLBACK_DNS] {
        let client = pod.spawn(move || query_without_checksum(server));
        let response = tokio::task::spawn_blocking(|| client.join().unwrap()).await.unwrap();
        assert!(response.ends_with(&VIP.octets()), "{server}: {response:?}");
    }
}

/// Asks for the address of the Service `web`.
fn query_without_checksum(server: &str) -> Vec<u8> {
    let receiver = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    receiver.connect((server, 53)).unwrap();
    receiver.set_read_timeout(Some(stretch(Duration::from_secs(3)))).unwrap();

    let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";
    let header = [receiver.local_addr().unwrap().port(), 53, 8 + query.len() as u16, 0].map(u16::to_be_bytes);
    let sender = Socket::new(Domain::IPV4, libc::SOCK_RAW.into(), Some(socket2::Protocol::UDP)).unwrap();
    sender
        .send_to(&[header.as_flattened(), &query[..]].concat(), &receiver.peer_addr().unwrap().into())
        .unwrap();

    let mut response = [0; 512];
    let length = receiver.recv(&mut response).unwrap();
    response[..length].to_vec()
}
