//! The resources that pods hold on a node, and their release when the pods end.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::leaks::{added_lines, resources_of};
use crate::support::world::{World, pod};

/// Sets the number of pods in the leak test. `make leaks` uses 200.
const POD_COUNT_VARIABLE: &str = "SKEIN_TEST_PODS";

/// What the pods directory holds without any pod.
const PERMANENT_ENTRIES: [&str; 4] = [".created-containers", ".created-pods", ".deleted", ".logs"];

fn until_as_before(world: &World, what: &str, before: &[String]) {
    let outcome = testbed::clock::poll(Duration::from_secs(60), Duration::from_millis(200), || {
        (resources_of(world.host(0)) == before).then_some(())
    });
    let current = resources_of(world.host(0));
    assert!(
        outcome.is_some(),
        "{what}: left\n{}\nmissing\n{}",
        added_lines(&current, before),
        added_lines(before, &current)
    );
}

/// The resources of a host after its first pod, which unpacks layers and creates directories.
fn idle_resources(world: &World) -> Vec<String> {
    world.apply(0, &pod("warm", "true", "Never"));
    world.until("the first pod has ended", || world.pod_phase(0, "warm") == "Succeeded");
    world.run(0, &["skein", "delete", "pod", "warm"]);
    world.until("it is gone", || world.get_list(0, "pods").is_empty());

    let mut previous = Vec::new();
    // A pod without a grace period leaves the API first, and the node a moment later.
    world.until("its resources are released", || {
        let current = resources_of(world.host(0));
        let is_stable = current == previous;
        let is_permanent = |line: &str| {
            PERMANENT_ENTRIES.iter().any(|name| line.ends_with(name)) || line.ends_with("/.skein")
        };
        let has_pod_files = current.iter().any(|line| line.contains("/pods/") && !is_permanent(line));
        previous = current;
        is_stable && !has_pod_files
    });

    previous
}

fn container_status(world: &World, name: &str) -> Value {
    world.get(0, "pod", name)["status"]["containerStatuses"][0].clone()
}

/// The PIDs, as the host sees them, of all processes that have `word` among their arguments.
fn pids_with_argument(world: &World, word: &str) -> Vec<i32> {
    let line = r#"for p in /proc/[0-9]*; do tr '\0' '\n' < $p/cmdline | grep -qx -e "$1" && echo ${p#/proc/}; done; true"#;
    let text = world.host(0).run_ok(["sh", "-c", line, "look", word]).unwrap();
    text.lines()
        .filter_map(|line| line.trim().parse().ok())
        .filter(|pid| is_alive(world, *pid, word))
        .collect()
}

/// Excludes the shell that searched, which has the same argument and has exited by now.
fn is_alive(world: &World, pid: i32, word: &str) -> bool {
    let line = format!("tr '\\0' '\\n' < /proc/{pid}/cmdline | grep -qx -e {word}");
    world.host(0).run(["sh", "-c", &line]).unwrap().success()
}

