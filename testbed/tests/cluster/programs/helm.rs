//! Helm 4 manages a release with its default, server-side apply.

use serde_json::{Value, json};
use testbed::{KillMode, images};

use crate::support::world::World;

/// Gives a node Helm, the chart, and a kubeconfig for its own API server.
fn install_helm(world: &World, index: usize) {
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/programs/chart");
    let from = [images::cache().join("helm/bin/helm"), chart.into()];
    let copied =
        std::process::Command::new("cp").arg("-rL").args(from).arg(world.host(index).srv_path()).status();
    assert!(copied.unwrap().success(), "run 'scripts/setup.sh programs' first");

    world.run(index, &["sh", "-c", "umask 077; skein kubeconfig >/srv/kubeconfig"]);
}

fn command(arguments: &str) -> String {
    format!("HOME=/srv KUBECONFIG=/srv/kubeconfig /srv/helm {arguments}")
}

#[test]
fn helm_manages_a_release_across_failover() {
    let world = World::cluster(3, "helm");
    let leader = world.leader(0).unwrap();
    let other = world.follower();

    for index in [leader, other] {
        install_helm(&world, index);
    }

    let helm = |index: usize, arguments: &str| world.run(index, &["sh", "-c", &command(arguments)]);
    let web = || world.get(other, "deployment", "web");
    let container = || web()["spec"]["template"]["spec"]["containers"][0].clone();
    let is_debugging =
        || (container().get("env").is_some(), world.get(other, "configmap", "debug").is_object());
    let await_rollout = || world.run(other, &["skein", "rollout", "status", "web"]);

    helm(leader, "install web /srv/chart");
    await_rollout();

    let stored = world.api(other).get("/apis/apps/v1/namespaces/default/deployments/web").unwrap();
    let first = &stored["metadata"]["managedFields"][0];
    assert_eq!((&first["manager"], &first["operation"]), (&json!("helm"), &json!("Apply")));

    let versions = || {
        ["service", "secret"].map(|kind| world.get(other, kind, "web")["metadata"]["resourceVersion"].clone())
    };
    let before = versions();
    helm(leader, "upgrade web /srv/chart --set debug=false");
    assert_eq!((is_debugging(), versions()), ((false, false), before));

    await_rollout();

    world.host(leader).kill(KillMode::Silent).unwrap();
    world.until("another node leads", || {
        let now = world.status(other).map_or(Value::Null, |status| status["leader"].clone());
        now.is_string() && now != world.host(leader).name()
    });
    helm(other, "rollback web");
    assert_eq!(is_debugging(), (true, true));

    await_rollout();

    // As in Kubernetes, a chart must leave the replica count to an autoscaler.
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    world.apply(other, &json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
        "spec": {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 3}}));
    world.until("the autoscaler has scaled", || web()["spec"]["replicas"] == 3);
    let refused = world.fails(other, &["sh", "-c", &command("upgrade web /srv/chart --reset-values")]);
    assert!(refused.contains("\"skein-autoscaler\" with subresource \"scale\""), "{refused}");

    helm(other, "upgrade web /srv/chart --set replicas=null");
    assert_eq!(web()["spec"]["replicas"], 3);

    await_rollout();

    // The fix for a rollout that the cluster rolled back needs no force, and removes what the rollback restored.
    helm(
        other,
        "upgrade web /srv/chart --set 'replicas=null,debug=false,deadlineSeconds=3,command=sleep 1000'",
    );
    world.until("the cluster has rolled back", || container().get("env").is_some());
    helm(
        other,
        "upgrade web /srv/chart --set 'replicas=null,debug=false,command=exec httpd -f -p 8080 -h /www'",
    );
    assert_eq!(
        (is_debugging(), &container()["command"][2]),
        ((false, false), &json!("exec httpd -f -p 8080 -h /www"))
    );

    helm(other, "uninstall web");
    assert!(["deployment", "service", "secret"].iter().all(|kind| world.get(other, kind, "web").is_null()));
}
