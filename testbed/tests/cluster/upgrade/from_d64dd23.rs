//! Upgrades from 0.3.0, whose shims keep running its code afterwards.

use serde_json::json;

use super::release::FOURTH_RELEASE;
use super::{
    HOSTS, NEW_BINARY, cluster_of_release, keeps_workloads, pod_on, unjoined_hosts_of_release,
    until_version_is_raised, upgrade, upgrade_all, upgrade_by_own_command, upgrades_one_node_and_rolls_back,
};
use crate::support::backup_steps;
use crate::support::gateway::{backend, conditions, install_definitions, object, start_mirrors};
use crate::support::ingress::curl_outside;
use crate::support::receiver::Receiver;
use crate::support::shell::{expect_exit, expect_success, sh};
use crate::support::world::web_deployment;

#[test]
fn rolling_upgrade_disturbs_no_pod() {
    keeps_workloads(FOURTH_RELEASE, |world, pods| upgrade_all(world, FOURTH_RELEASE, pods));
}

#[test]
fn upgrade_command_installs_this_build() {
    keeps_workloads(FOURTH_RELEASE, |world, _| upgrade_by_own_command(world));
}

#[test]
fn node_is_upgraded_and_rolled_back() {
    upgrades_one_node_and_rolls_back(FOURTH_RELEASE);
}

#[test]
fn revoked_token_of_the_release_is_refused_by_old_and_isolated_nodes() {
    const NEWCOMER: usize = HOSTS;

    let world = &unjoined_hosts_of_release(FOURTH_RELEASE, HOSTS + 1);
    sh(world, 0, "skein init");
    world.join(0, 1);
    world.join(0, 2);
    world.wait_for_voters(HOSTS);

    let token = world.join_command(0).pop().unwrap();
    let revoke = format!("{NEW_BINARY} token rm {token}");
    let join_through = |index: usize| format!("skein join {} --token {token}", world.host(index).address());
    expect_exit(world, 0, &revoke, 1, "the agent is older");

    upgrade(world, 1, false);
    upgrade(world, 2, false);
    assert_eq!(world.leader(1), Some(0), "the release still decides about joins");

    // The isolated node keeps the token's record, and the newcomer reaches it.
    world.testbed.partition(&[&["host3"], &["host1", "host2"]]).unwrap();
    expect_exit(world, 2, &revoke, 1, "cut off from the quorum");
    expect_exit(world, 1, &revoke, 0, " revoked");
    expect_exit(world, NEWCOMER, &join_through(2), 1, "leader");
    expect_exit(world, NEWCOMER, &join_through(0), 1, "the join token is unknown");

    world.testbed.heal().unwrap();
    world.until("the node is back", || world.host(2).run(["skein", "token", "ls"]).unwrap().success());
    expect_exit(world, NEWCOMER, &join_through(2), 1, "the join token is unknown");
    assert_eq!(world.get_list(0, "nodes").len(), HOSTS);

    world.join(2, NEWCOMER);
}

#[test]
fn exec_files_of_a_running_pod_disappear_and_stop_accumulating() {
    const PROBES: usize = 5;

    let world = &cluster_of_release(FOURTH_RELEASE);
    world.load_image(0);

    let mut pod = pod_on(world, 0, "sleep 1000");
    let command = ["sh", "-c", "echo >>/tmp/probes"];
    pod["spec"]["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": command}, "periodSeconds": 1, "timeoutSeconds": 20});
    world.apply(0, &pod);

    let exec_files = || sh(world, 0, "ls /run/skein/pods/*/oci/*/ 2>/dev/null | grep ^tenant- || true");
    world.until("the release leaves a file for each probe", || exec_files().lines().count() >= PROBES);
    let container = || world.get(0, "pod", "on-host1")["status"]["containerStatuses"][0].clone();
    let container_before = container();
    let files_before = exec_files();

    upgrade(world, 0, false);
    world.until("those files are removed", || !exec_files().lines().any(|name| files_before.contains(name)));

    let probe_count = || sh(world, 0, "skein exec on-host1 -- cat /tmp/probes").lines().count();
    let probes_before = probe_count();
    world.until("the new agent probes the pod", || probe_count() >= probes_before + PROBES);

    // A probe has a file while it starts.
    world.until("no file is left", || exec_files().is_empty());
    assert_eq!(container(), container_before);
}

