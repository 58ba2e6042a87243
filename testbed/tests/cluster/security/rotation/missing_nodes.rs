//! Key rotation while a node is deleted or removed.

use testbed::KillMode;

use super::{create_secret, keys_on_disk, readable_with};
use crate::security::keyring::generation;
use crate::support::shell::{expect_exit, expect_success};
use crate::support::world::World;

#[test]
fn rotation_skips_a_dead_node_whose_object_was_deleted() {
    let world = World::cluster(3, "rotation-deleted");
    create_secret(&world, 0, "password");
    let old_keys = keys_on_disk(&world, 0);

    let victim = world.host(world.follower());
    victim.kill(KillMode::Silent).unwrap();
    world.until("the node is dead", || world.member_state(0, victim.name()) == "dead");
    expect_success(&world, 0, &format!("skein delete node {}", victim.name()));

    let skipped = format!("{} is down or cut off", victim.name());
    expect_exit(&world, 0, "skein cluster rotate --compromised --yes", 0, &skipped);
    assert!(readable_with(&world, 0, &old_keys).is_empty());
}

#[test]
fn removed_voter_loses_the_data_key_although_a_rotation_ends_at_once() {
    // Without a fourth node, a second voter would be demoted, which replaces the key too.
    let world = World::cluster(4, "rotation-removed");
    world.wait_for_voters(3);
    expect_success(&world, 0, "skein cluster rotate");

    let members = world.status(0).unwrap()["members"].as_array().unwrap().clone();
    let is_follower =
        |name: &str| members.iter().any(|member| member["name"] == name && member["role"] == "voter");
    let voter = (1..4).find(|index| is_follower(world.host(*index).name())).unwrap();

    let old_keys = keys_on_disk(&world, voter);
    let name = world.host(voter).name();
    expect_success(&world, 0, &format!("skein node rm --force {name} && skein cluster rotate --finish"));
    world.until("there is a new data key", || generation(&world, 0) > old_keys.generation());

    create_secret(&world, 0, "after");
    assert!(readable_with(&world, 0, &old_keys).is_empty());
}
