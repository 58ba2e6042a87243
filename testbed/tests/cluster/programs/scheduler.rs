//! kube-scheduler runs beside skein's scheduler: with claims, with an unfit node, and after its leader's node is killed.

use std::time::Duration;

use serde_json::{Value, json};
use testbed::KillMode;

use super::copy_program;
use crate::support::cases::{cases, run_in_order};
use crate::support::disks::{fill_store_disk, free_store_disk, with_small_disks, write_large_map};
use crate::support::shell::{expect_exit, sh, try_sh, until_prints};
use crate::support::volumes::{pod_with_claim, start_pod, volume_path};
use crate::support::workloads::condition;
use crate::support::world::{World, pod, web_deployment};

/// The commands of docs/reference/scheduling.md.
const GRANTS: &str = "
for role in kube-scheduler volume-scheduler; do
    kubectl create clusterrolebinding second-$role --clusterrole=system:$role --serviceaccount=default:second
done
kubectl create role second --verb=get,update --resource=leases --resource-name=second
kubectl create rolebinding second --role=second --serviceaccount=default:second";

#[test]
fn second_scheduler_places_pods_with_claims_through_faults() {
    let world = &with_small_disks(3, "scheduler");
    world.load_image(0);

    run_in_order(cases![
        pod_waits_until_its_scheduler_is_installed(world),
        existing_volume_is_bound(world),
        pod_follows_its_volume(world),
        claim_that_gets_no_volume_is_explained(world),
        allocation_is_stored(world),
        unfit_node_is_avoided(world),
        other_replica_continues_after_a_kill(world),
        no_request_was_denied(world),
    ]);
}

fn notebook(world: &World, name: &str, class: &str) -> Value {
    let mut pod = pod_with_claim(world, name, class);
    pod["spec"]["schedulerName"] = json!("second");
    pod
}

fn node_of(world: &World, pod: &str) -> String {
    world.get(0, "pod", pod)["spec"]["nodeName"].as_str().unwrap().into()
}

fn preference_for(node: &str) -> Value {
    let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
    let term = json!({"weight": 100, "preference": {"matchExpressions": [rule]}});

    json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}})
}

/// Starts a pod that prefers a failed node, which was selected for its claim just before the failure.
fn assert_is_avoided(world: &World, name: &str, node: &str) {
    let mut pod = notebook(world, name, "local-path");
    pod["spec"]["affinity"] = preference_for(node);
    sh(world, 0, &format!("skein annotate pvc {name} volume.kubernetes.io/selected-node={node}"));

    start_pod(world, &pod);
    assert_ne!(node_of(world, name), node);
    until_prints(world, &format!("skein describe pvc {name}"), "the scheduler must choose again");
}

fn pod_waits_until_its_scheduler_is_installed(world: &World) {
    world.apply(0, &notebook(world, "first", "local-path"));
    for command in ["skein why pod/first", "skein why -A"] {
        until_prints(world, command, "scheduler second has not assigned");
    }

    for index in [1, 2] {
        copy_program(world, "apiserver/bin/kube-scheduler", index);
    }
    world.write_kubeconfig();
    world.run(0, &["env", "KUBECONFIG=/srv/kubeconfig", "HOME=/tmp", "sh", "-ec", GRANTS]);
    world
        .host(0)
        .command(["skein", "apply", "-f", "-"])
        .stdin(include_str!("scheduler.yaml"))
        .run_ok()
        .unwrap();

    world.until("both replicas are ready", || {
        world.get(0, "daemonset", "second")["status"]["numberReady"] == 2
    });
    world.until("the pod runs", || world.pod_phase(0, "first") == "Running");

    let claim = world.get(0, "pvc", "first");
    assert_eq!(
        claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"],
        node_of(world, "first")
    );
    until_prints(world, "skein get events --field-selector source=second", "Scheduled");
    world.until("the problem is gone", || !try_sh(world, 0, "skein why -A").1.contains("first"));
}

fn existing_volume_is_bound(world: &World) {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "manual"},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
    });
    let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["host1"]});
    let spec = json!({
        "storageClassName": "manual", "capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteOnce"],
        "local": {"path": "/srv"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}},
    });
    world.apply(0, &class);
    world.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": spec}),
    );

    start_pod(world, &notebook(world, "static", "manual"));
    assert_eq!(volume_path(world, "static"), "/srv");
}

