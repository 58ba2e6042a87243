//! Nodes connect to each other only on demand.

use serde_json::json;
use testbed::KillMode;
use testbed::formation::Formation;
use testbed::short_timers::{Divisor, Timer};

use crate::support::shell::metric;
use crate::support::short_timers::shorten_timers;
use crate::support::workloads::condition;
use crate::support::world::{World, pod};

const DIVISOR: Divisor = Divisor::new(2);

#[test]
fn idle_connections_close_and_streams_continue() {
    let world = World::without_agents(5, "connections");
    shorten_timers(&world, DIVISOR);
    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();

    world.run(0, &["skein", "cluster", "voters", "3"]);
    world.until("three voters", || world.status(0).unwrap()["voters"].as_array().unwrap().len() == 3);

    // A node that starts connects to all others. Only some of those connections are needed for long. They are counted
    // now, because on a slow machine they close before the pod runs.
    let total = |name| (0..5).map(|index| metric(&world, index, name)).sum::<usize>();
    let open_before = total("skein_mesh_connections");

    let voters = world.status(0).unwrap()["voters"].as_array().unwrap().clone();
    let (voters, observers): (Vec<_>, Vec<_>) =
        (0..5).partition(|index| voters.contains(&json!(world.host(*index).name())));
    let voter = voters[0];
    let reader = observers[0];
    let writer = observers[1];

    let mut quiet_pod =
        pod("quiet", "echo first; until [ -e /go ]; do sleep 0.1; done; echo second; sleep 1000", "Never");
    quiet_pod["spec"]["nodeName"] = json!(world.host(writer).name());
    world.apply(0, &quiet_pod);
    world.until("the pod runs", || world.pod_phase(0, "quiet") == "Running");

    let follow = "skein logs -f quiet >/srv/log; echo ended >>/srv/log";
    let _follower = world.host(reader).spawn(["sh", "-c", follow]).unwrap();
    let log = || std::fs::read_to_string(world.host(reader).srv_path().join("log")).unwrap_or_default();
    world.until("the log is followed", || log() == "first\n");

    // An idle connection is released at the fifth check.
    let silence = Timer::MeshIdleCheck.shortened(DIVISOR) * 6;
    let followed_at = testbed::clock::now();
    let opened_before = total("skein_mesh_connections_opened_total");
    world.until("connections close, and the log has been silent for longer than that takes", || {
        followed_at.elapsed() > silence && total("skein_mesh_connections") < open_before
    });

    // Both ends count each connection.
    let handshakes = (total("skein_mesh_connections_opened_total") - opened_before) / 2;
    assert!(handshakes < 15, "{handshakes} handshakes for more than 250 probes");

    world.run(voter, &["skein", "exec", "quiet", "--", "sh", "-c", "echo >/go"]);
    world.until("the silent stream still works", || log() == "first\nsecond\n");

    // The removed node's stream is cut, its gossip is ignored, and it finds out.
    world.run(voter, &["skein", "node", "rm", "--force", world.host(reader).name()]);
    world.until("the stream ends", || log().ends_with("ended\n"));
    world.until("the node stops serving", || {
        world.agent_log(reader).contains("Its pods and services are stopping")
    });

    // A log whose node dies ends with an error. curl exits with 18 after a partial response.
    world.run(voter, &["skein", "label", "pod", "quiet", "app=quiet"]);

    let url = "http://localhost/api/v1/namespaces/default/pods/quiet/log?follow=true";
    let followers = [
        ("curl", format!("curl -sN --unix-socket /run/skein/agent.sock '{url}'"), 18),
        ("selector", "skein logs -f -l app=quiet".into(), 1),
    ];

    let log = |name| std::fs::read_to_string(world.host(voter).srv_path().join(name)).unwrap_or_default();
    let _followers = followers.each_ref().map(|(name, command, _)| {
        let follow = format!("{command} >/srv/{name}; echo $? >>/srv/{name}");
        let follower = world.host(voter).spawn(["sh", "-c", &follow]).unwrap();
        world.until(&format!("the {name} log is followed"), || log(name) == "first\nsecond\n");
        follower
    });

    world.host(writer).kill(KillMode::Silent).unwrap();
    for (name, _, code) in &followers {
        world.until(&format!("the {name} log fails"), || log(name) == format!("first\nsecond\n{code}\n"));
    }

    world.until("the death is detected", || {
        condition(&world.get(voter, "node", world.host(writer).name()), "Ready")["status"] == "Unknown"
    });

    // A selector prints the logs that it can read, and fails because of the others.
    let mut other_pod = pod("other", "echo other", "Never");
    other_pod["metadata"]["labels"] = json!({"app": "quiet"});
    world.apply(voter, &other_pod);
    world.until("the other pod has run", || world.pod_phase(voter, "other") == "Succeeded");
    assert_eq!(world.run(voter, &["sh", "-c", "skein logs -l app=quiet; echo $?"]), "other\n1\n");
}
