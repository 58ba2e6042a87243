//! Details in which Kubernetes' clients rely on its behavior, and which need a running pod.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::world::{World, pod, web_deployment};

const PODS: &str = "/api/v1/namespaces/default/pods";

pub fn kubectl(world: &World, line: &str) -> String {
    let client = "kubectl --kubeconfig /srv/kubeconfig --cache-dir /tmp/kube";
    world.run(0, &["sh", "-c", &line.replace("kubectl", client)])
}

/// Sends a GET request to the agent's socket, and reads the response until it contains `end`.
pub fn response(world: &World, path: &str, headers: &str, end: &[u8]) -> String {
    let mut socket =
        UnixStream::connect(format!("/proc/{}/root/run/skein/agent.sock", world.host(0).init_pid().unwrap()))
            .unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    write!(socket, "GET {path} HTTP/1.1\r\nHost: a\r\n{headers}\r\n").unwrap();

    let mut bytes = Vec::new();
    let mut chunk = [0; 4096];
    while !bytes.windows(end.len()).any(|window| window == end) {
        let count = socket.read(&mut chunk).unwrap_or(0);
        assert!(count > 0, "{path}: {}", String::from_utf8_lossy(&bytes));
        bytes.extend(&chunk[..count]);
    }

    String::from_utf8_lossy(&bytes).into_owned()
}

fn run_to_end(world: &World, pod: &Value) -> String {
    let name = pod["metadata"]["name"].as_str().unwrap();
    world.apply(0, pod);
    world.until("it has ended", || matches!(world.pod_phase(0, name).as_str(), "Succeeded" | "Failed"));
    kubectl(world, &format!("kubectl logs {name}"))
}

pub fn logs_and_hosts_file_match_kubernetes(world: &World) {
    let mut writer = pod("exact-log", "cat /etc/hosts; echo -n abc; exit 1", "Never");
    writer["spec"]["nodeName"] = json!(world.host(1).name());
    writer["spec"]["hostAliases"] = json!([{"ip": "192.0.2.1", "hostnames": ["a", "b"]}]);
    writer["spec"]["containers"][0]["terminationMessagePolicy"] = json!("FallbackToLogsOnError");

    let log = run_to_end(world, &writer);
    assert!(
        log.starts_with("# Kubernetes-managed hosts file.\n") && log.ends_with("192.0.2.1\ta\tb\nabc"),
        "{log:?}"
    );

    let status = &world.get(0, "pod", "exact-log")["status"]["containerStatuses"][0];
    assert_eq!(status["state"]["terminated"]["message"], log);
    assert_eq!(kubectl(world, "kubectl logs exact-log --limit-bytes=3"), "# K");
    assert_eq!(kubectl(world, "kubectl logs exact-log --limit-bytes=2 --timestamps"), "20");

    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: binary.k8s.io\r\n";

    // A final binary frame of three bytes.
    let upgrade_response =
        response(world, &format!("{PODS}/exact-log/log?tailLines=1"), upgrade, b"\x82\x03abc");
    assert!(
        upgrade_response.starts_with("HTTP/1.1 101") && upgrade_response.contains("binary.k8s.io"),
        "{upgrade_response}"
    );

    kubectl(world, "kubectl delete pod exact-log --wait=false");
}

pub fn config_error_is_reported_in_pod_status(world: &World) {
    let mut waiting_pod = pod("bad-sub-path", "true", "Never");
    waiting_pod["spec"]["volumes"] = json!([{"name": "v"}]);
    waiting_pod["spec"]["initContainers"] = json!([{
        "name": "i", "image": "small:1", "env": [{"name": "X", "value": ".."}],
        "volumeMounts": [{"name": "v", "mountPath": "/v", "subPathExpr": "$(X)"}],
    }]);
    world.apply(0, &waiting_pod);

    let status = || world.get(0, "pod", "bad-sub-path")["status"].take();
    world.until("it names the reason", || {
        status()["initContainerStatuses"][0]["state"]["waiting"]["reason"] == "CreateContainerConfigError"
    });
    assert!(
        status()["conditions"].to_string().contains("containers with incomplete status: [i]"),
        "{}",
        status()
    );

    kubectl(world, "kubectl delete pod bad-sub-path --wait=false");
}

