//! Pushes to the built-in registry while nodes, agents and disks fail. Acknowledged pushes are complete, and others leave nothing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use images::Digest;
use nix::sys::signal::Signal;
use serde_json::json;
use testbed::Kind;

use crate::registry_client::{Answer, Client};
use crate::world::World;

const MIB: usize = 1 << 20;
/// Long enough to be killed while it is copied.
const LAYER: usize = 32 * MIB;
const EMPTY: &str = "application/vnd.oci.empty.v1+json";

/// The manifest of an artifact with this layer.
fn manifest(layer: &[u8]) -> Vec<u8> {
    let of = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": Digest::of(bytes), "size": bytes.len()});
    let config = of(EMPTY, b"{}");
    let layer = of("application/octet-stream", layer);
    json!({"schemaVersion": 2, "artifactType": "text/x", "config": config, "layers": [layer]})
        .to_string()
        .into()
}

fn put(client: &Client, tag: &str, layer: &[u8]) -> std::io::Result<Answer> {
    let kind = "content-type: application/vnd.oci.image.manifest.v1+json\r\n";
    client.try_ask("PUT", &format!("/v2/jane/app/manifests/{tag}"), kind, &manifest(layer))
}

/// As clients do it: what fails is done again, from the first blob on.
fn push(client: &Client, tag: &str, layer: &[u8]) {
    client.world.until("it is pushed", || {
        let blobs = [b"{}", layer].into_iter().all(|bytes: &[u8]| {
            let target = format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(bytes));
            client.try_ask("POST", &target, "", bytes).is_ok_and(|answer| answer.status == 201)
        });
        blobs && put(client, tag, layer).is_ok_and(|answer| answer.status == 201)
    });
}

fn is_whole(client: &Client, tag: &str, layer: &[u8]) {
    let got = client.get(&format!("/v2/jane/app/manifests/{tag}"));
    assert_eq!((got.status, got.body), (200, manifest(layer)), "{tag} at host{}", client.host + 1);

    for bytes in [b"{}", layer] {
        let got = client.get(&format!("/v2/jane/app/blobs/{}", Digest::of(bytes)));
        assert!(got.status == 200 && got.body == bytes, "{tag} at host{}: {}", client.host + 1, got.status);
    }
}

fn staged(world: &World, host: usize) -> usize {
    std::fs::read_dir(world.host(host).data_path().join("staging")).map_or(0, Iterator::count)
}

fn returns(world: &World, host: usize) {
    world.host(host).boot().unwrap();
    world.host(host).start_agent().unwrap();
    world.until("all live, and keep two copies", || {
        let status = world.status(host).unwrap_or_default();
        status["members"].as_array().is_some_and(|all| all.iter().all(|member| member["state"] == "alive"))
            && status["leader"].is_string()
    });
}

/// Something is asked of one machine while another is killed as soon as `is_time`.
fn while_dying(
    world: &World,
    ask: impl FnOnce() + Send,
    victim: impl Fn() -> Option<usize>,
) -> Option<usize> {
    let is_done = AtomicBool::new(false);
    testbed::clock::threads(|scope| {
        scope.spawn(|| {
            ask();
            is_done.store(true, Ordering::Relaxed);
        });

        let mut killed = None;
        world.until("somebody dies in the middle", || {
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
    assert_eq!(staged(world, first), 0, "half a blob is of no use");

    for client in clients.iter() {
        is_whole(client, "taker", &layer);
    }
}

fn the_machine_that_copies_it_dies(world: &World, clients: &[Client]) {
    let layer = vec![2; LAYER];
    let taker = world.follower();
    let copying = || (0..3).find(|host| *host != taker && staged(world, *host) > 0);
    let killed = while_dying(world, || push(&clients[taker], "copier", &layer), copying);

    let killed = killed.expect("a second machine copies it before it is acknowledged");
    for client in clients.iter().filter(|client| client.host != killed) {
        is_whole(client, "copier", &layer);
    }

    returns(world, killed);
}

fn the_leader_dies(world: &World, clients: &[Client]) {
    let layer = vec![3; LAYER];
    let taker = world.follower();
    let leader = world.status(0).unwrap()["leader"].clone();
    let leader = (0..3).find(|host| leader == world.host(*host).name()).unwrap();

    let is_copied = || (0..3).any(|host| host != taker && staged(world, host) > 0).then_some(leader);
    let killed = while_dying(world, || push(&clients[taker], "leader", &layer), is_copied);
    for client in clients.iter().filter(|client| Some(client.host) != killed) {
        is_whole(client, "leader", &layer);
    }

    returns(world, leader);
}

fn a_machine_that_sends_it_dies(world: &World, clients: &[Client]) {
    let layer = vec![4; LAYER];
    let taker = world.follower();
    push(&clients[taker], "sender", &layer);

    let hex = Digest::of(&layer).hex();
    let has = |host: &usize| world.host(*host).data_path().join("blobs/sha256").join(&hex).exists();
    let third = (0..3).find(|host| !has(host)).expect("two keep it");
    let sender = || (staged(world, third) > 0).then_some(taker);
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
    assert_eq!((refused.status, refused.code().as_str()), (503, "UNAVAILABLE"), "nothing new is promised");
}

fn an_agent_starts_anew(world: &World, clients: &[Client]) {
    let upload =
        clients[0].ask("POST", "/v2/jane/app/blobs/uploads/", "", b"").header("location").to_string();
    assert_eq!(clients[0].ask("PATCH", &upload, "", b"one chunk").status, 202);

    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).agent_after(agent, Duration::from_secs(5)).unwrap();
    world.until("the client hears that it begins again", || {
        let asked = clients[0].try_ask("PATCH", &upload, "", b", another");
        asked.is_ok_and(|answer| answer.code() == "BLOB_UPLOAD_UNKNOWN")
    });
    assert_eq!(staged(world, 0), 0);
}

fn a_disk_is_full(world: &World, clients: &[Client]) {
    let staging = "/var/lib/skein/staging";
    world.run(1, &["mount", "-t", "tmpfs", "-o", "size=4m", "none", staging]);

    let layer = vec![5; 8 * MIB];
    let target = format!("/v2/jane/app/blobs/uploads/?digest={}", Digest::of(&layer));
    let refused = clients[1].ask("POST", &target, "", &layer);
    let said = refused.json()["errors"][0]["message"].to_string();
    assert!(refused.status == 503 && said.contains("free some space with 'skein image rm'"), "{refused:?}");
    assert_eq!(world.run(1, &["ls", staging]), "", "what does not fit takes no room");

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
            scope.spawn(|| (0..5).for_each(|_| push(client, "contended", other)));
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
    many_push_the_same_at_once(&world, &clients);
    a_disk_is_full(&world, &clients);
    an_agent_starts_anew(&world, &clients);

    the_machine_that_takes_it_dies(&world, &clients);
    the_machine_that_copies_it_dies(&world, &clients);
    a_machine_that_sends_it_dies(&world, &clients);
    the_leader_dies(&world, &clients);
    most_machines_are_dead(&world, &clients);
}
