//! The node network with missing kernel features, other firewalls and stopped agents, and its removal by a reset.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::support::stop::StopOnDrop;
use crate::support::world::{World, pod, web_deployment};

const NODE_PORT: u16 = 30080;

fn member_count(world: &World, index: usize) -> usize {
    world.status(index).map_or(0, |status| status["members"].as_array().map_or(0, Vec::len))
}

fn service() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "selector": {"app": "web"},
            "ports": [{"port": 80, "targetPort": 8080, "nodePort": NODE_PORT}]},
    })
}

fn node_port(host: usize) -> String {
    // The first host's address ends in 11.
    format!("10.77.0.{}:{NODE_PORT}", host + 11)
}

fn responds(world: &World, host: usize) -> bool {
    world.http(&node_port(host)).is_some_and(|text| text.ends_with("hello\n"))
}

/// A cluster with a web server on every host and a node port that leads to them.
fn serving_cluster(hosts: usize, name: &str) -> World {
    serving_cluster_with(hosts, name, &web_deployment("web", hosts as u32))
}

fn serving_cluster_with(hosts: usize, name: &str, deployment: &Value) -> World {
    let world = World::cluster(hosts, name);
    world.apply(0, deployment);
    world.apply(0, &service());
    world.until("the web servers run", || world.running_pod_nodes(0, "web").len() == hosts);

    for host in 0..hosts {
        world.until("the node port answers", || responds(&world, host));
    }

    world
}

#[test]
fn join_without_nft_names_the_package() {
    let world = World::unjoined(2, "no-nft");
    world.run(0, &["skein", "init"]);

    let nft = world.run(1, &["sh", "-c", "command -v nft"]);
    let nft = nft.trim();
    let hidden_path = format!("{nft}.away");
    world.run(1, &["mv", nft, &hidden_path]);

    let join = world.join_command(0);
    let join: Vec<&str> = join.iter().map(String::as_str).collect();
    for words in [vec!["skein", "init"], join.clone()] {
        let text = world.fails(1, &words);
        assert!(
            text.contains("cannot run nft") && text.contains(&portable::packages::Package::Nftables.advice()),
            "{text}"
        );
    }

    assert_eq!(member_count(&world, 0), 1, "no node has joined");
    world.run(1, &["mv", &hidden_path, nft]);
    world.run(1, &join);
    world.until("both are members", || member_count(&world, 1) == 2);
}

#[test]
fn kernel_without_nf_tables_is_refused() {
    let world = World::without_agents(1, "no-nf-tables");
    world.start_agent_under(0, &["without-netfilter"]);
    world.wait_for_unjoined_agent(0);

    let text = world.fails(0, &["skein", "init"]);
    assert!(
        text.contains("this kernel does not support skein's nftables rules") && text.contains("nf_tables"),
        "{text}"
    );
    assert!(text.contains("Protocol not supported"), "the kernel's error: {text}");

    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.run(0, &["skein", "init"]);
    assert_eq!(member_count(&world, 0), 1);
}

#[test]
fn kernel_without_vxlan_is_refused() {
    let world = World::without_agents(2, "no-vxlan");
    world.host(0).start_agent().unwrap();

    world.start_agent_under(1, &["without-vxlan"]);

    for index in 0..2 {
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);

    let join = world.join_command(0);
    let join: Vec<&str> = join.iter().map(String::as_str).collect();
    for words in [vec!["skein", "init"], join.clone()] {
        let text = world.fails(1, &words);
        assert!(
            text.contains("this kernel cannot create VXLAN devices") && text.contains("modprobe vxlan"),
            "{text}"
        );
        assert!(text.contains("Operation not supported"), "the kernel's error: {text}");
    }

    assert_eq!(member_count(&world, 0), 1, "no node has joined");
    world.host(1).stop_agent(Signal::SIGTERM).unwrap();
    world.host(1).start_agent().unwrap();
    world.wait_for_unjoined_agent(1);
    world.run(1, &join);
    world.until("both are members", || member_count(&world, 1) == 2);
}

/// The status and message of the node's `NetworkBlocked` condition.
fn blocked_condition(world: &World, node: &str) -> Option<(String, String)> {
    let node = world.get(0, "node", node);
    let conditions = node["status"]["conditions"].as_array()?.clone();
    let entry = conditions.into_iter().find(|condition| condition["type"] == "NetworkBlocked")?;
    let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
    Some((text("status"), text("message")))
}

