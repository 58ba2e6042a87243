//! Draining, removing and resetting nodes loses no data.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use images::Digest;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::images::image_with;
use crate::support::registry_client::Client;
use crate::support::world::{World, pod};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const SMALL_IMAGE: &str = "docker.io/library/small:1";
const STAGING_DIRECTORY: &str = "/var/lib/skein/staging";

/// Runs `skein` and returns whether it succeeded, with both of its outputs.
fn skein(world: &World, host: usize, line: &str) -> (bool, String) {
    let output = world.host(host).run(["skein"].into_iter().chain(line.split(' '))).unwrap();
    (output.success(), format!("{}{}", output.stdout, output.stderr))
}

#[track_caller]
fn succeeds(world: &World, host: usize, line: &str) -> String {
    let (success, output) = skein(world, host, line);
    assert!(success, "skein {line}: {output}");
    output
}

#[track_caller]
fn fails(world: &World, host: usize, line: &str) -> String {
    let (success, output) = skein(world, host, line);
    assert!(!success, "skein {line} succeeded: {output}");
    output
}

#[track_caller]
fn assert_contains_all(output: &str, phrases: &[&str]) {
    for phrase in phrases {
        assert!(output.contains(phrase), "{phrase:?} is not in: {output}");
    }
}

/// Loads an image `NAME:1` with a layer of its own.
fn load_unique_image(world: &World, host: usize, name: &str) {
    let archive = image_with("www/name", name.as_bytes(), &format!("{name}:1"));
    std::fs::write(world.host(host).srv_path().join("image.tar"), archive).unwrap();
    succeeds(world, host, "load /srv/image.tar");
}

/// The sorted holders of the image whose reference ends like this.
fn holders(world: &World, suffix: &str) -> Vec<String> {
    let images = world.get_list(0, "images");
    let image = images.iter().find(|image| image["spec"]["reference"].as_str().unwrap().ends_with(suffix));
    let mut holders: Vec<String> =
        serde_json::from_value(image.unwrap()["status"]["holders"].clone()).unwrap();
    holders.sort();
    holders
}

fn image_health(world: &World) -> Value {
    world.status(0).unwrap_or_default()["images"].clone()
}

fn wait_for_state(world: &World, host: usize, state: &str) {
    world.until(&format!("host{} is {state}", host + 1), || {
        let members = world.status(0).unwrap_or_default()["members"].clone();
        members[host]["state"] == state
    });
}

/// Leaves the only vote with the first host, which has to be the only schedulable one.
fn wait_for_single_voter(world: &World) {
    succeeds(world, 0, "cluster voters 1");
    world.until("host1 votes alone", || {
        world.status(0).is_some_and(|status| status["voters"] == json!(["host1"]))
    });
}

fn stop_and_reset(world: &World, host: usize) -> String {
    world.host(host).stop_agent(Signal::SIGTERM).unwrap();
    succeeds(world, host, "node reset --yes")
}

fn add_user(world: &World) {
    world.run(0, &["sh", "-c", "echo secret | skein user add jane --password-stdin"]);
}

fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": Digest::of(bytes), "size": bytes.len()})
}

fn artifact(layer: &[u8]) -> Vec<u8> {
    let config = descriptor("application/vnd.oci.empty.v1+json", b"{}");
    let layers = [descriptor("application/octet-stream", layer)];
    let manifest = json!({"schemaVersion": 2, "artifactType": "text/x", "config": config, "layers": layers});
    manifest.to_string().into()
}

fn put_manifest(client: &Client, name: &str, media_type: &str, manifest: &[u8]) -> u16 {
    let header = format!("content-type: {media_type}\r\n");
    client.request("PUT", &format!("/v2/jane/app/manifests/{name}"), &header, manifest).status
}

/// Pushes an artifact, and returns whether that was acknowledged.
fn push(client: &Client, name: &str, layer: &[u8]) -> bool {
    let upload = |blob: &[u8]| {
        client
            .request("POST", &format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(blob)), "", blob)
            .status
    };

    upload(b"{}") == 201
        && upload(layer) == 201
        && put_manifest(client, name, MANIFEST_TYPE, &artifact(layer)) == 201
}

