//! A node that cannot start pods gets none, loses those that wait, keeps those that run, and recovers by itself.

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::services::expose;
use crate::support::shell::{expect_exit, expect_success, try_sh};
use crate::support::workloads::{condition, workload};
use crate::support::world::{World, pod, web_deployment};

const PODS_DIRECTORY: &str = "/var/lib/skein/pods";

struct Fixture {
    world: World,
    /// The first leader, which is killed.
    leader: usize,
    /// The node that cannot start pods.
    victim: usize,
    /// The node that runs the commands.
    observer: usize,
}

impl Fixture {
    fn victim_name(&self) -> &str {
        self.world.host(self.victim).name()
    }

    fn condition_of(&self, index: usize) -> Value {
        condition(&self.world.get(self.observer, "node", self.world.host(index).name()), "CannotStartPods")
    }

    fn until_condition(&self, status: &str) {
        let what = format!("CannotStartPods is {status}");
        self.world.until(&what, || self.condition_of(self.victim)["status"] == status);
    }

    fn pods_on_victim(&self, app: &str) -> Vec<Value> {
        let mut pods = self.world.get_list(self.observer, "pods");
        pods.retain(|pod| {
            pod["metadata"]["labels"]["app"] == app && pod["spec"]["nodeName"] == self.victim_name()
        });
        pods
    }

    fn until_running_elsewhere(&self, app: &str, replicas: usize) {
        self.world.until(&format!("{app} runs on other nodes"), || {
            let nodes = self.world.running_pod_nodes(self.observer, app);
            nodes.iter().filter(|node| *node != self.victim_name()).count() == replicas
        });
    }

    /// Creates a Deployment whose pod prefers the victim.
    fn deploy_towards_victim(&self, app: &str) {
        self.world.apply(self.observer, &workload("Deployment", app, self.victim_name(), "exec sleep 3600"));
    }

    fn expect_output(&self, line: &str, text: &str) {
        let (_, output) = try_sh(&self.world, self.observer, line);
        assert!(output.contains(text), "'{line}' did not print '{text}':\n{output}");
    }
}

#[test]
fn node_that_cannot_start_pods_is_avoided_until_repaired() {
    let world = World::cluster(3, "starts");
    world.apply(0, &web_deployment("old", 3));
    expose(&world, "old", "ClusterIP");
    world.until("every node runs a pod", || world.running_pod_nodes(0, "old").len() == 3);

    let leader = world.leader(0).unwrap();
    let fixture = &Fixture { world, leader, victim: (leader + 1) % 3, observer: (leader + 2) % 3 };

    run_in_order(cases![
        bad_image_and_bad_command_mark_no_node(fixture),
        waiting_replicas_leave_a_read_only_disk_under_a_new_leader(fixture),
        cause_is_shown_wherever_users_look(fixture),
        repaired_node_starts_pods_again(fixture),
        replicas_that_the_runtime_refuses_leave(fixture),
        exempt_node_is_cleared(fixture),
    ]);
}

fn bad_image_and_bad_command_mark_no_node(fixture: &Fixture) {
    let Fixture { world, leader, observer, .. } = fixture;

    for (index, name, container) in [
        (*leader, "image", json!({"name": "c", "image": "missing:1", "imagePullPolicy": "Never"})),
        (*observer, "command", json!({"name": "c", "image": "small:1", "command": ["missing"]})),
    ] {
        let mut bad_pod = pod(name, "", "Always");
        bad_pod["spec"]["containers"] = json!([container]);
        bad_pod["spec"]["nodeName"] = json!(world.host(index).name());
        world.apply(*observer, &bad_pod);
    }

    for index in [*leader, *observer] {
        world.until("the node's test passes", || world.agent_log(index).contains("a test pod has started"));
        assert_eq!(fixture.condition_of(index), Value::Null);

        let files = expect_success(world, index, &format!("find {PODS_DIRECTORY} /run/skein -maxdepth 2"));
        assert!(!files.contains("build-test"), "the test pod has left files:\n{files}");
    }

    expect_success(world, *observer, "skein delete pod image command");
}