#[test]
fn gateways_and_policies_keep_their_behavior() {
    const SHARED: &str = "10.77.0.200";
    const OWN: &str = "10.77.0.201";

    let world = &cluster_of_release(FOURTH_RELEASE);
    world.load_image(0);
    install_definitions(world, 0);
    start_mirrors(world, 0, &["default/web"]);
    sh(world, 0, &format!("skein address-pool add {SHARED}-{OWN}"));

    let listeners = json!([{"name": "web", "protocol": "HTTP", "port": 80}]);
    for (name, addresses) in [("first", json!([])), ("second", json!([])), ("third", json!([{"value": OWN}]))]
    {
        let spec = json!({"gatewayClassName": "skein", "listeners": listeners, "addresses": addresses});
        world.apply(0, &object("Gateway", name, spec));
    }

    let route = json!({"parentRefs": [{"name": "first"}, {"name": "third"}], "rules": [{"backendRefs": [backend("web", 1)]}]});
    let validation = json!({"hostname": "web.test", "wellKnownCACertificates": "System"});
    let policy =
        json!({"targetRefs": [{"group": "", "kind": "Service", "name": "web"}], "validation": validation});
    world.apply(0, &object("HTTPRoute", "web", route));
    world.apply(0, &object("BackendTLSPolicy", "web", policy));

    let until_served = |address: &str| {
        world.until(address, || curl_outside(world, address, "-m 2 web.test").starts_with("web\n"));
    };
    let statuses = || {
        let statuses =
            ["first", "second", "third"].map(|name| world.get(0, "gateway", name)["status"].take());
        statuses.map(|status| (conditions(&status), status["addresses"].clone()))
    };
    until_served(SHARED);
    world.until("the address is published", || statuses()[0].1[0]["value"] == SHARED);
    let before = statuses();

    upgrade(world, 0, false);
    expect_exit(world, 0, "skein annotate gateway second skein.dev/own-address=true", 1, "to be upgraded");
    for index in 1..HOSTS {
        upgrade(world, index, false);
    }
    until_version_is_raised(world);

    world.until("the policy says that it is not applied", || {
        conditions(&world.get(0, "backendtlspolicy", "web")["status"]["ancestors"][0]).contains("Pending")
    });
    until_served(SHARED);
    assert_eq!(statuses(), before);
    assert!(!sh(world, 0, "skein get services").contains("gateway-"));

    sh(world, 0, "skein annotate gateway third skein.dev/current-behavior=true");
    until_served(OWN);
}

#[test]
fn receiver_keeps_its_open_alert_and_its_format() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    let receiver = Receiver::start(world, 9080);
    sh(world, 0, &format!("skein notifications add old {}", receiver.url));

    let rollout_changes = || {
        let mut changes = receiver.changes();
        changes.retain(|change| change.contains("deployment/"));
        changes
    };
    let fail_rollout = |name: &str| {
        let mut stuck = web_deployment(name, 1);
        stuck["spec"]["progressDeadlineSeconds"] = json!(1);
        stuck["spec"]["template"]["spec"]["nodeSelector"] = json!({"no": "node"});
        world.apply(0, &stuck);
        world.until(name, || rollout_changes().iter().any(|change| change.contains(name)));
    };

    fail_rollout("before");
    for index in 0..HOSTS - 1 {
        upgrade(world, index, false);
    }
    fail_rollout("during");
    upgrade(world, HOSTS - 1, false);
    until_version_is_raised(world);
    fail_rollout("after");

    sh(world, 0, "skein delete deployment before");
    world.until("the old alert ends", || rollout_changes().last().unwrap().starts_with("resolved"));

    // A leader that stops just after a delivery leaves the message to be sent again.
    let mut changes = rollout_changes();
    changes.dedup();
    let expected = [("firing", "before"), ("firing", "during"), ("firing", "after"), ("resolved", "before")];
    assert_eq!(
        changes,
        expected.map(|(status, name)| format!("{status} RolloutFailed deployment/default/{name} TimedOut"))
    );

    for request in receiver.requests("/") {
        let mut fields: Vec<String> =
            request.json()["alerts"][0].as_object().unwrap().keys().cloned().collect();
        fields.sort();
        assert_eq!(fields, ["name", "reason", "status", "subject", "summary", "time"]);
    }
}

