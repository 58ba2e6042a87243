//! Alerts that begin before, during and after an upgrade.

use serde_json::json;

use super::{HOSTS, until_version_is_raised, upgrade};
use crate::support::receiver::Receiver;
use crate::support::shell::sh;
use crate::support::world::{World, web_deployment};

/// Upgrades all nodes, and fails a rollout at each stage. The first of them is resolved at the end.
pub fn assert_each_is_sent_through_an_upgrade(world: &World, receiver: &Receiver) {
    let rollout_changes = || {
        let mut changes = receiver.changes();
        changes.retain(|change| change.contains("deployment/"));
        changes
    };
    let fail_rollout = |name: &str| {
        let mut stuck = web_deployment(name, 1);
        stuck["spec"]["progressDeadlineSeconds"] = json!(1);
        stuck["spec"]["template"]["spec"]["nodeSelector"] = json!({"no": "node"});
        world.apply(0, &stuck);
        world.until(name, || rollout_changes().iter().any(|change| change.contains(name)));
    };

    fail_rollout("before");
    for index in 0..HOSTS - 1 {
        upgrade(world, index, false);
    }
    fail_rollout("during");
    upgrade(world, HOSTS - 1, false);
    until_version_is_raised(world);
    fail_rollout("after");

    sh(world, 0, "skein delete deployment before");
    world.until("the old alert ends", || rollout_changes().last().unwrap().starts_with("resolved"));

    // A leader that stops just after a delivery leaves the message to be sent again.
    let mut changes = rollout_changes();
    changes.dedup();
    let expected = [("firing", "before"), ("firing", "during"), ("firing", "after"), ("resolved", "before")];
    assert_eq!(
        changes,
        expected.map(|(status, name)| format!("{status} RolloutFailed deployment/default/{name} TimedOut"))
    );
}
