//! Pushes to the built-in registry while nodes, agents and disks fail. Acknowledged pushes are complete, and others leave nothing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use images::Digest;
use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::registry_client::{Client, Response};
use crate::support::world::World;

const MIB: usize = 1 << 20;
/// Long enough to be killed while it is copied.
const LAYER_BYTES: usize = 32 * MIB;
const EMPTY_TYPE: &str = "application/vnd.oci.empty.v1+json";

/// The manifest of an artifact with this layer.
fn manifest(layer: &[u8]) -> Vec<u8> {
    let descriptor = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": Digest::of(bytes), "size": bytes.len()});
    let config = descriptor(EMPTY_TYPE, b"{}");
    let layer = descriptor("application/octet-stream", layer);
    json!({"schemaVersion": 2, "artifactType": "text/x", "config": config, "layers": [layer]})
        .to_string()
        .into()
}

fn put(client: &Client, tag: &str, layer: &[u8]) -> std::io::Result<Response> {
    let kind = "content-type: application/vnd.oci.image.manifest.v1+json\r\n";
    client.try_request("PUT", &format!("/v2/jane/app/manifests/{tag}"), kind, &manifest(layer))
}

/// Like real clients, starts again from the first blob after any failure.
fn push(client: &Client, tag: &str, layer: &[u8]) {
    client.world.until("it is pushed", || {
        let blobs = [b"{}", layer].into_iter().all(|bytes: &[u8]| {
            let target = format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(bytes));
            client.try_request("POST", &target, "", bytes).is_ok_and(|response| response.status == 201)
        });
        blobs && put(client, tag, layer).is_ok_and(|response| response.status == 201)
    });
}

fn assert_complete(client: &Client, tag: &str, layer: &[u8]) {
    let response = client.get(&format!("/v2/jane/app/manifests/{tag}"));
    assert_eq!((response.status, response.body), (200, manifest(layer)), "{tag} at host{}", client.host + 1);

    for bytes in [b"{}", layer] {
        let response = client.get(&format!("/v2/jane/app/blobs/{}", Digest::of(bytes)));
        assert!(
            response.status == 200 && response.body == bytes,
            "{tag} at host{}: {}",
            client.host + 1,
            response.status
        );
    }
}

fn staged_file_count(world: &World, host: usize) -> usize {
    std::fs::read_dir(world.host(host).data_path().join("staging")).map_or(0, Iterator::count)
}

fn boot_again(world: &World, host: usize) {
    world.host(host).boot().unwrap();
    world.host(host).start_agent().unwrap();
    world.until("all nodes are alive, and there is a leader", || {
        let status = world.status(host).unwrap_or_default();
        status["members"]
            .as_array()
            .is_some_and(|members| members.iter().all(|member| member["state"] == "alive"))
            && status["leader"].is_string()
    });
}

/// Runs `request`, and kills the host that `victim` names as soon as it names one. Returns that host.
fn kill_during(
    world: &World,
    request: impl FnOnce() + Send,
    victim: impl Fn() -> Option<usize>,
) -> Option<usize> {
    let is_done = AtomicBool::new(false);
    testbed::clock::threads(|scope| {
        scope.spawn(|| {
            request();
            is_done.store(true, Ordering::Relaxed);
        });

        let mut killed = None;
        world.until("a victim is found, or the request ends", || {
            killed = victim();
            killed.is_some() || is_done.load(Ordering::Relaxed)
        });

        if let Some(host) = killed {
            world.host(host).kill(KillMode::Silent).unwrap();
        }

        killed
    })
}

fn push_survives_death_of_the_receiver(world: &World, clients: &[Client]) {
    let layer = vec![1; LAYER_BYTES];
    let receiver = world.follower();
    let upload = clients[receiver]
        .request("POST", "/v2/jane/app/blobs/uploads/", "", b"")
        .header("location")
        .to_string();
    let mut partial_upload = clients[receiver].send_head("PATCH", &upload, "", LAYER_BYTES).unwrap();
    std::io::Write::write_all(&mut partial_upload, &layer[..LAYER_BYTES / 2]).unwrap();
    world.until("it has some of it", || staged_file_count(world, receiver) == 1);
    world.host(receiver).kill(KillMode::Silent).unwrap();

    let survivor = (receiver + 1) % 3;
    push(&clients[survivor], "taker", &layer);
    boot_again(world, receiver);
    assert_eq!(staged_file_count(world, receiver), 0, "the partial blob is removed");

    for client in clients {
        assert_complete(client, "taker", &layer);
    }
}

fn push_survives_death_of_the_replica(world: &World, clients: &[Client]) {
    let layer = vec![2; LAYER_BYTES];
    let receiver = world.follower();
    let copying = || (0..3).find(|host| *host != receiver && staged_file_count(world, *host) > 0);
    let killed = kill_during(world, || push(&clients[receiver], "copier", &layer), copying);

    let killed = killed.expect("a second node copies it before it is acknowledged");
    for client in clients.iter().filter(|client| client.host != killed) {
        assert_complete(client, "copier", &layer);
    }

    boot_again(world, killed);
}

fn push_survives_death_of_the_leader(world: &World, clients: &[Client]) {
    let layer = vec![3; LAYER_BYTES];
    let receiver = world.follower();
    let leader = world.leader(0).unwrap();

    let is_copied =
        || (0..3).any(|host| host != receiver && staged_file_count(world, host) > 0).then_some(leader);
    let killed = kill_during(world, || push(&clients[receiver], "leader", &layer), is_copied);
    for client in clients.iter().filter(|client| Some(client.host) != killed) {
        assert_complete(client, "leader", &layer);
    }

    boot_again(world, leader);
}

