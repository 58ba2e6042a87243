//! Nodes of a released build are upgraded one by one, as docs/operate/upgrades.md describes, while pods keep running and serving requests.
//!
//! `scripts/released.sh` builds the old binary; `.ci/run long` does so first.

mod alerts;
mod backups;
mod credentials;
mod from_469c8bf;
mod from_7deed22;
mod from_d64dd23;
mod gateways;
mod release;
mod stack;
mod stateful;

use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::cgroups;
use testbed::images;
use testbed::wire::Bind;

use crate::api::server_side_apply;
use crate::operations::released::is_superset;
use crate::support::leaks::resources_of;
use crate::support::world::{World, pod, web_deployment};
use release::{FIRST_RELEASE, Release, SECOND_RELEASE, THIRD_RELEASE};

/// Each host's own file, which an upgrade replaces.
const INSTALLED_BINARY: &str = "/srv/bin/skein";
/// Where hosts see the two binaries that can be installed.
const OLD_BINARY: &str = "/usr/local/bin/skein-released";
const NEW_BINARY: &str = "/usr/local/bin/skein";
const HOSTS: usize = 3;
/// The index of the further host in [`cluster_with_newcomer`].
const NEWCOMER: usize = HOSTS;
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster whose nodes have the release installed.
fn cluster_of_release(release: Release) -> World {
    let world = unjoined_hosts_of_release(release, HOSTS);
    world.form_cluster();
    assert_eq!(world.status(0).unwrap()["version"]["cluster"], release.cluster_version);

    world
}

/// A cluster without an image, and a further host of the release that has not joined it.
fn cluster_with_newcomer(release: Release) -> World {
    let world = unjoined_hosts_of_release(release, HOSTS + 1);
    world.run(0, &["skein", "init"]);
    for index in 1..HOSTS {
        world.join(0, index);
    }
    world.wait_for_voters(HOSTS);

    world
}

fn unjoined_hosts_of_release(release: Release, hosts: usize) -> World {
    let commit = release.commit;
    let binary = images::cache().join("released").join(commit).join("skein");

    // The cache may be behind a symbolic link, whose target a host does not have.
    let source = binary
        .canonicalize()
        .unwrap_or_else(|error| panic!("{}: {error}: run scripts/released.sh {commit}", binary.display()));

    let mut config = World::config(hosts, "upgrade");
    config.binds.push(Bind { source, target: OLD_BINARY.into(), writable: false });

    // Commands also use the installed binary.
    config.env.push(("PATH".into(), "/srv/bin:/usr/sbin:/usr/bin:/sbin:/bin".into()));

    let world = World::with_config(config);
    for index in 0..hosts {
        install(&world, index, OLD_BINARY);
        start_installed_agent(&world, index);
    }

    for index in 0..hosts {
        world.wait_for_unjoined_agent(index);
    }

    world
}

/// Like `scripts/install.sh`, writes beside the old file and then renames.
fn install(world: &World, index: usize, binary: &str) {
    let line = format!(
        "install -D -m 0755 {binary} {INSTALLED_BINARY}.new && mv {INSTALLED_BINARY}.new {INSTALLED_BINARY}"
    );
    world.run(index, &["sh", "-c", &line]);
}

pub fn start_installed_agent(world: &World, index: usize) {
    let host = world.host(index);
    let words = [INSTALLED_BINARY, "agent", "--cgroup-parent", &host.cgroup_parent()];
    host.start_program_as_agent(words.map(String::from).to_vec(), true).unwrap();
}

/// With `slow`, the agent stays down for longer than it takes to declare a node dead.
fn upgrade(world: &World, index: usize, slow: bool) {
    install(world, index, NEW_BINARY);
    world.host(index).stop_agent(Signal::SIGTERM).unwrap();

    if slow {
        until_vouched_for(world, index);
    }

    start_installed_agent(world, index);
    let newest = raft_store::Supported::OURS.newest.0;
    world.until("it runs the new binary", || {
        world.status(index).is_some_and(|status| status["version"]["newest"] == newest)
    });
    world.until("all are alive, and there is no note about voters", || {
        (0..HOSTS).filter_map(|index| world.status(index)).filter(is_healthy).count() == HOSTS
    });
}

fn until_version_is_raised(world: &World) {
    let newest = raft_store::Supported::OURS.newest.0;
    world.until("the cluster version is raised", || {
        (0..HOSTS)
            .all(|index| world.status(index).is_some_and(|status| status["version"]["cluster"] == newest))
    });
}

