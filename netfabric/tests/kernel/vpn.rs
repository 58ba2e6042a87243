//! Tests beside the policy routing of VPN clients.

use netfabric::{Fabric, FabricConfig};

use crate::harness::{Netns, OUTSIDE_ADDRESS, VIP, World};
use crate::recovery::{assert_no_drift, pass_after_drift};

/// What Tailscale sets up for an exit node with access to the LAN. Nothing reads from the tunnel.
pub const EXIT_NODE: &str = "
    ip tuntap add tailscale0 mode tun
    ip link set tailscale0 up
    ip route add throw 192.168.77.0/24 table 52
    ip route add default dev tailscale0 table 52
    ip rule add pref 5270 lookup 52";

/// What wg-quick sets up for a default route. The kernel puts each of these rules before all existing ones.
const WG_QUICK: &str = "
    ip tuntap add wg0 mode tun
    ip link set wg0 up
    ip route add default dev wg0 table 51820
    ip rule add not fwmark 51820 table 51820
    ip rule add table main suppress_prefixlength 0";

/// Two nodes, and a Service whose only pod is on the first.
async fn cluster() -> World {
    let mut world = World::running(2, 2).await;
    world.set_web_endpoints(&[world.nodes[0].pods[0].address]);
    world.reconcile_all().await;
    world
}

fn assert_traffic_flows(world: &World) {
    let node = &world.nodes[0];
    let remote_pod = &world.nodes[1].pods[0];
    let service = format!("{VIP}:80");

    node.pods[1].netns.tcp_greeting(&format!("{}:8080", remote_pod.address)).expect("pod to remote pod");
    node.pods[1].netns.udp_greeting(&service).expect("local pod to Service");
    remote_pod.netns.tcp_greeting(&service).expect("remote pod to Service");
    node.netns.tcp_greeting(&service).expect("node to Service");
    world.outside.tcp_greeting(&format!("{}:30080", node.underlay())).expect("NodePort");
}

fn foreign_rules(netns: &Netns) -> String {
    netns.sh("ip rule | grep -v 'proto 83'")
}

#[tokio::test]
async fn only_cluster_traffic_bypasses_an_exit_node() {
    let mut world = cluster().await;
    let netns = world.nodes[0].netns.clone();
    let without_vpn = netns.sh("ip rule");
    assert_eq!(without_vpn, foreign_rules(&netns), "no rules are needed without policy routing");

    netns.sh(EXIT_NODE);
    pass_after_drift(&mut world, "the VPN's rule").await;
    assert_traffic_flows(&world);
    assert!(netns.sh(&format!("ip route get {OUTSIDE_ADDRESS}")).contains("tailscale0"));
    assert_no_drift(&world, "its own rules").await;
    assert!(world.full_pass(0).await.is_quiet());

    netns.sh("ip rule del to 10.42.0.0/16");
    assert_eq!(pass_after_drift(&mut world, "a deleted rule").await.changes, 1);
    assert_traffic_flows(&world);

    netns.sh("ip rule del pref 5270");
    pass_after_drift(&mut world, "the end of the VPN").await;
    assert_eq!(netns.sh("ip rule"), without_vpn);
}

#[tokio::test]
async fn our_routing_rules_stay_ahead_of_later_ones() {
    let mut world = cluster().await;
    let netns = world.nodes[0].netns.clone();

    netns.sh(WG_QUICK);
    pass_after_drift(&mut world, "wg-quick's rules").await;
    assert_traffic_flows(&world);

    // The administrator's rule differs from ours only in its priority and protocol number.
    netns.sh(&format!("{EXIT_NODE}; ip rule add pref 6000 to 10.42.0.0/16 lookup main"));
    let foreign_before = foreign_rules(&netns);
    assert_eq!(world.full_pass(0).await.failures, []);
    assert_traffic_flows(&world);
    // The pod and the Service range each have a rule just before the exit node's, which has priority 5270.
    assert_eq!(netns.sh("ip rule | grep 'proto 83' | cut -d: -f1"), "5269\n5269\n");

    world.nodes[0].open_fabric().await;
    assert!(world.pass(0).await.is_quiet(), "a restart adopts the rules");

    world.nodes[0].fabric = None;
    Fabric::reset(FabricConfig { netns: Some(netns.path()) }).await.unwrap();
    assert_eq!(netns.sh("ip rule"), foreign_before);
}