#[track_caller]
fn assert_pullable(client: &Client, layer: &[u8]) {
    let manifest = client.get(&format!("/v2/jane/app/manifests/{}", Digest::of(&artifact(layer))));
    assert_eq!((manifest.status, manifest.body), (200, artifact(layer)));

    for blob in [b"{}", layer] {
        let response = client.get(&format!("/v2/jane/app/blobs/{}", Digest::of(blob)));
        assert!(response.status == 200 && response.body == blob, "status {}", response.status);
    }
}

fn has_blob(world: &World, host: usize, blob: &[u8]) -> bool {
    world.host(host).data_path().join("blobs/sha256").join(Digest::of(blob).hex()).exists()
}

/// Makes a host refuse new blobs, or accept them again.
fn refuse_blobs(world: &World, host: usize, refuses: bool) {
    if refuses {
        world.run(host, &["mount", "-t", "tmpfs", "-o", "ro", "none", STAGING_DIRECTORY]);
    } else {
        world.run(host, &["umount", STAGING_DIRECTORY]);
    }
}

#[test]
fn retiring_nodes_keeps_every_acknowledged_image() {
    let world = &World::cluster(3, "retire");
    add_user(world);

    let clients = [0, 1, 2].map(|host| Client::new(world, host, "jane:secret"));

    // With host1 cordoned, all of these are on the two nodes that are retired.
    succeeds(world, 0, "cordon host1");
    load_unique_image(world, 1, "loaded");
    assert!(push(&clients[1], "moved", b"untagged") && push(&clients[2], "moved", b"tagged"));

    let child = artifact(b"below an index");
    assert!(push(&clients[2], &Digest::of(&child).to_string(), b"below an index"));

    let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": [descriptor(MANIFEST_TYPE, &child)]});
    assert_eq!(put_manifest(&clients[1], "index", INDEX_TYPE, index.to_string().as_bytes()), 201);
    assert_eq!(holders(world, "loaded:1"), ["host2", "host3"]);
    assert!(!has_blob(world, 0, b"tagged"), "a cordoned node takes no copy");

    succeeds(world, 0, "uncordon host1");

    // Drain both nodes while a client keeps pushing to them.
    let is_drained = AtomicBool::new(false);
    let mut layers: Vec<String> = ["untagged", "tagged", "below an index"].map(String::from).into();
    testbed::clock::threads(|scope| {
        scope.spawn(|| {
            for (number, client) in clients[1..].iter().cycle().enumerate().take(200) {
                let is_last = is_drained.load(Ordering::Relaxed);
                let layer = format!("layer {number}");
                world.until("a push is acknowledged", || {
                    push(client, &format!("t{}", number % 3), layer.as_bytes())
                });
                layers.push(layer);

                if is_last {
                    break;
                }
            }
        });

        let outputs = ["host2", "host3"].map(|name| skein(world, 0, &format!("node drain {name}")));
        is_drained.store(true, Ordering::Relaxed);
        assert!(outputs.iter().all(|(success, _)| *success), "{outputs:?}");
    });

    assert!(
        layers.iter().all(|layer| has_blob(world, 0, layer.as_bytes())),
        "the drain waited for the copies"
    );
    assert!(push(&clients[1], "late", b"late") && !has_blob(world, 2, b"late"));

    layers.push("late".into());

    // Remove them. The first node must have everything.
    wait_for_single_voter(world);
    for host in [1, 2] {
        let output =
            stop_and_reset(world, host) + &succeeds(world, 0, &format!("node rm host{} --force", host + 1));
        assert!(!output.contains("last copy") && !output.contains("could not"), "{output}");
    }

    for layer in &layers {
        assert_pullable(&clients[0], layer.as_bytes());
    }

    assert_eq!(clients[0].get("/v2/jane/app/manifests/index").json(), index);
    succeeds(world, 0, "save loaded:1 -o /srv/saved.tar");
    assert!(world.get_list(0, "images").iter().all(|image| image["status"]["holders"] == json!(["host1"])));
    assert_eq!(image_health(world), json!({"lost": [], "unavailable": [], "underReplicated": []}));

    // The last node can be drained too, and still takes images.
    assert_contains_all(
        &succeeds(world, 0, "node drain host1"),
        &["every node is cordoned", SMALL_IMAGE, "loses its quorum"],
    );
    assert!(push(&clients[0], "alone", b"alone"));
}