#[test]
fn finished_pod_releases_all_but_its_logs() {
    let world = World::cluster(1, "ended");
    let before = idle_resources(&world);
    let mut job = pod("j", "echo from the job; echo x > /dev/shm/x; echo y > /v/y; exit 3", "Never");
    job["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {"medium": "Memory"}}]);
    job["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    world.apply(0, &job);
    world.until("the pod has failed", || world.pod_phase(0, "j") == "Failed");

    let status = world.get(0, "pod", "j")["status"].clone();
    let is_pod_file =
        |line: &String| line.starts_with("/var/lib/skein/pods/") || line.starts_with("/var/log/");
    let held_resources = || -> Vec<String> {
        let current = resources_of(world.host(0));
        added_lines(&current, &before).lines().map(String::from).filter(|line| !is_pod_file(line)).collect()
    };
    world.until("it holds nothing but files", || held_resources().is_empty());
    assert!(pids_with_argument(&world, "shim").is_empty(), "no shim");

    let files = added_lines(&resources_of(world.host(0)), &before);
    assert!(!files.contains("/upper") && !files.contains("/volumes"), "only records and logs: {files}");

    let assert_unchanged = || {
        assert_eq!(world.run(0, &["skein", "logs", "j"]), "from the job\n");
        assert_eq!(world.get(0, "pod", "j")["status"], status);
        assert_eq!(status["containerStatuses"][0]["state"]["terminated"]["exitCode"], 3);
        assert!(held_resources().is_empty(), "not brought back: {:?}", held_resources());
    };

    assert_unchanged();
    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).wait_for_new_agent(agent, Duration::from_secs(5)).unwrap();
    world.until("the API is back", || world.status(0).is_some_and(|status| status["leader"] == "host1"));

    // Once a pod that was created after the restart has run, the agent has checked all its pods.
    world.apply(0, &pod("after", "true", "Never"));
    world.until("a later pod has ended", || world.pod_phase(0, "after") == "Succeeded");

    world.run(0, &["skein", "delete", "pod", "after"]);
    world.until("it is gone", || world.get_list(0, "pods").len() == 1);
    world.until("nothing of it is left", || held_resources().is_empty());
    assert_unchanged();
    world.run(0, &["skein", "delete", "pod", "j"]);
    until_as_before(&world, "the deleted pod", &before);
}

#[test]
fn killed_shim_is_reported_and_restarted() {
    let world = World::cluster(1, "shim");
    let before = idle_resources(&world);
    // 4711 is an arbitrary number by which its processes are found.
    world.apply(0, &pod("p", "sleep 4711 & exec sleep 4711", "Always"));

    for (restarts, agent_lives) in [true, false].into_iter().enumerate() {
        world.until("the pod runs", || {
            let pod = container_status(&world, "p");
            pod["state"].get("running").is_some() && pod["restartCount"] == restarts
        });
        world.until("both its processes run", || pids_with_argument(&world, "4711").len() == 2);

        let shim = pids_with_argument(&world, "shim");
        let old_pids = pids_with_argument(&world, "4711");
        assert_eq!((shim.len(), old_pids.len()), (1, 2), "{shim:?} {old_pids:?}");

        if !agent_lives {
            world.host(0).stop_agent(Signal::SIGKILL).unwrap();
        }

        world.run(0, &["sh", "-c", &format!("kill -KILL {}", shim[0])]);
        if !agent_lives {
            world.host(0).start_agent().unwrap();
        }

        world.until("its container was lost with the shim", || {
            container_status(&world, "p")["lastState"]["terminated"]["reason"] == "ShimLost"
        });
        world.until("the old processes are dead", || {
            let current_pids = pids_with_argument(&world, "4711");
            old_pids.iter().all(|pid| !current_pids.contains(pid))
        });
        // The second restart waits out its back-off, so only the first one is waited for.
    }

    let termination = container_status(&world, "p")["lastState"]["terminated"].clone();
    assert_eq!((termination["exitCode"].as_i64(), termination["signal"].as_i64()), (Some(137), Some(9)));

    world.run(0, &["skein", "delete", "pod", "p"]);
    until_as_before(&world, "after two lost shims", &before);
}

#[test]
fn lost_shim_fails_a_pod_that_never_restarts() {
    let world = World::cluster(1, "never");
    world.apply(0, &pod("n", "exec sleep 4711", "Never"));
    world.until("the pod runs", || world.pod_phase(0, "n") == "Running");

    let shim = pids_with_argument(&world, "shim")[0];
    world.run(0, &["sh", "-c", &format!("kill -KILL {shim}")]);
    world.until("the pod has failed", || world.pod_phase(0, "n") == "Failed");
    assert_eq!(container_status(&world, "n")["state"]["terminated"]["reason"], "ShimLost");

    world.until("its process is dead", || pids_with_argument(&world, "4711").is_empty());
}

/// Four kinds of pods in turn: one that runs, one that finishes, one that keeps failing, and one with volumes and several containers.
fn numbered_pod(number: usize) -> Value {
    let name = format!("many-{number}");
    match number % 4 {
        0 => pod(&name, "exec sleep 1000", "Always"),
        1 => pod(&name, "echo done", "Never"),
        2 => pod(&name, "exit 1", "OnFailure"),
        _ => {
            let mut pod = pod(&name, "exec sleep 1000", "Always");
            let spec = &mut pod["spec"];
            spec["volumes"] =
                json!([{"name": "m", "emptyDir": {"medium": "Memory"}}, {"name": "d", "emptyDir": {}}]);

            let mounts =
                json!([{"name": "m", "mountPath": "/m"}, {"name": "d", "mountPath": "/d", "subPath": "a/b"}]);
            spec["containers"][0]["volumeMounts"] = mounts.clone();

            let second = json!({"name": "two", "image": "small:1", "command": ["sleep", "1000"], "volumeMounts": mounts});
            spec["containers"].as_array_mut().unwrap().push(second);
            spec["initContainers"] = json!([{"name": "first", "image": "small:1", "command": ["true"]}]);

            pod
        }
    }
}

fn has_started(pod: &Value) -> bool {
    let phase = pod["status"]["phase"].as_str().unwrap_or("");
    matches!(phase, "Running" | "Succeeded" | "Failed")
}

#[test]
fn many_pods_leak_nothing() {
    let count: usize =
        std::env::var(POD_COUNT_VARIABLE).ok().and_then(|text| text.parse().ok()).unwrap_or(40);
    let world = World::cluster(1, "many");
    let before = idle_resources(&world);
    let started = testbed::clock::now();

    // A node takes 110 pods at a time.
    let numbers: Vec<usize> = (0..count).collect();
    for wave in numbers.chunks(50) {
        let documents: Vec<String> = wave.iter().map(|number| numbered_pod(*number).to_string()).collect();
        let file = world.host(0).srv_path().join("many.yaml");
        std::fs::write(&file, documents.join("\n---\n")).unwrap();
        world.run(0, &["skein", "apply", "-f", "/srv/many.yaml"]);
        world.until("all pods of the wave have begun", || {
            let pods = world.get_list(0, "pods");
            pods.len() == wave.len() && pods.iter().all(has_started)
        });

        if wave[0] > 0 || count <= 50 {
            // The next agent adopts the running pods.
            let agent = world.host(0).agent_pid().unwrap();
            world.host(0).kill_agent(Signal::SIGKILL).unwrap();
            world.host(0).wait_for_new_agent(agent, Duration::from_secs(5)).unwrap();
            world.until("the API is back", || {
                world.status(0).is_some_and(|status| status["leader"] == "host1")
            });
        }

        for number in wave {
            let path = format!("/api/v1/namespaces/default/pods/many-{number}");
            world.api(0).delete(&path).unwrap();
        }

        world.until("the wave is gone", || world.get_list(0, "pods").is_empty());
    }

    until_as_before(&world, "many pods", &before);
    let entries = Path::new(&world.host(0).data_path()).join("pods").read_dir().unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.retain(|name| !PERMANENT_ENTRIES.iter().any(|permanent| name == permanent));
    assert!(names.is_empty(), "only their logs remain: {names:?}");

    println!("{count} pods came and went in {:.1} s", (testbed::clock::now() - started).as_secs_f64());
}

pub fn containers_stop_together_or_are_killed(world: &World) {
    // Each container exits only once all others have received SIGTERM, so stopping them one by one would hang.
    let line = |name: &str, others: [&str; 2]| {
        let checks: Vec<String> = others.iter().map(|other| format!("test -e /v/{other}")).collect();
        let wait = checks.join(" && ");
        format!(
            "trap 'touch /v/{name}; while ! {{ {wait}; }}; do sleep 0.01; done; exit 0' TERM; echo ready; while :; do sleep 0.01; done"
        )
    };

    let mut three_container_pod = pod("t", &line("a", ["b", "d"]), "Never");
    let spec = &mut three_container_pod["spec"];
    spec["terminationGracePeriodSeconds"] = json!(30);
    spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);

    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    spec["containers"][0]["volumeMounts"] = mounts.clone();

    for (name, script) in [("b", line("b", ["a", "d"])), ("d", line("d", ["a", "b"]))] {
        let container = json!({"name": name, "image": "small:1", "command": ["sh", "-c", script], "volumeMounts": mounts});
        spec["containers"].as_array_mut().unwrap().push(container);
    }

    world.apply(0, &three_container_pod);
    world.until("all listen", || {
        ["c", "b", "d"]
            .iter()
            .all(|name| world.host(0).run(["skein", "logs", "t", "-c", name]).unwrap().stdout == "ready\n")
    });

    let api = world.api(0);
    world.api(0).delete("/api/v1/namespaces/default/pods/t").unwrap();
    world.until("it is gone", || {
        let pod = api.get("/api/v1/namespaces/default/pods/t").unwrap_or(Value::Null);
        pod.is_null()
    });

    let events = world.run(0, &["skein", "events", "--for", "pod/t"]);
    assert!(events.contains("Stopping container"), "{events}");

    let mut deaf_pod = pod("deaf", "trap '' TERM; echo ready; while :; do sleep 0.01; done", "Never");
    deaf_pod["spec"]["terminationGracePeriodSeconds"] = json!(1);
    world.apply(0, &deaf_pod);
    world.until("it is deaf", || world.host(0).run(["skein", "logs", "deaf"]).unwrap().stdout == "ready\n");
    world.run(0, &["skein", "delete", "pod", "deaf"]);
    world.until("it was killed", || world.get(0, "pod", "deaf").is_null());
}
