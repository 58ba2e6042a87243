//! Image replication: what a load waits for, where a node fetches blobs, and what `skein image rm` leaves.

use std::path::PathBuf;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::images::image_with;
use crate::support::world::{World, pod};

/// Writes an archive of `NAME:1`, with a file that contains its name, to a path that the host can read.
fn write_archive(world: &World, index: usize, name: &str) {
    let bytes = image_with("www/name", format!("{name}\n").as_bytes(), &format!("{name}:1"));
    std::fs::write(world.host(index).srv_path().join(format!("{name}.tar")), bytes).unwrap();
}

fn load(world: &World, index: usize, name: &str) {
    world.run(index, &["skein", "image", "load", &format!("/srv/{name}.tar")]);
}

/// Runs a pod on host `index`, which must print the name from its image.
fn assert_runs_on(world: &World, seen_by: usize, name: &str, index: usize) {
    let mut reader = pod(name, "cat /www/name", "Never");
    reader["spec"]["containers"][0]["image"] = json!(format!("{name}:1"));
    reader["spec"]["nodeName"] = json!(world.host(index).name());
    world.apply(seen_by, &reader);
    world.until("the image runs there", || world.pod_phase(seen_by, name) == "Succeeded");
    assert_eq!(world.run(seen_by, &["skein", "logs", name]), format!("{name}\n"));
}

fn image_record(world: &World, seen_by: usize, name: &str) -> Option<Value> {
    let reference = format!("docker.io/library/{name}:1");
    world.get_list(seen_by, "images").into_iter().find(|image| image["spec"]["reference"] == reference)
}

/// Indices of the hosts that hold the image, in the order in which they are tried.
fn holders(world: &World, seen_by: usize, name: &str) -> Vec<usize> {
    let image = image_record(world, seen_by, name).unwrap_or_default();
    let holder_names = image["status"]["holders"].as_array().cloned().unwrap_or_default();
    let index =
        |name: &Value| (0..world.testbed.hosts().len()).find(|index| world.host(*index).name() == name);
    holder_names.iter().filter_map(index).collect()
}

/// The file of the image's largest blob.
fn layer_path(world: &World, seen_by: usize, index: usize, name: &str) -> PathBuf {
    let image = image_record(world, seen_by, name).unwrap();
    let blobs = image["spec"]["blobs"].as_array().unwrap();
    let largest = blobs.iter().max_by_key(|blob| blob["size"].as_u64()).unwrap();
    let digest = largest["digest"].as_str().unwrap().replace("sha256:", "");
    world.host(index).data_path().join("blobs/sha256").join(digest)
}

fn removed_image_is_reported_by_its_pods(world: &World) {
    world.run(0, &["skein", "image", "load", "--name", "gone:1", "/srv/small.tar"]);
    let listing = || world.run(1, &["skein", "image", "ls"]);
    assert!(listing().contains("docker.io/library/gone:1"), "{}", listing());
    assert_eq!(world.run(1, &["skein", "image", "rm", "gone:1"]), "image/gone:1 removed\n");

    let remaining_images = world.run(0, &["skein", "image", "ls"]);
    assert!(
        !remaining_images.contains("gone:1") && remaining_images.contains("docker.io/library/small:1"),
        "{remaining_images}"
    );

    let output = world.fails(0, &["skein", "image", "rm", "gone:1"]);
    assert!(output.starts_with("error: ") && output.contains("\"gone:1\" not found"), "{output}");

    let mut orphan = pod("orphan", "true", "Never");
    orphan["spec"]["containers"][0]["image"] = json!("gone:1");
    world.apply(0, &orphan);
    world.until("its pod says that the image is not there", || {
        let text = world.run(0, &["skein", "describe", "pod", "orphan"]);
        text.contains("image gone:1 is not in this cluster: to run it without a registry, load it with 'skein image load FILE'")
    });
    world.run(0, &["skein", "delete", "pod", "orphan"]);
}

