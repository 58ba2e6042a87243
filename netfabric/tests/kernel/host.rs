//! Tests of how the fabric shares a host: packet marks, the host's addresses and routes, and device settings.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use netfabric::overlap::{HostNetwork, is_vxlan_port_taken};
use netfabric::{ChecksumOffload, Desired, HostPort, Protocol, Report};

use crate::harness::{Netns, VIP, World};
use crate::slowdown::stretch;

async fn full_pass_with(world: &mut World, index: usize, change: impl FnOnce(&mut Desired)) -> Report {
    let mut desired = world.desired(index);
    change(&mut desired);
    let report = world.nodes[index].fabric.as_mut().unwrap().reconcile_full(Arc::new(desired)).await;
    assert_eq!(report.failures, []);
    report
}

#[tokio::test]
async fn foreign_packet_marks_survive() {
    let mut world = World::running(1, 3).await;
    let endpoints: Vec<Ipv4Addr> = world.nodes[0].pods.iter().map(|pod| pod.address).collect();
    world.set_web_endpoints(&endpoints);

    // A chain of an earlier release, which an upgrade must remove.
    world.nodes[0]
        .netns
        .sh("nft 'add chain inet skein settle { type filter hook prerouting priority -99; }; \
         add rule inet skein settle meta mark set meta mark & 0xf000ffff'");
    full_pass_with(&mut world, 0, |_| {}).await;

    let node = &world.nodes[0];
    // All bits are set before skein's chains, and a packet that has lost one is dropped after them.
    node.netns.sh("nft 'add table ip other'; for hook in prerouting output; do nft \"
        add chain ip other set_$hook { type filter hook $hook priority -150; };
        add rule ip other set_$hook meta mark set 0xffffffff;
        add chain ip other check_$hook { type filter hook $hook priority 50; };
        add rule ip other check_$hook meta mark != 0xffffffff drop\"; done");

    node.netns.serve("host", 7000);
    world.outside.serve("outside", 7000);
    assert!(world.outside.tcp_greeting("192.168.77.1:7000").unwrap().starts_with("host "));
    assert!(node.netns.udp_greeting("192.168.77.254:7000").unwrap().starts_with("outside "));

    let vip = format!("{VIP}:80");
    for (client, to) in
        [(&node.netns, &*vip), (&node.pods[0].netns, &vip), (&world.outside, "192.168.77.1:30080")]
    {
        // A greeting begins with the pod's UID, which has five characters.
        let mut backends: Vec<String> =
            (0..60).map(|_| client.tcp_greeting(to).unwrap()[..5].to_owned()).collect();
        backends.sort();
        backends.dedup();
        assert_eq!(backends, ["n1-10", "n1-11", "n1-12"], "{to}");
    }
}

#[tokio::test]
async fn published_ports_follow_the_hosts_addresses_in_the_ranges() {
    let mut world = World::running(1, 1).await;
    let port = HostPort { protocol: Protocol::Tcp, port: 8081, target: 8080, address: None };
    world.nodes[0].pods[0].host_ports = vec![port];

    let set_ranges =
        |desired: &mut Desired| desired.node_port_ranges = vec!["192.168.77.64/26".parse().unwrap()];
    full_pass_with(&mut world, 0, set_ranges).await;
    world.nodes[0].netns.sh("ip addr add 192.168.77.70/24 dev u0; ip addr add 192.168.77.200/24 dev u0");

    let drift = world.nodes[0].fabric.as_ref().unwrap().wait_for_drift();
    tokio::time::timeout(stretch(Duration::from_secs(10)), drift).await.unwrap();

    let report = full_pass_with(&mut world, 0, set_ranges).await;
    assert_eq!(
        Vec::from_iter(report.node_port_addresses),
        [1, 70].map(|last| Ipv4Addr::new(192, 168, 77, last))
    );
    assert_eq!(world.outside.tcp_greeting("192.168.77.70:8081").unwrap(), "n1-10 192.168.77.254");
    assert_eq!(
        world.outside.tcp_greeting("192.168.77.200:8081").unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    assert!(full_pass_with(&mut world, 0, set_ranges).await.is_quiet());
}

#[tokio::test]
async fn overlay_works_without_offload_on_another_port() {
    let mut world = World::running(2, 1).await;
    let with_offload = |offload| {
        move |desired: &mut Desired| {
            desired.vxlan_port = 8472;
            desired.checksum_offload = offload;
        }
    };

    for index in 0..2 {
        full_pass_with(&mut world, index, with_offload(ChecksumOffload::Off)).await;
    }

    assert!(world.nodes[0].netns.sh("ip -d link show skx0").contains("dstport 8472"));
    let to = format!("{}:8080", world.nodes[1].pods[0].address);
    assert!(world.nodes[0].pods[0].netns.tcp_greeting(&to).unwrap().starts_with("n2-10 "));

    // Each pass reads the setting back from the kernel.
    use ChecksumOffload::{Auto, Off, On};

    for (offload, changes) in [(Off, 0), (Auto, 0), (On, 1), (On, 0), (Auto, 0), (Off, 1)] {
        assert_eq!(
            full_pass_with(&mut world, 0, with_offload(offload)).await.changes,
            changes,
            "{offload:?}"
        );
    }
}

#[tokio::test]
async fn only_foreign_configuration_counts_as_an_overlap() {
    let world = World::running(2, 1).await;
    let netns = &world.nodes[0].netns;
    let overlaps = || {
        let host = netns.run(|| HostNetwork::read().unwrap());
        Vec::from_iter(host.overlaps("10.42.0.0/15".parse().unwrap()).iter().map(ToString::to_string))
    };
    let is_taken = |port| netns.run(move || is_vxlan_port_taken(port).unwrap());
    assert_eq!((overlaps(), is_taken(4789), is_taken(7000)), (vec![], false, false));

    netns.sh("ip addr add 10.42.200.5/24 dev u0; ip route add 10.0.0.0/8 via 192.168.77.254 table 52
        ip link add flannel.1 up type vxlan id 1 dstport 4789");
    netns.serve("other", 7000);
    assert_eq!(overlaps(), ["10.42.200.5/24 on u0", "the route to 10.0.0.0/8 through u0"]);
    assert!(is_taken(4789) && is_taken(7000));
}

#[test]
fn restricted_listener_accepts_only_its_ranges() {
    Netns::new().run(|| {
        let listener = TcpListener::bind("0.0.0.0:80").unwrap();
        let ranges = ["127.0.0.1/32", "127.2.0.0/16"].map(|range| range.parse().unwrap());
        netfabric::listener::restrict(&listener, &ranges).unwrap();
        let accepts =
            |to: &str| TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_millis(300)).is_ok();
        assert_eq!(["127.0.0.1:80", "127.2.3.4:80", "127.0.0.2:80"].map(accepts), [true, true, false]);
    });
}
