//! NFS volumes as far as they can be shown without a server. `make vm ARGS=nfs` tests them with one.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::world::{World, pod};

const NFS_OPTIONS: &str = "--opt type=nfs --opt o=addr=127.0.0.1,nfsvers=4.1 --opt device=:/share";

/// Both outputs of a shell line on the first host.
fn sh(world: &World, line: &str) -> String {
    world.host(0).run(["sh", "-ec", &format!("exec 2>&1; {line}")]).unwrap().stdout.trim_end().into()
}

#[track_caller]
fn assert_prints(world: &World, line: &str, words: &str) {
    let output = sh(world, line);
    assert!(output.contains(words), "{line}: {output}");
}

fn sleeper(name: &str, source: Option<(&str, Value)>) -> Value {
    let mut pod = pod(name, "trap exit TERM; sleep 1000 & wait", "Always");
    // With a grace period, the object stays until the node has cleaned up.
    pod["spec"]["terminationGracePeriodSeconds"] = json!(1);

    if let Some((kind, source)) = source {
        pod["spec"]["volumes"] = json!([{"name": "v", kind: source}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    }

    pod
}

#[test]
fn silent_server_blocks_only_its_own_pod() {
    let world = &World::cluster(1, "nfs");
    assert_prints(
        world,
        &format!("skein volume create {NFS_OPTIONS} --opt o=addr=nas,bind bad"),
        "invalid NFS mount option",
    );

    assert_eq!(
        sh(world, &format!("for _ in 1 2; do skein volume create {NFS_OPTIONS} share; done")),
        "share\nshare"
    );

    assert_prints(world, &format!("skein volume create {NFS_OPTIONS}2 share"), "exists with other options");
    assert_prints(world, "skein volume inspect share", ":/share");
    only_administrators_name_exports(world);

    world.apply(0, &sleeper("user", Some(("persistentVolumeClaim", json!({"claimName": "share"})))));
    let until_reported =
        |words: &str| world.until(words, || sh(world, "skein describe pod user").contains(words));
    until_reported("cannot mount the NFS export 127.0.0.1:/share: ");

    // A FUSE mount without a daemon blocks every call, like a hard mount of a dead server.
    let uid = world.get(0, "pod", "user")["metadata"]["uid"].as_str().unwrap().to_string();
    let mount = "mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 silent";
    let line = format!(
        "mknod /srv/fuse c 10 229; exec 3<>/srv/fuse; {mount} /run/skein/nfs/{uid}/volume_v; setsid sleep 1000 >/dev/null 2>&1 &"
    );
    assert_eq!(sh(world, &line), "");

    world.apply(0, &sleeper("other", None));
    world.until("the other pod runs", || world.pod_phase(0, "other") == "Running");
    until_reported("the NFS server did not answer");

    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the agent has adopted the other pod", || sh(world, "skein exec other echo yes") == "yes");
    sh(world, "skein delete pod --wait=false user other");
    world.until("both pods are gone", || world.get_list(0, "pods").is_empty());
    assert_eq!(sh(world, "ls /run/skein/nfs; grep silent /proc/mounts"), "");
    assert_eq!(sh(world, "skein volume rm share"), "share");

    world.until("its PersistentVolume is gone", || world.get_list(0, "pv").is_empty());
}

fn only_administrators_name_exports(world: &World) {
    world.run(0, &["skein", "create", "namespace", "shop"]);
    world.run(0, &["skein", "label", "namespace", "shop", "pod-security.kubernetes.io/enforce=baseline"]);
    world.apply(0, &json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "jane", "namespace": "shop"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"kind": "User", "name": "jane"}],
    }));

    let options = json!({"type": "nfs", "device": "127.0.0.1:/share"}).to_string();
    let claim = json!({
        "metadata": {"name": "c", "annotations": {"skein.dev/nfs": options}},
        "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let set = json!({"metadata": {"name": "s"}, "spec": {
        "selector": {"matchLabels": {"a": "b"}}, "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": sleeper("p", None)["spec"]},
    }});
    let inline_pod = sleeper("p", Some(("nfs", json!({"server": "127.0.0.1", "path": "/share"}))));
    let post_command = |user: &str, group: &str, resource: &str, body: &Value| {
        let curl =
            format!("curl -s --unix-socket /run/skein/agent.sock {user} -H 'Content-Type: application/json'");
        format!("{curl} -d '{body}' 'http://skein/{group}/namespaces/shop/{resource}?dryRun=All'")
    };

    let as_jane = "-H 'Impersonate-User: jane'";
    assert_prints(world, &post_command(as_jane, "api/v1", "pods", &sleeper("p", None)), "creationTimestamp");

    for (group, resource, body) in [
        ("api/v1", "pods", &inline_pod),
        ("api/v1", "pods", &sleeper("p", Some(("ephemeral", json!({"volumeClaimTemplate": claim}))))),
        ("api/v1", "persistentvolumeclaims", &claim),
        ("apis/apps/v1", "statefulsets", &set),
    ] {
        assert_prints(world, &post_command(as_jane, group, resource, body), "cannot name an NFS export");
        assert_prints(world, &post_command("", group, resource, body), "creationTimestamp");
    }
}
