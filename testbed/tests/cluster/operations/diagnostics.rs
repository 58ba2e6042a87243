//! The logs of deleted pods, and the bundle of `skein doctor`.

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::shell::sh;
use crate::support::world::{World, pod, web_deployment};

const DELETED_LOGS: &str = "/var/lib/skein/pods/.deleted";

/// The output of a command that may fail.
fn output_of(world: &World, host: usize, line: &str) -> String {
    let output = world.host(host).run(["sh", "-c", line]).unwrap();
    output.stdout + &output.stderr
}

/// Runs a pod on a host until it has logged a word.
fn run_until_logged(world: &World, host: usize, namespace: &str, name: &str, word: &str) {
    let mut pod = pod(name, &format!("echo {word}; sleep 999"), "Always");
    pod["metadata"]["namespace"] = json!(namespace);
    pod["spec"]["nodeName"] = json!(world.host(host).name());
    world.apply(0, &pod);
    world.until("it logs", || {
        output_of(world, 0, &format!("skein logs -n {namespace} {name}")) == format!("{word}\n")
    });
}

/// Deletes a pod, and waits until its word is in the kept logs.
fn delete_and_await_logs(world: &World, namespace: &str, name: &str, word: &str) {
    sh(world, 0, &format!("skein delete pod -n {namespace} {name}"));
    let line = format!("skein logs --deleted -n {namespace} {name} 2>/dev/null");
    world.until("its logs are kept", || output_of(world, 0, &line) == format!("{word}\n"));
}

fn until_erased(world: &World, host: usize, word: &str) {
    world.until("the logs are erased", || {
        output_of(world, host, &format!("grep -rls {word} {DELETED_LOGS}")).is_empty()
    });
}

fn restart_agent(world: &World, host: usize, flags: &[&str]) {
    world.host(host).stop_agent(Signal::SIGKILL).unwrap();
    world.host(host).start_agent_with(flags, true).unwrap();
    world.until("it is back", || {
        world.host(host).run(["skein", "get", "nodes"]).unwrap().success()
            && !output_of(world, 0, "skein logs --deleted").contains("did not respond")
    });
}

fn reused_name_has_the_logs_of_each_pod(world: &World, host: usize) {
    for word in ["first", "second"] {
        run_until_logged(world, host, "default", "db-0", word);
        delete_and_await_logs(world, "default", "db-0", word);
    }

    let output = world.host(0).run(["skein", "logs", "db-0"]).unwrap();
    assert_eq!(output.code(), Some(1));
    assert!(output.stderr.contains("not found") && output.stderr.contains("'skein logs --deleted db-0'"));
    assert!(world.api(0).get("/api/v1/namespaces/default/pods/db-0/log").is_err());
    assert!(!world.fails(0, &["skein", "logs", "never"]).contains("--deleted"));
    assert!(world.fails(0, &["skein", "logs", "--deleted", "never"]).contains("no logs of a deleted pod"));

    restart_agent(world, host, &[]);
    let list = sh(world, 0, "skein logs --deleted");
    // Below the header, the second column is the pod's ID.
    let ids: Vec<&str> = list.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap()).collect();
    let logs: Vec<String> =
        ids.iter().map(|id| sh(world, host, &format!("skein logs --deleted {id}"))).collect();
    assert_eq!(logs, ["second\n", "first\n"], "{list}");
}

fn recreated_namespace_gets_no_old_logs(world: &World, host: usize) {
    world.create_namespace("team");
    run_until_logged(world, host, "team", "app", "private");
    delete_and_await_logs(world, "team", "app", "private");

    let list = world.api(0).get("/skein/v1/deleted-pods/team").unwrap();
    let node = world.host(host).name();
    let uid = list["pods"][0]["uid"].as_str().unwrap();
    let is_refused = |path: &str| {
        let path = format!("/skein/v1/deleted-pods/{path}/log?node={node}&uid={uid}&container=c");
        world.api(0).get(&path).unwrap_err().to_string().contains("no log of this container was kept")
    };
    assert!(is_refused("default/app") && is_refused("team/other"));

    sh(world, 0, "skein delete namespace team");
    world.create_namespace("team");
    assert!(is_refused("team/app"));
    assert_eq!(sh(world, 0, "skein logs --deleted -n team"), "");

    until_erased(world, host, "private");
}