fn pull_survives_death_of_the_sender(world: &World, clients: &[Client]) {
    let layer = vec![4; LAYER_BYTES];
    let receiver = world.follower();
    push(&clients[receiver], "sender", &layer);

    let hex = Digest::of(&layer).hex();
    let has_layer = |host: &usize| world.host(*host).data_path().join("blobs/sha256").join(&hex).exists();
    let third = (0..3).find(|host| !has_layer(host)).expect("two keep it");
    let sender = || (staged_file_count(world, third) > 0).then_some(receiver);
    let killed = kill_during(world, || assert_complete(&clients[third], "sender", &layer), sender);
    boot_again(world, killed.expect("the third fetches it"));
}

fn quorum_loss_allows_pulls_but_no_pushes(world: &World, clients: &[Client]) {
    let layer = vec![9; MIB];
    push(&clients[0], "last", &layer);

    for host in 1..3 {
        world.host(host).kill(KillMode::Silent).unwrap();
    }

    assert_complete(&clients[0], "last", &layer);

    let unknown_blob = format!("jane/app/blobs/sha256:{}", "0".repeat(64));
    for path in ["jane/app/manifests/unknown", "jane/unknown/tags/list", &unknown_blob] {
        let response = clients[0].get(&format!("/v2/{path}"));
        assert_eq!(response.status, 503, "the other nodes may have {path}");
    }

    let response = put(&clients[0], "later", &layer).unwrap();
    assert_eq!(
        (response.status, response.code().as_str()),
        (503, "UNAVAILABLE"),
        "no push is acknowledged without a quorum"
    );
}

fn agent_restart_drops_partial_uploads(world: &World, clients: &[Client]) {
    let upload =
        clients[0].request("POST", "/v2/jane/app/blobs/uploads/", "", b"").header("location").to_string();
    assert_eq!(clients[0].request("PATCH", &upload, "", b"one chunk").status, 202);

    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).wait_for_new_agent(agent, Duration::from_secs(5)).unwrap();
    world.until("the upload is unknown to the new agent", || {
        let result = clients[0].try_request("PATCH", &upload, "", b", another");
        result.is_ok_and(|response| response.code() == "BLOB_UPLOAD_UNKNOWN")
    });
    assert_eq!(staged_file_count(world, 0), 0);
}

fn full_disk_refuses_a_push_cleanly(world: &World, clients: &[Client]) {
    let staging = "/var/lib/skein/staging";
    world.run(1, &["mount", "-t", "tmpfs", "-o", "size=4m", "none", staging]);

    let layer = vec![5; 8 * MIB];
    let target = format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(&layer));
    let response = clients[1].request("POST", &target, "", &layer);
    let output = response.json()["errors"][0]["message"].to_string();
    assert!(
        response.status == 503 && output.contains("free some space with 'skein image rm'"),
        "{response:?}"
    );
    assert_eq!(world.run(1, &["ls", staging]), "", "a blob that does not fit leaves nothing behind");

    world.run(1, &["umount", staging]);
    push(&clients[1], "full", &layer);
}

fn concurrent_pushes_are_all_complete(world: &World, clients: &[Client]) {
    let layer = vec![6; 8 * MIB];
    let rival_layers = [vec![7; MIB], vec![8; MIB]];
    testbed::clock::threads(|scope| {
        for number in 0..5 {
            let client = &clients[number % 3];
            let layer = &layer;
            scope.spawn(move || push(client, &format!("same-{number}"), layer));
        }

        for (client, rival_layer) in clients.iter().zip(&rival_layers) {
            scope.spawn(|| {
                for _ in 0..5 {
                    push(client, "contended", rival_layer);
                }
            });
        }
    });

    for number in 0..5 {
        assert_complete(&clients[number % 3], &format!("same-{number}"), &layer);
    }

    let tagged_manifest = clients[2].get("/v2/jane/app/manifests/contended").body;
    let winner = rival_layers
        .iter()
        .find(|rival_layer| manifest(rival_layer) == tagged_manifest)
        .expect("one of both is the last");
    assert_complete(&clients[2], "contended", winner);

    for rival_layer in &rival_layers {
        assert_complete(&clients[2], &Digest::of(&manifest(rival_layer)).to_string(), rival_layer);
    }

    assert_eq!((0..3).map(|host| staged_file_count(world, host)).sum::<usize>(), 0);
}

#[test]
fn acknowledged_pushes_survive_failures() {
    let world = World::cluster(3, "pushes");
    world.run(0, &["sh", "-c", "echo secret | skein user add jane --password-stdin"]);

    let clients = [0, 1, 2].map(|host| Client::new(&world, host, "jane:secret"));

    run_in_order(cases![
        concurrent_pushes_are_all_complete(&world, &clients),
        full_disk_refuses_a_push_cleanly(&world, &clients),
        agent_restart_drops_partial_uploads(&world, &clients),
        push_survives_death_of_the_receiver(&world, &clients),
        push_survives_death_of_the_replica(&world, &clients),
        pull_survives_death_of_the_sender(&world, &clients),
        push_survives_death_of_the_leader(&world, &clients),
        quorum_loss_allows_pulls_but_no_pushes(&world, &clients),
    ]);
}
