//! A Service's open connections end when their pod or its machine is gone, and not before.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::clients::ClientPod;
use crate::support::services::apply_service;
use crate::support::shell::{sh, try_sh};
use crate::support::waits::until_caught_up;
use crate::support::workloads::condition;
use crate::support::world::{World, pod};

const VICTIM: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts an echo server on the victim. Returns an idle connection to its Service from the pod, and one from outside.
fn connect(world: &World, client: &ClientPod, name: &str, uses_host_network: bool) -> [TcpStream; 2] {
    let mut server = pod(name, "exec nc -ll -p 8080 -e cat", "Always");
    server["metadata"]["labels"] = json!({"app": name});
    server["spec"]["nodeName"] = json!(world.host(VICTIM).name());
    server["spec"]["hostNetwork"] = json!(uses_host_network);
    world.apply(0, &server);

    let address: SocketAddr =
        format!("{}:80", apply_service(world, name, json!({"type": "NodePort"}))).parse().unwrap();
    let node_port = world.get(0, "service", name)["spec"]["ports"][0]["nodePort"].as_u64().unwrap() as u16;
    world.until("the server responds", || client.connect(address, TIMEOUT).is_ok());

    let outside = world.testbed.outside().connect((world.host(0).address(), node_port).into(), TIMEOUT);
    let streams = [client.connect(address, TIMEOUT).unwrap(), outside.unwrap()];
    for stream in &streams {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    }

    assert_work(&streams);
    streams
}

#[track_caller]
fn assert_work(streams: &[TcpStream]) {
    for mut stream in streams {
        stream.write_all(b"?").unwrap();
        stream.read_exact(&mut [0]).unwrap();
    }
}

#[track_caller]
fn assert_are_reset(streams: &[TcpStream]) {
    for mut stream in streams {
        assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset, "{stream:?}");
    }
}

#[test]
fn idle_connections_end_with_their_pod_or_machine_and_not_with_its_agent() {
    let world = &World::cluster(3, "open-connections");
    world.load_image(0);
    let client = &ClientPod::start(world, 0);

    let to_deleted_pod = connect(world, client, "deleted", false);
    let to_pod = connect(world, client, "plain", false);
    let to_host_network = connect(world, client, "host", true);
    let all_streams = [&to_deleted_pod, &to_pod, &to_host_network];

    world.host(VICTIM).stop_agent(Signal::SIGKILL).unwrap();
    world.until("the agent is known to be down", || {
        let (_, text) = try_sh(world, 0, "skein get node host3 -o json");
        condition(&serde_json::from_str(&text).unwrap_or_default(), "Ready")["reason"] == "AgentAway"
    });

    // The client's node restarts without a quorum.
    for host in [0, 1] {
        world.host(host).stop_agent(Signal::SIGKILL).unwrap();
    }
    world.host(0).start_agent().unwrap();
    world.until("the agent serves its last state", || {
        world.api(0).get("/api/v1/namespaces?resourceVersion=0").is_ok()
    });
    for streams in all_streams {
        assert_work(streams);
    }

    world.host(1).start_agent().unwrap();
    until_caught_up(world, 0);
    world.until("the rules are in place", || {
        try_sh(world, 0, "nft list set inet skein preferred").1.contains("elements")
    });
    for streams in all_streams {
        assert_work(streams);
    }

    // No agent stops this pod, so it closes nothing.
    sh(world, 0, "skein delete pod deleted --force --grace-period=0");
    assert_are_reset(&to_deleted_pod);
    assert_work(&to_pod);

    world.host(VICTIM).kill(KillMode::Silent).unwrap();
    assert_are_reset(&to_pod);
    assert_are_reset(&to_host_network);
}