#[test]
fn foreign_firewall_sets_a_node_condition() {
    let world = serving_cluster(2, "firewall");
    assert_eq!(blocked_condition(&world, "host2"), None, "nothing is blocked yet");

    let chain =
        "table inet theirs { chain forwarding { type filter hook forward priority 0; policy drop; }; }";
    world.host(1).command(["nft", "-f", "-"]).stdin(format!("{chain}\n")).run_ok().unwrap();

    let has_status =
        |expected: &str| blocked_condition(&world, "host2").is_some_and(|(status, _)| status == expected);
    world.until("the node says that it is blocked", || has_status("True"));
    let description = world.run(0, &["skein", "describe", "node", "host2"]);
    assert!(
        description.contains("NetworkBlocked") && description.contains("inet theirs forwarding"),
        "{description}"
    );
    assert!(world.run(0, &["skein", "cluster", "status"]).contains("a firewall on host2"));

    let (_, message) = blocked_condition(&world, "host2").unwrap();
    let line = message.split_once("with: ").unwrap_or_else(|| panic!("no suggested command: {message}")).1;
    assert_eq!(blocked_condition(&world, "host1"), None, "the other node is not affected");
    assert!(!responds(&world, 1), "nothing passes through the node");

    // One of the two web servers is behind the firewall.
    world.until("the cluster avoids the node", || {
        world.run(0, &["skein", "get", "nodes"]).contains("NotReady,NetworkBlocked")
            && (0..20).all(|_| responds(&world, 0))
    });
    world.run(1, &["sh", "-c", line]);
    world.until("the condition is cleared", || has_status("False"));

    for _ in 0..10 {
        assert!(responds(&world, 0) && responds(&world, 1), "the suggested command lets all traffic through");
    }
}

/// A host's interfaces, addresses, routes, rules, processes, mounts, cgroups and files.
fn host_state(world: &World, index: usize) -> BTreeSet<String> {
    let parent = world.host(index).cgroup_parent();
    let script = format!(
        "ip -o link | cut -d: -f2 | cut -d@ -f1; ip -4 -o addr | sed 's/^[0-9]*: //'; ip -4 route show table all; \
         ip -4 rule; ip neigh show nud permanent; bridge fdb show | grep -vE '^(33:33|01:00:5e)'; nft -s list ruleset; \
         ps -eo comm= | grep -vxE 'ps|sh|grep'; cut -d' ' -f5 /proc/self/mountinfo; \
         find /sys/fs/cgroup -type d -path '*{parent}/*'; find /var/lib/skein /run -mindepth 1 | grep -vx /run/skein"
    );

    world.run(index, &["sh", "-c", &script]).lines().map(str::to_owned).collect()
}

