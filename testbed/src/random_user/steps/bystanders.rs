//! Steps that set something up once, which no later step may harm. What needs a node is on the first one, which stays.

use serde_json::{Value, json};

use super::User;
use crate::cluster::BUSYBOX;
use crate::random_user::script::Action;

const DEVICE_KIND: &str = "user.test/device";
const SHARING: &str = "sharing";
/// Like a vendor's tool, this runs after each boot.
const PUBLISH_DEVICE: &str = "mkdir -p /var/run/cdi && cp device.json /var/run/cdi";
const PROVISIONED_PATH: &str = "/srv/provisioned";

/// The key and the certificate of a private CA never change.
pub fn create_authority(user: &mut User) -> Option<()> {
    const NAME: &str = "authority";
    if user.model.bystanders.contains_key(NAME) {
        return None;
    }

    let issuer = json!({"apiVersion": "cert-manager.io/v1", "kind": "Issuer", "metadata": {"name": NAME}, "spec": {"selfSigned": {}}});
    let certificate = json!({
        "apiVersion": "cert-manager.io/v1", "kind": "Certificate", "metadata": {"name": NAME},
        "spec": {"isCA": true, "commonName": NAME, "secretName": NAME, "issuerRef": {"name": NAME}},
    });
    apply(user, NAME, &[issuer, certificate]);

    let read = format!("skein get secret {NAME} -o 'jsonpath={{.data}}'");
    user.script.run(format!("skein wait --timeout 5m --for condition=Ready certificate/{NAME}"));
    user.script.run(format!("{read} >{NAME} && sync {NAME}"));

    add(user, NAME, format!("[ \"$({read})\" = \"$(cat {NAME})\" ]"));
    Some(())
}

/// Two workloads run at the same time on one device.
pub fn share_device(user: &mut User) -> Option<()> {
    if user.model.bystanders.contains_key(SHARING) {
        return None;
    }

    let edits = json!({"deviceNodes": [{"path": "/dev/shared", "hostPath": "/dev/full"}]});
    let description = json!({"cdiVersion": "0.6.0", "kind": DEVICE_KIND, "devices": [{"name": "a", "containerEdits": edits}]});
    user.script.write("device.json", &description.to_string());
    user.script.run(PUBLISH_DEVICE);
    user.script
        .run(format!("skein annotate --overwrite node host1 skein.dev/device-sharing={DEVICE_KIND}=2"));

    let names = [1, 2].map(|number| format!("{SHARING}-{number}"));
    let request = json!({"resources": {"limits": {DEVICE_KIND: 1}}});
    apply(user, SHARING, &names.each_ref().map(|name| deployment(name, &request, &json!([]))));

    let checks = names.map(|name| format!("skein exec deployment/{name} -- test -c /dev/shared"));
    add(user, SHARING, checks.join(" && "));
    Some(())
}

pub fn after_boot_of_first_node(user: &mut User) {
    if user.model.bystanders.contains_key(SHARING) {
        user.script.run(PUBLISH_DEVICE);
    }
}

/// The user plays the part of an external provisioner, and its volume keeps a file.
pub fn provision(user: &mut User) -> Option<()> {
    const NAME: &str = "provisioned";
    if user.model.bystanders.contains_key(NAME) {
        return None;
    }

    let size = json!({"storage": "1Mi"});
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": NAME}, "provisioner": "user.test/manual"});
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": NAME},
        "spec": {"storageClassName": NAME, "accessModes": ["ReadWriteOnce"], "resources": {"requests": size}},
    });
    let mounts = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": NAME}}]);
    apply(user, NAME, &[class, claim, deployment(NAME, &mounts, &volumes)]);

    let on_first_node = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["host1"]});
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": NAME},
        "spec": {
            "storageClassName": NAME, "accessModes": ["ReadWriteOnce"], "capacity": size,
            "hostPath": {"path": PROVISIONED_PATH}, "claimRef": {"namespace": "default", "name": NAME},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_first_node]}]}},
        },
    });
    user.script.run(format!("mkdir -p {PROVISIONED_PATH}"));
    user.script.write(&format!("{PROVISIONED_PATH}/file"), NAME);
    apply(user, "volume", &[volume]);

    add(user, NAME, format!("skein exec deployment/{NAME} -- cat /data/file | grep -qx {NAME}"));
    Some(())
}

/// `settings` are further fields of its container.
fn deployment(name: &str, settings: &Value, volumes: &Value) -> Value {
    let mut container = settings.clone();
    container["name"] = json!("app");
    container["image"] = json!(BUSYBOX);
    container["command"] = json!(["sleep", "86400"]);

    let labels = json!({"app": name});
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});

    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
    })
}

fn apply(user: &mut User, name: &str, objects: &[Value]) {
    let documents = Vec::from_iter(objects.iter().map(Value::to_string));

    user.script.write(&format!("{name}.yaml"), &documents.join("\n---\n"));
    user.script.run(format!("skein apply -f {name}.yaml"));
}

fn add(user: &mut User, name: &'static str, check: String) {
    user.script.push(Action::Unharmed(check.clone()));
    user.model.bystanders.insert(name, check);
}
