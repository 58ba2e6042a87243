//! A node with too much work shares it fairly. These tests check order and outcomes, not durations.

use nix::sys::signal::Signal;
use scenario::fault::Percent;
use serde_json::{Value, json};
use testbed::host::Process;

use crate::support::api_client::ApiClient;
use crate::support::registry_client::Client;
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

/// Its liveness probe times out once, as soon as the large workload starts. Later probes record `probed`.
fn neighbor() -> Value {
    let script = "busybox grep -q large /host/order || exit 0
        if busybox mkdir /host/timed-out; then sleep 9999; else echo probed >>/host/order; fi";

    let mut neighbor = recording_workload("neighbor", 1);
    neighbor["spec"]["template"]["spec"]["containers"][0]["livenessProbe"] = json!({
        "exec": {"command": ["sh", "-c", script]}, "periodSeconds": 1, "timeoutSeconds": 6, "failureThreshold": 1,
    });
    neighbor
}

#[test]
fn large_workload_neither_delays_a_small_one_nor_restarts_a_neighbor() {
    const LARGE: usize = 40;
    const SMALL: usize = 3;

    let world = &cluster_with_one_core("start-queue");
    world.apply(0, &neighbor());
    world.until("the neighbor runs", || srv_file(world, 0, "order").contains("neighbor"));

    expect_success(world, 0, "skein cordon host1");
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
    expect_success(world, 0, "skein delete replicaset large --wait=false");
    world.until("the neighbor is probed again", || srv_file(world, 0, "order").contains("probed"));
    let neighbor_starts = srv_file(world, 0, "order").matches("neighbor").count();
    assert_eq!(neighbor_starts, 1, "{}", expect_success(world, 0, "skein events | grep neighbor"));

    world.until("the large workload is gone", || world.get_list(0, "pods").len() == SMALL + 1);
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

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MAX_WATCHES: usize = 3;
/// Together far more than the kernel buffers for a connection.
const LARGE_MAPS: usize = 14;

fn cluster_with_small_limits(name: &str) -> World {
    let world = World::without_agents(1, name);
    let line = format!(
        "SKEIN_CENSUS=1 exec skein agent --cgroup-parent {} --max-user-watches {MAX_WATCHES} --max-user-memory 4Mi \
         --max-user-requests 2 --max-user-connections 6",
        world.host(0).cgroup_parent()
    );
    world.host(0).start_program_as_agent(vec!["/bin/sh".into(), "-c".into(), line], false).unwrap();
    world.wait_for_unjoined_agent(0);
    world.form_cluster();

    world
}

fn metrics(world: &World) -> String {
    expect_success(world, 0, "curl --silent --unix-socket /run/skein/agent.sock http://localhost/metrics")
}

/// Zero for a series that does not exist.
fn metric(world: &World, series: &str) -> f64 {
    let page = metrics(world);
    let value = page.lines().find_map(|line| line.strip_prefix(series));
    value.map_or(0.0, |value| value.trim().parse().unwrap())
}

fn until_in_flight(world: &World, limit: &str, count: usize) {
    let series = format!("skein_client_in_flight{{limit=\"{limit}\"}}");
    world.until(&format!("{series} is {count}"), || metric(world, &series) == count as f64);
}

/// The client is killed on drop.
fn spawn_curl(world: &World, arguments: &str) -> Process {
    world
        .host(0)
        .spawn(["sh", "-c", &format!("exec curl --insecure --silent --no-buffer {arguments}")])
        .unwrap()
}

fn unread_watches_block_nobody(world: &World, token: &str) {
    for number in 0..LARGE_MAPS {
        let map =
            json!({"metadata": {"name": format!("large{number}")}, "data": {"pad": "x".repeat(900_000)}});
        world.api(0).post(MAPS, &map).unwrap();
    }

    // Nothing reads the pipe, so these clients stop reading once it is full.
    expect_success(world, 0, "mkfifo /run/unread");
    let watch = format!("--header 'Authorization: Bearer {token}' 'https://127.0.0.1:6443{MAPS}?watch=1'");
    let hoard = |protocol| spawn_curl(world, &format!("{protocol} {watch} 1<>/run/unread"));
    let mut clients = vec![hoard("--http1.1"), hoard("--http2")];
    world.until("a watch waits for memory", || metric(world, "skein_client_waiting{queue=\"memory\"}") > 0.0);

    // Each watch may have begun one chunk within the budget.
    let buffered_bytes = metric(world, "skein_client_buffered_bytes{limit=\"response_bytes\"}");
    assert!(buffered_bytes < 6.5e6, "{buffered_bytes}");

    let other_user = "kubectl --kubeconfig /srv/kubeconfig get configmaps";
    assert_eq!(expect_success(world, 0, other_user).matches("large").count(), LARGE_MAPS);

    // The hoarder's own reading watch misses nothing, although it must wait until a connection is closed.
    clients.push(spawn_curl(world, &format!("{watch} >/srv/events")));
    world.until("the reading watch has all objects", || {
        srv_file(world, 0, "events").matches("\"name\":\"large").count() == LARGE_MAPS
    });
    assert!(world.agent_log(0).contains("closed a connection whose unread responses"));

    drop(clients);
    until_in_flight(world, "watches", 0);
}

fn connections_are_limited(world: &World, token: &str) {
    let mut clients: Vec<_> = (0..7).map(|_| ApiClient::new(world, 0, Some(token))).collect();
    let codes: Vec<u16> = clients.iter_mut().map(|client| client.status("GET", "/version")).collect();

    assert_eq!(codes, [200, 200, 200, 200, 200, 200, 429]);
    assert_eq!(
        metric(world, "skein_census_clients{client=\"api/system:serviceaccount:default:default\"}"),
        1.0
    );
    assert_eq!(ApiClient::new(world, 0, Some(token)).status("GET", "/livez"), 200);
}

fn docker_socket_is_limited_and_roots_is_not(world: &World) {
    let events = "--unix-socket /run/skein/docker.sock http://localhost/events";
    let _clients: Vec<_> = (0..MAX_WATCHES).map(|_| spawn_curl(world, events)).collect();
    until_in_flight(world, "watches", MAX_WATCHES);

    let refusal = expect_success(world, 0, &format!("curl --silent --include --max-time 30 {events}"));
    for part in ["HTTP/1.1 429", "retry-after: 1", "{\"message\":\"this user has too many watches"] {
        assert!(refusal.contains(part), "{refusal}");
    }

    let api = world.api(0);
    let _watches: Vec<_> = (0..=MAX_WATCHES).map(|_| api.watch("/api/v1/nodes?watch=1").unwrap()).collect();
}

fn registry_is_limited(world: &World) {
    expect_success(world, 0, "echo secret | skein user add jane --password-stdin");
    let client = Client::new(world, 0, "jane:secret");

    let upload = format!("/v2/jane/app/blobs/uploads/?digest=sha256:{}", "0".repeat(64));
    let _unfinished = [(); 2].map(|()| client.send_head("POST", &upload, "", 100).unwrap());
    until_in_flight(world, "writes", 2);

    let refusal = client.request("POST", "/v2/jane/app/blobs/uploads/", "", b"");
    assert_eq!(refusal.status, 429);
    assert_eq!(refusal.code(), "TOOMANYREQUESTS");
    assert_eq!(refusal.header("retry-after"), "1");
    assert_eq!(client.get("/v2/").status, 200);
}

#[test]
fn users_are_limited_in_every_protocol_and_then_forgotten() {
    let world = &cluster_with_small_limits("user-limits");
    world.write_kubeconfig();

    let kubectl =
        |line: &str| expect_success(world, 0, &format!("kubectl --kubeconfig /srv/kubeconfig {line}"));
    kubectl("create rolebinding view --clusterrole view --serviceaccount default:default");
    let token = kubectl("create token default");

    unread_watches_block_nobody(world, token.trim());
    until_in_flight(world, "connections", 0);
    connections_are_limited(world, token.trim());
    docker_socket_is_limited_and_roots_is_not(world);
    registry_is_limited(world);
    world.until("no user is remembered", || !metrics(world).contains("skein_census_clients{"));
}