/// The claim is bound by skein's scheduler first, like those from before the second one was installed.
fn pod_follows_its_volume(world: &World) {
    let mut pod = pod_with_claim(world, "moved", "local-path");
    pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "host2"});
    start_pod(world, &pod);
    sh(world, 0, "skein exec moved -- sh -c 'echo kept >/v/file' && skein delete pod moved");

    let mut deployment = web_deployment("moved", 1);
    deployment["spec"]["template"]["spec"] = notebook(world, "moved", "local-path")["spec"].take();
    world.apply(0, &deployment);
    world.until("the pod runs with its volume", || world.running_pod_nodes(0, "moved") == ["host2"]);

    sh(world, 0, "skein volume move moved host1");
    world.until("the pod has followed", || world.running_pod_nodes(0, "moved") == ["host1"]);
    until_prints(world, "skein exec deployment/moved -- cat /v/file", "kept");
}

/// These nodes have no DRBD.
fn claim_that_gets_no_volume_is_explained(world: &World) {
    world.apply(0, &notebook(world, "copied", "replicated"));
    until_prints(world, "skein get pvc copied -o yaml", "selected-node");
    until_prints(world, "skein why pod/copied", "Claim copied gets no volume");
}

/// The scheduler sends the claim and its status in protobuf.
fn allocation_is_stored(world: &World) {
    let opaque = json!({"driver": "a.test", "parameters": {"mode": 1}});
    let pool = json!({"name": "p", "resourceSliceCount": 1});
    for (kind, spec) in [
        ("DeviceClass", json!({"config": [{"opaque": opaque}]})),
        (
            "ResourceSlice",
            json!({"driver": "a.test", "nodeName": "host1", "pool": pool, "devices": [{"name": "d"}]}),
        ),
        (
            "ResourceClaim",
            json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}}),
        ),
    ] {
        let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": "gpu"}, "spec": spec});
        expect_exit(world, 0, &format!("echo '{object}' | skein apply -f -"), 0, "has no effect");
    }

    let mut pod = pod("device", "sleep 9999", "Always");
    pod["spec"]["schedulerName"] = json!("second");
    pod["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimName": "gpu"}]);
    start_pod(world, &pod);

    let claim = world.get(0, "resourceclaim", "gpu");
    let devices = &claim["status"]["allocation"]["devices"];
    assert_eq!(devices["results"], json!([{"request": "r", "driver": "a.test", "pool": "p", "device": "d"}]));
    assert_eq!(devices["config"][0]["opaque"], opaque);
    assert_eq!(claim["status"]["reservedFor"][0]["name"], "device");
}

fn unfit_node_is_avoided(world: &World) {
    let node = || world.get(0, "node", "host2");

    fill_store_disk(world, 1);
    let mut count = 0;
    world.until("the store is full", || {
        count += 1;
        // A write can fail while a full leader hands over.
        let _ = write_large_map(world, 0, &format!("m{count}"));
        sh(world, 0, "skein node ls").contains("disk full")
    });
    world.until("the node is unfit", || condition(&node(), "Ready")["reason"] == "StoreFull");
    world.until("the node is tainted", || node()["spec"]["taints"].to_string().contains("not-ready"));
    assert_is_avoided(world, "unfit", "host2");

    free_store_disk(world, 1);
    world.until("the taint is gone", || node()["spec"]["taints"].is_null());
}

fn other_replica_continues_after_a_kill(world: &World) {
    let leader = || {
        let lease = world.get(0, "lease", "second");
        lease["spec"]["holderIdentity"].as_str().unwrap().split('_').next().unwrap().to_string()
    };
    let old_leader = leader();
    let victim = node_of(world, &old_leader);

    let mut web = web_deployment("web", 1);
    web["spec"]["template"]["spec"]["schedulerName"] = json!("second");
    web["spec"]["template"]["spec"]["affinity"] = preference_for(&victim);
    world.apply(0, &web);
    world.until("the pod runs beside the leader", || world.running_pod_nodes(0, "web") == [victim.as_str()]);

    world.testbed.host(&victim).unwrap().kill(KillMode::Silent).unwrap();

    // The other replica reaches the API on its own node, and waits 15 seconds for the lease.
    let new_leader = testbed::clock::poll(Duration::from_secs(60), Duration::from_secs(1), || {
        Some(leader()).filter(|name| *name != old_leader)
    });
    assert!(new_leader.is_some(), "the other replica did not take the lease");

    world.until("the pod is replaced", || {
        world.running_pod_nodes(0, "web").iter().any(|node| *node != victim)
    });

    assert_is_avoided(world, "last", &victim);
}

fn no_request_was_denied(world: &World) {
    for host in world.testbed.hosts().iter().filter(|host| host.is_up()) {
        assert_eq!(host.run(["cat", "/var/lib/skein/audit/denied.log"]).unwrap().stdout, "");
    }
}
