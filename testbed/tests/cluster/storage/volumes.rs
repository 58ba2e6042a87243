//! Persistent volumes keep their data when their node fails and returns, and are deleted with their claim.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::world::{World, pod};

pub fn claim(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}},
    })
}

/// A pod that has the claim at `/data`.
pub fn pod_using(claim: &str, name: &str, line: &str) -> Value {
    let mut pod = pod(name, line, "Always");
    pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    pod
}

fn until_logged(world: &World, name: &str, expected: &str) {
    world.until("the pod has logged the text", || {
        world.host(0).run(["skein", "logs", name]).unwrap().stdout.contains(expected)
    });
}

/// The claim's directory, as a path on the test machine.
fn directory(world: &World, claim: &str) -> PathBuf {
    let name = world.get(0, "pvc", claim)["spec"]["volumeName"].as_str().unwrap().to_string();
    let volume = world.get(0, "pv", &name);
    let term = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
    let node = &term["matchExpressions"][0]["values"][0];
    let host = world.testbed.hosts().iter().find(|host| host.name() == node.as_str().unwrap()).unwrap();
    let path = volume["spec"]["local"]["path"].as_str().unwrap();

    host.data_path().join(path.strip_prefix("/var/lib/skein/").unwrap())
}

pub fn volume_outlives_its_pod_and_ends_with_its_claim(world: &World) {
    let kubectl = |words: &[&str]| {
        let client = ["kubectl", "--kubeconfig", "/srv/kubeconfig", "--cache-dir", "/tmp/kube"];
        world.run(0, &[client.as_slice(), words].concat())
    };
    world.apply(0, &claim("notes"));
    assert!(kubectl(&["get", "pvc", "notes"]).contains("Pending"));

    let mut writer =
        pod_using("notes", "writes", "mkdir /data/sub; echo kept > /data/sub/file; echo done; sleep 999");
    writer["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    world.apply(0, &writer);
    until_logged(world, "writes", "done");
    let directory = directory(world, "notes");
    assert_eq!(std::fs::metadata(directory.join("sub/file")).unwrap().gid(), 2000);

    let listing = kubectl(&["get", "pvc,pv,sc"]);
    for expected in ["local-path (default)", "default/notes", "WaitForFirstConsumer", "64Mi", "RWO"] {
        assert!(listing.contains(expected), "{expected}: {listing}");
    }

    let description = kubectl(&["describe", "pvc", "notes"]);
    assert!(
        description.contains("ProvisioningSucceeded") && description.contains("Used By:       writes"),
        "{description}"
    );

    kubectl(&["delete", "pod", "writes"]);

    let mut reader =
        pod_using("notes", "reads", "cat /data/file; touch /data/new || echo refused; sleep 999");
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    reader["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = json!("sub");
    world.apply(0, &reader);
    until_logged(world, "reads", "kept\n");
    until_logged(world, "reads", "refused");
    kubectl(&["delete", "pvc", "notes", "--wait=false"]);
    assert!(kubectl(&["get", "pvc", "notes"]).contains("Terminating") && directory.exists());

    kubectl(&["delete", "pod", "reads"]);
    world.until("claim, volume and directory are gone", || {
        world.get(0, "pvc", "notes").is_null()
            && !world.run(0, &["skein", "get", "pv"]).contains("notes")
            && !directory.exists()
    });
}

#[test]
fn pod_waits_for_the_node_that_has_its_volume() {
    let world = World::cluster(3, "volumes");
    let victim = world.follower();
    let name = world.host(victim).name().to_string();

    for (claim_name, pod_name) in [("data", "writes"), ("unwanted", "also")] {
        world.apply(0, &claim(claim_name));
        let mut writer =
            pod_using(claim_name, pod_name, "echo kept > /data/file; sync; echo done; sleep 999");
        writer["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": name});
        world.apply(0, &writer);
        until_logged(&world, pod_name, "done");
    }

    let unwanted_directory = directory(&world, "unwanted");
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until("it is dead", || {
        let members = world.status(0).unwrap_or_default()["members"].clone();
        members.as_array().is_some_and(|members| members.iter().any(|member| member["state"] == "dead"))
    });

    world.run(0, &["skein", "delete", "pod", "writes", "also", "--force"]);
    world.run(0, &["skein", "delete", "pvc", "unwanted"]);
    world.apply(0, &pod_using("data", "reads", "cat /data/file; sleep 999"));

    let expected =
        format!("The data of persistentvolumeclaim \"data\" is on node {name}, which is unreachable");
    world.until("the pod says what it waits for", || {
        world.get(0, "pod", "reads")["status"]["conditions"][0]["message"]
            .as_str()
            .is_some_and(|text| text.contains(&expected))
    });

    assert!(world.run(0, &["skein", "events"]).contains(&expected));
    assert!(unwanted_directory.exists());

    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    until_logged(&world, "reads", "kept");
    world.until("what was deleted meanwhile is gone", || !unwanted_directory.exists());
}
