//! Pod settings as seen from inside the container, failing Jobs, and unschedulable pods.

use serde_json::{Value, json};

use nix::sys::signal::Signal;

use crate::support::cases::{cases, run_in_order};
use crate::support::waits::until_program_is_loaded;
use crate::support::world::{World, pod, web_deployment};

/// A job whose pods run on the first host.
fn job(name: &str, line: &str) -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "spec": {"backoffLimit": 1, "template": {"metadata": {"labels": {"app": name}}, "spec": {
            "restartPolicy": "Never", "nodeSelector": {"kubernetes.io/hostname": "host1"},
            "volumes": [{"name": "v", "hostPath": {"path": "/srv", "type": "Directory"}}],
            "containers": [{"name": "c", "image": "small:1", "command": ["sh", "-c", line],
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}}},
    })
}

/// Seconds from the failure of a Job's first pod to the creation of its second.
fn retry_delay_s(world: &World, app: &str) -> i64 {
    let pods = world.get_list(0, "pods");
    let mut attempts: Vec<&Value> =
        pods.iter().filter(|pod| pod["metadata"]["labels"]["app"] == app).collect();
    let seconds = |value: &Value| value.as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_second();
    attempts.sort_by_key(|pod| seconds(&pod["metadata"]["creationTimestamp"]));
    assert_eq!(attempts.len(), 2, "a first try and a second one: {attempts:?}");
    assert_eq!(attempts[0]["status"]["phase"], "Failed");

    let finished_at = &attempts[0]["status"]["containerStatuses"][0]["state"]["terminated"]["finishedAt"];
    seconds(&attempts[1]["metadata"]["creationTimestamp"]) - seconds(finished_at)
}

fn condition(world: &World, job: &str) -> Option<(String, String)> {
    let object = world.get(0, "job", job);
    let conditions = object["status"]["conditions"].as_array()?.clone();
    let latest = conditions.iter().rfind(|condition| condition["status"] == "True")?;
    Some((latest["type"].as_str()?.to_owned(), latest["reason"].as_str()?.to_owned()))
}

fn jobs_retry_up_to_their_limit(world: &World) {
    let outcome = |kind: &str, reason: &str| Some((kind.to_owned(), reason.to_owned()));
    world.until("the second try succeeds", || {
        condition(world, "again") == outcome("Complete", "CompletionsReached")
    });
    world.until("the limit is reached", || {
        condition(world, "hopeless") == outcome("Failed", "BackoffLimitExceeded")
    });

    let counts = |job: &str| {
        let status = world.get(0, "job", job)["status"].clone();
        ["succeeded", "failed", "active"].map(|field| status[field].as_i64().unwrap_or(0))
    };
    assert_eq!((counts("again"), counts("hopeless")), ([1, 1, 0], [0, 2, 0]));

    for job in ["again", "hopeless"] {
        assert!((10..60).contains(&retry_delay_s(world, job)), "{job}: {} s", retry_delay_s(world, job));
    }

    let pods = world.get_list(0, "pods");
    let is_of_job = |pod: &&Value| pod["metadata"]["labels"]["app"] == "again";
    let second_pod = pods.iter().filter(is_of_job).find(|pod| pod["status"]["phase"] == "Succeeded").unwrap();
    let name = second_pod["metadata"]["name"].as_str().unwrap();
    assert_eq!(world.run(1, &["skein", "logs", name]), "done\n");

    let job_logs = world.host(1).run(["skein", "logs", "job/again"]).unwrap();
    assert_eq!(job_logs.stdout, "done\n", "the last try's");
    assert_eq!(job_logs.stderr, format!("Found 2 pods, using pod/{name}\n"));

    let events = |job: &str| world.run(1, &["skein", "events", "--for", &format!("job/{job}")]);
    for (job, reason) in [("again", "Completed"), ("hopeless", "BackoffLimitExceeded")] {
        let text = events(job);
        assert_eq!(text.matches(&format!("Created pod: {job}-")).count(), 2, "{text}");
        assert!(text.lines().any(|line| line.split_whitespace().any(|word| word == reason)), "{text}");
    }

    let text = world.run(0, &["skein", "describe", "job", "hopeless"]);
    assert!(text.contains("0 Active (0 Ready) / 0 Succeeded / 2 Failed\n"), "{text}");
    assert!(text.contains("Job has reached the specified backoff limit"), "{text}");
}

fn unschedulable_pod_reports_the_reason(world: &World) {
    let mut big_pod = pod("big", "true", "Never");
    big_pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1000"}});
    world.apply(0, &big_pod);

    let explanation = "0/2 nodes are available: 2 Insufficient cpu.";
    for words in [["describe", "pod", "big"].as_slice(), &["events"], &["events", "--for", "pod/big"]] {
        let line: Vec<&str> = ["skein"].iter().chain(words).copied().collect();
        world.until("the scheduler's explanation is shown", || {
            let text = world.run(1, &line);
            text.lines().any(|line| line.contains("FailedScheduling") && line.contains(explanation))
        });
    }

    assert_eq!(world.pod_phase(0, "big"), "Pending");
    let text = world.run(0, &["skein", "describe", "pod", "big"]);
    assert!(
        text.lines().any(|line| line.contains("PodScheduled") && line.contains("Unschedulable")),
        "{text}"
    );
}