#[test]
fn drain_reports_failed_copies_and_survives_a_kill() {
    let world = &World::cluster(4, "drain-kill");
    add_user(world);
    succeeds(world, 0, "cordon host1 host2 host3");
    let layer = vec![7; 16 << 20];
    assert!(push(&Client::new(world, 3, "jane:secret"), "big", &layer));
    assert_eq!(holders(world, "app:big"), ["host4"]);
    world.until("the single copy is reported", || {
        image_health(world)["underReplicated"].to_string().contains("app:big")
    });

    // The only possible target refuses the copy.
    refuse_blobs(world, 1, true);
    succeeds(world, 0, "uncordon host2");
    assert_contains_all(
        &fails(world, 0, "node drain host4 --timeout 2s"),
        &["Copying images", "timed out after 2 s"],
    );
    assert_contains_all(
        &fails(world, 0, "node drain host4"),
        &["no node could take", "app:big (host2: ", "--skip-images"],
    );
    succeeds(world, 0, "node drain host4 --skip-images");

    // host2 is the only target until it dies with the layer half copied.
    let drain = world.host(0).spawn(["skein", "node", "drain", "host4"]).unwrap();
    refuse_blobs(world, 1, false);
    world.until("host2 receives the layer", || {
        let staged_files = std::fs::read_dir(world.host(1).data_path().join("staging")).unwrap().flatten();
        staged_files.filter_map(|file| file.metadata().ok()).any(|file| file.len() > 1 << 16)
    });
    world.host(1).kill(KillMode::Silent).unwrap();
    world.until("host3 is uncordoned", || skein(world, 0, "uncordon host3").0);
    let output = drain.wait(Duration::from_secs(60)).unwrap();
    assert!(output.success(), "{}{}", output.stdout, output.stderr);
    assert!(has_blob(world, 2, &layer) && !has_blob(world, 0, &layer));
    assert_eq!(holders(world, "app:big"), ["host3", "host4"]);

    // A cordon alone, as by kubectl drain, makes the leader copy.
    succeeds(world, 0, "uncordon host1");
    succeeds(world, 0, "cordon host3");
    world.until("host1 holds it", || holders(world, "app:big") == ["host1", "host3", "host4"]);
}

/// Starts a pod with a volume on the second host.
fn start_database(world: &World) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec}));

    let mut database = pod("database", "exec sleep 7654", "Always");
    database["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    database["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    world.apply(0, &database);
    world.until("the pod runs", || world.pod_phase(0, "database") == "Running");
}

fn database_runs(world: &World) -> bool {
    world.host(1).run(["pgrep", "-f", "^sleep 7654"]).unwrap().success()
}

/// How often an event with this reason was written about the image.
fn event_count(world: &World, reason: &str, image: &str) -> i64 {
    let is_match =
        |event: &&Value| event["reason"] == reason && event["message"].as_str().unwrap().contains(image);
    world.get_list(0, "events").iter().filter(is_match).filter_map(|event| event["count"].as_i64()).sum()
}

