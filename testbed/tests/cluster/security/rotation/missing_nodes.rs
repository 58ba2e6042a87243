//! Key rotation while a node is deleted or removed.

use testbed::KillMode;

use super::{create_secret, keys_on_disk, readable_with};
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
