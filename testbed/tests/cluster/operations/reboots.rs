//! Rolling reboots. The nodes' reboot command only leaves a file, upon which the test power-cycles that host.

use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::receiver::Receiver;
use crate::support::services::apply_service;
use crate::support::shell::{expect_exit, sh, try_sh, until_prints};
use crate::support::world::{World, pod, web_deployment};

const NODE_PORT: u16 = 30080;
const REQUEST_POWER_CYCLE: &str = "echo >>/srv/power-cycle";
const LONG_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn set_command(world: &World, host: usize, line: &str) {
    let path = world.host(host).srv_path().join("command");
    std::fs::write(&path, format!("#!/bin/sh\n{line}\n")).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
}

fn start_agent(world: &World, host: usize) {
    set_command(world, host, REQUEST_POWER_CYCLE);
    world.host(host).start_agent_with(&["--reboot-command", "/srv/command"], true).unwrap();
}

fn cluster(hosts: usize, name: &str) -> World {
    let world = World::without_agents(hosts, name);
    for host in 0..hosts {
        start_agent(&world, host);
        world.wait_for_unjoined_agent(host);
    }

    world.form_cluster();
    until_possible(&world);
    world
}

fn until_possible(world: &World) {
    world.until("reboots are possible", || {
        try_sh(world, 0, "skein node reboot --all --allow-quorum-loss --dry-run").0 == 0
    });
}

#[track_caller]
fn reboot(world: &World, arguments: &str, code: i32, text: &str) -> String {
    expect_exit(world, 0, &format!("skein node reboot {arguments}"), code, text)
}

fn until_status(world: &World, text: &str) {
    world.until(text, || try_sh(world, 0, "skein node reboot --status").1.contains(text));
}

/// A host appears once for each time that it has run its command.
fn requesting_hosts(world: &World) -> Vec<usize> {
    let count =
        |host| std::fs::read(world.host(host).srv_path().join("power-cycle")).map_or(0, |lines| lines.len());
    (0..world.testbed.hosts().len()).flat_map(|host| vec![host; count(host)]).collect()
}

fn until_requested(world: &World) -> usize {
    world.until("a node runs its reboot command", || !requesting_hosts(world).is_empty());
    requesting_hosts(world)[0]
}

fn power_off_next(world: &World) -> usize {
    let host = until_requested(world);
    assert_eq!(requesting_hosts(world), [host]);

    world.host(host).kill(KillMode::Silent).unwrap();
    std::fs::remove_file(world.host(host).srv_path().join("power-cycle")).unwrap();
    host
}

fn power_on(world: &World, host: usize) {
    world.host(host).boot().unwrap();
    start_agent(world, host);
}

fn cordoned_nodes(world: &World) -> Vec<Value> {
    let nodes = world.get_list(0, "nodes");
    nodes
        .iter()
        .filter(|node| node["spec"]["unschedulable"] == true)
        .map(|node| node["metadata"]["name"].clone())
        .collect()
}

#[test]
fn nodes_reboot_in_turn_until_one_does_not_return() {
    let world = &cluster(3, "reboots");
    world.wait_for_voters(3);

    run_in_order(cases![
        all_nodes_reboot_once_and_no_request_fails(world),
        a_budget_holds_the_run_until_it_is_cancelled(world),
        the_last_ready_replica_with_local_data_holds_the_run(world),
        a_package_manager_at_work_holds_the_run(world),
        the_window_reboots_only_the_node_that_requires_it(world),
        a_broken_link_between_the_other_voters_is_known_to_every_operation(world),
        a_missing_node_stops_the_run_and_is_reported(world),
    ]);
}

fn web_address(world: &World, host: usize) -> String {
    format!("{}:{NODE_PORT}", world.host(host).address())
}