fn unreplicated_load_is_not_acknowledged(world: &World) {
    write_archive(world, 0, "second");
    let staging = "/var/lib/skein/staging";

    for index in [1, 2] {
        world.run(index, &["mount", "-t", "tmpfs", "-o", "ro", "none", staging]);
    }

    let output = world.fails(0, &["skein", "image", "load", "/srv/second.tar"]);
    let words =
        "docker.io/library/second:1 is on this node only: the image could not be copied to a second node";
    assert!(output.contains(words) && output.contains("load it again"), "{output}");
    assert_eq!(image_record(world, 0, "second"), None, "nothing is recorded");

    for index in [1, 2] {
        world.run(index, &["umount", staging]);
    }

    load(world, 0, "second");
    assert_eq!(holders(world, 0, "second").len(), 2);
}

fn holder_with_a_corrupt_blob_is_skipped(world: &World) {
    let copies = holders(world, 0, "second");
    assert_eq!((copies.len(), copies[0]), (2, 0), "the first holder is tried first");

    let non_holder = (0..3).find(|index| !copies.contains(index)).unwrap();
    let good_path = layer_path(world, 0, copies[1], "second");
    let bad_path = layer_path(world, 0, 0, "second");
    let mut bytes = std::fs::read(&bad_path).unwrap();
    let intact_bytes = bytes.clone();
    bytes[intact_bytes.len() / 2] ^= 1;
    std::fs::write(&bad_path, &bytes).unwrap();
    assert_runs_on(world, 0, "second", non_holder);

    let fetched_bytes = std::fs::read(layer_path(world, 0, non_holder, "second")).unwrap();
    assert!(
        fetched_bytes == intact_bytes && fetched_bytes == std::fs::read(good_path).unwrap(),
        "the second holder's bytes"
    );

    let mut repair_pod = pod("repaired", "true", "Never");
    repair_pod["spec"]["containers"][0]["image"] = json!("second:1");
    repair_pod["spec"]["nodeName"] = json!("host1");
    world.apply(0, &repair_pod);
    world.until("a pod runs where the bad bytes were", || world.pod_phase(0, "repaired") == "Succeeded");
    assert!(std::fs::read(&bad_path).unwrap() == intact_bytes, "they were fetched again");
}

fn dead_holder_is_skipped(world: &World) {
    let first_holder = world.follower();
    write_archive(world, first_holder, "third");
    load(world, first_holder, "third");
    let copies = holders(world, 0, "third");
    assert_eq!((copies.len(), copies[0]), (2, first_holder));

    let non_holder = (0..3).find(|index| !copies.contains(index)).unwrap();
    assert!(!layer_path(world, 0, non_holder, "third").exists());

    world.host(first_holder).kill(KillMode::Silent).unwrap();
    assert_runs_on(world, 0, "third", non_holder);
}

#[test]
fn replication_fetching_and_removal() {
    let world = World::cluster(3, "holders");

    run_in_order(cases![
        removed_image_is_reported_by_its_pods(&world),
        unreplicated_load_is_not_acknowledged(&world),
        holder_with_a_corrupt_blob_is_skipped(&world),
        dead_holder_is_skipped(&world),
    ]);
}

#[test]
fn load_is_replicated_when_the_other_node_returns() {
    let world = World::cluster(2, "only");
    write_archive(&world, 0, "second");
    write_archive(&world, 0, "third");
    world.host(1).kill(KillMode::Silent).unwrap();

    // Until then, it is a candidate for a replica.
    world.until("it is dead", || {
        let members = world.status(0).unwrap_or_default()["members"].clone();
        members.as_array().is_some_and(|members| members.iter().any(|member| member["state"] == "dead"))
    });
    load(&world, 0, "second");
    assert_eq!(holders(&world, 0, "second"), [0], "it is the only one alive");

    world.host(1).boot().unwrap();
    world.host(1).start_agent().unwrap();
    world.until("both keep it", || holders(&world, 0, "second") == [0, 1]);
    let copy = std::fs::read(layer_path(&world, 0, 1, "second")).unwrap();
    assert!(copy == std::fs::read(layer_path(&world, 0, 0, "second")).unwrap());

    load(&world, 0, "third");
    assert_eq!(holders(&world, 0, "third"), [0, 1]);

    // The image now survives the loss of either node.
    assert_runs_on(&world, 0, "third", 1);
}
