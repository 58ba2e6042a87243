//! Which unused images the cluster removes, and which nodes remain their holders.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::formation::Formation;
use testbed::short_timers::{Divisor, Timer};
use testbed::soak::{DiskSize, replace_disk};

use crate::support::cases::{cases, run_in_order};
use crate::support::faults::set_clock;
use crate::support::images::{image_with, start_registry};
use crate::support::shell::{expect_exit, expect_success, sh, try_sh, until_prints};
use crate::support::short_timers::shorten_timers;
use crate::support::world::{World, web_deployment};

const DIVISOR: Divisor = Divisor::new(3);
const EIGHT_DAYS: i64 = 8 * 86_400;
/// A directory with the name of a blob, which cannot be deleted like one.
const OBSTACLE: &str =
    "/var/lib/skein/blobs/sha256/0000000000000000000000000000000000000000000000000000000000000000";

#[test]
fn unused_images_are_removed_across_an_election() {
    let world = &World::without_agents(3, "image-retention");
    for host in 0..3 {
        replace_disk(world.host(host), DiskSize { mebibytes: 600, inodes: 4_000 }).unwrap();
        set_clock(world, host, 0);
    }

    shorten_timers(world, DIVISOR);
    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();

    // Both serve the same files.
    let (_public_process, public) = start_registry(world, 5001, false);
    let (_private_process, private) = start_registry(world, 5002, true);

    // It becomes garbage when the clocks are set forward.
    world.run(world.follower(), &["mkdir", OBSTACLE]);

    load(world, "own:1");
    pull_images(world, &public, &private);
    load(world, "own:2");

    run_in_order(cases![
        wrong_clock_and_outage_change_neither_times_nor_holders(world),
        pulled_image_expires_only_if_unused_and_still_served(world),
        disk_pressure_removes_an_image_that_was_pulled_ahead(world),
        other_images_are_removed_only_by_the_setting(world),
        lasting_failure_to_delete_is_reported(world),
    ]);
}

/// Writes an image that has the name as its own content to `/srv/image.tar`.
fn write_archive(world: &World, name: &str) {
    let archive = image_with("www/name", name.as_bytes(), name);
    std::fs::write(world.host(0).srv_path().join("image.tar"), archive).unwrap();
}

fn load(world: &World, name: &str) {
    write_archive(world, name);
    sh(world, 0, "skein image load /srv/image.tar");
}

fn pull_images(world: &World, public: &str, private: &str) {
    for name in ["app:1", "app:2", "app:3", "ahead:1", "stopped:1", "vanished:1"] {
        write_archive(world, name);
        let copy = "skopeo --insecure-policy copy --dest-tls-verify=false --preserve-digests oci-archive:/srv/image.tar";
        expect_success(world, 0, &format!("{copy} docker://{public}/{name}"));
    }

    let login = format!("--docker-server={private} --docker-username=user --docker-password=secret");
    sh(world, 0, &format!("skein create secret docker-registry login {login}"));

    for version in 1..=3 {
        let mut deployment = web_deployment("app", 1);
        deployment["spec"]["revisionHistoryLimit"] = json!(1);

        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["containers"][0]["image"] = json!(format!("{private}/app:{version}"));
        pod["imagePullSecrets"] = json!([{"name": "login"}]);

        world.apply(0, &deployment);
        expect_success(world, 0, "skein rollout status deployment/app");
    }

    expect_success(world, 0, &format!("skein pull {public}/ahead:1"));
    expect_success(world, 0, &format!("skein run --name stopped {public}/stopped:1 true"));
    expect_success(world, 0, &format!("skein run --rm {public}/vanished:1 true"));
    sh(world, 1, "rm -r /srv/registry/docker/registry/v2/repositories/vanished");
}

/// The images' names without their registries, each with its record. Empty while there is no leader.
fn images(world: &World, seen_by: usize) -> Vec<(String, Value)> {
    let list = world.api(seen_by).get("/apis/skein.dev/v1/images").unwrap_or_default();
    let short_name =
        |image: &Value| image["spec"]["reference"].as_str().unwrap().rsplit('/').next().unwrap().into();

    list["items"].as_array().into_iter().flatten().map(|image| (short_name(image), image.clone())).collect()
}

fn image(world: &World, seen_by: usize, name: &str) -> Value {
    let found = images(world, seen_by).into_iter().find(|(short_name, _)| short_name == name);
    found.map(|(_, image)| image).unwrap_or_default()
}