fn returning_node_keeps_logs_of_replaced_pods(world: &World, host: usize) {
    run_until_logged(world, host, "default", "away", "farewell");
    world.host(host).kill(KillMode::Silent).unwrap();
    world.until("it is dead", || output_of(world, 0, "skein cluster history").contains("NodeDied"));
    sh(world, 0, "skein delete pod away --force");
    assert!(world.fails(0, &["skein", "logs", "away"]).contains("unreachable node"));

    world.host(host).boot().unwrap();
    world.host(host).start_agent().unwrap();
    world.until("the logs are back", || output_of(world, 0, "skein logs --deleted away") == "farewell\n");
}

#[test]
fn deleted_pod_logs() {
    let world = &World::cluster(3, "deleted");
    let host = world.follower();

    run_in_order(cases![
        reused_name_has_the_logs_of_each_pod(world, host),
        recreated_namespace_gets_no_old_logs(world, host),
        returning_node_keeps_logs_of_replaced_pods(world, host),
        retention_flag_disables_or_expires_logs(world, host),
    ]);
}

fn retention_flag_disables_or_expires_logs(world: &World, host: usize) {
    run_until_logged(world, host, "default", "off", "erased");
    restart_agent(world, host, &["--keep-deleted-logs", "0"]);
    sh(world, 0, "skein delete pod off");
    world.until("no log remains", || {
        output_of(world, host, "find /var/lib/skein/pods -name '*.log'").is_empty()
    });

    restart_agent(world, host, &["--keep-deleted-logs", "5s"]);
    run_until_logged(world, host, "default", "brief", "expires");
    delete_and_await_logs(world, "default", "brief", "expires");
    until_erased(world, host, "expires");
}

#[test]
fn deleted_pod_logs_yield_to_pressure_and_reset() {
    let world = World::without_agents(1, "yield");
    sh(&world, 0, "mkdir -p /var/lib/skein/pods && mount -t tmpfs -o size=32m none /var/lib/skein/pods");
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.form_cluster();
    run_until_logged(&world, 0, "default", "a", "yields");
    delete_and_await_logs(&world, "default", "a", "yields");

    run_until_logged(&world, 0, "default", "b", "remains");
    sh(&world, 0, "fallocate -l 30m /var/lib/skein/pods/.filler");
    until_erased(&world, 0, "yields");
    sh(&world, 0, "rm /var/lib/skein/pods/.filler");
    delete_and_await_logs(&world, "default", "b", "remains");
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    sh(&world, 0, &format!("skein node reset --yes --cgroup-parent {}", world.host(0).cgroup_parent()));
    assert_eq!(sh(&world, 0, "ls -A /var/lib/skein/pods"), "");
}