#[test]
fn backups_continue_and_their_new_options_wait_for_all_nodes() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    let run = |line: &str| expect_success(world, 0, line);
    world.load_image(0);
    backup_steps::configure(world, "--keep 5");

    for node in ["host1", "host2", "host3"] {
        let writer = "echo kept >/data/file; while :; do echo >>/data/log; sleep 0.05; done";
        run(&format!("skein run -d --node {node} -v {node}:/data small:1 sh -c '{writer}'"));
        run(&format!("skein annotate pvc {node} skein.dev/backup-max-pause=30s"));
    }

    let back_up = || {
        let id = backup_steps::start(world);
        let outcome = backup_steps::until_ended(world, &id);
        assert_eq!(outcome["result"], "complete", "{outcome}");
        id
    };

    let mut earlier_ids = vec![back_up()];
    for index in 0..HOSTS - 1 {
        upgrade(world, index, false);
        earlier_ids.push(back_up());

        for words in
            ["configure --max-pause 10s", "configure --keep-daily 3", "create --volume host1", "check"]
        {
            expect_exit(world, 0, &format!("skein backup {words}"), 1, "once all nodes run");
        }
    }
    assert!(!run("skein get events").contains("PausedForBackup"));

    upgrade(world, HOSTS - 1, false);
    until_version_is_raised(world);

    // The containers still run under the release's shims.
    let copies = backup_steps::copies(world, &back_up());
    let consistencies: Vec<_> = copies.iter().map(|copy| &copy["consistency"]).collect();
    assert_eq!(consistencies, ["instant"; HOSTS]);

    let status = world.api(0).get("/skein/v1/backup-status").unwrap();
    assert_eq!(status["keep"], 5);
    assert_eq!(status["policy"]["checks"]["everyS"], 0);
    expect_exit(world, 0, "skein backup check --all", 0, "passed");

    for (index, id) in earlier_ids.iter().enumerate() {
        run(&format!("skein volume restore copy{index} --from host3 --node host1 --backup {id}"));
        assert_eq!(run(&format!("skein run --rm -v copy{index}:/data small:1 cat /data/file")), "kept\n");
    }
}

#[test]
fn stack_keeps_its_pods_and_volumes_and_can_be_rolled_back() {
    let world = &cluster_of_release(FOURTH_RELEASE);
    let run = |line: &str| sh(world, 0, &format!("cd /srv/shop; {line}"));
    world.load_image(0);

    let mut services = json!({
        "queue": {
            "command": ["sh", "-c", "busybox mkdir -p /data/`hostname`; sleep 9999"],
            "environment": {"ID": "{{.Task.Slot}}"}, "secrets": [{"source": "key", "uid": "5", "mode": "0400"}],
            "volumes": [
                {"type": "volume", "source": "data", "target": "/data"},
                {"type": "bind", "source": "/srv/shop/app.conf", "target": "/app.conf", "read_only": true},
            ],
        },
        "web": {"hostname": "n-{{.Task.Slot}}", "deploy": {"replicas": 2}, "depends_on": {"queue": {"restart": true}}},
        "agent": {"environment": {"NODE": "{{.Node.Hostname}}"}, "deploy": {"mode": "global"}},
        "setup": {"command": ["sleep", "0"], "environment": {"ID": "{{.Task.Slot}}"}, "restart": "no", "scale": 2},
    });
    for service in services.as_object_mut().unwrap().values_mut() {
        service["image"] = json!("small:1");
        service["command"] = service.get("command").cloned().unwrap_or(json!(["sleep", "9999"]));
        service["networks"] = json!({"default": null});
        service["stop_grace_period"] = json!("1s");
    }
    let project = json!({
        "services": services, "networks": {"default": {}}, "volumes": {"data": {}}, "secrets": {"key": {"file": "/srv/shop/key"}},
    });

    // A stand-in for Compose prints the project.
    std::fs::write(world.host(0).srv_path().join("project.json"), project.to_string()).unwrap();
    sh(
        world,
        0,
        r"mkdir /srv/shop; printf '#!/bin/sh\ncat /srv/project.json\n' > /srv/bin/docker; chmod +x /srv/bin/docker",
    );
    run("echo one | tee key app.conf");

    let deploy = || run("skein stack deploy --ship-files --wait shop");
    let state = || {
        let fields = "{.items[*].metadata.uid} {.items[*].status.containerStatuses[*].containerID}";
        ["pods", "pvc", "pv", "secrets"].map(|kind| run(&format!("skein get {kind} -o jsonpath='{fields}'")))
    };
    let in_queue = |line: &str| run(&format!("skein exec deployment/shop-queue -- sh -c '{line}'"));
    let roll = |verb: &str| {
        run(&format!(
            "skein rollout {verb} deployment/shop-queue && skein rollout status deployment/shop-queue"
        ))
    };

    deploy();
    let before = state();
    let hostname = in_queue("hostname");

    upgrade(world, 0, false);
    deploy();
    assert_eq!(state(), before);

    for index in 1..HOSTS {
        upgrade(world, index, false);
    }
    until_version_is_raised(world);
    for _ in 0..2 {
        deploy();
        assert_eq!(state(), before);
    }

    let read = "ls /data; echo $ID $(cat /run/secrets/key /app.conf)";
    run(r#"skein patch secret shop-key -p '{"stringData": {"content": "edited\n"}}'"#);
    roll("restart");
    let released_output = format!("{hostname}{{{{.Task.Slot}}}} edited one\n");
    assert_eq!(in_queue(read), released_output);

    run("echo two | tee key app.conf; sed -i s/9999/9998/g /srv/project.json");
    deploy();
    assert_eq!(in_queue(read), format!("{hostname}1 two two\n"));

    roll("undo --to-revision 1");
    assert_eq!(in_queue(read), released_output);
}