fn upgrade_by_own_command(world: &World) {
    world.run(0, &["strip", "-o", "/srv/new", NEW_BINARY]);
    let upgrade = world.host(0).command([INSTALLED_BINARY, "upgrade", "/srv/new"]);
    let output = upgrade.timeout(Duration::from_secs(400)).run_ok().unwrap();
    assert_eq!(output.matches(": upgraded\n").count(), HOSTS, "{output}");
}

/// Waits until the voters have probed a node whose agent is down, and found the node itself alive.
fn until_vouched_for(world: &World, index: usize) {
    let witness = (index + 1) % HOSTS;
    if world.status(witness).unwrap()["version"]["cluster"] != 3 {
        return world.until("the node is recorded as running without its agent", || {
            let node = world.get(witness, "node", world.host(index).name());
            node["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|condition| condition["reason"] == "AgentAway")
        });
    }

    let line = format!("not dead node={}", world.host(index).name());
    let vouch_count = || -> usize {
        let logs = world.testbed.hosts().iter().map(|host| world.testbed.logs(host.name()).unwrap());
        logs.map(|log| log.matches(&line).count()).sum()
    };
    let before = vouch_count();
    world.until("a voter vouches for the node", || vouch_count() > before);
}

fn is_healthy(status: &Value) -> bool {
    let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    members.len() == HOSTS
        && members.iter().all(|member| member["state"] == "alive")
        && status["leader"].is_string()
        && status["advice"].is_null()
}

/// "VERSION COMMIT" of each node, from `skein node ls -o wide`.
pub fn builds(world: &World, through: usize) -> Vec<String> {
    let table = world.run(through, &["skein", "node", "ls", "-o", "wide"]);
    // Skips the header, and the five columns before the version.
    table.lines().skip(1).map(|row| row.split_whitespace().skip(5).collect::<Vec<_>>().join(" ")).collect()
}

/// Whether the Service responds on a node's NodePort.
fn serves(world: &World, index: usize) -> bool {
    let port = format!("{}:30080", world.host(index).address());
    world.http(&port).is_some_and(|text| text.ends_with("hello\n"))
}

/// Requests each node's NodePort in turn until the sender of `stop` is dropped. Returns the successes' count and the failures.
fn request_until_stopped(world: &World, stop: &Receiver<()>) -> (usize, Vec<String>) {
    let mut successes = 0;
    let mut failures = Vec::new();
    let started = testbed::clock::now();
    for index in (0..HOSTS).cycle() {
        if serves(world, index) {
            successes += 1;
        } else {
            failures.push(format!("{} after {:.1?}", world.host(index).name(), started.elapsed()));
        }

        if stop.recv_timeout(REQUEST_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }

    (successes, failures)
}

fn pod_on(world: &World, index: usize, line: &str) -> Value {
    let host = world.host(index).name();
    let mut pod = pod(&format!("on-{host}"), line, "Always");
    pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": host});
    pod
}

/// A pod that keeps requesting the Service, and exits cleanly on SIGTERM.
fn client(world: &World, index: usize, service: &str) -> Value {
    let line = format!(
        "trap 'echo told to end >/srv/end; exit 0' TERM
        while :; do wget -q -O /dev/null http://{service}/ && echo answered || echo failed; sleep 0.1; done"
    );
    let mut client = pod_on(world, index, &line);
    let spec = &mut client["spec"];
    spec["terminationGracePeriodSeconds"] = json!(60);
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);

    client
}

/// The log of a node's client pod, read through node `through`.
fn client_log(world: &World, through: usize, index: usize) -> Vec<String> {
    let name = format!("on-{}", world.host(index).name());
    let log = world.host(through).run(["skein", "logs", &name]).unwrap().stdout;
    log.lines().map(String::from).collect()
}

/// Six pods behind a Service, and a client pod on each node.
fn start_pods(world: &World) {
    world.apply(0, &web_deployment("web", 6));
    world.apply(0, &json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080}]},
    }));
    world.until("six pods run", || world.running_pod_nodes(0, "web").len() == 6);

    for index in 0..HOSTS {
        world.until("the node port answers", || serves(world, index));
    }

    let service = world.get(0, "service", "web")["spec"]["clusterIP"].as_str().unwrap().to_owned();
    for index in 0..HOSTS {
        world.apply(0, &client(world, index, &service));
        world.until("its client is answered", || !client_log(world, 0, index).is_empty());

        // The log can be ahead of the status, and a snapshot omits a pod that is still pending.
        let name = format!("on-{}", world.host(index).name());
        world.until("its client is reported as running", || world.pod_phase(0, &name) == "Running");
    }
}

