//! Storage classes, claims and the pods that use them.

use serde_json::{Value, json};

use crate::support::world::{World, pod};

pub fn storage_class(name: &str, path: &str) -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": "skein.dev/local-path", "volumeBindingMode": "WaitForFirstConsumer", "parameters": {"path": path},
    })
}

/// Creates a claim, and returns an unprivileged pod of the same name that mounts it at /v.
pub fn pod_with_claim(world: &World, name: &str, class: &str) -> Value {
    let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}));

    let mut pod = pod(name, "sleep 9999", "Always");
    pod["spec"]["securityContext"] = json!({"runAsUser": 1000});
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    pod
}

pub fn start_pod(world: &World, pod: &Value) {
    let name = pod["metadata"]["name"].as_str().unwrap();
    world.apply(0, pod);
    world.until(&format!("{name} runs"), || world.pod_phase(0, name) == "Running");
}

pub fn volume_path(world: &World, claim: &str) -> String {
    let claim = world.get(0, "pvc", claim);
    let volume = world.get(0, "pv", claim["spec"]["volumeName"].as_str().unwrap());
    volume["spec"]["local"]["path"].as_str().unwrap().into()
}
