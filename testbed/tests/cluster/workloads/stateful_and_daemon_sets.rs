//! StatefulSets and DaemonSets on a running cluster, through kubectl.

use serde_json::{Value, json};

use crate::support::shell::kubectl;
use crate::support::world::{World, web_deployment};

/// The web servers of [`web_deployment`] as another kind of workload.
pub fn workload_of_kind(kind: &str, name: &str, extra: &Value) -> Value {
    let mut set = web_deployment(name, 2);
    set["kind"] = json!(kind);

    let spec = set["spec"].as_object_mut().unwrap();
    if kind == "DaemonSet" {
        spec.remove("replicas");
    }

    spec.extend(extra.as_object().unwrap().clone());
    set["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({"httpGet": {"port": 8080}, "periodSeconds": 1});

    set
}

fn kubectl_prints(world: &World, words: &[&str], expected: &str) {
    let (code, output) = kubectl(world, words, "");
    assert!(code == 0 && output.contains(expected), "{words:?}: {output}");
}

pub fn stateful_set_resolves_peers_and_rolls_back(world: &World) {
    world.apply(
        0,
        &json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "ring"},
            "spec": {"clusterIP": "None", "selector": {"app": "ring"}, "ports": [{"port": 8080}]},
        }),
    );

    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let claims = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    let mut ring = workload_of_kind(
        "StatefulSet",
        "ring",
        &json!({"serviceName": "ring", "volumeClaimTemplates": claims}),
    );
    let container = &mut ring["spec"]["template"]["spec"]["containers"][0];

    // Each pod records where it first started.
    let line = "test -f /data/index.html || echo $(hostname) > /data/index.html; httpd -f -p 8080 -h /data";
    container["command"] = json!(["sh", "-c", line]);
    container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    world.apply(0, &ring);

    let completion_message = "partitioned roll out complete: 2 new pods";
    kubectl_prints(world, &["rollout", "status", "sts/ring", "--timeout=60s"], completion_message);
    let fetch = ["skein", "exec", "ring-0", "--", "wget", "-q", "-O", "-", "http://ring-1.ring:8080"];
    assert_eq!(world.run(1, &fetch), "ring-1\n");

    let volume = world.get(0, "pvc", "data-ring-1")["spec"]["volumeName"].clone();
    kubectl_prints(world, &["set", "image", "sts/ring", "c=missing:1"], "image updated");
    world.until("the last one cannot start", || {
        let pod = world.get(0, "pod", "ring-1");
        let reason = pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].clone();
        pod["spec"]["containers"][0]["image"] == "missing:1" && reason.is_string()
    });

    assert_eq!(world.get(0, "pod", "ring-0")["spec"]["containers"][0]["image"], "small:1");
    kubectl_prints(world, &["rollout", "undo", "sts/ring"], "rolled back");
    kubectl_prints(world, &["rollout", "status", "sts/ring", "--timeout=60s"], completion_message);
    assert_eq!(world.run(1, &fetch), "ring-1\n");
    assert_eq!(world.get(0, "pvc", "data-ring-1")["spec"]["volumeName"], volume);

    kubectl_prints(world, &["rollout", "history", "sts/ring"], "\n2         <none>\n3         <none>\n");
    kubectl_prints(world, &["scale", "sts/ring", "--replicas=1"], "scaled");
    world.until("the last one is gone", || world.pod_names(0, "ring") == ["ring-0"]);
    world.run(0, &["skein", "delete", "statefulset/ring", "service/ring"]);
    world.until("its pod goes with it", || world.pod_names(0, "ring").is_empty());
    world.run(0, &["skein", "delete", "pvc/data-ring-0", "pvc/data-ring-1"]);
}

pub fn daemon_set_runs_and_updates_on_every_node(world: &World) {
    world.apply(0, &workload_of_kind("DaemonSet", "each", &json!({})));
    let hosts = || {
        let mut hosts = world.running_pod_nodes(0, "each");
        hosts.sort();
        hosts
    };

    let rollout_status = ["rollout", "status", "ds/each", "--timeout=60s"];
    let completion_message = "daemon set \"each\" successfully rolled out";
    kubectl_prints(world, &rollout_status, completion_message);
    assert_eq!(hosts(), ["host1", "host2", "host3"]);

    let version = || {
        let pods = world.get_list(0, "pods");
        let daemons = pods.into_iter().filter(|pod| pod["metadata"]["labels"]["app"] == "each");
        daemons.map(|pod| pod["spec"]["containers"][0]["env"][0]["value"].clone()).collect::<Vec<_>>()
    };

    kubectl_prints(world, &["set", "env", "ds/each", "VERSION=2"], "env updated");
    kubectl_prints(world, &rollout_status, completion_message);
    assert_eq!(version(), ["2", "2", "2"]);

    kubectl_prints(world, &["rollout", "undo", "ds/each"], "rolled back");
    kubectl_prints(world, &rollout_status, completion_message);
    assert_eq!((version(), hosts().len()), (vec![Value::Null; 3], 3));

    world.run(0, &["skein", "delete", "daemonset/each"]);
}
