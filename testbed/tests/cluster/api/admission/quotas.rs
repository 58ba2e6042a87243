//! ResourceQuotas and LimitRanges, for clients on all nodes and for controllers.

use serde_json::{Value, json};

use super::assert_fails;
use crate::support::world::{World, pod, web_deployment};

fn create_limited_namespace(world: &World, host: usize, namespace: &str, hard: Value) -> String {
    let path = format!("/api/v1/namespaces/{namespace}");
    world.api(host).post("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).unwrap();

    let defaults = json!({"limits": [{"type": "Container", "defaultRequest": {"cpu": "10m"}}]});
    world
        .api(host)
        .post(&format!("{path}/limitranges"), &json!({"metadata": {"name": "l"}, "spec": defaults}))
        .unwrap();
    world
        .api(host)
        .post(&format!("{path}/resourcequotas"), &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}))
        .unwrap();

    path
}

fn pods(world: &World, host: usize, path: &str) -> Vec<Value> {
    let list = world.api(host).get(&format!("{path}/pods")).unwrap_or_default();
    list["items"].as_array().cloned().unwrap_or_default()
}

pub fn are_exact_under_concurrent_writes(world: &World) {
    let path =
        &create_limited_namespace(world, 0, "race", json!({"requests.cpu": "250m", "count/secrets": "7"}));
    let mut gated_pod = pod("", "true", "Never");
    let mut workload = web_deployment("web", 15);
    gated_pod["metadata"] = json!({"generateName": "p-"});

    for spec in [&mut gated_pod["spec"], &mut workload["spec"]["template"]["spec"]] {
        spec["schedulingGates"] = json!([{"name": "never"}]);
    }

    let secret = json!({"metadata": {"generateName": "s-"}});
    let client = |index: usize| {
        let api = world.api(index % 3);
        for round in 0..3 {
            if (index, round) == (0, 1) {
                api.post("/apis/apps/v1/namespaces/race/deployments", &workload).unwrap();
            }

            for (resource, body) in [("pods", &gated_pod), ("secrets", &secret)] {
                let result = api.post(&format!("{path}/{resource}"), body);
                if result.is_err() {
                    assert_fails(result, "exceeded quota: q");
                }
            }
        }
    };

    testbed::clock::threads(|scope| {
        for index in 0..12 {
            scope.spawn(move || client(index));
        }
    });

    let usage = || world.api(1).get(&format!("{path}/resourcequotas/q")).unwrap()["status"]["used"].take();
    world.until("the quota is used up", || usage() == json!({"requests.cpu": "250m", "count/secrets": "7"}));
    let secrets = world.api(2).get(&format!("{path}/secrets")).unwrap()["items"].take();
    assert_eq!((pods(world, 2, path).len(), secrets.as_array().unwrap().len()), (25, 7));

    // Quota that a deletion frees can be used at once, on any node.
    world
        .api(0)
        .delete(&format!("{path}/secrets/{}", secrets[0]["metadata"]["name"].as_str().unwrap()))
        .unwrap();
    world.api(1).post(&format!("{path}/secrets"), &secret).unwrap();
    assert_fails(world.api(2).post(&format!("{path}/secrets?dryRun=All"), &secret), "used: count/secrets=7");

    world.api(0).delete(path).unwrap();
}

/// A Deployment that wants one more pod than its quota allows.
pub fn fill_pod_quota(world: &World, host: usize) {
    let path = create_limited_namespace(world, host, "full", json!({"pods": "3"}));
    world.api(host).post("/apis/apps/v1/namespaces/full/deployments", &web_deployment("web", 4)).unwrap();
    world.until("three pods run", || {
        pods(world, host, &path).iter().filter(|pod| pod["status"]["phase"] == "Running").count() == 3
    });
    let description = world.run(host, &["skein", "get", "quota", "-n", "full"]);
    assert!(description.contains("pods: 3/3"), "{description}");
}

pub fn let_pods_fail_over(world: &World, host: usize, dead_node: &str) {
    world.until("the dead node's pod is replaced within the quota", || {
        let current_pods = pods(world, host, "/api/v1/namespaces/full");
        assert!(current_pods.len() <= 3);

        current_pods
            .iter()
            .filter(|pod| pod["status"]["phase"] == "Running" && pod["spec"]["nodeName"] != dead_node)
            .count()
            == 3
    });
}