/// Both replicas are on host2.
fn deploy_web(world: &World) {
    let mut web = web_deployment("web", 2);
    let spec = &mut web["spec"]["template"]["spec"];
    spec["terminationGracePeriodSeconds"] = json!(3);
    spec["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});

    sh(world, 0, "skein cordon host1 host3");
    world.apply(0, &web);
    sh(world, 0, "skein rollout status deployment/web && skein uncordon host1 host3");
    apply_service(
        world,
        "web",
        json!({"type": "NodePort", "ports": [{"port": 80, "targetPort": 8080, "nodePort": NODE_PORT}]}),
    );

    world.until("the Service responds", || world.http(&web_address(world, 0)).is_some());
}

fn all_nodes_reboot_once_and_no_request_fails(world: &World) {
    deploy_web(world);
    reboot(world, "host9", 1, "not a node of this cluster");
    reboot(world, "--all --timeout 0", 1, "from 1s to 1d");
    reboot(world, "--all --if-required", 0, "Nothing was rebooted.");

    // Like an external load balancer, the client avoids the node that is off.
    let address = Mutex::new(web_address(world, 0));
    let is_done = AtomicBool::new(false);
    let mut responses = Vec::new();
    let mut order = Vec::new();
    testbed::clock::threads(|scope| {
        scope.spawn(|| {
            testbed::clock::poll(LONG_TIMEOUT, POLL_INTERVAL, || {
                responses.push(world.try_http(&address.lock()));
                is_done.load(Ordering::Relaxed).then_some(())
            })
        });

        reboot(world, "--all --detach", 0, "3. host");
        reboot(world, "host1", 1, "a reboot is in progress");
        for _ in 0..3 {
            let host = until_requested(world);
            *address.lock() = web_address(world, (host + 1) % 3);

            power_on(world, power_off_next(world));
            order.push(host);
        }

        until_status(world, "Succeeded");
        is_done.store(true, Ordering::Relaxed);
    });

    order.sort();
    assert_eq!(order, [0, 1, 2]);
    assert!(requesting_hosts(world).is_empty() && cordoned_nodes(world).is_empty());
    reboot(world, "--wait", 0, "Done: 3 rebooted");
    assert_eq!(sh(world, 0, "skein cluster history").matches("Rebooted").count(), 3);

    let failures: Vec<_> = responses
        .iter()
        .filter(|response| !response.as_ref().is_ok_and(|text| text.contains("hello")))
        .collect();
    assert!(responses.len() > 50 && failures.is_empty(), "of {} requests: {failures:?}", responses.len());
}

fn a_budget_holds_the_run_until_it_is_cancelled(world: &World) {
    let spec = json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}});
    world.apply(0, &json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"}, "spec": spec}));
    let pods = world.pod_names(0, "web");
    let node = &world.running_pod_nodes(0, "web")[0];

    reboot(world, &format!("{node} --detach"), 0, "waits while disruption budget default/web");
    until_status(world, "checking (disruption budget default/web");
    reboot(world, "--cancel", 0, "The run is cancelled");
    reboot(world, "--wait", 1, "cancelled by");

    assert_eq!(world.pod_names(0, "web"), pods);
    sh(world, 0, "skein delete poddisruptionbudget/web deployment/web");
}

