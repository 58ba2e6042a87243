//! A service does not start on a volume to which the pod of a deleted one may still write.

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use super::{Project, cluster};
use crate::support::cases::{cases, run_in_order};
use crate::support::faults::{isolate, until_member_state};
use crate::support::shell::srv_file;
use crate::support::world::World;

/// It logs its start and its end, and stops only once `/data/release` exists.
const LINGERING: &str = r#"
    image: small:1
    command:
      - sh
      - -c
      - >
        echo start >>/data/log;
        trap 'until [ -e /data/release ]; do sleep 0.1; done; echo stop >>/data/log; exit' TERM;
        while :; do sleep 0.1; done
    stop_grace_period: 10m
"#;

#[test]
fn volume_has_one_writer() {
    let world = &cluster(3, "writers");

    run_in_order(cases![
        renamed_service_waits(world, "named", "data"),
        renamed_service_waits(world, "bound", "./data"),
        volume_moves_to_a_dependency(world),
        partitioned_writer_is_frozen_first(world),
        writer_without_a_lease_is_awaited(world),
    ]);
}

fn lingering(service: &str, source: &str) -> String {
    format!("volumes: {{data: {{}}}}\nservices:\n  {service}:{LINGERING}    volumes: ['{source}:/data']\n")
}

/// Lets the first writer stop, after the second has been seen waiting for it.
fn assert_handed_over(project: &Project<'_>, old_pod: &str, service: &str) {
    project.until_prints(
        &format!("skein why deployment/STACK-{service}"),
        &format!("waits until pod {old_pod} has stopped"),
    );
    project.prints(&format!("skein exec {old_pod} -- sh -c ': >/data/release'"), "");

    let log = format!("echo $(skein exec deployment/STACK-{service} -- cat /data/log)");
    project.until_prints(&log, "start stop start");
    project.prints("skein stack rm STACK", "");
}

fn first_pod(project: &Project<'_>, service: &str) -> String {
    project.pods(service)[0]["metadata"]["name"].as_str().unwrap().into()
}

fn renamed_service_waits(world: &World, stack: &str, source: &str) {
    let project = Project::new(world, stack, &lingering("db", source));
    project.prints("DEPLOY --wait", "");
    let old_pod = first_pod(&project, "db");

    project.write("compose.yaml", &lingering("database", source));
    project.prints("DEPLOY", "db deleted");
    assert_handed_over(&project, &old_pod, "database");
}

fn volume_moves_to_a_dependency(world: &World) {
    let project = Project::new(world, "split", &lingering("app", "data"));
    project.prints("DEPLOY --wait", "");
    let old_pod = first_pod(&project, "app");

    let app = "  app: {image: 'small:1', command: sleep 999, init: true, depends_on: [db]}\n";
    project.write("compose.yaml", &(lingering("db", "data") + app));
    project.prints("DEPLOY --dry-run", "split-app stopped first");

    // The cluster keeps the order without the command.
    project.fails("DEPLOY --wait-timeout 1", "Not deployed: app");
    assert_handed_over(&project, &old_pod, "db");
}

/// A stack on a volume that every node can mount. Each node has a directory of its own for it, in which the service logs
/// the machine's uptime.
fn deploy_on_shared_volume<'a>(world: &'a World, name: &'a str) -> Project<'a> {
    let size = json!({"storage": "1Mi"});
    let source = json!({"path": format!("/srv/{name}-data"), "type": "DirectoryOrCreate"});
    let volume = json!({"accessModes": ["ReadWriteMany"], "capacity": size, "hostPath": source});
    let claim = json!({
        "accessModes": ["ReadWriteMany"], "storageClassName": "", "volumeName": name, "resources": {"requests": size},
    });
    for (kind, spec) in [("PersistentVolume", volume), ("PersistentVolumeClaim", claim)] {
        world.apply(0, &json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}));
    }

    let project = Project::new(world, name, &on_shared_volume(name, "old"));
    project.prints("DEPLOY --wait", "");
    project
}

/// The old service may run on two nodes, because nothing would replace a pod that is pinned.
fn on_shared_volume(volume: &str, service: &str) -> String {
    let constraint = if service == "old" { "node.hostname != host1" } else { "node.hostname == host1" };
    let project = json!({
        "volumes": {"data": {"name": volume, "external": true}},
        "services": {service: {
            "image": "small:1", "init": true, "volumes": ["data:/data"],
            "command": ["sh", "-c", "while :; do cat /proc/uptime >>/data/log; sleep 0.1; done"],
            "deploy": {"placement": {"constraints": [constraint]}},
        }},
    });
    project.to_string()
}

fn write_times(project: &Project<'_>, node: usize) -> Vec<f64> {
    let log = srv_file(project.world, node, &format!("{}-data/log", project.name));
    log.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).collect()
}

fn fencing_record(world: &World, node: usize) -> String {
    let node = world.get(0, "node", world.host(node).name());
    node["metadata"]["annotations"]["skein.dev/fenced-pods"].to_string()
}

fn partitioned_writer_is_frozen_first(world: &World) {
    let project = deploy_on_shared_volume(world, "cut");
    let victim = project.node_of("old");

    // A pod with a host path would get five minutes more.
    project.prints("skein annotate deployment STACK-old skein.dev/failover-delay=false", "");
    world.until("the lease is short", || fencing_record(world, victim).contains(":10}"));

    // The workload goes before the cluster has noticed the partition.
    isolate(world, victim);
    project.until_prints("skein delete deployment --wait=false STACK-old", "deleted");
    project.write("compose.yaml", &on_shared_volume("cut", "new"));
    project.prints("DEPLOY --wait", "");

    let first_new_write = write_times(&project, 0)[0];
    let last_old_write = *write_times(&project, victim).last().unwrap();
    assert!(last_old_write < first_new_write, "{last_old_write} is after {first_new_write}");

    world.testbed.heal().unwrap();
    until_member_state(world, victim, "alive");
    project.prints("skein stack rm STACK", "");
}

fn writer_without_a_lease_is_awaited(world: &World) {
    let project = deploy_on_shared_volume(world, "unarmed");
    let index = project.node_of("old");
    let victim = world.host(index);

    // An agent that stops cleanly gives up its leases.
    victim.kill_agent(Signal::SIGTERM).unwrap();
    world.until("the lease is released", || fencing_record(world, index).contains(":null"));

    project.write("compose.yaml", &on_shared_volume("unarmed", "new"));
    project.prints("DEPLOY", "old deleted");
    victim.kill(KillMode::Silent).unwrap();

    project.until_prints("skein why stack/STACK", &format!("on the unreachable node {}", victim.name()));
    project.fails("DEPLOY --wait --wait-timeout 20", "service new did not become ready");
    assert_eq!(write_times(&project, 0), [0.0; 0]);

    project.prints(&format!("skein node confirm-dead {}", victim.name()), "");
    project.prints("DEPLOY --wait", "");
}
