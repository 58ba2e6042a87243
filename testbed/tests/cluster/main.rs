//! End-to-end tests on hosts made of namespaces, with real agents, containers and clients.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

mod api;
mod cli;
mod docker;
mod failover;
mod images;
mod network;
mod operations;
mod programs;
mod security;
mod shared;
mod storage;
mod store;
mod support;
mod upgrade;
mod workloads;

use std::time::Duration;

use serde_json::json;
use support::world::{World, app, pod};
use testbed::Kind;

#[test]
fn single_node_survives_agent_and_host_kills() {
    let world = World::cluster(1, "one");
    world.apply(0, &pod("p", "sleep 1000", "Always"));
    world.until("the pod runs", || world.phase(0, "p") == "Running");

    let before = world.get(0, "pod", "p");
    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(nix::sys::signal::Signal::SIGKILL).unwrap();
    world.host(0).agent_after(agent, Duration::from_secs(5)).unwrap();
    world.until("the API is back", || world.status(0).is_some_and(|status| status["leader"] == "host1"));

    let after = world.get(0, "pod", "p");
    let container = |pod: &serde_json::Value| pod["status"]["containerStatuses"][0].clone();
    assert_eq!(container(&before)["state"], container(&after)["state"], "the container was not restarted");

    world.host(0).kill(Kind::Silent).unwrap();
    world.host(0).boot().unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the pod runs again after the boot", || {
        let pod = world.get(0, "pod", "p");
        pod["status"]["phase"] == "Running" && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    });
    assert_eq!(
        world.get(0, "pod", "p")["metadata"]["uid"],
        before["metadata"]["uid"],
        "same state, same identities"
    );
}

#[test]
fn failed_joins_change_nothing_and_name_the_remedy() {
    let world = World::unjoined(2, "errors");
    let refused = |host: usize, words: &[&str]| world.fails(host, words);
    assert!(refused(0, &["skein", "get", "pods"]).contains("run 'skein init' or 'skein join"));
    assert!(
        refused(0, &["skein", "join", "10.77.0.12", "--token", "rubbish"]).contains("invalid join token")
    );

    world.run(0, &["skein", "init"]);
    let join = world.join_command(0);
    let other_cluster = format!("skein1.{}.{}", "0".repeat(64), "a".repeat(32));
    assert!(
        refused(1, &["skein", "join", "10.77.0.11", "--token", &other_cluster])
            .contains("cannot verify the node at")
    );

    let wrong_secret = format!("{}x", &join[4][..join[4].len() - 1]);
    assert!(
        refused(1, &["skein", "join", "10.77.0.11", "--token", &wrong_secret])
            .contains("the join token is unknown")
    );
    assert!(
        refused(1, &["skein", "join", "10.77.0.99", "--token", &join[4]])
            .contains("no response from 10.77.0.99:7443")
    );
    assert!(
        refused(1, &["skein", "join", "10.77.0.11", "--token", &join[4], "--name", "host1"])
            .contains("is taken by another node")
    );

    let status = world.status(0).unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 1, "nobody has joined: {status}");

    world.run(1, &["skein", "join", "10.77.0.11", "--token", &join[4]]);
    world.until("two members", || {
        world.status(1).is_some_and(|status| status["members"].as_array().map_or(0, Vec::len) == 2)
    });
    assert!(refused(0, &["skein", "init"]).contains("is already a member of a cluster"));
}

#[test]
fn state_survives_killing_every_agent_at_once() {
    let world = World::cluster(3, "three");
    world.apply(
        1,
        &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"k": "v"}}),
    );
    let before = world.status(0).unwrap();
    assert_eq!(before["voters"].as_array().unwrap().len(), 3);

    let identities = |status: &serde_json::Value| -> Vec<(String, String)> {
        let members = status["members"].as_array().unwrap();
        let text = |member: &serde_json::Value, field: &str| member[field].to_string();
        members.iter().map(|member| (text(member, "name"), text(member, "id"))).collect()
    };

    let ids = identities(&before);
    assert!(ids.len() == 3 && ids.iter().all(|(_, id)| id != "null"), "{ids:?}");

    for host in 0..3 {
        world.host(host).kill_agent(nix::sys::signal::Signal::SIGKILL).unwrap();
    }

    world.until("a leader again", || world.status(2).is_some_and(|status| status["leader"].is_string()));
    for host in 0..3 {
        assert_eq!(world.get(host, "configmap", "c")["data"]["k"], "v", "read at host{}", host + 1);
    }

    let after = world.status(0).unwrap();
    assert_eq!(before["cluster"], after["cluster"]);
    assert_eq!(before["voters"], after["voters"]);

    for host in 0..3 {
        assert_eq!(identities(&world.status(host).unwrap()), ids, "as host{} knows them", host + 1);
    }
}