/// The objects that users created, without the fields that change by themselves.
fn user_objects(world: &World, through: usize) -> Vec<Value> {
    let paths = ["api/v1/namespaces", "api/v1/nodes", "api/v1/pods", "api/v1/services", "api/v1/configmaps"]
        .into_iter()
        .chain(["apis/apps/v1/deployments", "apis/apps/v1/replicasets", "apis/skein.dev/v1/images"]);
    let list =
        |path| world.api(through).get(&format!("/{path}")).unwrap()["items"].as_array().unwrap().clone();
    let stable_fields = |object: Value| {
        let metadata = ["namespace", "name", "uid"].map(|field| object["metadata"][field].clone());
        json!({"metadata": metadata, "spec": object["spec"], "data": object["data"]})
    };
    let is_user_object = |object: &Value| object["metadata"]["name"] != "kube-root-ca.crt";

    paths.flat_map(list).filter(is_user_object).map(stable_fields).collect()
}

/// The pids of each node's containers, as the node sees them: the processes that are the first in a nested pid namespace.
fn container_pids(world: &World) -> Vec<String> {
    let line = r"grep -lsP '^NSpid:.*\d\t1$' /proc/[0-9]*/status | sort";
    let pids: Vec<String> = (0..HOSTS).map(|index| world.run(index, &["sh", "-c", line])).collect();
    assert!(pids.iter().all(|pids| !pids.is_empty()), "{pids:?}");
    pids
}

/// What an upgrade must not change about each running pod, including the start time of its first process.
fn pod_snapshots(world: &World, through: usize) -> Vec<Value> {
    let list = world.api(through).get("/api/v1/namespaces/default/pods").unwrap();
    // Field 22 of `/proc/1/stat` is the process's start time.
    let stable_fields = |pod: &Value| {
        let name = pod["metadata"]["name"].as_str().unwrap();
        let mut process = String::new();

        // A connection to the previous agent may fail first.
        world.until("exec reaches the pod", || {
            let output =
                world.host(through).run(["skein", "exec", name, "--", "cat", "/proc/1/stat"]).unwrap();
            let succeeded = output.success();
            process = output.stdout;
            succeeded
        });

        let container = &pod["status"]["containerStatuses"][0];
        json!({
            "name": name, "uid": pod["metadata"]["uid"], "node": pod["spec"]["nodeName"], "address": pod["status"]["podIP"],
            "container": container["containerID"], "restarts": container["restartCount"], "state": container["state"],
            "process": process.split_whitespace().nth(21),
        })
    };

    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|pod| pod["status"]["phase"] == "Running")
        .map(stable_fields)
        .collect()
}

/// Writes through every node, and reads each write through every node.
fn write_through_all(world: &World, round: usize) {
    for through in 0..HOSTS {
        let name = format!("round{round}-{}", world.host(through).name());
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": name}});
        world.apply(through, &map);

        for reader in 0..HOSTS {
            let stored_map = world.get(reader, "configmap", &name);
            assert_eq!(stored_map["data"], map["data"], "read at {}", world.host(reader).name());
        }
    }
}

/// Upgrades all nodes, the leader first, and checks the workloads after each.
fn upgrade_all(world: &World, release: Release, pods_before: &[Value]) {
    let pids_before = container_pids(world);
    let version = |index: usize| world.status(index).map(|status| status["version"]["cluster"].clone());
    let old_version = version(0);
    let newest = Some(json!(raft_store::Supported::OURS.newest.0));
    assert_ne!(old_version, newest, "there is something to raise");

    let leader = world.leader(0).unwrap();
    for (round, index) in (leader..leader + HOSTS).map(|index| index % HOSTS).enumerate() {
        assert_eq!(version(0), old_version, "not raised before the last one");
        let log_lengths: Vec<usize> =
            (0..HOSTS).map(|client| client_log(world, index, client).len()).collect();

        // Until one voter is upgraded, the first release takes a slow restart for a death.
        upgrade(world, index, round > 0 || release != FIRST_RELEASE);
        write_through_all(world, round);
        assert_eq!(container_pids(world), pids_before, "round {round}");

        world.until("each node shows its own build", || {
            builds(world, index).iter().filter(|build| release.is_build(build)).count() == HOSTS - round - 1
        });

        if release != FIRST_RELEASE {
            stateful::assert_job_is_unchanged(world);
        }

        for through in 0..HOSTS {
            assert_eq!(
                pod_snapshots(world, through),
                pods_before,
                "round {round}, by {}",
                world.host(through).name()
            );
            for (client, before) in log_lengths.iter().enumerate() {
                world.until("its client continues", || client_log(world, through, client).len() > *before);
            }
        }
    }
}