fn waiting_replicas_leave_a_read_only_disk_under_a_new_leader(fixture: &Fixture) {
    let Fixture { world, leader, victim, observer } = fixture;
    let running_pod = fixture.pods_on_victim("old").remove(0);

    let mount = format!(
        "mount --rbind {PODS_DIRECTORY} {PODS_DIRECTORY} && mount -o remount,bind,ro {PODS_DIRECTORY}"
    );
    expect_success(world, *victim, &mount);

    let mut pinned = web_deployment("pinned", 1);
    pinned["spec"]["template"]["spec"]["nodeName"] = json!(fixture.victim_name());
    world.apply(*observer, &pinned);
    world.apply(*observer, &web_deployment("new", 3));
    world.until("pods wait on the node", || {
        !fixture.pods_on_victim("new").is_empty() && !fixture.pods_on_victim("pinned").is_empty()
    });
    let pinned_pod = fixture.pods_on_victim("pinned").remove(0);

    world.host(*leader).kill(KillMode::Silent).unwrap();
    fixture.until_condition("True");
    world.until("the old leader is dead", || {
        world.member_state(*observer, world.host(*leader).name()) == "dead"
    });
    world.until("the node has lost its waiting replica", || fixture.pods_on_victim("new").is_empty());
    fixture.until_running_elsewhere("new", 3);

    fixture.deploy_towards_victim("later");
    fixture.until_running_elsewhere("later", 1);

    assert_eq!(fixture.pods_on_victim("old"), [running_pod]);
    assert_eq!(fixture.pods_on_victim("pinned")[0]["metadata"]["uid"], pinned_pod["metadata"]["uid"]);

    let slices = world.get_list(*observer, "endpointslices");
    let slice =
        slices.iter().find(|slice| slice["metadata"]["labels"]["kubernetes.io/service-name"] == "old");
    let mut endpoints = slice.unwrap()["endpoints"].as_array().unwrap().iter();
    assert!(
        endpoints
            .any(|entry| entry["nodeName"] == fixture.victim_name() && entry["conditions"]["ready"] == true)
    );

    world.host(*leader).boot().unwrap();
    world.host(*leader).start_agent().unwrap();
    world.until("the old leader is back", || {
        world.member_state(*observer, world.host(*leader).name()) == "alive"
    });
}

fn cause_is_shown_wherever_users_look(fixture: &Fixture) {
    let name = fixture.victim_name();
    let cause = "a test pod failed: write its files: Read-only file system";

    fixture.expect_output("skein get nodes", "Ready,CannotStartPods");
    fixture.expect_output("skein node ls", "alive, cannot start pods");
    fixture.expect_output(&format!("skein describe node {name}"), cause);
    fixture.expect_output("skein events", &format!("Node {name} cannot start pods: replacing the pod"));
    fixture.expect_output("skein cluster check-failover", &format!("it takes no replacements: {cause}"));

    for command in ["events -A", "cluster status", &format!("why node/{name}"), "why deployment/pinned"] {
        fixture.expect_output(&format!("skein {command}"), &format!("{name} cannot start pods: {cause}"));
    }

    expect_exit(&fixture.world, fixture.observer, "skein doctor", 1, &format!("cannot start pods: {cause}"));
}

fn repaired_node_starts_pods_again(fixture: &Fixture) {
    let Fixture { world, victim, observer, .. } = fixture;
    expect_success(world, *victim, &format!("mount -o remount,bind,rw {PODS_DIRECTORY}"));
    fixture.until_condition("False");

    fixture.deploy_towards_victim("again");
    for app in ["pinned", "again"] {
        world.until("the node starts pods", || {
            world.running_pod_nodes(*observer, app) == [fixture.victim_name()]
        });
    }
}

/// The sandbox works, and each attempt counts as a restart.
fn replicas_that_the_runtime_refuses_leave(fixture: &Fixture) {
    expect_success(&fixture.world, fixture.victim, "mount -t tmpfs -o ro,size=4k hidden /sys/fs/cgroup");

    fixture.deploy_towards_victim("refused");
    fixture.world.until("the pod restarts", || {
        let pods = fixture.pods_on_victim("refused");
        pods.iter().any(|pod| pod["status"]["containerStatuses"][0]["restartCount"].as_u64() > Some(0))
    });

    fixture.until_condition("True");
    fixture.until_running_elsewhere("refused", 1);
}

fn exempt_node_is_cleared(fixture: &Fixture) {
    let annotate = format!("skein annotate node {} skein.dev/fitness-checks=false", fixture.victim_name());
    expect_success(&fixture.world, fixture.observer, &annotate);

    fixture.until_condition("False");
    assert_eq!(fixture.condition_of(fixture.victim)["reason"], "Exempt");
}