pub fn proxy_rewrites_links(world: &World) {
    world.apply(
        0,
        &pod("page", r#"echo '<a href="/x">x</a>' > /www/index.html; httpd -f -p 8080 -h /www"#, "Never"),
    );

    let proxy = format!("{PODS}/page:8080/proxy");
    let client =
        ["kubectl", "--kubeconfig", "/srv/kubeconfig", "get", "--raw", &format!("{proxy}/index.html")];
    let link = format!(r#"<a href="{proxy}/x">x</a>"#);
    world.until("the link leads through the proxy", || {
        world.host(0).run(client).unwrap().stdout.contains(&link)
    });

    let redirect = response(world, &format!("{proxy}?a=b"), "", b"\r\n\r\n");
    assert!(
        redirect.starts_with("HTTP/1.1 301") && redirect.contains(&format!("location: {proxy}/?a=b\r\n")),
        "{redirect}"
    );

    kubectl(world, "kubectl delete pod page --wait=false");
}

pub fn fs_group_owns_the_volume(world: &World) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "grouped"}, "spec": spec}));

    let run = |name: &str, security: Value, line: &str| {
        let mut user = pod(name, line, "Never");
        user["spec"]["securityContext"] = security;
        user["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "grouped"}}]);
        user["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "v"}]);
        run_to_end(world, &user)
    };

    let member = |policy: Value| json!({"runAsUser": 1000, "fsGroup": 2000, "fsGroupChangePolicy": policy});
    let write =
        "umask 077; busybox rm -rf /v/a; busybox mkdir /v/a; echo x > /v/a/f; busybox chgrp -R 5 /v/a";
    let read = "cat /v/a/f 2>/dev/null || echo denied";
    run("group-1", json!({}), write);
    assert_eq!(run("group-2", member(json!("OnRootMismatch")), read), "x\n");

    run("group-3", json!({}), write);
    assert_eq!(run("group-4", member(json!("OnRootMismatch")), read), "denied\n");
    assert_eq!(run("group-5", member(Value::Null), read), "x\n");

    kubectl(
        world,
        "kubectl delete pod/group-1 pod/group-2 pod/group-3 pod/group-4 pod/group-5 pvc/grouped --wait=false",
    );
}

pub fn kubectl_apply_prunes(world: &World) {
    world.create_namespace("pruned");
    let apply = |name: &str| {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"set": "pruned"}}});
        kubectl(world, &format!("echo '{map}' | kubectl apply -n pruned --prune -l set=pruned -f -"))
    };
    apply("old");
    assert_eq!(apply("new"), "configmap/new created\nconfigmap/old pruned\n");
}

#[test]
fn replication_controller_survives_failover() {
    let world = World::cluster(3, "replication");
    let template = web_deployment("web", 1)["spec"]["template"].take();
    world.apply(0, &json!({"apiVersion": "v1", "kind": "ReplicationController", "metadata": {"name": "web"}, "spec": {"template": template}}));
    world.run(0, &["skein", "scale", "rc/web", "--replicas=3"]);
    world.until("three pods are ready", || world.get(0, "rc", "web")["status"]["readyReplicas"] == 3);

    let leader = world.status(0).unwrap()["leader"].clone();
    let victim = (0..3).find(|index| leader == world.host(*index).name()).unwrap();
    let survivor = (victim + 1) % 3;
    assert!(world.running_pod_nodes(survivor, "web").iter().any(|node| leader == *node));

    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until("its pod is replaced", || {
        world.running_pod_nodes(survivor, "web").iter().filter(|node| leader != **node).count() == 3
    });
    world.run(survivor, &["skein", "delete", "rc", "web"]);
    world.until("the pods are deleted", || world.running_pod_nodes(survivor, "web").is_empty());
}

pub fn kubectl_works_unmodified(world: &World) {
    let kubectl = |words: &[&str]| {
        let line: Vec<&str> = ["kubectl", "--kubeconfig", "/srv/kubeconfig", "--cache-dir", "/tmp/kube"]
            .iter()
            .chain(words)
            .copied()
            .collect();
        world.run(0, &line)
    };

    let manifest = world.host(0).srv_path().join("typed.json");
    std::fs::write(&manifest, web_deployment("typed", 2).to_string()).unwrap();
    assert_eq!(kubectl(&["apply", "-f", "/srv/typed.json"]).trim(), "deployment.apps/typed created");
    assert_eq!(kubectl(&["apply", "-f", "/srv/typed.json"]).trim(), "deployment.apps/typed unchanged");

    kubectl(&["rollout", "status", "deployment/typed", "--timeout=30s"]);
    assert!(kubectl(&["get", "pods", "-l", "app=typed", "-o", "wide"]).contains("Running"));
    assert!(kubectl(&["get", "deployment", "typed", "-o", "yaml"]).contains("readyReplicas: 2"));

    std::fs::write(&manifest, web_deployment("typed", 3).to_string()).unwrap();
    assert_eq!(kubectl(&["apply", "-f", "/srv/typed.json"]).trim(), "deployment.apps/typed configured");

    kubectl(&["scale", "deployment/typed", "--replicas=1"]);
    kubectl(&["rollout", "status", "deployment/typed", "--timeout=30s"]);
    world.until("one pod is left", || world.running_pod_nodes(0, "typed").len() == 1);
    let name = world.pod_names(0, "typed")[0].clone();
    assert!(kubectl(&["describe", "pod", &name]).contains("Controlled By:  ReplicaSet/typed-"));
    assert!(kubectl(&["describe", "deployment", "typed"]).contains("NewReplicaSet:"));
    assert!(kubectl(&["describe", "node", "host1"]).contains("PodCIDR:"));
    assert!(kubectl(&["logs", &name]).contains("ready"));

    kubectl(&["delete", "deployment", "typed"]);
    world.until("its pods are gone too", || world.pod_names(0, "typed").is_empty());
    let anonymous = world.host(0).run(["curl", "-ks", "https://10.77.0.12:6443/api/v1/nodes"]).unwrap();
    assert!(anonymous.stdout.contains("Unauthorized"), "{}", anonymous.stdout);
}
