//! One pod or client cannot exhaust a node's disk, process table or listeners, or write to an operator's terminal.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::registry_client::Client;
use crate::support::world::{World, pod};

/// How many connections without a client certificate the registry holds.
const REGISTRY_SLOTS: usize = 2048;

/// A pod that exceeds its `ephemeral-storage` limit in every run in which `/scratch/fill` exists. It exits once `/exit` does.
fn writer_pod(name: &str) -> Value {
    let line = "until test -e /scratch/fill; do sleep 1; done; dd if=/dev/zero of=/big bs=1M count=3; \
                touch /full; until test -e /exit; do sleep 1; done";
    let mut pod = pod(name, line, "Always");
    let container = &mut pod["spec"]["containers"][0];
    container["resources"] = json!({"limits": {"ephemeral-storage": "1Mi"}});
    container["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
    pod["spec"]["volumes"] = json!([{"name": "scratch", "emptyDir": {}}]);

    pod
}

/// Waits until a shell line succeeds in the pod.
fn until_exec_succeeds(world: &World, name: &str, line: &str) {
    world.until(line, || world.host(0).run_ok(["skein", "exec", name, "--", "sh", "-c", line]).is_ok());
}

fn pod_uid(world: &World, name: &str) -> String {
    world.get(0, "pod", name)["metadata"]["uid"].as_str().unwrap().into()
}

/// The `pids.max` of a running pod's cgroup, on cgroup v1 or v2.
fn pid_limit(world: &World, name: &str) -> String {
    until_exec_succeeds(world, name, "true");
    let file = format!("{}/limited/pod{}/pids.max", world.host(0).cgroup_parent(), pod_uid(world, name));
    let read = format!("cat /sys/fs/cgroup/pids{file} || cat /sys/fs/cgroup{file}");
    world.run(0, &["sh", "-c", &read]).trim().into()
}

/// Read on the node, because each PID namespace may have its own `pid_max`.
fn default_pid_limit(world: &World) -> String {
    let quarter =
        |name| world.run(0, &["cat", &format!("/proc/sys/kernel/{name}")]).trim().parse::<u64>().unwrap() / 4;
    quarter("pid_max").min(quarter("threads-max")).min(32_768).to_string()
}

/// Lets this process and the agents that it starts hold more connections than the registry does.
fn raise_file_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
}

/// Holds more silent TLS connections than the registry has slots. Returns the HTTP status that another address
/// gets meanwhile ("000" for none).
fn status_at_a_full_registry(world: &World) -> String {
    let client = Client::new(world, 0, "");
    world.until("the registry listens", || client.try_request("GET", "/v2/", "", b"").is_ok());

    let mut open_streams = Vec::new();
    // In batches, so that the handshakes overlap.
    for _ in 0..=REGISTRY_SLOTS / 64 {
        let mut batch: Vec<_> = (0..64).map(|_| client.connect().unwrap()).collect();
        batch.retain_mut(|stream| stream.conn.write_tls(&mut stream.sock).is_ok());
        batch.retain_mut(|stream| stream.conn.complete_io(&mut stream.sock).is_ok());
        open_streams.append(&mut batch);
    }

    assert!(
        open_streams.len() >= REGISTRY_SLOTS,
        "one address may use every free slot, but got {}",
        open_streams.len()
    );
    let curl =
        ["curl", "-sk", "-m", "5", "-o", "/dev/null", "-w", "%{http_code}", "https://127.0.0.1:5000/v2/"];

    world.host(0).run(curl).unwrap().stdout
}

