//! Controllers cause no outage.

use serde_json::{Value, json};

use crate::support::cases::{cases, run_in_order};
use crate::support::world::{World, pod, web_deployment};

const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";

#[test]
fn controllers_cause_no_outage() {
    let world = World::cluster(1, "controllers");

    run_in_order(cases![
        broken_rollouts_keep_the_working_pods(&world),
        an_ownership_cycle_is_deleted(&world),
        a_namespace_deletes_its_pods_first(&world),
        a_job_adopts_its_pod_again(&world),
        an_unready_stateful_set_does_not_shrink(&world),
    ]);
}

fn merge(world: &World, path: &str, patch: &Value) {
    world.api(0).merge(path, patch).unwrap();
}

/// Waits until the controller has acted on the latest spec.
fn until_observed(world: &World, path: &str) {
    world.until("the change is observed", || {
        let object = world.api(0).get(path).unwrap();
        object["status"]["observedGeneration"] == object["metadata"]["generation"]
    });
}

/// The replicas of all ReplicaSets, by revision.
fn replica_set_sizes(world: &World) -> Vec<i64> {
    let mut sets = world.get_list(0, "replicasets");
    sets.sort_by_key(|set| set["metadata"]["annotations"]["deployment.kubernetes.io/revision"].to_string());
    sets.iter().map(|set| set["spec"]["replicas"].as_i64().unwrap()).collect()
}

fn broken_rollouts_keep_the_working_pods(world: &World) {
    let path = format!("{APPS}/deployments/web");
    let mut web = web_deployment("web", 2);
    web["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
    world.apply(0, &web);
    world.until("both pods are available", || {
        world.get(0, "deployment", "web")["status"]["availableReplicas"] == 2
    });

    let working_pods = world.pod_names(0, "web");
    for (image, expected) in [("localhost/none:1", &[2, 1][..]), ("localhost/none:2", &[2, 0, 1])] {
        let containers = json!([{"name": "c", "image": image, "imagePullPolicy": "Never"}]);
        merge(
            world,
            &path,
            &json!({"spec": {"minReadySeconds": 600, "template": {"spec": {"containers": containers}}}}),
        );
        world.until("the broken set has the only extra pod", || replica_set_sizes(world) == expected);
    }

    merge(world, &path, &json!({"spec": {"replicas": 5}}));
    world.until("both sets grow", || {
        replica_set_sizes(world) == [4, 0, 2] && world.running_pod_nodes(0, "web").len() == 4
    });
    assert!(working_pods.iter().all(|name| world.pod_phase(0, name) == "Running"));

    world.run(0, &["skein", "delete", "deployment/web"]);
}

fn an_ownership_cycle_is_deleted(world: &World) {
    let maps = format!("{CORE}/configmaps");
    let [a, b] =
        ["a", "b"].map(|name| world.api(0).post(&maps, &json!({"metadata": {"name": name}})).unwrap());
    for (name, owner) in [("a", &b["metadata"]), ("b", &a["metadata"])] {
        let reference = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": owner["name"], "uid": owner["uid"], "blockOwnerDeletion": true});
        merge(world, &format!("{maps}/{name}"), &json!({"metadata": {"ownerReferences": [reference]}}));
    }

    world.api(0).delete(&format!("{maps}/a?propagationPolicy=Foreground")).unwrap();
    world.until("both are gone", || ["a", "b"].iter().all(|name| world.get(0, "configmap", name).is_null()));
}

fn a_namespace_deletes_its_pods_first(world: &World) {
    let api = world.api(0);
    let namespace = "/api/v1/namespaces/leaving";
    let maps = world.create_namespace("leaving");
    api.post(&maps, &json!({"metadata": {"name": "settings"}})).unwrap();

    let mut held_pod = pod("held", "sleep 600", "Never");
    held_pod["metadata"]["finalizers"] = json!(["example.com/wait"]);
    api.post(&format!("{namespace}/pods"), &held_pod).unwrap();
    api.delete(namespace).unwrap();

    world.until("the conditions name the finalizer", || {
        let conditions = api.get(namespace).unwrap()["status"]["conditions"].to_string();
        conditions.contains("NamespaceDeletionContentFailure") && conditions.contains("example.com/wait")
    });
    api.get(&format!("{maps}/settings")).unwrap();
    merge(world, &format!("{namespace}/pods/held"), &json!({"metadata": {"finalizers": null}}));
    world.until("the namespace is gone", || world.get(0, "namespace", "leaving").is_null());
}

fn a_job_adopts_its_pod_again(world: &World) {
    let template =
        json!({"metadata": {"labels": {"app": "work"}}, "spec": pod("", "sleep 600", "Never")["spec"]});
    world.apply(0, &json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "work"}, "spec": {"template": template}}));
    world.until("its pod runs", || world.running_pod_nodes(0, "work").len() == 1);

    let pods = world.pod_names(0, "work");
    merge(world, &format!("{CORE}/pods/{}", pods[0]), &json!({"metadata": {"ownerReferences": null}}));
    world.until("it is adopted", || {
        world.get(0, "pod", &pods[0])["metadata"]["ownerReferences"][0]["name"] == "work"
    });
    assert_eq!(world.pod_names(0, "work"), pods);
}

fn an_unready_stateful_set_does_not_shrink(world: &World) {
    let path = format!("{APPS}/statefulsets/db");
    let mut set = web_deployment("db", 2);
    set["kind"] = json!("StatefulSet");
    set["spec"]["serviceName"] = json!("db");

    let command = ["sh", "-c", "test ! -e /unready"];
    set["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"exec": {"command": command}, "periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 10});
    world.apply(0, &set);

    let ready = || world.api(0).get(&path).unwrap()["status"]["readyReplicas"].as_i64().unwrap_or(0);
    let exec = |name: &str, line: &str| world.run(0, &["skein", "exec", name, "--", "sh", "-c", line]);
    world.until("both pods are ready", || ready() == 2);

    for name in ["db-0", "db-1"] {
        exec(name, ": > /unready");
    }

    world.until("neither is ready", || ready() == 0);
    merge(world, &path, &json!({"spec": {"replicas": 0}}));
    until_observed(world, &path);
    assert_eq!(world.running_pod_nodes(0, "db").len(), 2);

    exec("db-0", "rm /unready");
    world.until("the set shrinks once the lower ordinal is ready", || world.pod_names(0, "db").is_empty());
}
