//! A node with too much work shares it fairly. These tests check order and outcomes, not durations.

use nix::sys::signal::Signal;
use scenario::fault::Percent;
use serde_json::{Value, json};

use crate::support::shell::{expect_success, srv_file};
use crate::support::world::{World, pod};

/// A ReplicaSet whose pods append its name to `/srv/order` when they start.
fn recording_workload(name: &str, replicas: usize) -> Value {
    let mut spec = pod(name, &format!("echo {name} >>/host/order; exec sleep 9999"), "Always")["spec"].take();
    spec["volumes"] = json!([{"name": "host", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "host", "mountPath": "/host"}]);

    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": spec});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": name}, "spec": spec})
}

/// The agent sizes its queues by its quota, so they are the same on every machine.
fn cluster_with_one_core(name: &str) -> World {
    let world = World::without_agents(1, name);
    world.host(0).limit_cpu(Some(Percent(100.0))).unwrap();
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.form_cluster();

    world
}

#[test]
fn small_workload_does_not_wait_behind_a_large_one() {
    const LARGE: usize = 40;
    const SMALL: usize = 3;

    let world = &cluster_with_one_core("start-queue");
    expect_success(world, 0, "skein run --rm small:1 true && skein cordon host1 && touch /srv/order");
    world.apply(0, &recording_workload("large", LARGE));
    world.apply(0, &recording_workload("small", SMALL));
    world.until("the pods exist", || {
        world.pod_names(0, "large").len() == LARGE && world.pod_names(0, "small").len() == SMALL
    });

    expect_success(world, 0, "skein uncordon host1");
    world.until("the small workload runs", || srv_file(world, 0, "order").matches("small").count() == SMALL);

    let order = srv_file(world, 0, "order");
    let earlier_starts = order[..order.rfind("small").unwrap()].matches("large").count();
    assert!(earlier_starts < LARGE * 3 / 4, "{order}");

    // Pods that still wait can be deleted.
    expect_success(world, 0, "skein delete replicaset large");
    world.until("the large workload is gone", || world.get_list(0, "pods").len() == SMALL);
}

#[test]
fn user_with_too_many_lists_is_refused_and_others_are_served() {
    let world = &cluster_with_one_core("list-queue");
    world.write_kubeconfig();

    let data: Value = (0..2000).map(|number| (format!("key{number}"), json!(""))).collect();
    for number in 0..10 {
        let metadata = json!({"name": format!("map{number}")});
        world.apply(0, &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}));
    }

    let kubectl =
        |line: &str| expect_success(world, 0, &format!("kubectl --kubeconfig /srv/kubeconfig {line}"));
    kubectl("create rolebinding view --clusterrole view --serviceaccount default:default");
    kubectl("create token default >/srv/token");

    // Each list decodes all objects, and selects none.
    let lists = "exec curl --insecure --silent --no-progress-meter --http2 --parallel --parallel-max 100 \
        --header \"Authorization: Bearer $(cat /srv/token)\" --write-out '%{stderr}%{http_code}:%header{retry-after}\\n' \
        'https://127.0.0.1:6443/api/v1/namespaces/default/configmaps?labelSelector=x&fieldSelector=metadata.name!=x&n=[1-99999]' \
        >/dev/null 2>>/srv/codes";
    let clients: Vec<_> = (0..7).map(|_| world.host(0).spawn(["sh", "-c", lists]).unwrap()).collect();

    world.until("some lists are served and others refused", || {
        let codes = srv_file(world, 0, "codes");
        codes.contains("200:") && codes.contains("429:1")
    });

    kubectl("create configmap written");
    assert!(kubectl("get configmaps -o name").contains("written"));
    assert!(expect_success(world, 0, "skein get configmaps").contains("written"));

    for client in clients {
        client.signal(Signal::SIGKILL).unwrap();
    }
}
