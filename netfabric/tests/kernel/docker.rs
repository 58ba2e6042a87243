//! Tests beside the bridges and iptables rules of Docker 26. `testbed/vm/docker.sh` runs the real daemon.

use netfabric::{Condition, Fabric, FabricConfig};

use crate::harness::{Netns, OUTSIDE_ADDRESS, VIP, World};
use crate::recovery::pass_after_drift;

const UNPUBLISHED_PORT: &str = "172.17.0.2:81";
const PUBLISHED_PORT: &str = "192.168.77.1:8000";

/// Sets up the default network as the daemon does. Returns a container with ports 80, which is published, and 81.
fn start_docker(node: &Netns, iptables: &str) -> Netns {
    node.sh(&format!(
        "if [ $(cat /proc/sys/net/ipv4/ip_forward) = 0 ]; then
             echo 1 >/proc/sys/net/ipv4/ip_forward
             {iptables} -P FORWARD DROP
         fi
         {iptables} -N DOCKER
         {iptables} -N DOCKER-USER
         {iptables} -A DOCKER-USER -j RETURN
         {iptables} -I FORWARD -j DOCKER-USER"
    ));

    let container = add_network(node, iptables, "docker0", "172.17.0");
    node.sh(&format!(
        "{iptables} -t nat -A PREROUTING -m addrtype --dst-type LOCAL -p tcp --dport 8000 -j DNAT --to 172.17.0.2:80
         {iptables} -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p tcp --dport 80 -j ACCEPT"
    ));
    container
}

/// Adds a bridge network with one container.
fn add_network(node: &Netns, iptables: &str, bridge: &str, subnet: &str) -> Netns {
    let container = Netns::new();
    node.sh(&format!(
        "ip link add {bridge} type bridge
         ip addr add {subnet}.1/24 dev {bridge}
         ip link set {bridge} up
         ip link add v{bridge} type veth peer name eth0 netns {path}
         ip link set v{bridge} master {bridge} up
         {iptables} -t nat -A POSTROUTING -s {subnet}.0/24 ! -o {bridge} -j MASQUERADE
         {iptables} -I FORWARD 2 -i {bridge} -j ACCEPT
         {iptables} -I FORWARD 2 -o {bridge} -j DOCKER
         {iptables} -I FORWARD 2 -o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        path = container.path().display()
    ));

    container.sh(&format!(
        "ip addr add {subnet}.2/24 dev eth0; ip link set eth0 up; ip route add default via {subnet}.1"
    ));
    container.serve("container", 80);
    container.serve("container", 81);
    container
}

/// Two nodes with a pod each, on which skein has not started. The outside host has a route to Docker's network.
fn bare_nodes() -> World {
    let mut world = World::bare(2);
    world.outside.serve("outside", 80);
    world.outside.sh("ip route add 172.17.0.0/16 via 192.168.77.1");

    for node in &mut world.nodes {
        // A new namespace inherits this setting from the machine.
        node.netns.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
        node.add_serving_pod();
    }
    world.set_web_endpoints(&[world.nodes[0].pods[0].address, world.nodes[1].pods[0].address]);
    world
}

async fn start_skein(world: &mut World) {
    for node in &mut world.nodes {
        node.open_fabric().await;
    }
    assert_eq!(world.reconcile_all().await[0].conditions, []);
}

fn pods_connect(world: &World) -> bool {
    world.nodes[0].pods[0].netns.udp_greeting(&format!("{}:8080", world.nodes[1].pods[0].address)).is_ok()
}

fn assert_pods_and_docker_work(world: &World, container: &Netns) {
    let pod = &world.nodes[0].pods[0].netns;
    let outside = format!("{OUTSIDE_ADDRESS}:80");

    assert!(pods_connect(world));
    pod.tcp_greeting(&format!("{VIP}:80")).expect("pod to Service");
    pod.tcp_greeting(&outside).expect("pod to outside");
    pod.tcp_greeting(PUBLISHED_PORT).expect("pod to Docker's published port");
    world.outside.tcp_greeting("192.168.77.1:30080").expect("NodePort");

    container.tcp_greeting(&outside).expect("container to outside");
    container.tcp_greeting("192.168.77.1:30080").expect("container to NodePort");
    world.outside.tcp_greeting(PUBLISHED_PORT).expect("Docker's published port");

    world.nodes[0].netns.udp_greeting(UNPUBLISHED_PORT).expect("node to the unpublished port");
    pod.udp_greeting(UNPUBLISHED_PORT).expect_err("pod to the unpublished port");
    world.outside.udp_greeting(UNPUBLISHED_PORT).expect_err("outside to the unpublished port");
}

