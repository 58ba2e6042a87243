//! Each deletion asks who still needs its object.

use serde_json::json;
use testbed::KillMode;

use super::{build, deployment_of, deployment_with, roll_out, wait_for_rollout};
use crate::deploys::{Project, cluster};
use crate::support::cases::{cases, run_in_order};
use crate::support::shell::{expect_exit, expect_success, sh, until_prints};
use crate::support::world::World;

const SLOTS: &str = r#"
services:
  node:
    image: small:1
    command: [sh, -c, "echo start >>/data/starts; exec sleep 999"]
    init: true
    volumes: ["data:/data"]
    deploy: {replicas: 3}
volumes:
  data: {name: "q-{{.Task.Slot}}"}
"#;

#[test]
fn deletions_keep_or_name_what_is_needed() {
    let world = &cluster(3, "needs");

    run_in_order(cases![
        prune_keeps_the_volumes_of_all_slots(world),
        removal_by_name_warns_of_a_parked_user(world),
        set_keeps_the_config_map_of_its_last_working_version(world),
        empty_directory_stops_the_pruning(world),
        second_name_and_copy_of_a_secret_are_needed_too(world),
        removed_name_keeps_its_image_through_the_loss_of_a_node(world),
    ]);
}

fn prune_keeps_the_volumes_of_all_slots(world: &World) {
    let project = Project::new(world, "queue", SLOTS);
    project.prints("DEPLOY --wait && skein stack scale STACK node=0", "");
    world.until("the pods are gone", || project.pods("node").is_empty());

    project.prints("skein volume prune -a -f", "Volume q-3 was kept for");
    project.prints("skein system df", "volume q-2");

    project.prints("DEPLOY --wait && skein stack scale STACK node=3", "");
    let starts = "echo $(for pod in $(skein get pods -l skein.dev/stack=STACK -o name); do skein exec $pod -- busybox wc -l /data/starts; done)";
    project.until_prints(starts, "2 /data/starts 2 /data/starts 2 /data/starts");

    project.prints("skein stack rm STACK", "");
    project.until_prints("skein volume prune -a -f; echo $(skein volume ls -q | wc -l) volumes", "0 volumes");
}

fn removal_by_name_warns_of_a_parked_user(world: &World) {
    let volumes = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "parked"}}]});
    let mut deployment = deployment_with("parked", volumes, json!({}));
    deployment["spec"]["replicas"] = json!(0);

    sh(world, 0, "skein volume create parked");
    world.apply(0, &deployment);
    expect_exit(world, 0, "skein volume rm parked", 1, "in use");

    expect_exit(world, 0, "skein delete pvc parked", 0, "is needed by deployment parked");
    until_prints(world, "skein why deployment/parked", "PersistentVolumeClaim parked does not exist");
    sh(world, 0, "skein delete deployment parked");
}

/// Applies a ConfigMap with this name, and a Deployment that reads it and runs this line.
fn apply_version(world: &World, config_map: &str, line: &str) -> String {
    let container = json!({
        "command": ["sh", "-c", line], "envFrom": [{"configMapRef": {"name": config_map}}],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/tmp/ready"]}, "periodSeconds": 1},
    });
    let objects = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": config_map}, "data": {"NAME": config_map}}),
        deployment_with("git", json!({}), container),
    ];

    let directory = world.host(0).srv_path().join("manifests");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("all.yaml"), objects.map(|object| object.to_string()).join("\n---\n"))
        .unwrap();

    expect_success(world, 0, "skein apply -R -f /srv/manifests --prune --applyset git")
}

const WORKING: &str = "touch /tmp/ready; exec sleep 999";

fn set_keeps_the_config_map_of_its_last_working_version(world: &World) {
    apply_version(world, "conf-a", WORKING);
    wait_for_rollout(world, "git");

    let output = apply_version(world, "conf-b", "exit 1");
    assert!(output.contains("a later run prunes it"), "{output}");

    sh(world, 0, "skein rollout undo deployment/git");
    wait_for_rollout(world, "git");
    sh(world, 0, "skein delete pods -l app=git");
    until_prints(world, "skein exec deployment/git -- busybox env", "NAME=conf-a");

    for name in ["conf-c", "conf-d"] {
        apply_version(world, name, WORKING);
        wait_for_rollout(world, "git");
    }
    world.until("only the last two are left", || {
        apply_version(world, "conf-d", WORKING);
        sh(world, 0, "skein get configmaps -o name | grep conf-") == "configmap/conf-c\nconfigmap/conf-d\n"
    });
}

fn empty_directory_stops_the_pruning(world: &World) {
    sh(world, 0, "mkdir /srv/manifests/vendor");
    let vendored = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "vendored"}});
    std::fs::write(world.host(0).srv_path().join("manifests/vendor/account.json"), vendored.to_string())
        .unwrap();
    apply_version(world, "conf-d", WORKING);

    sh(world, 0, "rm /srv/manifests/vendor/account.json");
    assert!(apply_version(world, "conf-e", WORKING).contains("nothing is pruned"));
    sh(world, 0, "skein get serviceaccount vendored && skein get configmap conf-e");

    sh(world, 0, "rmdir /srv/manifests/vendor");
    apply_version(world, "conf-e", WORKING);
    expect_exit(world, 0, "skein get serviceaccount vendored", 1, "not found");
}

fn second_name_and_copy_of_a_secret_are_needed_too(world: &World) {
    sh(world, 0, "skein tag small:1 second:1");
    roll_out(world, &deployment_of("second", "second:1"));

    sh(world, 0, "skein rmi second:1");
    expect_exit(world, 0, "skein why deployment/second", 3, "skein tag");
    sh(
        world,
        0,
        "skein tag small:1 second:1 && skein why deployment/second && skein delete deployment second",
    );
    assert!(!sh(world, 0, "skein images -a").contains("<none>"));

    let file = "secrets: {key: {environment: V}}\nservices: {app: {image: 'small:1', command: sleep 999, init: true, secrets: [key]}}";
    let project = Project::new(world, "copies", file);
    project.prints("V=1 DEPLOY --wait && V=2 DEPLOY --wait && skein rollout undo deployment/STACK-app", "");
    project.prints(
        "skein delete secrets -l skein.dev/stack=STACK,skein.dev/file-revision",
        "is needed by deployment copies-app",
    );
    project.prints("skein stack rm STACK", "");
}

fn removed_name_keeps_its_image_through_the_loss_of_a_node(world: &World) {
    build(world, "built:1", "echo only-copy >/version");
    roll_out(world, &deployment_of("built", "built:1"));

    expect_exit(world, 0, "skein rmi built:1", 0, "is needed by deployment built");
    world.host(2).kill(KillMode::Silent).unwrap();
    world.until("the node is dead", || world.member_state(0, "host3") != "alive");

    sh(world, 0, "skein image prune -a -f && skein delete pods -l app=built --wait=false");
    until_prints(world, "skein why deployment/built", "skein tag");

    let diagnosis = expect_exit(world, 0, "skein why deployment/built", 3, "");
    let command = diagnosis.split('\'').find(|text| text.starts_with("skein tag")).unwrap();
    sh(world, 0, &format!("{command} && skein delete pods -l app=built --wait=false"));
    until_prints(world, "skein exec deployment/built -- cat /version", "only-copy");
}