fn the_last_ready_replica_with_local_data_holds_the_run(world: &World) {
    let mut database = web_deployment("db", 2);
    database["kind"] = json!("StatefulSet");
    database["spec"]["serviceName"] = json!("db");

    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    database["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);

    let container = &mut database["spec"]["template"]["spec"]["containers"][0];
    container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    container["readinessProbe"] =
        json!({"exec": {"command": ["sh", "-c", "[ $(hostname) = db-0 ]"]}, "periodSeconds": 1});

    world.apply(0, &database);
    world.until("the second pod runs, but is not ready", || world.pod_phase(0, "db-1") == "Running");
    let node = world.get(0, "pod", "db-0")["spec"]["nodeName"].as_str().unwrap().to_string();

    let reason = "pod default/db-0 is the last ready one";
    reboot(world, &format!("{node} --detach"), 0, reason);
    until_status(world, &format!("checking ({reason}"));
    reboot(world, "--cancel", 0, "The run is cancelled");
    reboot(world, "--wait", 1, "cancelled by");

    assert!(requesting_hosts(world).is_empty());
    sh(world, 0, "skein delete statefulset/db pvc/data-db-0 pvc/data-db-1");
}

/// The host's root is a private overlay, so dpkg locks no file of this machine.
fn a_package_manager_at_work_holds_the_run(world: &World) {
    let line = "until [ -e /srv/installed ]; do sleep 0.1; done | dpkg --set-selections";
    let dpkg = world.host(2).spawn(["sh", "-c", line]).unwrap();

    let reason = "dpkg is changing packages on host3";
    until_prints(world, "skein node drain host3 --dry-run 2>&1", reason);
    reboot(world, "host3 --detach", 0, "1. host3");
    until_status(world, reason);
    assert!(requesting_hosts(world).is_empty());

    sh(world, 2, "touch /srv/installed");
    dpkg.wait(LONG_TIMEOUT).unwrap();
    power_on(world, power_off_next(world));
    reboot(world, "--wait", 0, "Done: 1 rebooted");
}

fn the_window_reboots_only_the_node_that_requires_it(world: &World) {
    sh(world, 1, "touch /run/reboot-required && skein cordon host2");
    let window =
        "skein node reboot-window Mon-Sun $(date -u -d '-1 hour' +%H:%M)-$(date -u -d '+1 hour' +%H:%M)";
    expect_exit(world, 0, window, 0, "The window is open now");

    // The node is still up, but about to go down.
    assert_eq!(until_requested(world), 1);
    expect_exit(
        world,
        0,
        "skein chaos enable && skein chaos isolate host3 --yes",
        1,
        "would lose its quorum",
    );

    power_on(world, power_off_next(world));
    reboot(world, "--wait", 0, "Done: 1 rebooted, 2 skipped");
    assert_eq!(cordoned_nodes(world), ["host2"]);
    sh(world, 0, "skein uncordon host2");
}

fn a_broken_link_between_the_other_voters_is_known_to_every_operation(world: &World) {
    let status: Value = serde_json::from_str(&sh(world, 0, "skein cluster status -o json")).unwrap();
    let mut others = vec!["host1", "host2", "host3"];
    let index = others.iter().position(|name| status["leader"] == *name).unwrap();
    let leader = others.remove(index);
    let reason = format!("the network fails between {} and {}", others[0], others[1]);

    world.testbed.cut(others[0], others[1]).unwrap();
    world.testbed.cut(others[1], others[0]).unwrap();
    let drain = format!("skein node drain {leader} --dry-run 2>&1");
    world.until("a drain warns", || try_sh(world, index, &drain).1.contains(&reason));
    expect_exit(world, index, &format!("skein node reboot {leader} --dry-run"), 1, &reason);
    expect_exit(world, index, &format!("skein chaos isolate {leader} --yes"), 1, &reason);
    expect_exit(world, index, "skein cluster check-failover", 3, &reason);

    world.testbed.heal().unwrap();
    world.until("the link is back", || try_sh(world, 0, "skein node reboot --all --dry-run").0 == 0);
}

fn a_missing_node_stops_the_run_and_is_reported(world: &World) {
    let receiver = Receiver::start(world, 9080);
    sh(world, 0, &format!("skein notifications add hook {}", receiver.url));

    reboot(world, "host3 --timeout 15s --detach", 0, "1. host3");
    assert_eq!(power_off_next(world), 2);
    reboot(world, "--wait", 1, "stopped while rebooting host3: after 15s, it has not returned");
    reboot(world, "--status", 0, "suspended");
    expect_exit(world, 0, "skein why -A", 3, "The reboots have stopped");

    reboot(world, "host2 --allow-degraded", 1, "--allow-quorum-loss");
    expect_exit(
        world,
        0,
        "skein node drain host2 --skip-images",
        0,
        "loses its quorum if \"host2\" goes down",
    );

    let alert = || receiver.changes().into_iter().find(|change| change.contains("cluster/reboots"));
    assert!(testbed::clock::poll(LONG_TIMEOUT, POLL_INTERVAL, alert).is_some(), "{:?}", receiver.changes());

    reboot(world, "--cancel", 0, "dismissed");
    expect_exit(world, 0, "skein why cluster/reboots", 0, "none is in progress");
}

#[test]
fn a_single_node_reboots_only_when_told_to() {
    let world = &cluster(1, "reboot-one");

    run_in_order(cases![
        the_plan_names_the_quorum_and_local_data(world),
        a_failing_command_ends_the_run(world),
        a_restarted_agent_does_not_repeat_its_order(world),
        a_restore_drops_the_order(world),
        a_namespace_node_has_no_default_command(world),
    ]);
}

fn the_plan_names_the_quorum_and_local_data(world: &World) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec}));

    let mut database = pod("db", "exec sleep 1000", "Always");
    database["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    database["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    world.apply(0, &database);
    world.until("the pod runs", || world.pod_phase(0, "db") == "Running");

    reboot(world, "host1", 1, "--allow-quorum-loss");
    let plan = reboot(world, "host1 --allow-quorum-loss --dry-run", 0, "LOSES ITS QUORUM");
    assert!(plan.contains("pod default/db is down during the reboot: its data is on this node"), "{plan}");
    reboot(world, "--status", 0, "No reboot has been started");
}

fn a_failing_command_ends_the_run(world: &World) {
    set_command(world, 0, "echo inhibited >&2; exit 1");
    reboot(world, "host1 --allow-quorum-loss", 1, "its reboot command failed: inhibited");

    assert!(cordoned_nodes(world).is_empty());
    assert!(world.get_list(0, "events").iter().any(|event| event["reason"] == "RebootFailed"));
}

fn a_restarted_agent_does_not_repeat_its_order(world: &World) {
    set_command(world, 0, REQUEST_POWER_CYCLE);
    reboot(world, "host1 --allow-quorum-loss --timeout 12s --detach", 0, "");
    until_requested(world);

    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    until_status(world, "after 12s, it has not shut down yet");
    power_on(world, power_off_next(world));
    until_possible(world);
}

fn a_restore_drops_the_order(world: &World) {
    reboot(world, "host1 --allow-quorum-loss --detach", 0, "");
    until_requested(world);
    sh(world, 0, "skein snapshot save /srv/snapshot");
    power_on(world, power_off_next(world));
    until_status(world, "Succeeded");

    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    sh(world, 0, "skein node reset --yes");
    start_agent(world, 0);
    world.wait_for_unjoined_agent(0);
    sh(world, 0, "skein snapshot restore /srv/snapshot");

    reboot(world, "--status", 0, "No reboot has been started");
    assert!(cordoned_nodes(world).is_empty());
}

/// Only a dry run, so that this test could not reboot the machine even if the refusal were lost.
fn a_namespace_node_has_no_default_command(world: &World) {
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    world.host(0).start_agent().unwrap();
    until_status(world, "No reboot has been started");

    reboot(world, "host1 --allow-quorum-loss --dry-run", 1, "must not reboot the host");
}