#[test]
fn reset_removes_only_skeins_state() {
    let world = World::without_agents(2, "reset");
    let create_foreign_state = "ip link add theirs0 type bridge; ip addr add 10.99.0.1/24 dev theirs0; ip link set theirs0 up; \
                   ip route add 10.98.0.0/16 via 10.77.0.100; mkdir /var/lib/skein/theirs; \
                   nft add table ip theirs; nft add chain ip theirs c '{ type filter hook output priority 0; }'";
    world.run(1, &["sh", "-ec", create_foreign_state]);

    let before = host_state(&world, 1);
    for index in 0..2 {
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    world.join(0, 1);
    world.until("both are members", || member_count(&world, 1) == 2);
    world.load_image(0);

    let mut server = pod("p", "httpd -f -p 8080 -h /www", "Always");
    server["metadata"]["labels"] = json!({"app": "web"});
    server["spec"]["nodeName"] = json!("host2");
    server["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    server["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);

    world.apply(0, &server);
    world.apply(0, &service());
    world.until("the pod runs and answers", || world.pod_phase(0, "p") == "Running" && responds(&world, 1));
    assert_ne!(host_state(&world, 1), before);

    let parent = world.host(1).cgroup_parent();
    let reset = ["skein", "node", "reset", "--cgroup-parent", &parent];
    assert!(world.fails(1, &reset).contains("add --yes"));

    let reset = [&reset[..], &["--yes"]].concat();
    assert!(world.fails(1, &reset).contains("stop the agent first"));
    assert!(responds(&world, 1), "a refused reset has done nothing");

    world.host(1).stop_agent(Signal::SIGTERM).unwrap();
    world.run(1, &reset);
    let after = host_state(&world, 1);
    assert_eq!(after.difference(&before).collect::<Vec<_>>(), [] as [&String; 0], "left behind");
    assert_eq!(before.difference(&after).collect::<Vec<_>>(), [] as [&String; 0], "wrongly removed");

    let directories = world.run(
        1,
        &["sh", "-c", &format!("find /sys/fs/cgroup -type d -path '*{parent}'; ls -d /run/skein || true")],
    );
    assert_eq!(directories, "", "skein's directories are removed too");

    // The machine can join again.
    world.until("its agent is reported as away", || {
        let members = world.status(0).unwrap_or_default()["members"].clone();
        members.as_array().is_some_and(|members| members.iter().any(|member| member["state"] == "agent-away"))
    });
    world.run(0, &["skein", "node", "rm", "host2"]);
    world.run(0, &["skein", "delete", "pod", "p"]);
    world.host(1).start_agent().unwrap();
    world.wait_for_unjoined_agent(1);

    world.join(0, 1);
    world.until("both are members again", || member_count(&world, 1) == 2);
    world.until("the old pod is gone", || world.get(0, "pod", "p").is_null());
    world.apply(0, &server);
    world.until("a pod runs and answers there again", || {
        world.pod_phase(0, "p") == "Running" && responds(&world, 1)
    });
}

/// A web server with a readiness probe, which exits at once on SIGTERM.
fn probed_deployment(version: u32) -> Value {
    let mut app = web_deployment("web", 3);
    let line = "trap 'exit 0' TERM; httpd -f -p 8080 -h /www & wait";
    app["spec"]["template"]["spec"] = json!({"terminationGracePeriodSeconds": 30, "containers": [{
        "name": "c", "image": "small:1", "command": ["sh", "-c", line], "env": [{"name": "V", "value": version.to_string()}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1},
    }]});

    app
}

fn is_rolled_out(world: &World) -> bool {
    let status = world.get(0, "deployment", "web")["status"].clone();
    ["updatedReplicas", "readyReplicas", "replicas"].iter().all(|count| status[*count] == 3)
}

fn roll_out(world: &World, version: u32) {
    world.apply(0, &probed_deployment(version));
    world.until("an update begins", || !is_rolled_out(world));
    world.until("an update ends", || is_rolled_out(world));
}

/// The Deployment's status lags behind a deletion and omits terminating pods, so this reads the pods themselves.
fn delete_a_pod(world: &World, begin_step: impl Fn(String)) {
    let settled_pods = || {
        let pods = world.get_list(0, "pods");
        let is_serving = |pod: &Value| {
            pod["metadata"]["deletionTimestamp"].is_null()
                && pod["status"]["containerStatuses"][0]["ready"] == true
        };
        (pods.len() == 3 && pods.iter().all(is_serving)).then_some(pods)
    };

    let mut pods = None;
    world.until("three pods are ready, and no other is left", || {
        pods = settled_pods();
        pods.is_some()
    });

    let name = pods.unwrap()[0]["metadata"]["name"].as_str().unwrap().to_owned();
    begin_step(format!("deleting {name}"));
    world.run(0, &["skein", "delete", "pod", &name]);
    world.until("another pod is ready", || settled_pods().is_some());
}

#[test]
fn requests_survive_agent_outages_and_rollouts() {
    // No pod without a grace period may precede these: it would stop before all nodes have dropped it from their rules.
    let world = serving_cluster_with(3, "agentless", &probed_deployment(0));
    world.until("all are ready", || is_rolled_out(&world));

    let is_done = AtomicBool::new(false);
    let request_count = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    let step = Mutex::new(String::new());
    let begin_step = |name: String| *step.lock() = name;

    testbed::clock::threads(|scope| {
        let _stop = StopOnDrop(&is_done);

        for host in 0..3 {
            let world = &world;
            let is_done = &is_done;
            let request_count = &request_count;
            let failures = &failures;
            let step = &step;

            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    request_count.fetch_add(1, Ordering::Relaxed);
                    let response = world.try_http(&node_port(host));
                    if !response.as_ref().is_ok_and(|text| text.ends_with("hello\n")) {
                        let step = step.lock();
                        failures.lock().push(format!("{step}, through node {host}: {response:?}"));
                    }
                }
            });
        }

        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            begin_step(format!("stopping the agents with {signal}"));
            for host in world.testbed.hosts() {
                host.stop_agent(signal).unwrap();
            }

            let sent_before = request_count.load(Ordering::Relaxed);
            world.until("requests continue", || request_count.load(Ordering::Relaxed) > sent_before + 300);
            begin_step(format!("starting the agents after {signal}"));

            for host in world.testbed.hosts() {
                host.start_agent().unwrap();
            }

            world.until("a leader again", || {
                world.status(0).is_some_and(|status| status["leader"].is_string())
            });

            let sent_before = request_count.load(Ordering::Relaxed);
            world.until("requests continue", || request_count.load(Ordering::Relaxed) > sent_before + 100);
        }

        begin_step("rolling update".into());
        roll_out(&world, 1);

        for _ in 0..6 {
            delete_a_pod(&world, begin_step);
        }
    });

    let failures = failures.into_inner();
    assert!(failures.is_empty(), "of {} requests, these failed: {failures:#?}", request_count.into_inner());
}

