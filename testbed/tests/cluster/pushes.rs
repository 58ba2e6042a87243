//! Pushes to the built-in registry while nodes, agents and disks fail. Acknowledged pushes are complete, and others leave nothing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use images::Digest;
use nix::sys::signal::Signal;
use serde_json::json;
use testbed::Kind;

use crate::cases::{cases, run_in_order};
use crate::registry_client::{Answer, Client};
use crate::world::World;

const MIB: usize = 1 << 20;
/// Long enough to be killed while it is copied.
const LAYER: usize = 32 * MIB;
const EMPTY: &str = "application/vnd.oci.empty.v1+json";

/// The manifest of an artifact with this layer.
fn manifest(layer: &[u8]) -> Vec<u8> {
    let descriptor = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": Digest::of(bytes), "size": bytes.len()});
    let config = descriptor(EMPTY, b"{}");
    let layer = descriptor("application/octet-stream", layer);
    json!({"schemaVersion": 2, "artifactType": "text/x", "config": config, "layers": [layer]})
        .to_string()
        .into()
}

fn put(client: &Client, tag: &str, layer: &[u8]) -> std::io::Result<Answer> {
    let kind = "content-type: application/vnd.oci.image.manifest.v1+json\r\n";
    client.try_ask("PUT", &format!("/v2/jane/app/manifests/{tag}"), kind, &manifest(layer))
}

/// Like real clients, starts again from the first blob after any failure.
fn push(client: &Client, tag: &str, layer: &[u8]) {
    client.world.until("it is pushed", || {
        let blobs = [b"{}", layer].into_iter().all(|bytes: &[u8]| {
            let target = format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(bytes));
            client.try_ask("POST", &target, "", bytes).is_ok_and(|response| response.status == 201)
        });
        blobs && put(client, tag, layer).is_ok_and(|response| response.status == 201)
    });
}

fn is_whole(client: &Client, tag: &str, layer: &[u8]) {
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

fn staged(world: &World, host: usize) -> usize {
    std::fs::read_dir(world.host(host).data_path().join("staging")).map_or(0, Iterator::count)
}

fn returns(world: &World, host: usize) {
    world.host(host).boot().unwrap();
    world.host(host).start_agent().unwrap();
    world.until("all nodes are alive, and there is a leader", || {
        let status = world.status(host).unwrap_or_default();
        status["members"].as_array().is_some_and(|all| all.iter().all(|member| member["state"] == "alive"))
            && status["leader"].is_string()
    });
}

/// Runs `request`, and kills the host that `victim` names as soon as it names one. Returns that host.
fn while_dying(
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
            world.host(host).kill(Kind::Silent).unwrap();
        }

        killed
    })
}

fn the_machine_that_takes_it_dies(world: &World, clients: &[Client]) {
    let layer = vec![1; LAYER];
    let first = world.follower();
    let upload =
        clients[first].ask("POST", "/v2/jane/app/blobs/uploads/", "", b"").header("location").to_string();
    let mut half = clients[first].begin("PATCH", &upload, "", LAYER).unwrap();
    std::io::Write::write_all(&mut half, &layer[..LAYER / 2]).unwrap();
    world.until("it has some of it", || staged(world, first) == 1);
    world.host(first).kill(Kind::Silent).unwrap();

    let other = (first + 1) % 3;
    push(&clients[other], "taker", &layer);
    returns(world, first);
    assert_eq!(staged(world, first), 0, "the partial blob is removed");

    for client in clients {
        is_whole(client, "taker", &layer);
    }
}

fn the_machine_that_copies_it_dies(world: &World, clients: &[Client]) {
    let layer = vec![2; LAYER];
    let receiver = world.follower();
    let copying = || (0..3).find(|host| *host != receiver && staged(world, *host) > 0);
    let killed = while_dying(world, || push(&clients[receiver], "copier", &layer), copying);

    let killed = killed.expect("a second machine copies it before it is acknowledged");
    for client in clients.iter().filter(|client| client.host != killed) {
        is_whole(client, "copier", &layer);
    }

    returns(world, killed);
}

fn the_leader_dies(world: &World, clients: &[Client]) {
    let layer = vec![3; LAYER];
    let receiver = world.follower();
    let leader = world.leader(0).unwrap();

    let is_copied = || (0..3).any(|host| host != receiver && staged(world, host) > 0).then_some(leader);
    let killed = while_dying(world, || push(&clients[receiver], "leader", &layer), is_copied);
    for client in clients.iter().filter(|client| Some(client.host) != killed) {
        is_whole(client, "leader", &layer);
    }

    returns(world, leader);
}

