//! Tests that a private port is open to its peer and to nobody else.

use std::sync::Arc;

use netfabric::PrivatePorts;

use crate::harness::World;

const PRIVATE_PORT: u16 = 8080;
const OTHER_PORT: u16 = 8081;

#[tokio::test]
async fn only_the_peer_reaches_a_private_port() {
    let mut world = World::running(3, 1).await;
    world.nodes[0].netns.serve("n1", PRIVATE_PORT);
    world.nodes[0].netns.serve("n1", OTHER_PORT);
    world.nodes[1].netns.serve("n2", PRIVATE_PORT);
    world.set_web_endpoints(&[world.nodes[0].overlay()]);

    for (index, peer) in [(0, 1), (1, 0)] {
        let mut desired = world.desired(index);
        let ports = PrivatePorts::from([(PRIVATE_PORT, Some(world.nodes[peer].overlay()))]);
        desired.services.set_private_ports(ports);

        let desired = Arc::new(desired);
        let fabric = world.nodes[index].fabric.as_mut().unwrap();
        assert_eq!(fabric.reconcile(desired.clone()).await.failures, []);
        assert_eq!(fabric.reconcile_full(desired).await.changes, 0, "the sets are read back");
    }

    let [node, peer, third] = &world.nodes[..] else { panic!("there are three nodes") };
    assert_eq!(peer.netns.tcp_greeting("10.42.1.0:8080").unwrap(), "n1 10.42.2.0");
    assert_eq!(node.netns.tcp_greeting("10.42.2.0:8080").unwrap(), "n2 10.42.1.0");
    assert_eq!(third.netns.tcp_greeting("10.42.1.0:8081").unwrap(), "n1 10.42.3.0");
    assert_eq!(third.netns.tcp_greeting("192.168.77.1:8080").unwrap(), "n1 192.168.77.3");

    for (client, netns, address) in [
        ("another node", &third.netns, "10.42.1.0:8080"),
        ("a local pod", &node.pods[0].netns, "10.42.1.0:8080"),
        ("a pod of the peer", &peer.pods[0].netns, "10.42.1.0:8080"),
        ("the peer through a Service", &peer.netns, "10.43.1.1:80"),
        ("a client of the peer's NodePort", &world.outside, "192.168.77.2:30080"),
    ] {
        assert!(netns.tcp_greeting(address).is_err(), "{client}");
    }

    world.reconcile_all().await;
    assert_eq!(world.nodes[2].netns.tcp_greeting("10.42.1.0:8080").unwrap(), "n1 10.42.3.0");
}
