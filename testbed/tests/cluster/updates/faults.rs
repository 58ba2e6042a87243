//! An update loses no row if the leader, or the node of its volume, is killed, cut off or unfit in any phase.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::Signal;
use testbed::{KillMode, clock};

use super::{DATABASE_NODE, Shop, with_shop, with_shop_in};
use crate::programs::copy_program;
use crate::support::disks::{
    CONFIG_MAPS_PATH, fill_store_disk, free_store_disk, with_small_disks, write_large_map,
};
use crate::support::faults::{isolate, until_member_state};
use crate::support::workloads::condition;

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
/// A fault may abort an update, and a short phase may pass unseen.
const MAX_UPDATES: usize = 8;

#[test]
fn leader_is_killed_in_each_phase() {
    with_shop("update-leader", |shop| {
        disturb(shop, &PHASES, || {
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
        disturb(shop, &PHASES, || {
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

/// Unlike a node without power, this one keeps its pods and its backup running.
#[test]
fn volume_is_cut_off_in_each_phase() {
    with_shop("update-cut", |shop| {
        disturb(shop, &PHASES, || {
            isolate(shop.world, DATABASE_NODE);
            until_member_state(shop.world, DATABASE_NODE, "dead");

            shop.world.testbed.heal().unwrap();
            until_member_state(shop.world, DATABASE_NODE, "alive");
            true
        });
    });
}

#[test]
fn volume_is_unfit_while_its_writer_stops_and_starts() {
    let world = &with_small_disks(3, "update-unfit");
    copy_program(world, "compose/bin/docker-compose", 0);

    let node = world.host(DATABASE_NODE).name();
    let readiness = || condition(&world.get(0, "node", node), "Ready");
    let mut map_count = 0;

    with_shop_in(world, |shop| {
        disturb(shop, &["stopping", "starting", "restoring"], || {
            fill_store_disk(world, DATABASE_NODE);
            world.until("the node is unfit", || {
                map_count += 1;
                let name = format!("m{map_count}");

                // A write can fail while a full leader hands over.
                let _ = write_large_map(world, 0, &name);
                let _ = world.api(0).delete(&format!("{CONFIG_MAPS_PATH}/{name}"));
                readiness()["reason"] == "StoreFull"
            });

            free_store_disk(world, DATABASE_NODE);
            world.until("the node is fit", || readiness()["status"] == "True");
            true
        });
    });
}

/// Runs failing updates until `fault` has happened in each of the phases. It returns whether it has found a victim.
fn disturb(shop: &Shop<'_>, phases: &[&str], mut fault: impl FnMut() -> bool) {
    let mut remaining = BTreeSet::from_iter(phases.iter().copied());

    for number in 0..MAX_UPDATES {
        // A new image, which the leader has to pull.
        shop.publish(&format!("broken{number}"));
        let request = serde_json::json!({"goal": {"type": "images"}, "timeoutSeconds": 15});
        shop.world
            .until("the update starts", || shop.world.api(0).post(super::STATUS_PATH, &request).is_ok());

        let ending = clock::poll(Duration::from_secs(400), Duration::from_millis(10), || {
            let update = shop.status()["update"].take();
            let phase = update["phase"].as_str()?;
            if remaining.contains(phase) && fault() {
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

    panic!("no fault in {remaining:?}");
}
