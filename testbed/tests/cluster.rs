//! End-to-end tests on hosts made of namespaces, with real agents, containers and clients.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

#[path = "cluster/acme.rs"]
mod acme;
#[path = "cluster/addresses.rs"]
mod addresses;
#[path = "cluster/admission.rs"]
mod admission;
#[path = "cluster/api.rs"]
mod api;
#[path = "cluster/api_client.rs"]
mod api_client;
#[path = "cluster/applications.rs"]
mod applications;
#[path = "cluster/backups.rs"]
mod backups;
#[path = "cluster/build_contexts.rs"]
mod build_contexts;
#[path = "cluster/builds.rs"]
mod builds;
#[path = "cluster/cases.rs"]
mod cases;
#[path = "cluster/cautious_failover.rs"]
mod cautious_failover;
#[path = "cluster/cli_compatibility.rs"]
mod cli_compatibility;
#[path = "cluster/cli_output.rs"]
mod cli_output;
#[path = "cluster/cluster_network.rs"]
mod cluster_network;
#[path = "cluster/conformance.rs"]
mod conformance;
#[path = "cluster/connections.rs"]
mod connections;
#[path = "cluster/container_data.rs"]
mod container_data;
#[path = "cluster/container_files.rs"]
mod container_files;
#[path = "cluster/container_lifecycle.rs"]
mod container_lifecycle;
#[path = "cluster/container_networks.rs"]
mod container_networks;
#[path = "cluster/container_requests.rs"]
mod container_requests;
#[path = "cluster/containers.rs"]
mod containers;
#[path = "cluster/controllers.rs"]
mod controllers;
#[path = "cluster/create.rs"]
mod create;
#[path = "cluster/custom_commands.rs"]
mod custom_commands;
#[path = "cluster/custom_resources.rs"]
mod custom_resources;
#[path = "cluster/default_isolation.rs"]
mod default_isolation;
#[path = "cluster/diagnostics.rs"]
mod diagnostics;
#[path = "cluster/disk.rs"]
mod disk;
#[path = "cluster/distant_nodes.rs"]
mod distant_nodes;
#[path = "cluster/distribution.rs"]
mod distribution;
#[path = "cluster/docker_api.rs"]
mod docker_api;
#[path = "cluster/docker_operations.rs"]
mod docker_operations;
#[path = "cluster/doctor.rs"]
mod doctor;
#[path = "cluster/drain.rs"]
mod drain;
#[path = "cluster/drills.rs"]
mod drills;
#[path = "cluster/durability.rs"]
mod durability;
#[path = "cluster/encryption.rs"]
mod encryption;
#[path = "cluster/exhaustion.rs"]
mod exhaustion;
#[path = "cluster/fabric.rs"]
mod fabric;
#[path = "cluster/failing_disk.rs"]
mod failing_disk;
#[path = "cluster/failover_check.rs"]
mod failover_check;
#[path = "cluster/fencing.rs"]
mod fencing;
#[path = "cluster/fitness.rs"]
mod fitness;
#[path = "cluster/getting_started.rs"]
mod getting_started;
#[path = "cluster/healing.rs"]
mod healing;
#[path = "cluster/host_setup.rs"]
mod host_setup;
#[path = "cluster/image_commands.rs"]
mod image_commands;
#[path = "cluster/image_replication.rs"]
mod image_replication;
#[path = "cluster/images.rs"]
mod images;
#[path = "cluster/ingress.rs"]
mod ingress;
#[path = "cluster/interactive_commands.rs"]
mod interactive_commands;
#[path = "cluster/jobs.rs"]
mod jobs;
#[path = "cluster/k3s.rs"]
mod k3s;
#[path = "cluster/keyring.rs"]
mod keyring;
#[path = "cluster/kubectl_streams.rs"]
mod kubectl_streams;
#[path = "cluster/leader_failover.rs"]
mod leader_failover;
#[path = "cluster/leaks.rs"]
mod leaks;
#[path = "cluster/manifest_files.rs"]
mod manifest_files;
#[path = "cluster/members.rs"]
mod members;
#[path = "cluster/monitoring.rs"]
mod monitoring;
#[path = "cluster/networks.rs"]
mod networks;
#[path = "cluster/nfs.rs"]
mod nfs;
#[path = "cluster/node.rs"]
mod node;
#[path = "cluster/node_failures.rs"]
mod node_failures;
#[path = "cluster/node_reconnection.rs"]
mod node_reconnection;
#[path = "cluster/observers.rs"]
mod observers;
#[path = "cluster/partial_failures.rs"]
mod partial_failures;
#[path = "cluster/partitions.rs"]
mod partitions;
#[path = "cluster/pod_lifecycle.rs"]
mod pod_lifecycle;
#[path = "cluster/pod_settings.rs"]
mod pod_settings;
#[path = "cluster/policies.rs"]
mod policies;
#[path = "cluster/ports.rs"]
mod ports;
#[path = "cluster/postgres.rs"]
mod postgres;
#[path = "cluster/probes.rs"]
mod probes;
#[path = "cluster/programs.rs"]
mod programs;
#[path = "cluster/published_addresses.rs"]
mod published_addresses;
#[path = "cluster/pulls.rs"]
mod pulls;
#[path = "cluster/pushes.rs"]
mod pushes;
#[path = "cluster/rbac.rs"]
mod rbac;
#[path = "cluster/readdressing.rs"]
mod readdressing;
#[path = "cluster/real_machines.rs"]
mod real_machines;
#[path = "cluster/rebuild.rs"]
mod rebuild;
#[path = "cluster/recovery.rs"]
mod recovery;
#[path = "cluster/registry.rs"]
mod registry;
#[path = "cluster/registry_client.rs"]
mod registry_client;
#[path = "cluster/released.rs"]
mod released;
#[path = "cluster/restart_without_quorum.rs"]
mod restart_without_quorum;
#[path = "cluster/rollouts.rs"]
mod rollouts;
#[path = "cluster/scenario_drills.rs"]
mod scenario_drills;
#[path = "cluster/scheduling.rs"]
mod scheduling;
#[path = "cluster/secrets.rs"]
mod secrets;
#[path = "cluster/server_side_apply.rs"]
mod server_side_apply;
#[path = "cluster/service_accounts.rs"]
mod service_accounts;
#[path = "cluster/services.rs"]
mod services;
#[path = "cluster/shared.rs"]
mod shared;
#[path = "cluster/slow_disks.rs"]
mod slow_disks;
#[path = "cluster/stacks.rs"]
mod stacks;
#[path = "cluster/stalled_volumes.rs"]
mod stalled_volumes;
#[path = "cluster/stateful_and_daemon_sets.rs"]
mod stateful_and_daemon_sets;
#[path = "cluster/store_stream.rs"]
mod store_stream;
#[path = "cluster/stream_endings.rs"]
mod stream_endings;
#[path = "cluster/tenants.rs"]
mod tenants;
#[path = "cluster/termination.rs"]
mod termination;
#[path = "cluster/upgrade.rs"]
mod upgrade;
#[path = "cluster/upgrade_command.rs"]
mod upgrade_command;
#[path = "cluster/users.rs"]
mod users;
#[path = "cluster/volume_moves.rs"]
mod volume_moves;
#[path = "cluster/volumes.rs"]
mod volumes;
#[path = "cluster/voters.rs"]
mod voters;
#[path = "cluster/watch.rs"]
mod watch;
#[path = "cluster/workloads.rs"]
mod workloads;
#[path = "cluster/world.rs"]
mod world;
#[path = "cluster/wrong_clocks.rs"]
mod wrong_clocks;

use std::time::Duration;

use serde_json::json;
use testbed::Kind;
use world::{World, app, pod};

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
