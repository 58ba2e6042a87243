//! A partitioned node reconnects after it was declared dead and its pods were replaced.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::support::leaks::resources_of;
use crate::support::world::{World, web_deployment};

/// Uids of the application's pods, with their nodes.
fn uids(world: &World, seen_by: usize, app: &str) -> BTreeMap<String, String> {
    let path = format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}");
    let list = world.api(seen_by).get(&path).unwrap();
    let text = |value: &Value| value.as_str().unwrap_or("").to_owned();
    let pods = list["items"].as_array().unwrap().iter();
    pods.map(|pod| (text(&pod["metadata"]["uid"]), text(&pod["spec"]["nodeName"]))).collect()
}

/// A pod's resources on a host: mounts, cgroups, files and processes.
fn pod_resources(world: &World, index: usize, uid: &str) -> Vec<String> {
    let script = "for p in /proc/[0-9]*; do tr '\\0' ' ' < $p/cmdline && echo; done 2>/dev/null; true";
    let processes = world.run(index, &["sh", "-c", script]);
    let processes = processes.lines().map(|line| format!("process {line}"));
    resources_of(world.host(index)).into_iter().chain(processes).filter(|line| line.contains(uid)).collect()
}

#[test]
fn reconnected_node_stops_its_replaced_pods() {
    let world = World::cluster(3, "returned");
    world.apply(0, &web_deployment("web", 6));
    world.until("six pods run", || world.running_pod_nodes(0, "web").len() == 6);

    let victim = world.follower();
    let name = world.host(victim).name().to_owned();
    let old_uids: Vec<String> =
        uids(&world, 0, "web").into_iter().filter(|(_, node)| *node == name).map(|(uid, _)| uid).collect();
    assert!(!old_uids.is_empty(), "pods are spread over all hosts");

    // Cut it off until its pods are replaced. They keep running there.
    let others: Vec<&str> =
        (0..3).filter(|index| *index != victim).map(|index| world.host(index).name()).collect();
    world.testbed.partition(&[&[&name], &others]).unwrap();
    world.until("it is dead", || world.member_state(0, &name) == "dead");
    world.until("six pods run on the other two", || {
        let nodes = world.running_pod_nodes(0, "web");
        nodes.len() == 6 && !nodes.contains(&name)
    });

    let agent = world.host(victim).agent_pid().unwrap();
    for uid in &old_uids {
        let resources = pod_resources(&world, victim, uid);
        for prefix in ["process skein shim", "/sys/fs/cgroup/", "/run/skein/pods/", "/var/lib/skein/pods/"] {
            assert!(
                resources.iter().any(|line| line.starts_with(prefix)),
                "the pod still runs there: no {prefix} in {resources:?}"
            );
        }
    }

    // Once reconnected, it removes them.
    world.testbed.heal().unwrap();
    world.until("it is alive", || world.member_state(0, &name) == "alive");

    for uid in &old_uids {
        world.until("nothing of its old pods is left", || pod_resources(&world, victim, uid).is_empty());
    }

    assert_eq!(world.host(victim).agent_pid().unwrap(), agent, "the same agent all the time");
    let current_pods = uids(&world, 0, "web");
    assert!(
        current_pods.len() == 6 && old_uids.iter().all(|uid| !current_pods.contains_key(uid)),
        "no surplus pods: {current_pods:?}"
    );

    for (uid, node) in current_pods {
        let index = (0..3).find(|index| world.host(*index).name() == node).unwrap();
        assert!(!pod_resources(&world, index, &uid).is_empty(), "the new ones are where they were");
    }
}