/// skein's rules, routes and neighbor entries. Packet counts and slot numbers depend on history, and are omitted.
fn network_state(world: &World, host: usize) -> Vec<String> {
    // The DNS server's heartbeats fill one set, not the plan.
    let script = "nft -s list table inet skein | sed '/elements = { 10.43.0.10 timeout/d; s/0x[0-9a-f]*/MARK/g; s/elements = {//; s/[ ,}]*$//; s/^[ \t]*//'; \
                ip -4 route | grep 'proto 83'; ip neigh show nud permanent; bridge fdb show dev skx1";
    let mut lines: Vec<String> = world.run(host, &["sh", "-c", script]).lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn killed_agent_converges_to_the_same_rules() {
    let world = serving_cluster(2, "amid");
    let slots = || world.run(1, &["nft", "-s", "list", "map", "inet", "skein", "vip_endpoints"]);

    for round in 0..4 {
        let before = slots();
        let replicas = if round % 2 == 0 { "6" } else { "1" };
        world.run(0, &["skein", "scale", "deployment/web", "--replicas", replicas]);
        world.until("the change has begun to arrive", || slots() != before);

        let agent = world.host(1).agent_pid().unwrap();
        world.host(1).kill_agent(Signal::SIGKILL).unwrap();
        world.host(1).wait_for_new_agent(agent, std::time::Duration::from_secs(5)).unwrap();
    }

    world.run(0, &["skein", "scale", "deployment/web", "--replicas", "3"]);
    world.until("three web servers run", || {
        world.pod_names(0, "web").len() == 3 && world.running_pod_nodes(0, "web").len() == 3
    });

    let endpoints = || slots().matches(" . 8080").count();
    world.until("the rules lead to three", || endpoints() == 3 && responds(&world, 1));

    // The state of deleted pods is removed a little later.
    let mut incremental_state = network_state(&world, 1);
    let mut unchanged_polls = 0;
    world.until("the network state is stable", || {
        let current_state = network_state(&world, 1);
        unchanged_polls = if current_state == incremental_state { unchanged_polls + 1 } else { 0 };
        incremental_state = current_state;
        unchanged_polls == 20
    });

    // The rules that were built step by step must equal those built from scratch.
    world.run(1, &["nft", "delete", "table", "inet", "skein"]);
    world.until("the table is back", || {
        world.host(1).run(["nft", "list", "table", "inet", "skein"]).unwrap().success()
    });
    world.until("the preference for the node's own API is renewed", || {
        world.run(1, &["nft", "list", "set", "inet", "skein", "preferred"]).contains("elements")
    });

    let rebuilt_state = network_state(&world, 1);
    let difference = |lines: &[String], other: &[String]| -> Vec<String> {
        lines.iter().filter(|line| !other.contains(line)).cloned().collect()
    };
    assert_eq!(
        (
            difference(&incremental_state, &rebuilt_state),
            difference(&rebuilt_state, &incremental_state),
            incremental_state.len()
        ),
        (vec![], vec![], rebuilt_state.len())
    );

    for _ in 0..10 {
        assert!(responds(&world, 1));
    }
}
