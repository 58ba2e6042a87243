//! An update loses no row if the leader, or the node of its volume, is killed in any phase.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::Signal;
use testbed::{KillMode, clock};

use super::{DATABASE_NODE, Shop, with_shop};
use crate::support::faults::until_member_state;

const PHASES: [&str; 9] = [
    "pulling",
    "copying",
    "stopping",
    "saving",
    "starting",
    "discarding",
    "savingDiscarded",
    "restoring",
    "reverting",
];
/// A kill may abort an update, and a short phase may pass unseen.
const MAX_UPDATES: usize = 8;

#[test]
fn leader_is_killed_in_each_phase() {
    with_shop("update-leader", |shop| {
        kill_in_each_phase(shop, || {
            let world = shop.world;
            let Some(leader) = world.leader(0) else { return false };

            world.host(leader).stop_agent(Signal::SIGKILL).unwrap();
            world.until("another node leads", || {
                world.leader((leader + 1) % 3).is_some_and(|other| other != leader)
            });
            world.host(leader).start_agent().unwrap();
            world.until("its agent is back", || shop.status_on(leader).is_some());
            true
        });
    });
}

#[test]
fn volume_loses_its_power_in_each_phase() {
    with_shop("update-volume", |shop| {
        kill_in_each_phase(shop, || {
            let host = shop.world.host(DATABASE_NODE);
            host.kill(KillMode::Silent).unwrap();
            until_member_state(shop.world, DATABASE_NODE, "dead");

            host.boot().unwrap();
            host.start_agent().unwrap();
            until_member_state(shop.world, DATABASE_NODE, "alive");
            true
        });
    });
}

/// `kill` returns whether it has found a victim.
fn kill_in_each_phase(shop: &Shop<'_>, kill: impl Fn() -> bool) {
    let mut remaining = BTreeSet::from(PHASES);

    for number in 0..MAX_UPDATES {
        // A new image, which the leader has to pull.
        shop.publish(&format!("broken{number}"));
        let request = serde_json::json!({"goal": {"type": "images"}, "timeoutSeconds": 15});
        shop.world
            .until("the update starts", || shop.world.api(0).post(super::STATUS_PATH, &request).is_ok());

        let ending = clock::poll(Duration::from_secs(400), Duration::from_millis(10), || {
            let update = shop.status()["update"].take();
            let phase = update["phase"].as_str()?;
            if remaining.contains(phase) && kill() {
                remaining.remove(phase);
            }

            update["endedAt"].is_string().then(|| phase.to_owned())
        });

        eprintln!("{}", shop.status());
        assert!(matches!(ending.as_deref(), Some("rolledBack" | "aborted")), "{}", shop.status());
        shop.assert_runs("v1");

        if remaining.is_empty() {
            return;
        }
    }

    panic!("no kill in {remaining:?}");
}
