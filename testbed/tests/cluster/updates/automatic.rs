//! Only a stack with a policy is checked, announced and updated.

use nix::sys::signal::Signal;

use super::{Shop, with_shop};
use crate::support::cases::{cases, run_in_order};
use crate::support::receiver::Receiver;

/// Around the present, whatever the time is.
fn open_window() -> String {
    let hour = portable::clock::wall().to_zoned_datetime(jiff::tz::TimeZone::UTC).hour();
    format!("--window 'Mon-Sun {:02}:00-{:02}:00' --timeout 20s", (hour + 23) % 24, (hour + 2) % 24)
}

#[test]
fn policy_announces_and_installs_newer_images() {
    with_shop("auto-updates", |shop| {
        let receiver = &Receiver::start(shop.world, 8099);
        shop.project.prints(&format!("skein notifications add team {}", receiver.url), "");

        run_in_order(cases![
            new_leader_announces_a_digest_once(shop, receiver),
            update_waits_for_a_healthy_stack(shop, receiver),
            failed_digest_is_not_tried_again(shop, receiver),
            removed_stack_leaves_no_record(shop),
        ]);
    });
}

fn count(receiver: &Receiver, name: &str) -> usize {
    receiver.changes().iter().filter(|change| change.contains(&format!("{name} stack/default/shop"))).count()
}

fn new_leader_announces_a_digest_once(shop: &Shop<'_>, receiver: &Receiver) {
    let Shop { world, project, .. } = shop;
    project.prints("skein stack auto-update STACK --notify", "announced, but not installed");
    shop.publish("v2");

    let leader = world.leader(0).unwrap();
    world.host(leader).stop_agent(Signal::SIGKILL).unwrap();
    world.until("another node leads", || world.leader((leader + 1) % 3).is_some_and(|other| other != leader));
    world.host(leader).start_agent().unwrap();

    let is_announced = || (count(receiver, "UpdateAvailable") > 0).then_some(());
    assert!(testbed::clock::poll_with_back_off(std::time::Duration::from_secs(150), is_announced).is_some());
    project.prints("skein stack outdated", "first seen");
    shop.assert_runs("v1");
}

fn update_waits_for_a_healthy_stack(shop: &Shop<'_>, receiver: &Receiver) {
    let Shop { world, project, .. } = shop;
    project.prints("skein cordon host3 && skein delete pods -l skein.dev/service=db", "");
    project.until_prints("skein why stack/STACK", "cordoned");

    project.prints(&format!("skein stack auto-update STACK --min-age 0 {}", open_window()), "Available: ");
    let is_idle = || shop.status()["update"].is_null();
    assert!(crate::support::waits::holds_throughout(std::time::Duration::from_secs(12), is_idle));

    project.prints("skein uncordon host3", "");
    world.until("the update begins", || !is_idle());
    project.prints("skein stack update STACK --wait", "has succeeded");
    shop.assert_runs("v2");

    world.until("the success is announced", || count(receiver, "UpdateSucceeded") == 1);
    assert_eq!(count(receiver, "UpdateAvailable"), 1);
}

fn failed_digest_is_not_tried_again(shop: &Shop<'_>, receiver: &Receiver) {
    let Shop { world, project, .. } = shop;
    let renew_policy = format!("skein stack auto-update STACK --min-age 0 {}", open_window());

    shop.publish("broken1");
    project.prints(&renew_policy, "Available: ");
    world.until("the update begins", || shop.status()["update"]["endedAt"].is_null());
    project.fails("skein stack update STACK --wait", "was rolled back");
    world.until("the failure is announced", || count(receiver, "UpdateFailed") == 1);

    let id = shop.status()["update"]["id"].clone();
    project.prints(&renew_policy, "");
    assert!(crate::support::waits::holds_throughout(
        std::time::Duration::from_secs(12),
        || shop.status()["update"]["id"] == id
    ));
    shop.assert_runs("v2");
}

fn removed_stack_leaves_no_record(shop: &Shop<'_>) {
    shop.project.prints("skein stack rm STACK && skein volume rm shop_data", "");

    let is_forgotten = || shop.status().is_null().then_some(());
    assert!(testbed::clock::poll_with_back_off(std::time::Duration::from_secs(90), is_forgotten).is_some());
    shop.project.fails("skein stack update STACK --status", "not found");
}
