//! Agents and nodes that are killed and come back.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::world::{World, pod, web_deployment};

#[test]
fn single_node_survives_agent_and_host_kills() {
    let world = World::cluster(1, "one");
    world.apply(0, &pod("p", "sleep 1000", "Always"));
    world.until("the pod runs", || world.pod_phase(0, "p") == "Running");

    let before = world.get(0, "pod", "p");
    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).wait_for_new_agent(agent, Duration::from_secs(5)).unwrap();
    world.until("the API is back", || world.status(0).is_some_and(|status| status["leader"] == "host1"));

    let after = world.get(0, "pod", "p");
    let container = |pod: &serde_json::Value| pod["status"]["containerStatuses"][0].clone();
    assert_eq!(container(&before)["state"], container(&after)["state"], "the container was not restarted");

    // After a reboot, the same pod has a restarted container.
    world.host(0).kill(KillMode::Silent).unwrap();
    world.host(0).boot().unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the pod runs again after the boot", || {
        let pod = world.get(0, "pod", "p");
        pod["status"]["phase"] == "Running" && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    });
    assert_eq!(
        world.get(0, "pod", "p")["metadata"]["uid"],
        before["metadata"]["uid"],
        "same state, same identities"
    );
}

#[test]
fn state_survives_killing_every_agent_at_once() {
    let world = World::cluster(3, "three");
    world.apply(
        1,
        &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"k": "v"}}),
    );
    let before = world.status(0).unwrap();
    assert_eq!(before["voters"].as_array().unwrap().len(), 3);

    let identities = |status: &serde_json::Value| -> Vec<(String, String)> {
        let members = status["members"].as_array().unwrap();
        let text = |member: &serde_json::Value, field: &str| member[field].to_string();
        members.iter().map(|member| (text(member, "name"), text(member, "id"))).collect()
    };

    let ids = identities(&before);
    assert!(ids.len() == 3 && ids.iter().all(|(_, id)| id != "null"), "{ids:?}");

    for host in 0..3 {
        world.host(host).kill_agent(Signal::SIGKILL).unwrap();
    }

    world.until("a leader again", || world.status(2).is_some_and(|status| status["leader"].is_string()));
    for host in 0..3 {
        assert_eq!(world.get(host, "configmap", "c")["data"]["k"], "v", "read at host{}", host + 1);
    }

    let after = world.status(0).unwrap();
    assert_eq!(before["cluster"], after["cluster"]);
    assert_eq!(before["voters"], after["voters"]);

    for host in 0..3 {
        assert_eq!(identities(&world.status(host).unwrap()), ids, "as host{} knows them", host + 1);
    }
}

#[test]
fn dead_node_is_replaced_and_cleans_up_on_return() {
    let world = World::cluster(3, "death");
    world.load_image(0);
    world.apply(0, &web_deployment("web", 6));
    world.until("six pods run", || world.running_pod_nodes(0, "web").len() == 6);

    let victim = world.follower();
    let name = world.host(victim).name().to_string();
    assert!(world.running_pod_nodes(0, "web").contains(&name), "pods are spread over all hosts");

    world.host(victim).kill(KillMode::Silent).unwrap();
    let witness = (0..3).find(|index| *index != victim).unwrap();
    world.until("six pods run on the other two", || {
        let nodes = world.running_pod_nodes(witness, "web");
        nodes.len() == 6 && !nodes.contains(&name)
    });

    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();

    world.until("the node is back", || {
        let status = world.status(witness);
        status.is_some_and(|status| {
            status["members"].as_array().unwrap().iter().all(|member| member["state"] == "alive")
        })
    });

    world.until("its old pods are removed", || {
        let shims = world.host(victim).run(["sh", "-c", "ls /run/skein/pods 2>/dev/null | wc -l"]).unwrap();
        shims.stdout.trim() == "0"
    });
    assert_eq!(world.running_pod_nodes(witness, "web").len(), 6, "no surplus pods");
}