fn holder_counts(world: &World, seen_by: usize) -> Vec<usize> {
    let count = |image: &Value| image["status"]["holders"].as_array().map_or(0, Vec::len);
    images(world, seen_by).iter().map(|(_, image)| count(image)).collect()
}

fn until_images_are(world: &World, expected: &str) {
    world.until(&format!("the images are {expected}"), || {
        let mut names: Vec<String> = images(world, 0).into_iter().map(|(name, _)| name).collect();
        names.sort();
        names.join(" ") == expected
    });
}

fn wrong_clock_and_outage_change_neither_times_nor_holders(world: &World) {
    let annotation = |name, key: &str| {
        image(world, 0, name)["metadata"]["annotations"][format!("skein.dev/{key}")].clone()
    };
    world.until("the unused images are noticed", || {
        annotation("vanished:1", "pulled") == "used"
            && ["app:1", "ahead:1", "vanished:1"]
                .iter()
                .all(|name| annotation(name, "unused-since").is_string())
    });
    let unused_since = annotation("ahead:1", "unused-since");

    let old_leader = world.leader(0).unwrap();
    let other_host = (old_leader + 1) % 3;
    set_clock(world, old_leader, EIGHT_DAYS);
    world.until("another node leads", || world.leader(other_host).is_some_and(|leader| leader != old_leader));

    world.host(old_leader).stop_agent(Signal::SIGKILL).unwrap();
    world.until("the third node stands in", || holder_counts(world, other_host).contains(&3));

    world.host(old_leader).start_agent().unwrap();
    world.until("all nine images have two holders", || holder_counts(world, old_leader) == [2; 9]);
    assert_eq!(annotation("ahead:1", "unused-since"), unused_since);
}

fn pulled_image_expires_only_if_unused_and_still_served(world: &World) {
    for host in 0..3 {
        set_clock(world, host, EIGHT_DAYS);
    }

    until_prints(world, "skein events | grep ImageRemoved", "/app:1 (sha256:");
    until_prints(world, "skein events | grep ImageKept", "has no vanished@sha256:");
    until_images_are(world, "ahead:1 app:2 app:3 own:1 own:2 small:1 stopped:1 vanished:1");
}

fn disk_pressure_removes_an_image_that_was_pulled_ahead(world: &World) {
    let holder_name = image(world, 0, "ahead:1")["status"]["holders"][0].clone();
    let holder = (0..3).find(|host| holder_name == world.host(*host).name()).unwrap();

    let fill = "touch $(seq $(($(stat --file-system --format %d .) - 150)))";
    sh(world, holder, &format!("mkdir /var/lib/skein/filler && cd /var/lib/skein/filler && {fill}"));

    until_prints(world, "skein events | grep ImageRemoved | grep /ahead:1", "is under disk pressure");
    sh(world, holder, "rm -r /var/lib/skein/filler");
    until_images_are(world, "app:2 app:3 own:1 own:2 small:1 stopped:1 vanished:1");
}

fn other_images_are_removed_only_by_the_setting(world: &World) {
    let command = "skein cluster image-retention";
    expect_exit(world, 0, command, 0, "Built, loaded and pushed images stay until you remove them.");
    expect_exit(world, 0, &format!("{command} --unused-for 0s"), 1, "between 1s and 3650d");

    expect_exit(world, 1, &format!("{command} --keep 1 --unused-for 1s"), 0, "except the newest 1 in each");

    until_prints(world, "skein events | grep ImageRemoved | grep /own:1", "exceeds the limits");
    until_images_are(world, "app:2 app:3 own:2 small:1 stopped:1 vanished:1");

    expect_exit(world, 2, &format!("{command} off"), 0, "stay until you remove them");
    expect_success(world, 0, "skein start --attach stopped");
}

fn lasting_failure_to_delete_is_reported(world: &World) {
    // It takes a failed collection, and another one at least 20 seconds later.
    let timeout = Timer::ImageCollection.shortened(DIVISOR) * 2 + Duration::from_secs(60);
    let is_reported =
        || try_sh(world, 0, "skein events | grep ImageGCFailed").1.contains(OBSTACLE).then_some(());
    testbed::clock::poll(timeout, Duration::from_millis(500), is_reported).expect("an event");

    expect_exit(world, 0, "skein doctor", 1, OBSTACLE);
}