#[test]
fn reset_stops_containers_and_names_lost_data() {
    let world = &World::cluster(2, "last-copies");
    add_user(world);
    succeeds(world, 0, "cordon host1");
    load_unique_image(world, 1, "only");
    assert!(push(&Client::new(world, 1, "jane:secret"), "only", b"only"));

    start_database(world);
    let expected_warnings = ["has the last copy", "library/only:1", "jane/app:only", "default/data (pvc-"];
    let output = fails(world, 1, "node reset");
    assert_contains_all(&output, &expected_warnings);
    assert!(!output.contains(SMALL_IMAGE), "{output}");
    assert_contains_all(&fails(world, 0, "node rm host2"), &expected_warnings);
    assert_contains_all(&fails(world, 0, "node confirm-dead host2"), &["still responds"]);
    assert_contains_all(&fails(world, 1, "node reset --yes --run /run/other"), &["stop the agent first"]);

    // With its agent stopped, the node's images are unavailable, but not yet lost.
    world.host(1).stop_agent(Signal::SIGTERM).unwrap();
    world.until("the images are unavailable", || event_count(world, "ImageUnavailable", "only:1") == 1);
    assert_contains_all(
        &succeeds(world, 0, "cluster status"),
        &["2 images are unavailable", "1 image is under-replicated"],
    );
    assert_eq!(
        (holders(world, "only:1"), image_health(world)["lost"].clone()),
        (vec!["host2".into()], json!([]))
    );
    assert_contains_all(&fails(world, 1, "node reset"), &expected_warnings);

    for flag in ["--run /run/other", "--data /srv/other"] {
        let output = fails(world, 1, &format!("node reset --yes {flag}"));
        assert_contains_all(&output, &["nothing was removed", "--data /var/lib/skein --run /run/skein"]);
    }

    // Only until the reset: a machine without the overlay soon counts as another one, and the node as dead.
    wait_for_state(world, 1, "agent-away");
    assert_contains_all(&fails(world, 0, "node confirm-dead host2"), &["still responds"]);

    assert!(database_runs(world));
    let output = succeeds(world, 1, "node reset --yes");
    assert_contains_all(&output, &expected_warnings);
    assert_contains_all(&output, &[&world.host(1).cgroup_parent()]);
    assert!(!database_runs(world), "the agent's --cgroup-parent was not given");

    world.until("the images are lost", || event_count(world, "ImageLost", "only:1") == 1);
    assert!(holders(world, "only:1").is_empty() && holders(world, SMALL_IMAGE) == ["host1"]);
    assert_contains_all(&fails(world, 0, "doctor"), &["FAULT images", "2 images are lost"]);

    world.host(1).kill(KillMode::Silent).unwrap();
    wait_for_state(world, 1, "dead");

    for _ in 0..2 {
        succeeds(world, 0, "node confirm-dead host2");
    }

    assert_eq!(
        world.get(0, "node", "host2")["spec"]["taints"].to_string().matches("confirmed-dead").count(),
        1
    );
    assert_contains_all(&succeeds(world, 0, "node rm host2"), &["default/data (pvc-", "2 images are lost"]);
    assert_eq!(event_count(world, "ImageLost", "only:1"), 1);

    // Pushing or loading a lost image again restores it.
    let client = Client::new(world, 0, "jane:secret");
    assert_eq!(
        client.request("HEAD", "/v2/jane/app/manifests/only", "", b"").status,
        404,
        "so clients push it again"
    );

    assert!(push(&client, "only", b"only"));
    assert_pullable(&client, b"only");

    load_unique_image(world, 0, "only");
    assert_eq!(image_health(world)["lost"], json!([]));
}

#[test]
fn restore_reports_lost_images_until_reloaded() {
    let world = &World::cluster(2, "restore-images");
    let app = "registry.skein:5000/jane/app:1";
    add_user(world);
    succeeds(world, 0, &format!("tag small:1 {app}"));
    load_unique_image(world, 0, "kept");
    succeeds(world, 0, &format!("save small:1 {app} -o /srv/images.tar"));
    succeeds(world, 0, "cluster backup /srv/backup");
    world.run(0, &["cp", "-a", "/var/lib/skein/blobs", "/srv/blobs"]);

    world.host(1).kill(KillMode::Silent).unwrap();
    wait_for_state(world, 1, "dead");
    assert_contains_all(
        &stop_and_reset(world, 0),
        &["may have the last copy", SMALL_IMAGE, "could not check", "could not be notified"],
    );
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    let output = succeeds(world, 0, "cluster restore /srv/backup");
    assert_contains_all(&output, &["does not contain image data", "3 images are lost"]);
    assert!(holders(world, SMALL_IMAGE).is_empty());

    succeeds(world, 0, "load /srv/images.tar");
    assert_eq!(image_health(world)["lost"], json!(["docker.io/library/kept:1"]));
    assert_eq!(Client::new(world, 0, "jane:secret").get("/v2/jane/app/manifests/1").status, 200);

    // Blobs that are put back by hand are found.
    world.run(0, &["cp", "-an", "/srv/blobs/.", "/var/lib/skein/blobs/"]);
    succeeds(world, 0, "cordon host1");
    world.until("host1 is listed again", || holders(world, "kept:1") == ["host1"]);
    succeeds(world, 0, "save kept:1 -o /srv/kept.tar");
}