async fn docker_starts_first(iptables: &str) {
    let mut world = bare_nodes();
    let netns = world.nodes[0].netns.clone();
    let container = start_docker(&netns, iptables);
    let rules_before = netns.sh(&format!("{iptables} -S"));

    start_skein(&mut world).await;
    assert_pods_and_docker_work(&world, &container);
    assert!(world.full_pass(0).await.is_quiet());

    // Such traffic enters and leaves through the node's own interface.
    world.nodes[1].netns.serve("host network", 8080);
    world.set_web_endpoints(&[world.nodes[1].underlay()]);
    world.reconcile_all().await;
    world.outside.tcp_greeting("192.168.77.1:30080").expect("NodePort to an endpoint outside the overlay");

    world.nodes[0].fabric = None;
    Fabric::reset(FabricConfig { netns: Some(netns.path()) }).await.unwrap();
    assert_eq!(netns.sh(&format!("{iptables} -S")), rules_before);

    let advice = netns.run(|| netfabric::blocking_firewall(&[]).or(netfabric::blocking_legacy_firewall(&[])));
    assert_eq!(advice, None, "Docker's policy is no obstacle to joining");
}

#[tokio::test]
async fn pods_pass_dockers_policy_in_iptables_nft() {
    docker_starts_first("iptables-nft").await;
}

#[tokio::test]
async fn pods_pass_dockers_policy_in_iptables_legacy() {
    docker_starts_first("iptables-legacy -w").await;
}

#[tokio::test]
async fn dockers_networks_stay_closed_if_skein_starts_first() {
    let mut world = bare_nodes();
    let netns = world.nodes[0].netns.clone();
    start_skein(&mut world).await;

    let container = start_docker(&netns, "iptables-nft");
    pass_after_drift(&mut world, "Docker's start").await;
    assert_pods_and_docker_work(&world, &container);

    let _second = add_network(&netns, "iptables-nft", "shop", "172.18.0");
    pass_after_drift(&mut world, "a new network").await;
    netns.udp_greeting("172.18.0.2:81").expect("node to the new network");
    world.nodes[0].pods[0].netns.udp_greeting("172.18.0.2:81").expect_err("pod to the new network");

    netns.sh("iptables-nft -A FORWARD -i u0 -o docker0 -j ACCEPT");
    pass_after_drift(&mut world, "an appended rule").await;
    world.outside.udp_greeting(UNPUBLISHED_PORT).expect("the administrator's rule applies");
}

#[tokio::test]
async fn chain_is_repaired_and_yields_to_a_firewall() {
    let mut world = bare_nodes();
    let netns = world.nodes[0].netns.clone();
    let _container = start_docker(&netns, "iptables-nft");
    start_skein(&mut world).await;

    for damage in ["-F SKEIN-FORWARD", "-D FORWARD -j SKEIN-FORWARD", "-I FORWARD -j SKEIN-FORWARD"] {
        netns.sh(&format!("iptables-nft {damage}"));
        assert_eq!(pass_after_drift(&mut world, damage).await.changes, 1, "{damage}");
        assert!(pods_connect(&world), "{damage}");
    }

    for (add, remove) in [
        ("-I DOCKER-USER -j DROP", "-D DOCKER-USER -j DROP"),
        ("-A FORWARD -j REJECT", "-D FORWARD -j REJECT"),
        ("-P INPUT DROP", "-P INPUT ACCEPT"),
    ] {
        netns.sh(&format!("iptables-nft {add}"));
        // The first pass moves or removes our chain, and the second sees the result.
        world.full_pass(0).await;
        let report = world.full_pass(0).await;

        let [Condition::NetworkBlocked(text)] = report.conditions.as_slice() else {
            panic!("{add}: {report:?}")
        };
        assert!(text.contains("ip filter FORWARD"), "{text}");
        world.nodes[0].pods[0].netns.udp_greeting(&format!("{OUTSIDE_ADDRESS}:80")).expect_err(add);

        netns.sh(&format!("iptables-nft {remove}"));
        assert_eq!(world.full_pass(0).await.conditions, [], "{remove}");
        assert!(pods_connect(&world), "{remove}");
    }
}
