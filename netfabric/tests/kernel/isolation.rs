//! Isolation tests: traffic from unknown hosts, spoofed addresses and other networks is dropped.

use netfabric::{Ipv4Net, LocalPod, Network, NetworkId};

use crate::harness::{Netns, World, connect_to_bridge};

#[tokio::test]
async fn vxlan_from_an_unknown_host_is_dropped() {
    let world = World::running(2, 1).await;
    let outsider = Netns::new();
    connect_to_bridge(&world.bridge, &outsider, 66);

    let victim = &world.nodes[0];
    let mac = victim.netns.sh("cat /sys/class/net/skx0/address 2>/dev/null || ip -o link show skx0 | grep -o 'ether [^ ]*' | cut -c7-");
    let join_script = |vni: u32| {
        format!(
            "ip link del x 2>/dev/null || true; ip link add x type vxlan id {vni} local 192.168.77.66 dstport 4789 nolearning; \
             ip addr add 10.42.2.77/32 dev x; ip link set x up; \
             bridge fdb append {mac} dev x dst {}; ip neigh add 10.42.1.0 lladdr {mac} dev x nud permanent; \
             ip route add 10.42.1.0/24 via 10.42.1.0 dev x onlink",
            victim.underlay(),
            mac = mac.trim()
        )
    };

    outsider.sh(&join_script(4200));
    outsider.try_sh(&format!("ping -c2 -i0.2 -W1 {}", victim.pods[0].address));
    let counter = victim.netns.sh("nft list counter inet skein strangers");
    assert!(counter.contains("packets 2"), "{counter}");

    let rx_counters = victim.netns.sh("ip -s -o link show skx0 | grep -o 'RX:[^T]*'");
    assert!(rx_counters.split_whitespace().any(|word| word == "0"), "{rx_counters}");
}

#[tokio::test]
async fn pod_cannot_spoof_its_source() {
    let mut world = World::running(2, 2).await;
    world.outside.serve("outside", 9000);

    let [spoofer, neighbour] = [world.nodes[0].pods[0].clone(), world.nodes[0].pods[1].clone()];
    let remote_address = world.nodes[1].pods[0].address;

    for source in [neighbour.address.to_string(), "10.42.2.99".to_owned()] {
        spoofer.netns.sh(&format!("ip addr add {source}/32 dev eth0"));
        for to in [remote_address, neighbour.address, world.nodes[0].underlay()] {
            if source == to.to_string() {
                continue;
            }

            let ping = format!("ping -c1 -W1 -I {source} {to}");
            assert!(!spoofer.netns.try_sh(&ping).status.success(), "{ping}");
        }

        spoofer.netns.sh(&format!("ip addr del {source}/32 dev eth0"));
    }

    let count_before = world.nodes[0].netns.sh("nft list counter inet skein spoofed");
    assert!(!count_before.contains("packets 0"), "{count_before}");
    assert!(spoofer.netns.can_ping(remote_address, 56), "its own address works");

    // After masquerading, the pod's VXLAN packets would appear to come from a node.
    let peer = world.nodes[1].underlay();
    spoofer
        .netns
        .sh(&format!("echo x > /dev/udp/{peer}/4789 2>/dev/null || bash -c 'echo x > /dev/udp/{peer}/4789'"));
    let count_after = world.nodes[0].netns.sh("nft list counter inet skein spoofed");
    assert_ne!(count_before, count_after, "a pod's VXLAN to a peer is dropped");
    assert_eq!(world.pass(0).await.changes, 0);
}

#[tokio::test]
async fn networks_do_not_reach_each_other() {
    let mut world = World::running(1, 2).await;
    let mut desired = world.desired(0);
    let block: Ipv4Net = "10.50.1.0/24".parse().unwrap();
    desired.networks.push(Network {
        id: NetworkId(1),
        name: "other".to_owned(),
        cidr: "10.50.0.0/16".parse().unwrap(),
        vni: 4201,
        block,
        overlay: block.address(),
        options: Default::default(),
    });

    let other_pods = [Netns::new(), Netns::new()];
    for (netns, last_octet) in other_pods.iter().zip(10u8..) {
        desired.pods.push(LocalPod {
            uid: format!("other-{last_octet}").as_str().into(),
            address: [10, 50, 1, last_octet].into(),
            netns: netns.path(),
            host_ports: Vec::new(),
            interface: Default::default(),
        });
    }

    let fabric = world.nodes[0].fabric.as_mut().unwrap();
    assert_eq!(fabric.reconcile(desired.clone().into()).await.failures, []);
    assert!(other_pods[0].can_ping([10, 50, 1, 11].into(), 56), "inside of the network");

    let pod = &world.nodes[0].pods[0];
    assert!(!other_pods[0].can_ping(pod.address, 56));
    assert!(!pod.netns.can_ping([10, 50, 1, 10].into(), 56));
    assert!(!pod.netns.can_ping(block.address(), 56), "nor the node's address in the other network");

    let crossed_counter = world.nodes[0].netns.sh("nft list counter inet skein crossed");
    assert!(crossed_counter.contains("packets 3"), "{crossed_counter}");

    let fabric = world.nodes[0].fabric.as_mut().unwrap();
    assert_eq!(fabric.reconcile_full(desired.into()).await.changes, 0);
}

#[tokio::test]
async fn lan_host_reaches_only_published_ports() {
    let mut world = World::running(2, 1).await;
    let pod = world.nodes[1].pods[0].address;
    world.set_web_endpoints(&[pod]);
    world.reconcile_all().await;
    world.outside.serve("outside", 9000);
    assert!(world.nodes[1].pods[0].netns.tcp_greeting("192.168.77.254:9000").is_ok());

    for index in 0..2 {
        let node = world.nodes[index].underlay();
        world.outside.sh(&format!("ip route replace 10.42.0.0/15 via {node}"));

        for (allowed, is_open) in
            [("", false), ("192.168.77.0/24", true), ("192.0.2.0/24", false), ("0.0.0.0/0", true)]
        {
            let mut desired = world.desired(index);
            desired.allowed_sources.extend(allowed.parse::<Ipv4Net>());
            let fabric = world.nodes[index].fabric.as_mut().unwrap();
            assert_eq!(fabric.reconcile(desired.into()).await.failures, []);

            for to in [format!("{pod}:8080"), format!("{}:80", crate::harness::VIP)] {
                assert_eq!(
                    world.outside.udp_greeting(&to).is_ok(),
                    is_open,
                    "{to} via {node} with {allowed:?}"
                );
            }

            assert!(world.outside.tcp_greeting(&format!("{node}:30080")).is_ok());
        }
    }
}