/// Puts `hunter2` wherever users keep secrets, and where failures quote them. Returns the real credentials.
fn plant_secrets(world: &World) -> Vec<String> {
    sh(world, 0, "skein create secret generic s --from-literal=hunter2=hunter2");
    sh(world, 0, "skein create configmap c --from-literal=hunter2=hunter2");
    sh(world, 0, "skein create secret docker-registry r --docker-username=u --docker-password=hunter2");

    let failing_handler = json!({"exec": {"command": ["sh", "-c", "echo hunter2; exit 1"]}});
    let apply_pod = |name: &str, line: &str, fields: Value| {
        let mut pod = pod(name, line, "Never");
        pod["metadata"]["annotations"] = json!({"password": "hunter2"});
        pod["metadata"]["labels"] = json!({"password": "hunter2"});

        let container = pod["spec"]["containers"][0].as_object_mut().unwrap();
        container.insert("env".into(), json!([{"name": "PASSWORD", "value": "hunter2"}]));
        container.extend(fields.as_object().unwrap().clone());
        world.apply(0, &pod);
    };

    apply_pod("probed", "sleep 999 # hunter2", json!({"readinessProbe": failing_handler}));
    apply_pod("hooked", "sleep 999", json!({"lifecycle": {"postStart": failing_handler}}));
    apply_pod("ended", "echo hunter2; exit 1", json!({"terminationMessagePolicy": "FallbackToLogsOnError"}));
    apply_pod("unstarted", "", json!({"command": ["hunter2"], "args": ["--password=hunter2"]}));

    let mut app = web_deployment("web", 1);
    app["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["hunter2"]);
    world.apply(0, &app);
    world.until("the failures quote it", || {
        let events = sh(world, 0, "skein get events");
        ["Unhealthy", "FailedPostStartHook", "cannot run"].iter().all(|reason| events.contains(reason))
            && world.get(0, "pod", "ended")["status"].to_string().contains("hunter2")
    });

    let token = sh(world, 0, "skein create token default").trim().to_string();
    let join_token = world.join_command(0).pop().unwrap();
    // `aHVudGVyMg` is `hunter2` in base64, and the last part of a join token is its secret.
    ["hunter2", "aHVudGVyMg", "PRIVATE KEY", &token, join_token.rsplit('.').next().unwrap()]
        .map(String::from)
        .into()
}

/// Unpacks a new bundle, checks it for secrets, and returns its list of missing files.
fn unpack_checked_bundle(world: &World, name: &str, secrets: &[String]) -> String {
    sh(
        world,
        0,
        &format!("cd /srv && https_proxy=http://u:hunter2@localhost:1 skein doctor --bundle {name}.tar.gz"),
    );

    assert_eq!(sh(world, 0, &format!("stat -c %a /srv/{name}.tar.gz")), "600\n");
    sh(world, 0, &format!("cd /srv && rm -rf skein-bundle && tar xzf {name}.tar.gz"));

    for secret in secrets {
        assert_eq!(output_of(world, 0, &format!("grep -r -e '{secret}' /srv/skein-bundle")), "");
    }

    sh(world, 0, "cat /srv/skein-bundle/missing.txt")
}

#[test]
fn bundle_has_no_secrets_and_needs_no_quorum() {
    let world = World::unjoined_with_variable(2, "bundle", "HTTPS_PROXY=http://u:hunter2@localhost:1");
    world.form_cluster();
    let secrets = plant_secrets(&world);
    let assert_file_contains = |file: &str, text: &str| {
        let content = sh(&world, 0, &format!("cat /srv/skein-bundle/{file}"));
        assert!(content.contains(text), "{file}: {content}");
    };
    assert_eq!(unpack_checked_bundle(&world, "healthy", &secrets), "");

    assert_file_contains("doctor.txt", "host2");
    assert_file_contains("cluster/history.json", "LeaderElected");
    assert_file_contains("objects/events.json", "Successfully assigned");
    assert_file_contains("metrics/host2.txt", "skein_raft_is_leader");
    assert_file_contains("node/agent.log", "starting the controllers");
    assert_file_contains("node/nftables-skein.txt", "chain");
    assert!(
        world.fails(0, &["skein", "doctor", "--bundle", "/srv/healthy.tar.gz"]).contains("exists already")
    );
    assert!(world.fails(0, &["skein", "doctor", "--bundle", "/srv/none/a"]).contains("No such file"));

    // The first node is the only voter, so the second has no quorum without it.
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    assert!(
        unpack_checked_bundle(&world, "stopped", &secrets)
            .contains("cluster/status.json: cannot connect to the agent")
    );

    assert_file_contains("node/routes.txt", "10.42.");
    let listing = sh(&world, 1, "cd /srv && skein doctor --bundle b.tgz && tar xzOf b.tgz");
    assert!(listing.contains("\"name\": \"probed\"") && listing.contains("metrics/host1.txt: "), "{listing}");
    assert!(listing.contains("FAULT quorum"), "{listing}");
    assert!(!listing.contains("hunter2"));
}

#[test]
fn history_records_a_quorum_loss() {
    let world = World::cluster(3, "no-quorum");
    for host in 1..3 {
        world.host(host).stop_agent(Signal::SIGKILL).unwrap();
    }
    world.until("there is no leader", || world.status(0).is_some_and(|status| status["leader"].is_null()));

    // Each read waits 3 seconds for a leader, so the outage is longer than an election.
    for _ in 0..2 {
        world.fails(0, &["skein", "get", "pods"]);
    }

    for host in 1..3 {
        world.host(host).start_agent().unwrap();
    }
    world.until("it is recorded", || {
        let history = output_of(&world, 0, "skein cluster history");
        history
            .lines()
            .any(|line| line.contains("QuorumLost") && line.ends_with("could not reach host2, host3"))
    });
}
