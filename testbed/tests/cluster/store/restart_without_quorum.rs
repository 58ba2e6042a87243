//! What a node serves and runs when it restarts without a quorum.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::disks::CONFIG_MAPS_PATH;
use crate::support::shell::{expect_exit, expect_success};
use crate::support::world::{World, web_deployment};

#[test]
fn restarted_node_serves_only_committed_state() {
    let world = World::cluster(3, "alone");
    let survivor = world.leader(0).unwrap();
    let write = |n: u32| {
        let body = json!({"metadata": {"name": format!("m{n}")}});
        world.api(survivor).post(CONFIG_MAPS_PATH, &body).is_ok()
    };
    assert!((0..30).all(write), "writes succeed with three voters");

    let others = || (0..3).filter(|index| *index != survivor);
    let signal = |index: usize, signal: &str| {
        let pid = world.host(index).agent_pid().unwrap().unwrap().to_string();
        world.run(index, &["kill", signal, &pid]);
    };

    for index in others() {
        signal(index, "-STOP");
    }

    // Each thread stops only when it is next scheduled, which takes a while under load.
    for index in others() {
        let pid = world.host(index).agent_pid().unwrap().unwrap();
        let line = format!("grep -h ^State /proc/{pid}/task/*/status");
        world.until("it has stopped", || {
            world.run(index, &["sh", "-c", &line]).lines().all(|state| state.contains("T (stopped)"))
        });
    }

    // It is still the leader for a moment, and appends an entry that no other node receives.
    assert!(!write(30), "the write cannot be committed");

    let old_pid = world.host(survivor).agent_pid().unwrap().unwrap();
    world.host(survivor).kill_agent(Signal::SIGKILL).unwrap();
    world.host(survivor).wait_for_new_agent(Some(old_pid), Duration::from_secs(5)).unwrap();

    let mut names = Vec::new();
    world.until("it shows what it has", || {
        let list =
            world.api(survivor).get(&format!("{CONFIG_MAPS_PATH}?resourceVersion=0")).unwrap_or_default();
        let items = list["items"].as_array().cloned().unwrap_or_default();
        names = items.iter().filter_map(|item| item["metadata"]["name"].as_str().map(String::from)).collect();
        !names.is_empty()
    });

    assert!((0..30).all(|n| names.contains(&format!("m{n}"))), "all that was acknowledged: {names:?}");
    assert!(!names.contains(&"m30".to_owned()), "the uncommitted write is not visible");

    let socket = ["--unix-socket", "/run/skein/agent.sock"];
    let read = |version: &str| {
        let url = format!("http://skein{CONFIG_MAPS_PATH}/m1{version}");
        world.run(survivor, &["curl", "-s", "-D", "-", socket[0], socket[1], &url])
    };
    let local_read = read("?resourceVersion=0");
    assert!(
        local_read.contains("200 OK") && local_read.contains("no quorum has confirmed"),
        "the response has a warning: {local_read}"
    );
    assert!(read("").contains(" 503 "), "a linearizable read is refused");

    for index in others() {
        signal(index, "-CONT");
    }

    world.until("the warning ends once there is a quorum", || {
        !read("?resourceVersion=0").contains("no quorum")
    });
}

/// Starts workloads on the second node. Each appends a line to the file of its name in /srv whenever it starts.
fn start_workloads(world: &World) {
    let script = |name: &str| format!("echo started; echo >>/srv/{name}; exec httpd -f -p 8080 -h /www");
    expect_success(world, 0, "skein create secret generic key --from-literal=KEY=value");

    for (kind, name) in [("DaemonSet", "daemon"), ("DaemonSet", "secret"), ("Deployment", "replica")] {
        let mut workload = web_deployment(name, 1);
        workload["kind"] = json!(kind);
        workload["spec"].as_object_mut().unwrap().remove("replicas");

        let spec = &mut workload["spec"]["template"]["spec"];
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": "host2"});
        spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);

        let container = &mut spec["containers"][0];
        container["command"][2] = json!(script(name));
        container["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
        if name == "secret" {
            container["envFrom"] = json!([{"secretRef": {"name": "key", "optional": true}}]);
        }
        world.apply(0, &workload);
    }

    for (name, flags) in
        [("always", "-p 8081:8080"), ("movable", "--reschedule"), ("volume", "-v data:/data")]
    {
        let run = format!("skein run -d --name {name} --restart always -v /srv:/srv {flags} small:1");
        expect_success(world, 1, &format!("{run} sh -c '{}'", script(name)));
    }
}

#[test]
fn reboot_starts_only_what_cannot_run_elsewhere() {
    const STARTING_WORKLOADS: [&str; 2] = ["daemon", "always"];
    const WAITING_WORKLOADS: [&str; 4] = ["secret", "replica", "movable", "volume"];

    let world = World::cluster(2, "no-quorum");
    let node = world.host(1);
    let start_count = |name: &str| std::fs::read(node.srv_path().join(name)).unwrap_or_default().len();
    let all_run = |restarts: usize| {
        let pods = world.api(1).get("/api/v1/namespaces/default/pods").unwrap_or_default();
        let statuses =
            pods["items"].as_array().into_iter().flatten().map(|pod| &pod["status"]["containerStatuses"][0]);
        let running = statuses.filter(|status| status["ready"] == true && status["restartCount"] == restarts);

        running.count() == 6
            && STARTING_WORKLOADS
                .iter()
                .chain(&WAITING_WORKLOADS)
                .all(|name| start_count(name) == restarts + 1)
    };
    start_workloads(&world);
    world.until("all pods run", || all_run(0));
    let daemon = world.pod_names(1, "daemon").remove(0);

    // Lose the quorum, then reboot the remaining node.
    world.host(0).kill(KillMode::Silent).unwrap();
    expect_exit(&world, 1, "skein logs always", 0, "started");

    node.kill(KillMode::Silent).unwrap();
    node.boot().unwrap();
    node.start_agent().unwrap();
    world.until("the node's own pods start", || STARTING_WORKLOADS.map(start_count) == [2; 2]);
    world.until("the published port answers", || {
        world.http(&format!("{}:8081", node.address())).is_some_and(|response| response.contains("hello"))
    });

    // Each command waits for a quorum first, so they run together.
    let commands =
        format!("skein logs {daemon} & skein ps -a --format '{{{{.Names}}}} {{{{.State}}}}'; wait");
    let output = expect_success(&world, 1, &commands);
    for text in ["started", "always running", "movable exited", "volume exited", "cannot reach a quorum"] {
        assert!(output.contains(text), "{text}: {output}");
    }
    world.until("the status says what runs", || {
        world.status(1).is_some_and(|status| status["advice"].to_string().contains("a rebooted node starts"))
    });
    assert_eq!(WAITING_WORKLOADS.map(start_count), [1; 4]);

    world.host(0).boot().unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the others start, and all are reported with one restart", || all_run(1));
}
