//! Tests of a Service's preferred endpoint.

use std::time::Duration;

use netfabric::preference::Preference;
use netfabric::{Direction, Endpoint, Filter};

use crate::harness::{VIP, World, tcp};
use crate::slowdown::stretch;

/// The Service leads to the second node, and the first prefers its own port 8080.
async fn world_with_preference() -> (World, Preference) {
    let mut world = World::running(2, 1).await;
    world.set_web_endpoints(&[world.nodes[1].pods[0].address]);

    let endpoint = Endpoint { address: world.nodes[0].underlay(), port: 8080 };
    let preference = Preference { address: VIP, port: 80, endpoint };
    world.pass_with(0, |desired| desired.services.set_preference(Some(preference))).await;

    (world, preference)
}

fn renew(world: &World, preference: Preference) {
    world.nodes[0].netns.run(move || preference.renew()).unwrap();
}

fn server(world: &World) -> String {
    let greeting =
        world.nodes[0].pods[0].netns.run(|| tcp((VIP, 80).into(), stretch(Duration::from_secs(10))));
    greeting.unwrap().split(' ').next().unwrap().into()
}

#[tokio::test]
async fn preference_lasts_only_while_it_is_renewed_on_the_node() {
    let (world, preference) = world_with_preference().await;
    world.nodes[0].netns.serve("own", 8080);

    let _ = world.nodes[0].pods[0].netns.run(move || preference.renew());
    assert_eq!(server(&world), "n2-10");

    renew(&world, preference);
    assert_eq!(server(&world), "own");

    while server(&world) == "own" {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn client_of_a_dead_preferred_endpoint_waits_for_another() {
    let (world, preference) = world_with_preference().await;

    renew(&world, preference);
    assert_eq!(server(&world), "n2-10");
}

#[tokio::test]
async fn policy_applies_to_the_preferred_endpoint() {
    let (mut world, preference) = world_with_preference().await;
    world.nodes[0].netns.serve("own", 8080);
    let client = world.nodes[0].pods[0].clone();

    let pass = world.pass_with(0, |desired| {
        desired.services.set_preference(Some(preference));
        desired.filters =
            vec![Filter { pod: client.address, direction: Direction::Egress, allowed: Vec::new() }];
    });
    pass.await;

    renew(&world, preference);
    assert!(client.netns.run(|| tcp((VIP, 80).into(), Duration::from_millis(300))).is_err());
}
