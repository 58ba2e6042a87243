//! A short network partition does not harm workloads.

use std::time::Duration;

use serde_json::{Value, json};
use testbed::slowdown::stretch;

use crate::support::faults::{isolate, until_member_state};
use crate::support::shell::srv_file;
use crate::support::workloads::workload;
use crate::support::world::{World, web_deployment};

/// A workload that writes each stage of its life into `/srv/NAME`.
fn recording_workload(kind: &str, name: &str, node: &str) -> Value {
    let line = format!(
        "trap 'echo TERM >>/srv/{name}; sleep 3; echo flushed >>/srv/{name}; exit' TERM; \
         echo start >>/srv/{name}; while :; do sleep 0.2; done"
    );
    let mut workload = workload(kind, name, node, &line);
    let hook = json!({"preStop": {"exec": {"command": ["sh", "-c", format!("echo preStop >>/srv/{name}")]}}});
    workload["spec"]["template"]["spec"]["containers"][0]["lifecycle"] = hook;

    workload
}

#[test]
fn short_partition_spares_or_stops_pods_gracefully() {
    let world = World::cluster(3, "partition");
    let victim = world.follower();
    let node = world.host(victim).name().to_string();
    let stages = |name: &str| srv_file(&world, victim, name).split_whitespace().collect::<Vec<_>>().join(" ");

    let mut database = recording_workload("StatefulSet", "database", &node);
    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    database["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": storage}]);

    let mut pinned = recording_workload("Deployment", "pinned", &node);
    pinned["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});

    let mut tolerant = recording_workload("Deployment", "tolerant", &node);
    tolerant["spec"]["template"]["spec"]["tolerations"] =
        json!([{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 3600}]);

    let mut migration = recording_workload("Job", "migration", &node);
    migration["spec"]["backoffLimit"] = json!(0);

    let staying_workloads = ["database", "pinned", "tolerant", "migration"];
    for workload in [database, pinned, tolerant, migration] {
        world.apply(0, &workload);
    }

    // The second time, the agent that has to stop the replaced pod has never seen its object.
    for (web, restarts_agent) in [("web", false), ("api", true)] {
        world.apply(0, &recording_workload("Deployment", web, &node));
        for name in staying_workloads.iter().chain([&web]) {
            world.until("the pod runs", || {
                stages(name) == "start" && world.running_pod_nodes(0, name) == [node.clone()]
            });
        }

        isolate(&world, victim);
        world.until("the stateless pod is replaced", || {
            world.running_pod_nodes(0, web).first().is_some_and(|other| *other != node)
        });

        if restarts_agent {
            world.host(victim).stop_agent(nix::sys::signal::Signal::SIGKILL).unwrap();
        }

        world.testbed.heal().unwrap();
        if restarts_agent {
            world.host(victim).start_agent().unwrap();
        }

        world.until("the replaced pod has stopped", || stages(web).ends_with("flushed"));
        assert_eq!(stages(web), "start preStop TERM flushed");

        world.until("the database is ready again", || {
            world.get(0, "statefulset", "database")["status"]["readyReplicas"] == 1
        });

        for name in staying_workloads {
            assert_eq!(
                (stages(name), world.running_pod_nodes(0, name)),
                ("start".into(), vec![node.clone()]),
                "{name}"
            );
        }
    }

    assert!(world.run(0, &["skein", "events"]).contains("The pod cannot run on another node"));
    assert!(world.get(0, "job", "migration")["status"]["failed"].is_null());

    // The grace period of a deletion starts when the node learns of it.
    isolate(&world, victim);
    until_member_state(&world, victim, "dead");

    let path = "/api/v1/namespaces/default/pods/database-0";
    let grace_seconds = stretch(Duration::from_secs(8)).as_secs();
    let deleted_pod = world.api(0).delete(&format!("{path}?gracePeriodSeconds={grace_seconds}")).unwrap();
    let grace_end: jiff::Timestamp =
        deleted_pod["metadata"]["deletionTimestamp"].as_str().unwrap().parse().unwrap();
    world.until("the grace period has passed for the cluster", || agent_cluster::clock::wall() > grace_end);
    assert_eq!(world.api(0).get(path).unwrap()["metadata"]["uid"], deleted_pod["metadata"]["uid"]);

    world.testbed.heal().unwrap();
    world.until("the database has been recreated", || stages("database").ends_with(" start"));
    assert_eq!(stages("database"), "start preStop TERM flushed start");
}

#[test]
fn pod_with_a_taken_host_port_is_rejected() {
    let world = World::cluster(1, "rejected");
    let pod = |name: &str| {
        let mut pod = crate::support::world::pod(name, "sleep 1000", "Always");
        pod["spec"]["nodeName"] = json!("host1");
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 21017}]);
        pod
    };

    let mut first = pod("first");
    first["metadata"]["finalizers"] = json!(["example.com/hold"]);
    world.apply(0, &first);
    world.until("the first pod runs", || world.pod_phase(0, "first") == "Running");

    let mut set = web_deployment("set", 1);
    set["kind"] = json!("StatefulSet");
    set["spec"]["template"]["spec"] = pod("")["spec"].clone();
    world.apply(0, &pod("second"));
    world.until("the second pod is rejected", || world.pod_phase(0, "second") == "Failed");
    let status = &world.get(0, "pod", "second")["status"];
    assert!(status["message"].as_str().unwrap().contains("used by pod default/first"), "{status}");

    world.apply(0, &set);
    let mut uids = std::collections::BTreeSet::new();
    world.until("the StatefulSet replaces its rejected pod", || {
        uids.extend(world.get(0, "pod", "set-0")["metadata"]["uid"].as_str().map(String::from));
        uids.len() > 1
    });
    world.api(0).delete("/api/v1/namespaces/default/pods/first").unwrap();
    world.until("its pod runs once the port is free", || world.pod_phase(0, "set-0") == "Running");

    let log_count = || world.testbed.logs("host1").unwrap().matches("waiting for finalizers").count();
    world.until("the wait is logged", || log_count() > 0);

    // Each of these writes makes the pod's task try again.
    for number in 0..5 {
        world.run(0, &["skein", "create", "configmap", &format!("map-{number}")]);
    }

    assert_eq!(log_count(), 1);
}
