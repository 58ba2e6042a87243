//! Node failures: the eviction pause across a leader change, a voter's veto, re-replication, and deleted Node objects.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::waits::holds_throughout;
use crate::support::world::{World, pod, web_deployment};

fn leader_name(world: &World, seen_by: usize) -> Option<String> {
    world.status(seen_by)?["leader"].as_str().map(String::from)
}

/// Every pod of the application with the node that it is bound to.
fn placements(world: &World, app: &str) -> Vec<(String, String)> {
    let list = world.api(0).get(&format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}"));
    let items = list.unwrap_or(Value::Null)["items"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or("").to_string();
    items.iter().map(|pod| (text(&pod["metadata"]["name"]), text(&pod["spec"]["nodeName"]))).collect()
}

#[test]
fn mass_failure_pauses_eviction_until_confirmed() {
    let world = World::cluster(7, "brake");
    world.apply(0, &web_deployment("web", 14));
    world.until("fourteen pods run", || world.running_pod_nodes(0, "web").len() == 14);

    // The last three die.
    let dead_nodes: BTreeSet<String> = (4..7).map(|index| world.host(index).name().to_string()).collect();

    for index in 4..7 {
        world.host(index).kill(KillMode::Silent).unwrap();
    }

    world.until("all three are dead", || dead_nodes.iter().all(|name| world.member_state(0, name) == "dead"));
    let pods_on_dead_nodes = || {
        placements(&world, "web")
            .into_iter()
            .filter(|(_, node)| dead_nodes.contains(node))
            .collect::<BTreeSet<_>>()
    };
    world.until("the status reports the pause and its remedy", || {
        let text = world.run(1, &["skein", "cluster", "status"]);
        text.contains("pods are not replaced") && text.contains("skein node confirm-dead")
    });

    let held_pods = pods_on_dead_nodes();
    assert!(held_pods.len() >= 2, "the third death's pods are where they were: {held_pods:?}");

    // Five of seven nodes vote, depending on their identities, so two of the dead may be voters. Killing the leader
    // too would lose the quorum. After three seconds, the dead nodes are no longer voters.
    world.until("no dead node votes", || {
        let status = world.status(0).unwrap_or_default();
        let voters = status["voters"].as_array().cloned().unwrap_or_default();
        voters.len() == 3
            && voters.iter().all(|name| name.as_str().is_some_and(|name| !dead_nodes.contains(name)))
    });

    // Force a leader change.
    let old_leader = leader_name(&world, 3).unwrap();
    let index = (0..3).find(|index| world.host(*index).name() == old_leader).unwrap();
    world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    world.until("another one leads", || leader_name(&world, 3).is_some_and(|leader| leader != old_leader));
    world.host(index).start_agent().unwrap();

    let mut probe = web_deployment("probe", 1);
    probe["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "host4"});
    world.apply(3, &probe);
    world.until("the new leader's controllers work", || world.running_pod_nodes(3, "probe").len() == 1);
    world.until("the old leader is back", || {
        world.member_state(3, &old_leader) == "alive" && world.status(0).is_some()
    });
    assert_eq!(world.status(3).unwrap()["brake"], true, "the pause outlasts the leader");
    assert_eq!(pods_on_dead_nodes(), held_pods, "and still holds the same pods");

    // Any node can end the pause.
    let follower =
        (0..4).find(|index| Some(world.host(*index).name()) != leader_name(&world, 3).as_deref()).unwrap();
    assert_eq!(world.run(follower, &["skein", "node", "confirm-dead"]).trim(), "Eviction resumed.");

    world.until("all pods run on live nodes", || {
        world.running_pod_nodes(3, "web").len() == 14 && pods_on_dead_nodes().is_empty()
    });
    assert!(!world.run(3, &["skein", "cluster", "status"]).contains("confirm-dead"));
    assert!(world.run(follower, &["skein", "node", "confirm-dead"]).contains("Eviction is not paused"));
}

#[test]
fn node_cut_off_from_only_the_leader_is_alive() {
    let world = World::cluster(4, "veto");
    let old_leader = leader_name(&world, 0).unwrap();
    let witness = (0..3).find(|index| world.host(*index).name() != old_leader).unwrap();
    world.apply(witness, &web_deployment("web", 4));
    world.until("four pods run", || world.running_pod_nodes(witness, "web").len() == 4);

    let original_placements = placements(&world, "web");
    world.testbed.cut(&old_leader, "host4").unwrap();
    world.testbed.cut("host4", &old_leader).unwrap();

    // Indirect probes usually prevent a suspicion. If one arises, a voter vetoes it.
    let survives =
        holds_throughout(Duration::from_secs(10), || world.member_state(witness, "host4") != "dead");
    assert!(survives, "the others reach it");

    world.until("a voter that reaches it leads", || {
        leader_name(&world, 3).is_some_and(|leader| leader != old_leader)
    });
    assert_eq!(placements(&world, "web"), original_placements, "no pod was replaced");

    world.testbed.heal().unwrap();

    // A node that no other node reaches is declared dead.
    world.host(3).kill(KillMode::Silent).unwrap();
    world.until("now it is dead", || world.member_state(witness, "host4") == "dead");
}

#[test]
fn node_keeps_its_pods_until_it_is_unreachable() {
    let world = World::cluster(3, "away");
    let index = world.follower();
    let name = world.host(index).name().to_string();
    world.apply(0, &web_deployment("web", 3));
    world.until("three pods run", || world.running_pod_nodes(0, "web").len() == 3);
    let original_placements = placements(&world, "web");
    assert!(original_placements.iter().any(|(_, node)| *node == name), "{original_placements:?}");

    // The hardest case: the others have dialled all of its connections, so none of them follows it.
    for other in (0..3).filter(|other| *other != index) {
        world.host(other).stop_agent(Signal::SIGKILL).unwrap();
        world.host(other).start_agent().unwrap();
        world.until("it is back", || world.member_state(other, world.host(other).name()) == "alive");
    }

    world.until("all are alive", || {
        world.testbed.hosts().iter().all(|host| world.member_state(0, host.name()) == "alive")
    });

    // A new address does not make it unreachable.
    let change_address = "ip addr flush dev eth0; ip addr add 10.77.0.77/24 dev eth0; ip route replace default via 10.77.0.100";
    world.run(index, &["sh", "-c", change_address]);
    world.until("the cluster knows its new address", || {
        let address = &world.get(0, "node", &name)["status"]["addresses"][0]["address"];
        address == "10.77.0.77" && world.member_state(0, &name) == "alive"
    });

    let pods = world.get_list(0, "pods");
    let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == name.as_str()).unwrap();
    world.until("its pod answers over the overlay", || {
        let ping = ["ping", "-c", "1", "-W", "1", pod["status"]["podIP"].as_str().unwrap()];
        world.host(0).run(ping).unwrap().success()
    });

    // Nor does a stopped agent.
    world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    world.until("its agent is away", || world.member_state(0, &name) == "agent-away");
    world.apply(0, &web_deployment("other", 3));
    world.until("the controllers have run", || world.running_pod_nodes(0, "other").len() == 3);
    assert!(!world.running_pod_nodes(0, "other").contains(&name), "nothing new goes there");
    assert_eq!(placements(&world, "web"), original_placements, "nothing was replaced");

    // Only the silence of the whole node does.
    world.host(index).kill(KillMode::Silent).unwrap();
    world.until("a silent node is dead", || world.member_state(0, &name) == "dead");
    world.until("its pods run elsewhere", || {
        let running = world.running_pod_nodes(0, "web");
        running.len() == 3 && !running.contains(&name)
    });
}

#[test]
fn voter_vetoes_the_death_of_a_suspected_node() {
    let world = World::cluster(4, "reached");
    let old_leader = leader_name(&world, 0).unwrap();
    let leader = (0..4).find(|leader| world.host(*leader).name() == old_leader).unwrap();
    let victim = (0..4).find(|other| *other != leader).unwrap();
    let witness = (0..4).find(|other| ![leader, victim].contains(other)).unwrap();

    let name = world.host(victim).name().to_string();
    let pid = world.host(victim).agent_pid().unwrap().unwrap().to_string();
    let vetoes = || {
        let log = world.testbed.logs(&old_leader).unwrap();
        log.lines().filter(|line| line.contains("a voter reached the suspected node: it is not dead")).count()
    };

    // Isolate it until it is suspected, then only from the leader. Under load, it may be declared dead before it
    // reconnects. That is correct, so the test tries again.
    let was_vetoed = (0..5).any(|_| {
        world.until("it is alive", || world.member_state(witness, &name) == "alive");
        let earlier_vetoes = vetoes();

        world.run(victim, &["kill", "-STOP", &pid]);
        world.until("it is suspected", || {
            matches!(world.member_state(leader, &name).as_str(), "suspected" | "agent-away")
        });
        world.testbed.cut(&old_leader, &name).unwrap();
        world.testbed.cut(&name, &old_leader).unwrap();
        world.run(victim, &["kill", "-CONT", &pid]);

        let survives =
            holds_throughout(Duration::from_secs(4), || world.member_state(witness, &name) != "dead");
        world.testbed.heal().unwrap();

        survives && vetoes() > earlier_vetoes
    });

    assert!(was_vetoed, "the leader asked the voters, and one that reached it was enough");
    assert_eq!(leader_name(&world, witness), Some(old_leader), "the same leader all the time");
}

#[test]
fn image_is_replicated_when_its_holder_dies() {
    let world = World::cluster(4, "copies");
    let holders = || {
        let images = world.get_list(0, "images");
        let list = images[0]["status"]["holders"].as_array().cloned().unwrap_or_default();
        list.iter().map(|name| name.as_str().unwrap().to_string()).collect::<BTreeSet<_>>()
    };

    let original_holders = holders();
    assert!(original_holders.len() == 2 && original_holders.contains("host1"), "{original_holders:?}");

    let lost_holder = original_holders.iter().find(|name| *name != "host1").unwrap().clone();
    let index = (0..4).find(|index| world.host(*index).name() == lost_holder).unwrap();
    world.host(index).kill(KillMode::Silent).unwrap();
    world.until("two living machines hold it", || {
        world.status(0).is_some() && holders().iter().filter(|name| **name != lost_holder).count() >= 2
    });

    let new_holder = holders().into_iter().find(|name| !original_holders.contains(name)).unwrap();
    assert!(
        world.run(0, &["skein", "image", "ls", "-o", "wide"]).contains(&new_holder),
        "image ls says where"
    );

    let digest = world.get_list(0, "images")[0]["spec"]["digest"].as_str().unwrap().replace("sha256:", "");
    let holder = (0..4).find(|index| world.host(*index).name() == new_holder).unwrap();
    let paths = world.run(holder, &["find", "/var/lib/skein", "-name", &format!("*{digest}*")]);
    assert!(!paths.trim().is_empty(), "{new_holder} has the manifest");
}

#[test]
fn deleted_node_object_is_recreated() {
    let world = World::cluster(2, "node");
    let before = world.get(0, "node", "host2");
    world.run(0, &["skein", "delete", "node", "host2"]);

    world.until("its agent has written it again", || {
        let node = world.get(0, "node", "host2");
        let ready = node["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");

        ready && node["metadata"]["uid"] != before["metadata"]["uid"]
    });

    let after = world.get(0, "node", "host2");
    for field in ["/spec/podCIDR", "/status/capacity", "/status/addresses", "/metadata/labels"] {
        assert_eq!(after.pointer(field), before.pointer(field), "{field}");
    }

    let mut pinned_pod = pod("p", "sleep 1000", "Always");
    pinned_pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "host2"});
    world.apply(0, &pinned_pod);
    world.until("pods run on it", || world.pod_phase(0, "p") == "Running");

    // Removal from the cluster is permanent.
    world.run(0, &["skein", "node", "rm", "host2", "--force"]);
    assert_eq!(world.get(0, "node", "host2"), Value::Null);

    let stays_absent = holds_throughout(Duration::from_secs(3), || world.get(0, "node", "host2").is_null());
    assert!(stays_absent, "a removed node gets no Node object");
}