#[test]
fn dead_node_is_replaced_and_cleans_up_on_return() {
    let world = World::cluster(3, "death");
    world.load_image(0);
    world.apply(0, &app("web", 6));
    world.until("six pods run", || world.running(0, "web").len() == 6);

    let victim = world.follower();
    let name = world.host(victim).name().to_string();
    assert!(world.running(0, "web").contains(&name), "pods are spread over all hosts");

    world.host(victim).kill(Kind::Silent).unwrap();
    let witness = (0..3).find(|index| *index != victim).unwrap();
    world.until("six pods run on the other two", || {
        let nodes = world.running(witness, "web");
        nodes.len() == 6 && !nodes.contains(&name)
    });
    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();

    world.until("the machine is back", || {
        let status = world.status(witness);
        status.is_some_and(|status| {
            status["members"].as_array().unwrap().iter().all(|member| member["state"] == "alive")
        })
    });

    world.until("its old pods are removed", || {
        let shims = world.host(victim).run(["sh", "-c", "ls /run/skein/pods 2>/dev/null | wc -l"]).unwrap();
        shims.stdout.trim() == "0"
    });
    assert_eq!(world.running(witness, "web").len(), 6, "no surplus pods");
}

pub fn service_names_and_node_ports_work_everywhere(world: &World) {
    world.apply(0, &app("served", 3));
    world.apply(0, &json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "served"},
        "spec": {"type": "NodePort", "selector": {"app": "served"}, "ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080}]},
    }));
    world.until("three pods run", || world.running(0, "served").len() == 3);

    let name = world.pods(0, "served")[0].clone();
    world.until("the service answers by name inside a pod", || {
        let output = world.host(0).run([
            "skein",
            "exec",
            &name,
            "--",
            "wget",
            "-q",
            "-O",
            "-",
            "http://served.default.svc.cluster.local/",
        ]);

        output.is_ok_and(|output| output.stdout == "hello\n")
    });

    for host in 1..=3 {
        let address = format!("10.77.0.1{host}:30080");
        world.until("the node port answers from outside", || {
            world.http(&address).is_some_and(|text| text.ends_with("hello\n"))
        });
    }

    // Repeated, to reach both local and remote endpoints.
    for _ in 0..9 {
        assert_eq!(world.run(0, &["curl", "-sm", "5", "http://localhost:30080/"]), "hello\n");
    }

    world.run(0, &["skein", "scale", "deployment/served", "--replicas", "0"]);
    world.until("without endpoints the connection is refused at once", || {
        let refused =
            world.bed.outside().connect("10.77.0.11:30080".parse().unwrap(), Duration::from_secs(1));
        refused.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    });
}

pub fn jobs_logs_and_exec_work_across_nodes(world: &World) {
    world.apply(0, &json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "count"},
        "spec": {"completions": 2, "parallelism": 2, "template": {"spec": {"restartPolicy": "Never", "containers": [
            {"name": "c", "image": "small:1", "command": ["sh", "-c", "echo one; echo two >&2"]}]}}},
    }));

    world.until("the job is complete", || {
        let job = world.get(0, "job", "count");
        job["status"]["succeeded"] == 2 && job["status"]["conditions"].to_string().contains("Complete")
    });
    let text = world.run(1, &["skein", "logs", "job/count"]);
    assert!(text.contains("one\n") && text.contains("two\n"), "{text}");

    let mut sleeper = pod("s", "sleep 1000", "Always");
    sleeper["spec"]["nodeName"] = json!("host2");
    world.apply(0, &sleeper);
    world.until("the pod runs", || world.phase(0, "s") == "Running");

    let echoed = world
        .host(0)
        .command(["skein", "exec", "-i", "s", "--", "cat"])
        .stdin("through two agents")
        .run()
        .unwrap();
    assert_eq!(echoed.stdout, "through two agents");
    assert_eq!(
        world.host(0).run(["skein", "exec", "s", "--", "sh", "-c", "exit 3"]).unwrap().code(),
        Some(3)
    );
}

