//! Helm 4 manages a release with its default, server-side apply.

use serde_json::{Value, json};
use testbed::{KillMode, images};

use crate::support::world::World;

/// Gives a node Helm, the chart, and a kubeconfig for its own API server.
fn install_helm(world: &World, index: usize) {
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/programs/chart");
    let from = [images::cache().join("helm/bin/helm"), chart.into()];
    let copy_status =
        std::process::Command::new("cp").arg("-rL").args(from).arg(world.host(index).srv_path()).status();
    assert!(copy_status.unwrap().success(), "run 'scripts/setup.sh programs' first");

    world.run(index, &["sh", "-c", "umask 077; skein kubeconfig >/srv/kubeconfig"]);
}

fn command(arguments: &str) -> String {
    format!("HOME=/srv KUBECONFIG=/srv/kubeconfig /srv/helm {arguments}")
}

#[test]
fn helm_manages_a_release_across_failover() {
    let world = World::cluster(3, "helm");
    let leader = world.leader(0).unwrap();
    let follower = world.follower();

    for index in [leader, follower] {
        install_helm(&world, index);
    }

    let helm = |index: usize, arguments: &str| world.run(index, &["sh", "-c", &command(arguments)]);
    let web = || world.get(follower, "deployment", "web");
    let container = || web()["spec"]["template"]["spec"]["containers"][0].clone();
    let is_debugging =
        || (container().get("env").is_some(), world.get(follower, "configmap", "debug").is_object());
    let await_rollout = || world.run(follower, &["skein", "rollout", "status", "web"]);

    helm(leader, "install web /srv/chart");
    await_rollout();

    let deployment = world.api(follower).get("/apis/apps/v1/namespaces/default/deployments/web").unwrap();
    let first_entry = &deployment["metadata"]["managedFields"][0];
    assert_eq!((&first_entry["manager"], &first_entry["operation"]), (&json!("helm"), &json!("Apply")));

    let versions = || {
        ["service", "secret"]
            .map(|kind| world.get(follower, kind, "web")["metadata"]["resourceVersion"].clone())
    };
    let before = versions();
    helm(leader, "upgrade web /srv/chart --set debug=false");
    assert_eq!((is_debugging(), versions()), ((false, false), before));
    await_rollout();

    world.host(leader).kill(KillMode::Silent).unwrap();
    world.until("another node leads", || {
        let current_leader = world.status(follower).map_or(Value::Null, |status| status["leader"].clone());
        current_leader.is_string() && current_leader != world.host(leader).name()
    });
    helm(follower, "rollback web");
    assert_eq!(is_debugging(), (true, true));
    await_rollout();

    // As in Kubernetes, a chart must leave the replica count to an autoscaler.
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    world.apply(follower, &json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
        "spec": {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 3}}));
    world.until("the autoscaler has scaled", || web()["spec"]["replicas"] == 3);
    let refusal = world.fails(follower, &["sh", "-c", &command("upgrade web /srv/chart --reset-values")]);
    assert!(refusal.contains("\"skein-autoscaler\" with subresource \"scale\""), "{refusal}");

    helm(follower, "upgrade web /srv/chart --set replicas=null");
    assert_eq!(web()["spec"]["replicas"], 3);
    await_rollout();

    // The fix for a rollout that the cluster rolled back needs no force, and removes what the rollback restored.
    helm(
        follower,
        "upgrade web /srv/chart --set 'replicas=null,debug=false,deadlineSeconds=3,command=sleep 1000'",
    );
    world.until("the cluster has rolled back", || container().get("env").is_some());
    helm(
        follower,
        "upgrade web /srv/chart --set 'replicas=null,debug=false,command=exec httpd -f -p 8080 -h /www'",
    );
    assert_eq!(
        (is_debugging(), &container()["command"][2]),
        ((false, false), &json!("exec httpd -f -p 8080 -h /www"))
    );

    helm(follower, "uninstall web");
    assert!(
        ["deployment", "service", "secret"].iter().all(|kind| world.get(follower, kind, "web").is_null())
    );
}
