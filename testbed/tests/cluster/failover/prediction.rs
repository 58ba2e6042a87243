//! Compares the prediction of `skein cluster check-failover` with a real failure.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::world::{World, pod, web_deployment};

/// The exit code and the output.
fn check_failover(world: &World, words: &[&str]) -> (Option<i32>, String) {
    let output =
        world.host(0).run(["skein", "cluster", "check-failover"].iter().chain(words).copied()).unwrap();
    (output.code(), output.stdout + &output.stderr)
}

fn forecast(world: &World, node: &str) -> Value {
    serde_json::from_str::<Value>(&check_failover(world, &[node, "-o", "json"]).1).unwrap()["nodes"][0].take()
}

/// The number of ready pods of each application, on nodes other than `except`.
fn ready_counts(world: &World, except: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for pod in world.get_list(0, "pods").iter().filter(|pod| pod["spec"]["nodeName"] != except) {
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        if conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True") {
            let name = pod["metadata"]["name"].as_str().unwrap().split('-').next().unwrap();
            *counts.entry(name.to_string()).or_default() += 1;
        }
    }

    counts
}

fn workloads(node: &str) -> Vec<Value> {
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let preferred =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": term}]});
    let single = |kind: &str, name: &str| {
        let mut workload = web_deployment(name, 1);
        workload["kind"] = json!(kind);
        workload["spec"]["template"]["spec"]["affinity"] = json!({"nodeAffinity": preferred});
        workload
    };

    let mut stored = single("StatefulSet", "stored");
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    stored["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);

    let mut ported = web_deployment("ported", 3);
    ported["spec"]["template"]["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(8099);

    let mut bare = pod("bare", "sleep 999", "Always");
    bare["spec"]["nodeName"] = json!(node);
    vec![single("Deployment", "single"), single("StatefulSet", "fenced"), stored, ported, bare]
}

#[test]
fn prediction_matches_a_real_failure() {
    let world = World::cluster(3, "forecast");
    let victim = world.follower();
    let node = world.host(victim).name();

    world.apply(0, &web_deployment("web", 3));
    world.until("nothing is at risk", || {
        ready_counts(&world, "").get("web") == Some(&3) && check_failover(&world, &[]).0 == Some(0)
    });
    assert!(matches!(check_failover(&world, &["host9"]), (Some(1), text) if text.contains("not a node")));
    assert_eq!(check_failover(&world, &["--fail-on", "rain"]).0, Some(2));

    // Add workloads that a failure would harm. Exit code 3 reports a risk.
    for workload in &workloads(node) {
        world.apply(0, workload);
    }

    world.run(0, &["skein", "run", "-d", "--name", "kept", "--node", node, "small:1", "sleep", "999"]);
    world.until("all pods are ready", || ready_counts(&world, "").values().sum::<u64>() == 11);

    let (code, text) = check_failover(&world, &[]);
    println!("{text}");
    assert!(code == Some(3) && text.contains("Container default/kept stops and does not return"), "{text}");
    assert!(text.contains("StatefulSet default/fenced stops and is restarted after about 13 s"), "{text}");
    assert_eq!(check_failover(&world, &["--fail-on", "quorum"]).0, Some(0));

    let prediction = forecast(&world, node);
    assert_eq!(prediction["risks"], json!(["outage", "capacity", "data", "interruption"]));
    assert!(prediction["volumes"][0].as_str().unwrap().starts_with("default/data-stored-0"));

    let mut expected = ready_counts(&world, "");
    for workload in prediction["workloads"].as_array().unwrap() {
        expected.insert(workload["name"].as_str().unwrap().into(), workload["recovered"].as_u64().unwrap());
    }

    expected.retain(|_, count| *count > 0);

    // Kill the node, and compare with the prediction.
    let killed_at = testbed::clock::now();
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until("the cluster is as predicted", || ready_counts(&world, node) == expected);
    assert!(killed_at.elapsed().as_secs() >= 12, "the fenced pod waits for its lease");

    let pods = world.get_list(0, "pods");
    let waiting = pods.iter().filter(|pod| pod["spec"]["nodeName"].is_null());
    let reasons: Vec<&Value> = waiting.map(|pod| &pod["status"]["conditions"][0]["message"]).collect();
    assert_eq!(reasons, [&prediction["unschedulable"][0]["reason"]]);
    assert_eq!(forecast(&world, node)["isDown"], true);
    assert_eq!(forecast(&world, "host1")["quorum"], json!({"holds": false, "voters": 3, "remaining": 1}));

    // The victim is host 1 or 2. Killing the other of the two loses the quorum.
    world.host(3 - victim).kill(KillMode::Silent).unwrap();
    world.until("it works without a quorum", || check_failover(&world, &[]).1.contains("no quorum now"));
}