fn store_a_binding_and_a_label(world: &World) {
    let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    world
        .api(0)
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "strict", "labels": labels}}))
        .unwrap();

    let role = json!({"kind": "ClusterRole", "name": "view"});
    let subject = json!({"kind": "User", "name": "ann"});
    let binding = json!({"metadata": {"name": "ann"}, "roleRef": role, "subjects": [subject]});
    world.api(0).post("/apis/rbac.authorization.k8s.io/v1/namespaces/strict/rolebindings", &binding).unwrap();

    // The upgrade notes' commands.
    assert!(
        world
            .run(0, &["skein", "get", "clusterrolebindings,rolebindings", "-A", "-o", "wide"])
            .contains("ann")
    );

    assert!(world.run(0, &["skein", "get", "namespaces", "--show-labels"]).contains("pod-security"));
}

fn assert_binding_and_label_are_reported(world: &World) {
    for words in [["cluster", "status"], ["get", "events"]] {
        world.until("the upgrade reports them", || {
            let text = world.run(0, &["skein", words[0], words[1]]);
            text.contains("bindings took effect")
                && text.contains(": strict/ann")
                && text.contains("Pod Security labels")
        });
    }
}

fn assert_binding_and_label_are_enforced(world: &World) {
    let spec = json!({"user": "ann", "resourceAttributes": {"verb": "list", "resource": "pods", "namespace": "strict"}});
    let review =
        || world.api(1).post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &json!({"spec": spec}));
    world.until("the binding applies", || review().unwrap()["status"]["allowed"] == true);
    let refusal =
        world.api(1).post("/api/v1/namespaces/strict/pods", &pod("p", "true", "Never")).unwrap_err();
    assert!(refusal.to_string().contains("violates PodSecurity"), "{refusal}");
}

/// Starts pods on a release, runs `upgrade`, and checks that no pod or client was affected.
fn keeps_workloads(release: Release, upgrade: impl FnOnce(&World, &[Value])) {
    let world = cluster_of_release(release);
    start_pods(&world);

    // The first release could not store bindings.
    if release != FIRST_RELEASE {
        store_a_binding_and_a_label(&world);
    }

    let stateful_pods = if release == FIRST_RELEASE { 0 } else { stateful::start(&world) };
    let pods_before = pod_snapshots(&world, 0);
    let pids_before = container_pids(&world);
    let objects_before = user_objects(&world, 0);
    assert_eq!(pods_before.len(), 6 + HOSTS + stateful_pods, "{pods_before:?}");

    let (successes, failures) = testbed::clock::threads(|scope| {
        let (stop_sender, stop) = channel::<()>();
        let world = &world;
        let requests = scope.spawn(move || request_until_stopped(world, &stop));
        upgrade(world, &pods_before);
        until_version_is_raised(world);
        drop(stop_sender);

        requests.join().unwrap()
    });

    assert_eq!((pod_snapshots(&world, 0), container_pids(&world)), (pods_before.clone(), pids_before));

    // The kernel forwards the traffic, so a stopped agent delays none of it.
    assert!(successes > 0 && failures.is_empty(), "{successes} answered, but not {failures:#?}");

    for index in 0..HOSTS {
        let log = client_log(&world, 0, index);
        assert!(log.iter().all(|line| line == "answered"), "{log:?}");
    }

    // An upgrade neither opens nor closes a port on a further address. Before 0.2.0, only the primary one answered.
    world.run(0, &["ip", "addr", "add", "10.77.0.111/24", "dev", "eth0"]);
    world.until("the rules follow the new address", || {
        world.host(0).run(["skein", "net", "check"]).unwrap().success()
    });
    assert!(serves(&world, 0));

    if release < THIRD_RELEASE {
        assert!(world.http("10.77.0.111:30080").is_none());
    } else {
        world.until("the further address answers", || world.http("10.77.0.111:30080").is_some());
    }

    let objects_after = user_objects(&world, 0);
    for object in objects_before {
        assert!(
            objects_after.iter().any(|candidate| is_superset(candidate, &object)),
            "{object} is lost or changed"
        );
    }

    for index in 0..HOSTS {
        old_pod_ends_and_new_one_starts(&world, index, &pods_before);
    }

    if release != FIRST_RELEASE {
        stateful::assert_nothing_is_lost(&world);
        assert_binding_and_label_are_enforced(&world);
    }

    if release == SECOND_RELEASE {
        assert_binding_and_label_are_reported(&world);
    } else {
        let status = world.run(0, &["skein", "cluster", "status"]);
        assert!(!status.contains("took effect"), "{status}");
    }
}