fn exec_in_pod(world: &World, words: &[&str]) -> String {
    let line: Vec<&str> = ["skein", "exec", "seen", "--"].iter().chain(words).copied().collect();
    world.run(0, &line)
}

fn container_has_the_settings_of_its_spec(world: &World) {
    // Check both the main process and one started by exec.
    for process in ["1", "self"] {
        let status = exec_in_pod(world, &["cat", &format!("/proc/{process}/status")]);
        let assert_field = |name: &str, value: &str| {
            assert!(status.contains(&format!("{name}:\t{value}\n")), "{name} {value}: {status}");
        };
        assert_field("Seccomp", "2");
        assert_field("NoNewPrivs", "0");

        // Docker's set without MKNOD.
        for set in ["CapEff", "CapPrm", "CapBnd"] {
            assert_field(set, "00000000a00425fb");
        }

        for set in ["CapInh", "CapAmb"] {
            assert_field(set, "0000000000000000");
        }

        assert_eq!(exec_in_pod(world, &["busybox", "readlink", &format!("/proc/{process}/cwd")]), "/www\n");
    }

    assert_eq!(exec_in_pod(world, &["cat", "index.html"]), "hello\n");
    let resolv_conf = exec_in_pod(world, &["cat", "/etc/resolv.conf"]);
    let servers: Vec<&str> =
        resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver ")).collect();
    assert_eq!(servers, ["10.43.0.10", "10.43.0.11"], "{resolv_conf}");

    // On v1 a container sees no cgroup tree; the host does.
    let script = "for tree in /sys/fs/cgroup/memory /sys/fs/cgroup; do find $tree$1 -name memory.limit_in_bytes -o -name memory.max; done 2>/dev/null | xargs cat";
    let limits = world.run(1, &["sh", "-c", script, "look", &world.host(1).cgroup_parent()]);
    assert!(limits.lines().any(|line| line == (48 << 20).to_string()), "{limits}");
}

fn dns_works_while_the_local_agent_is_down(world: &World) {
    let url = "http://web.default.svc.cluster.local/";
    let wget = ["wget", "-q", "-O", "-", url];
    world.until("the name is found", || {
        let words: Vec<&str> = ["skein", "exec", "seen", "--"].iter().chain(&wget).copied().collect();
        world.host(0).run(words).unwrap().stdout == "hello\n"
    });

    let pid = until_program_is_loaded(world, 1, "sleep 4711").to_string();
    let enter = ["nsenter", "-t", &pid, "-m", "-n", "--"];
    let wget_in_pod: Vec<&str> = enter.iter().chain(&["/bin/busybox"]).chain(&wget).copied().collect();
    assert_eq!(world.run(1, &wget_in_pod), "hello\n");

    let agent = world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    assert!(agent.is_some() && world.host(1).agent_pid().unwrap().is_none());

    for _ in 0..3 {
        assert_eq!(world.run(1, &wget_in_pod), "hello\n", "another node responds");
    }

    let lookup = ["nslookup", "web.default.svc.cluster.local", "10.43.0.10"];
    let lookup: Vec<&str> =
        enter.iter().chain(&["/bin/busybox", "timeout", "2"]).chain(&lookup).copied().collect();
    assert!(
        world.host(1).run(lookup.clone()).unwrap().success(),
        "another node responds at the local agent's address"
    );

    let log = || world.testbed.logs("host2").unwrap();
    let is_about_dns = |line: &&str| line.contains("hickory") || line.contains("web.default.svc");
    assert_eq!(log().lines().find(is_about_dns), None, "queries leave no line");

    world.host(1).start_agent_with(&["--log", "info,hickory_server=info"], true).unwrap();
    world.until("its agent is back", || world.status(1).is_some());
    world.until("queries are logged if the filter says so", || {
        world.host(1).run(lookup.clone()).unwrap().success() && log().lines().any(|line| is_about_dns(&line))
    });
}

#[test]
fn pod_settings_and_job_retries() {
    let world = World::cluster(2, "inside");
    // Retries are ten seconds apart, so the other checks run in between.
    world.apply(0, &job("again", "[ -e /v/tried ] && echo done && exit 0; touch /v/tried; exit 1"));
    world.apply(0, &job("hopeless", "exit 3"));

    let mut web = web_deployment("web", 1);
    web["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "host1"});
    world.apply(0, &web);

    world.apply(
        0,
        &json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]},
        }),
    );

    let mut inspected_pod = pod("seen", "exec sleep 4711", "Always");
    inspected_pod["spec"]["nodeName"] = json!("host2");
    inspected_pod["spec"]["containers"][0]["workingDir"] = json!("/www");
    inspected_pod["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "48Mi"}});
    world.apply(0, &inspected_pod);
    world.until("the pod runs", || world.pod_phase(0, "seen") == "Running");

    run_in_order(cases![
        unschedulable_pod_reports_the_reason(&world),
        container_has_the_settings_of_its_spec(&world),
        dns_works_while_the_local_agent_is_down(&world),
        jobs_retry_up_to_their_limit(&world),
    ]);
}