pub fn bad_input_errors_name_the_remedy(world: &World) {
    let apply = |document: &serde_json::Value| {
        let output =
            world.host(0).command(["skein", "apply", "-f", "-"]).stdin(document.to_string()).run().unwrap();
        format!("{}{}", output.stdout, output.stderr)
    };

    let mut wrong = pod("w", "true", "Always");
    wrong["spec"]["containers"][0]["ports"] = json!([{"containerPort": "http"}]);
    assert!(apply(&wrong).contains("spec.containers[0].ports[0].containerPort: expected an integer"));

    let mut unknown = pod("u", "true", "Always");
    unknown["spec"]["bogus"] = json!(1);
    assert!(apply(&unknown).contains("unknown field \"spec.bogus\""));

    let mut missing = pod("m", "true", "Always");
    missing["spec"]["containers"][0]["image"] = json!("nowhere:1");
    apply(&missing);
    world.until("the missing image is named", || {
        let text = world.run(0, &["skein", "describe", "pod", "m"]);
        text.contains("image nowhere:1 is not in this cluster")
    });

    let archive = testbed::small_image::archive().unwrap();
    let cut = world.host(0).srv_path().join("cut.tar");
    std::fs::write(&cut, &archive[..archive.len() / 2]).unwrap();
    let load = ["skein", "image", "load", "--name", "cut:1", "/srv/cut.tar"];
    assert!(world.fails(0, &load).contains("archive"));

    let mut damaged = archive.clone();
    let at = damaged.len() / 2;
    damaged[at] ^= 1;
    std::fs::write(&cut, &damaged).unwrap();
    assert!(world.fails(0, &load).contains("digest"));

    let images = world.run(0, &["skein", "image", "ls"]);
    assert!(
        images.contains("small:1") && !images.contains("cut:1"),
        "only the whole image is there: {images}"
    );

    let duplicate = world.api(0).post("/api/v1/namespaces/default/pods", &missing).unwrap_err().to_string();
    assert!(duplicate.contains("pods \"m\" already exists"), "{duplicate}");
}

pub fn kubectl_works_unmodified(world: &World) {
    let kubectl = |words: &[&str]| {
        let line: Vec<&str> = ["kubectl", "--kubeconfig", "/srv/kubeconfig", "--cache-dir", "/tmp/kube"]
            .iter()
            .chain(words)
            .copied()
            .collect();
        world.run(0, &line)
    };

    let manifest = world.host(0).srv_path().join("typed.json");
    std::fs::write(&manifest, app("typed", 2).to_string()).unwrap();
    assert_eq!(kubectl(&["apply", "-f", "/srv/typed.json"]).trim(), "deployment.apps/typed created");
    assert_eq!(kubectl(&["apply", "-f", "/srv/typed.json"]).trim(), "deployment.apps/typed unchanged");

    kubectl(&["rollout", "status", "deployment/typed", "--timeout=30s"]);
    assert!(kubectl(&["get", "pods", "-l", "app=typed", "-o", "wide"]).contains("Running"));
    assert!(kubectl(&["get", "deployment", "typed", "-o", "yaml"]).contains("readyReplicas: 2"));

    std::fs::write(&manifest, app("typed", 3).to_string()).unwrap();
    assert_eq!(kubectl(&["apply", "-f", "/srv/typed.json"]).trim(), "deployment.apps/typed configured");

    kubectl(&["scale", "deployment/typed", "--replicas=1"]);
    kubectl(&["rollout", "status", "deployment/typed", "--timeout=30s"]);
    world.until("one pod is left", || world.running(0, "typed").len() == 1);
    let name = world.pods(0, "typed")[0].clone();
    assert!(kubectl(&["describe", "pod", &name]).contains("Controlled By:  ReplicaSet/typed-"));
    assert!(kubectl(&["describe", "deployment", "typed"]).contains("NewReplicaSet:"));
    assert!(kubectl(&["describe", "node", "host1"]).contains("PodCIDR:"));
    assert!(kubectl(&["logs", &name]).contains("ready"));

    kubectl(&["delete", "deployment", "typed"]);
    world.until("its pods are gone too", || world.pods(0, "typed").is_empty());
    let anonymous = world.host(0).run(["curl", "-ks", "https://10.77.0.12:6443/api/v1/nodes"]).unwrap();
    assert!(anonymous.stdout.contains("Unauthorized"), "{}", anonymous.stdout);
}