#[test]
fn from_1b41fc6_rolling_upgrade_disturbs_no_pod() {
    keeps_workloads(FIRST_RELEASE, |world, pods| upgrade_all(world, FIRST_RELEASE, pods));
}

#[test]
fn from_1b41fc6_doctor_reports_older_nodes_as_not_checked() {
    let world = cluster_of_release(FIRST_RELEASE);
    upgrade(&world, 0, false);
    let report = world.run(0, &["sh", "-c", "skein doctor | grep -v 'to sync a write'"]);
    let skipped = report.matches("not checked: it runs an older version").count();
    assert!(skipped == 2 * (HOSTS - 1) && !report.contains("FAULT"), "{report}");
}

#[test]
fn from_ab0409d_rolling_upgrade_disturbs_no_pod() {
    keeps_workloads(SECOND_RELEASE, |world, pods| upgrade_all(world, SECOND_RELEASE, pods));
}

#[test]
fn from_1b41fc6_kubeconfigs_work_until_revoked() {
    credentials::kubeconfigs_work_until_revoked(FIRST_RELEASE);
}

#[test]
fn from_ab0409d_kubeconfigs_work_until_revoked() {
    credentials::kubeconfigs_work_until_revoked(SECOND_RELEASE);
}

#[test]
fn from_ab0409d_logs_and_cp_work_with_older_nodes() {
    let world = &cluster_of_release(SECOND_RELEASE);
    let sh = |line: &str| world.run(0, &["sh", "-ec", &format!("cd /srv; {line}")]);
    let run = "skein run -d --name old -v data:/data small:1 sh -c 'echo out; echo err >&2; sleep 1000'";
    world.run(2, &["sh", "-ec", &format!("{run}; skein run --name ended -v data:/data small:1 touch /own")]);

    upgrade(world, 0, false);
    assert_eq!(
        sh("echo one > f; skein cp f old:/data; skein cp old:/data/f g; cat g; skein logs old | sort"),
        "one\nerr\nout\n"
    );
    assert!(world.fails(0, &["skein", "logs", "--split-streams", "old"]).contains("upgraded"));
    assert!(world.fails(0, &["skein", "cp", "old:/data/f", "-"]).contains("upgraded"));

    for index in 1..HOSTS {
        upgrade(world, index, false);
    }

    until_version_is_raised(world);
    assert_eq!(
        sh("skein cp ended:/own .; for c in old ended; do skein cp $c:/data/f - | tar xO; done"),
        "one\none\n"
    );

    sh("skein restart -t 0 old");
    world.until("both runs are logged", || sh("skein logs --split-streams old") == "out\nout\n");
}

#[test]
fn from_ab0409d_server_side_apply_works_afterwards() {
    let world = cluster_of_release(SECOND_RELEASE);
    for name in ["by-kubectl", "by-skein"] {
        server_side_apply::apply_client_side(&world, name, "skein");
    }

    upgrade(&world, 0, false);
    let maps = "/api/v1/namespaces/default/configmaps";
    let created =
        world.api(0).post(maps, &json!({"metadata": {"name": "mixed"}, "data": {"k": "1"}})).unwrap();
    assert_eq!(created["metadata"].get("managedFields"), None);

    let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"k": "2"}}).to_string();
    let apply = || {
        world.api(0).request(
            "PATCH",
            &format!("{maps}/mixed?fieldManager=a"),
            "application/apply-patch+yaml",
            &config,
        )
    };

    assert!(apply().unwrap_err().to_string().contains("until every node is upgraded"));
    for index in 1..HOSTS {
        upgrade(&world, index, false);
    }

    until_version_is_raised(&world);
    assert!(apply().unwrap_err().to_string().contains("before-first-apply"));

    world.write_kubeconfig();
    server_side_apply::assert_migrates(&world, "by-kubectl", "kubectl --kubeconfig /srv/kubeconfig");
    server_side_apply::assert_migrates(&world, "by-skein", "skein");
}