#[test]
fn storage_and_process_limits_are_enforced() {
    let world = World::cluster(1, "exhaustion");
    let limited_pod = |name: &str, line: &str| {
        let mut pod = pod(name, &format!("{line}; sleep 600"), "Always");
        pod["metadata"]["labels"] = json!({"test": "limits"});
        pod["spec"]["terminationGracePeriodSeconds"] = json!(1);

        let container = &mut pod["spec"]["containers"][0];
        container["resources"] = json!({"limits": {"ephemeral-storage": "1Mi", "memory": "64Mi"}});
        container["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
        pod["spec"]["volumes"] = json!([{"name": "scratch", "emptyDir": {}}]);

        pod
    };

    let fill = |path: &str| format!("dd if=/dev/zero of={path} bs=1M count=3");
    let mut exempt_pod = limited_pod("exempt", &fill("/big"));
    exempt_pod["metadata"]["annotations"] =
        json!({"skein.dev/storage-eviction": "false", "note": "a\u{1b}[2Jb"});

    for pod in [exempt_pod, limited_pod("layer", &fill("/big")), limited_pod("volume", &fill("/scratch/big"))]
    {
        world.apply(0, &pod);
    }

    let image = pod("p", "", "Never")["spec"]["containers"][0]["image"].as_str().unwrap().to_string();
    let forks = "for i in $(seq 30); do sleep 1 & done";
    let refusal = world.fails(0, &["skein", "run", "--rm", "--pids-limit", "10", &image, "sh", "-c", forks]);
    assert!(refusal.contains("can't fork"), "{refusal}");

    for (name, cause) in [("layer", "Container "), ("volume", "The pod uses")] {
        world.until("the writer is evicted", || world.get(0, "pod", name)["status"]["reason"] == "Evicted");
        let status = &world.get(0, "pod", name)["status"];
        assert!(status["message"].as_str().unwrap().starts_with(cause), "{status}");
    }

    // A container cannot raise its own memory limit of 64 MiB.
    let read = "cd /sys/fs/cgroup; test -d memory && f=memory/memory.limit_in_bytes || f=memory.max; \
                (echo 99999999 > $f) 2>/dev/null; cat $f";
    assert_eq!(world.run(0, &["skein", "exec", "exempt", "--", "sh", "-c", read]).trim(), "67108864");

    // Control characters do not reach the terminal.
    let description = world.run(0, &["skein", "describe", "pods", "-l", "test=limits"]);
    assert!(description.contains("note=a\\x1b[2Jb") && !description.contains('\u{1b}'), "{description}");

    let delete_output = world.run(0, &["skein", "delete", "pods", "-l", "test=limits", "--wait=false"]);
    assert_eq!(delete_output.lines().count(), 3, "{delete_output}");
}

#[test]
fn full_disk_evicts_writer_and_keeps_container_files() {
    let world = World::without_agents(1, "pressure");
    let data = "/var/lib/skein/pods";
    world.run(0, &["mkdir", "-p", data]);
    world.run(0, &["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "small", data]);
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.form_cluster();

    let sleeper = |name: &str| {
        let mut pod = pod(name, "sleep 600", "Always");
        pod["spec"]["terminationGracePeriodSeconds"] = json!(1);
        pod
    };

    let mut container = sleeper("container");
    container["metadata"]["annotations"] = json!({"skein.dev/container": "true"});
    container["spec"]["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": "1Mi"}});

    for pod in [sleeper("quiet"), sleeper("writer"), container] {
        world.apply(0, &pod);
    }

    world.until("all run", || {
        ["quiet", "writer", "container"].iter().all(|name| world.pod_phase(0, name) == "Running")
    });

    for (name, count) in [("container", "count=2"), ("writer", "count=57")] {
        world.run(
            0,
            &["skein", "exec", name, "--", "sh", "-c", &format!("dd if=/dev/zero of=/big bs=1M {count}")],
        );
    }

    world.until("the container is stopped", || {
        world.get(0, "pod", "container")["status"]["containerStatuses"][0]["state"]["terminated"].is_object()
    });
    world.until("the writer is evicted", || world.get(0, "pod", "writer")["status"]["reason"] == "Evicted");
    assert_eq!(world.pod_phase(0, "quiet"), "Running");

    world.run(0, &["skein", "start", "container"]);
    world.run(0, &["skein", "exec", "container", "--", "sh", "-c", "test -s /big"]);
}

#[test]
fn pod_of_0_1_0_stays_exempt_from_limits() {
    let world = &World::cluster(1, "exempt");
    let host = world.host(0);
    world.apply(0, &writer_pod("old"));
    assert_eq!(pid_limit(world, "old"), default_pid_limit(world));

    let record = host.data_path().join(format!("pods/{}/pod.json", pod_uid(world, "old")));
    // The pod's cgroup, with its limit, goes with the node. What remains is the record that 0.1.0 would have left.
    host.kill(KillMode::Silent).unwrap();

    let mut spec: Value = serde_json::from_str(&std::fs::read_to_string(&record).unwrap()).unwrap();
    for field in ["has_limits", "pids_limit"] {
        spec.as_object_mut().unwrap().remove(field).unwrap();
    }

    std::fs::write(&record, spec.to_string()).unwrap();
    let boot = || {
        host.boot().unwrap();
        host.start_agent().unwrap();
    };
    boot();
    assert_eq!(pid_limit(world, "old"), "max");

    // The second reboot reads the record that this version has written.
    host.kill(KillMode::Silent).unwrap();
    boot();
    until_exec_succeeds(world, "old", "touch /scratch/fill /exit");

    // A restarted container has a new writable layer.
    until_exec_succeeds(world, "old", "test ! -e /exit && test -e /full");
    assert_eq!(pid_limit(world, "old"), "max");

    // By the time that a later pod is evicted, this one has been checked too.
    world.apply(0, &writer_pod("new"));
    until_exec_succeeds(world, "new", "touch /scratch/fill");
    world.until("the new pod is evicted", || world.get(0, "pod", "new")["status"]["reason"] == "Evicted");
    assert_eq!(world.pod_phase(0, "old"), "Running");
}

#[test]
fn idle_clients_block_nobody_and_flags_lift_limits() {
    raise_file_limit();
    let world = &World::cluster(1, "opt-out");
    let storage = || world.get(0, "node", "host1")["status"]["allocatable"]["ephemeral-storage"].clone();
    world.until("the node reports its disk", || storage().is_string());
    assert_eq!(status_at_a_full_registry(world), "401");

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    let flags = ["--pod-max-pids=-1", "--no-storage-eviction", "--no-client-limits"];
    world.host(0).start_agent_with(&flags, true).unwrap();
    world.until("the node stops reporting its disk", || {
        world.get(0, "node", "host1").is_object() && storage().is_null()
    });

    // An `emptyDir` limit still applies. Its eviction shows that the earlier pod has been checked too.
    let mut later_pod = pod("later", "dd if=/dev/zero of=/scratch/big bs=1M count=3; sleep 600", "Always");
    later_pod["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "scratch", "mountPath": "/scratch"}]);
    later_pod["spec"]["volumes"] = json!([{"name": "scratch", "emptyDir": {"sizeLimit": "1Mi"}}]);
    world.apply(0, &writer_pod("free"));
    assert_eq!(pid_limit(world, "free"), "max");

    until_exec_succeeds(world, "free", "touch /scratch/fill; test -e /full");
    world.apply(0, &later_pod);
    assert_eq!(status_at_a_full_registry(world), "000", "no connection is closed to make room");

    world.until("the later pod is evicted", || world.get(0, "pod", "later")["status"]["reason"] == "Evicted");
    assert_eq!(world.pod_phase(0, "free"), "Running");
}