fn a_machine_that_sends_it_dies(world: &World, clients: &[Client]) {
    let layer = vec![4; LAYER];
    let receiver = world.follower();
    push(&clients[receiver], "sender", &layer);

    let hex = Digest::of(&layer).hex();
    let has = |host: &usize| world.host(*host).data_path().join("blobs/sha256").join(&hex).exists();
    let third = (0..3).find(|host| !has(host)).expect("two keep it");
    let sender = || (staged(world, third) > 0).then_some(receiver);
    let killed = while_dying(world, || is_whole(&clients[third], "sender", &layer), sender);
    returns(world, killed.expect("the third fetches it"));
}

fn most_machines_are_dead(world: &World, clients: &[Client]) {
    let layer = vec![9; MIB];
    push(&clients[0], "last", &layer);

    for host in 1..3 {
        world.host(host).kill(Kind::Silent).unwrap();
    }

    is_whole(&clients[0], "last", &layer);
    let refused = put(&clients[0], "later", &layer).unwrap();
    assert_eq!(
        (refused.status, refused.code().as_str()),
        (503, "UNAVAILABLE"),
        "no push is acknowledged without a quorum"
    );
}

fn an_agent_starts_anew(world: &World, clients: &[Client]) {
    let upload =
        clients[0].ask("POST", "/v2/jane/app/blobs/uploads/", "", b"").header("location").to_string();
    assert_eq!(clients[0].ask("PATCH", &upload, "", b"one chunk").status, 202);

    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).agent_after(agent, Duration::from_secs(5)).unwrap();
    world.until("the upload is unknown to the new agent", || {
        let result = clients[0].try_ask("PATCH", &upload, "", b", another");
        result.is_ok_and(|response| response.code() == "BLOB_UPLOAD_UNKNOWN")
    });
    assert_eq!(staged(world, 0), 0);
}

fn a_disk_is_full(world: &World, clients: &[Client]) {
    let staging = "/var/lib/skein/staging";
    world.run(1, &["mount", "-t", "tmpfs", "-o", "size=4m", "none", staging]);

    let layer = vec![5; 8 * MIB];
    let target = format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(&layer));
    let refused = clients[1].ask("POST", &target, "", &layer);
    let output = refused.json()["errors"][0]["message"].to_string();
    assert!(refused.status == 503 && output.contains("free some space with 'skein image rm'"), "{refused:?}");
    assert_eq!(world.run(1, &["ls", staging]), "", "a blob that does not fit leaves nothing behind");

    world.run(1, &["umount", staging]);
    push(&clients[1], "full", &layer);
}

fn many_push_the_same_at_once(world: &World, clients: &[Client]) {
    let layer = vec![6; 8 * MIB];
    let others = [vec![7; MIB], vec![8; MIB]];
    testbed::clock::threads(|scope| {
        for number in 0..5 {
            let client = &clients[number % 3];
            let layer = &layer;
            scope.spawn(move || push(client, &format!("same-{number}"), layer));
        }

        for (client, other) in clients.iter().zip(&others) {
            scope.spawn(|| {
                for _ in 0..5 {
                    push(client, "contended", other);
                }
            });
        }
    });

    for number in 0..5 {
        is_whole(&clients[number % 3], &format!("same-{number}"), &layer);
    }

    let named = clients[2].get("/v2/jane/app/manifests/contended").body;
    let last = others.iter().find(|other| manifest(other) == named).expect("one of both is the last");
    is_whole(&clients[2], "contended", last);

    for other in &others {
        is_whole(&clients[2], &Digest::of(&manifest(other)).to_string(), other);
    }

    assert_eq!((0..3).map(|host| staged(world, host)).sum::<usize>(), 0);
}

#[test]
fn a_push_that_was_acknowledged_outlives_whoever_fails() {
    let world = World::of(3, "pushes");
    world.run(0, &["sh", "-c", "echo secret | skein user add jane --password-stdin"]);

    let clients = [0, 1, 2].map(|host| Client::new(&world, host, "jane:secret"));

    run_in_order(cases![
        many_push_the_same_at_once(&world, &clients),
        a_disk_is_full(&world, &clients),
        an_agent_starts_anew(&world, &clients),
        the_machine_that_takes_it_dies(&world, &clients),
        the_machine_that_copies_it_dies(&world, &clients),
        a_machine_that_sends_it_dies(&world, &clients),
        the_leader_dies(&world, &clients),
        most_machines_are_dead(&world, &clients),
    ]);
}