#[test]
fn from_ab0409d_upgrade_command_installs_this_build() {
    keeps_workloads(SECOND_RELEASE, |world, _| upgrade_by_own_command(world));
}

#[test]
fn from_1b41fc6_stand_in_covers_upgrade_and_rollback() {
    upgrades_one_node_and_rolls_back(FIRST_RELEASE);
}

#[test]
fn from_ab0409d_node_is_upgraded_and_rolled_back() {
    upgrades_one_node_and_rolls_back(SECOND_RELEASE);
}

fn upgrades_one_node_and_rolls_back(release: Release) {
    let world = cluster_of_release(release);
    start_pods(&world);

    let pods_before = pod_snapshots(&world, 0);
    let index = (world.leader(0).unwrap() + 1) % HOSTS;
    let _stand_in = (release == FIRST_RELEASE)
        .then(|| world.host(index).spawn([NEW_BINARY, "agent", "--stand-in"]).unwrap());
    upgrade(&world, index, true);
    write_through_all(&world, 0);

    // Roll the node back.
    install(&world, index, OLD_BINARY);
    world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    until_vouched_for(&world, index);
    start_installed_agent(&world, index);
    world.until("the old agent is back", || world.status(index).as_ref().is_some_and(is_healthy));
    write_through_all(&world, 1);
    assert_eq!(pod_snapshots(&world, index), pods_before);

    world.until("its node port answers", || serves(&world, index));
    let name = format!("on-{}", world.host(index).name());
    let pod = pods_before.iter().find(|pod| pod["name"] == name).unwrap();
    assert!(has_cgroups(&world, pod));

    world.run(index, &["skein", "delete", "pod", &name]);
    world.until("it ends a pod", || world.get(index, "pod", &name).is_null());

    // The first release does not know the cgroups into which later agents move shims, and cannot remove them.
    if release != FIRST_RELEASE {
        world.until("the pod's cgroups are removed", || !has_cgroups(&world, pod));
    }

    world.apply(index, &pod_on(&world, index, "sleep 1000"));
    world.until("and starts one", || world.pod_phase(index, &name) == "Running");
}

/// Whether the pod or its shim has a cgroup in any hierarchy.
fn has_cgroups(world: &World, pod: &Value) -> bool {
    let roots = cgroups::directories_of_run(world.testbed.run_id());
    assert!(!roots.is_empty());
    let pattern = format!("*{}*", pod["uid"].as_str().unwrap());
    let output = Command::new("find").args(roots).args(["-type", "d", "-name", &pattern]).output().unwrap();
    !output.stdout.is_empty()
}

fn old_pod_ends_and_new_one_starts(world: &World, index: usize, pods_before: &[Value]) {
    let host = world.host(index);
    let old_binaries =
        host.run_ok(["sh", "-c", "readlink /proc/[0-9]*/exe | grep 'skein (deleted)'"]).unwrap();
    assert!(!old_binaries.is_empty(), "its pods' shims are of the old binary");

    let new_pod = pod_on(world, index, "sleep 1000");
    let name = new_pod["metadata"]["name"].as_str().unwrap();
    let old_pod = pods_before.iter().find(|pod| pod["name"] == name).unwrap();
    let has_traces = || resources_of(host).iter().any(|line| line.contains(old_pod["uid"].as_str().unwrap()));
    assert!(has_traces() && has_cgroups(world, old_pod));

    world.run((index + 1) % HOSTS, &["skein", "delete", "pod", name]);

    // Sooner than its grace period ends.
    world
        .until("nothing is left of the old pod", || world.get(index, "pod", name).is_null() && !has_traces());
    world.until("the old pod's cgroups are removed", || !has_cgroups(world, old_pod));
    assert_eq!(std::fs::read_to_string(host.srv_path().join("end")).unwrap(), "told to end\n");

    world.apply(index, &new_pod);
    world.until("a new pod runs", || world.pod_phase(index, name) == "Running");
}
