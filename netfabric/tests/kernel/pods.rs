//! Tests of connectivity from pods to other pods, the node and external hosts.

use crate::harness::{OUTSIDE_ADDRESS, World};

#[tokio::test]
async fn pods_reach_each_other_on_one_node_and_across() {
    let world = World::running(2, 2).await;
    let [a, b] = [&world.nodes[0], &world.nodes[1]];
    for (from, to) in [(&a.pods[0], &a.pods[1]), (&a.pods[0], &b.pods[0]), (&b.pods[1], &a.pods[1])] {
        assert!(from.netns.can_ping(to.address, 56), "{} to {}", from.uid, to.uid);
        // The IP and ICMP headers take 28 bytes of the overlay's MTU.
        assert!(from.netns.can_ping(to.address, 1450 - 28), "{} to {} at the MTU", from.uid, to.uid);
        assert!(!from.netns.can_ping(to.address, 1450 - 27), "one byte more cannot be sent unfragmented");
        let greeting = from.netns.tcp_greeting(&format!("{}:8080", to.address)).unwrap();
        assert_eq!(greeting, format!("{} {}", to.uid, from.address), "the source is the pod's own");
    }
}

#[tokio::test]
async fn attach_cost_is_independent_of_the_pod_count() {
    let mut changes = Vec::new();
    for pod_count in [1, 30] {
        let mut world = World::running(1, pod_count).await;
        world.nodes[0].add_pod();
        let report = world.pass(0).await;
        assert!(report.failures.is_empty());
        changes.push(report.changes);
    }

    assert_eq!(changes[0], changes[1]);
}

#[tokio::test]
async fn outbound_traffic_is_masqueraded() {
    let world = World::running(1, 1).await;
    world.outside.serve("outside", 9000);
    let node = &world.nodes[0];
    let greeting = node.pods[0].netns.tcp_greeting(&format!("{OUTSIDE_ADDRESS}:9000")).unwrap();
    assert_eq!(greeting, format!("outside {}", node.underlay()));
}

#[tokio::test]
async fn departed_pods_lose_their_links_and_may_return_at_once() {
    let mut world = World::running(1, 10).await;
    // Its name is not ours, but its link group is that of the links that await their deletion.
    world.nodes[0].netns.sh("ip link add theirs group 0x736b0001 type bridge");

    for has_foreign_link in [true, false] {
        let departed = world.nodes[0].pods.split_off(1);
        assert!(world.pass(0).await.failures.is_empty());
        assert!(!world.nodes[0].netns.sh("ip route").contains(&format!("{} ", departed[0].address)));

        world.nodes[0].pods.extend(departed);
        assert!(world.pass(0).await.failures.is_empty());

        let node = &world.nodes[0];
        assert!(node.pods[0].netns.can_ping(node.pods[9].address, 56));
        if has_foreign_link {
            node.netns.sh("ip link del theirs");
        }
    }

    world.nodes[0].pods.truncate(1);
    world.pass(0).await;
    world.nodes[0]
        .netns
        .sh("timeout 20 sh -c 'until [ $(ip -o link | grep -c skp) = 1 ]; do sleep 0.05; done'");
    assert_eq!(world.full_pass(0).await.changes, 0);
}
