//! Failures that leave every node alive: broken paths, stopped or frozen agents, and a node removed in its absence.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::faults::{isolate, until_member_state};
use crate::support::services::{connects, expose, start_server};
use crate::support::shell::srv_file;
use crate::support::workloads::condition;
use crate::support::world::{World, pod};

const BALANCER_IP: &str = "10.77.0.230";

fn apply_default_ingress(world: &World, app: &str) {
    let backend = json!({"service": {"name": app, "port": {"number": 80}}});
    let spec = json!({"defaultBackend": backend});
    let api = "networking.k8s.io/v1";
    world.apply(0, &json!({"apiVersion": api, "kind": "Ingress", "metadata": {"name": app}, "spec": spec}));
}

fn responds(world: &World, address: &str, count: usize) -> bool {
    (0..count).all(|_| world.http(&format!("{address}:80")).is_some_and(|text| text.contains("hello")))
}

fn status_code(world: &World, index: usize, url: &str) -> String {
    let curl = ["curl", "-sk", "-m", "8", "-o", "/dev/null", "-w", "%{http_code}", url];
    world.host(index).run(curl).unwrap().stdout
}

fn index_of(world: &World, name: &Value) -> Option<usize> {
    world.testbed.hosts().iter().position(|host| *name == host.name())
}

fn address_holder(world: &World, seen_by: usize, path: &str) -> Option<usize> {
    index_of(world, &world.api(seen_by).get(path).ok()?["metadata"]["annotations"]["skein.dev/holder"])
}

/// How many machines reply to one ARP request.
fn arp_replies(world: &World, address: &str) -> usize {
    let address: std::net::Ipv4Addr = address.parse().unwrap();
    let replies = |index: &usize| {
        let others: Vec<&str> = (0..3).filter(|other| other != index).map(|i| world.host(i).name()).collect();
        world.testbed.partition(&[&["outside"], &others]).unwrap();
        let claimed = world.testbed.outside().within(|| netfabric::arp::claimed(&[address].into())).unwrap();
        !claimed.unwrap().is_empty()
    };

    let count = (0..3).filter(replies).count();
    world.testbed.heal().unwrap();
    count
}

#[test]
fn broken_paths_are_avoided_and_reported() {
    let world = World::cluster(3, "paths");
    for node in 0..3 {
        start_server(&world, &format!("web{node}"), "web", node);
    }

    let service = format!("{}:80", expose(&world, "web", "ClusterIP"));
    apply_default_ingress(&world, "web");

    let name = |index: usize| world.host(index).name();
    let report = |seen_by: usize, index: usize| {
        condition(&world.get(seen_by, "node", name(index)), "PeersUnreachable")
    };

    let until_all_serve = |what: &str| {
        for index in 0..3 {
            world.until(what, || connects(&world, index, &service, 30));
            world.until(what, || responds(&world, &world.host(index).address().to_string(), 15));
        }
    };

    until_all_serve("healthy nodes lose no request");

    // Cut the path between the leader and one peer. The hub still reaches both.
    let old_leader = world.leader(0).unwrap();
    let peer = (old_leader + 1) % 3;
    let hub = (old_leader + 2) % 3;
    world.testbed.partition(&[&[name(old_leader)], &[name(peer)]]).unwrap();
    world.until("the node that reaches both leads", || {
        (0..3).all(|seen_by| world.leader(seen_by) == Some(hub))
    });

    until_all_serve("no request crosses the cut");
    world.until("both ends report it", || {
        [old_leader, peer].iter().all(|index| report(hub, *index)["status"] == "True")
    });
    assert_eq!(report(hub, peer)["reason"], "NoConnectivity");
    assert!(report(hub, peer)["message"].as_str().unwrap().contains(name(old_leader)));
    assert_ne!(report(hub, hub)["status"], "True");
    assert!(world.run(hub, &["skein", "cluster", "status"]).contains("PeersUnreachable"));

    world.testbed.heal().unwrap();
    world.until("the reports end", || {
        [old_leader, peer].iter().all(|index| report(hub, *index)["status"] == "False")
    });

    // The only pod is on the hub, and the address is on a node whose overlay then breaks.
    world.run(0, &["skein", "address-pool", "add", "10.77.0.230-10.77.0.231"]);
    expose(&world, "single", "LoadBalancer");

    let path = "/api/v1/namespaces/default/services/single";
    world.until("the address has a holder", || address_holder(&world, 0, path).is_some());

    let broken_host = address_holder(&world, 0, path).unwrap();
    start_server(&world, "single", "single", (broken_host + 1) % 3);

    let address = world.get(0, "service", "single")["status"]["loadBalancer"]["ingress"][0]["ip"].clone();
    // Port 4789 is the overlay's (VXLAN).
    let rules = "add table inet theirs; add chain inet theirs input { type filter hook input priority -5; }; \
                 add rule inet theirs input udp dport 4789 drop";
    world.run(broken_host, &["nft", rules]);

    until_all_serve("no request uses the broken overlay");
    world.until("the address moves to a node that reaches the pod", || {
        responds(&world, address.as_str().unwrap(), 3)
    });
    assert_eq!(report(0, broken_host)["reason"], "OverlayBlocked");
    assert!(report(0, broken_host)["message"].as_str().unwrap().contains("4789/udp"));

    let ready = |index: usize| condition(&world.get(0, "node", name(index)), "Ready");
    world.until("the node that no other reaches is unfit", || {
        ready(broken_host)["reason"] == "PeersUnreachable"
    });
    assert!((0..3).all(|index| index == broken_host || ready(index)["status"] == "True"));

    until_all_serve("its own clients still reach its pod");
}

#[test]
fn addresses_and_dns_outlive_a_frozen_agent() {
    let world = World::cluster(3, "holders");
    world.run(0, &["skein", "address-pool", "add", BALANCER_IP]);
    expose(&world, "web", "LoadBalancer");

    let path = "/api/v1/namespaces/default/services/web";
    world.until("the address has a holder", || address_holder(&world, 0, path).is_some());

    let victim = address_holder(&world, 0, path).unwrap();
    let survivor = (victim + 1) % 3;
    start_server(&world, "old", "web", survivor);
    world.until("the address answers", || responds(&world, BALANCER_IP, 1));

    // A client on the holder, which resolves a name once `/srv/go` exists.
    let mut client = pod("client", "exec sleep 3600", "Always");
    client["spec"]["nodeName"] = json!(world.host(victim).name());

    let line = "until [ -e /srv/go ]; do sleep 0.1; done; \
                until nslookup -type=a web.default.svc.cluster.local 10.43.0.10 >/srv/lookup; do :; done; sleep 3600";
    client["spec"]["containers"][0]["command"] = json!(["sh", "-c", line]);
    client["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    client["spec"]["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    world.apply(0, &client);
    world.until("the client runs", || world.pod_phase(0, "client") == "Running");

    let mut replacement = world.get(0, "pod", "old");
    replacement["metadata"] = json!({"name": "new", "labels": {"app": "web"}});

    // Freeze the holder's agent.
    let host = world.host(victim);
    let agent = Pid::from_raw(host.machine_pid(host.agent_pid().unwrap().unwrap()).unwrap().unwrap());
    kill(agent, Signal::SIGSTOP).unwrap();
    world.until("the agent is away", || {
        condition(&world.get(survivor, "node", host.name()), "Ready")["reason"] == "AgentAway"
    });

    std::fs::write(host.srv_path().join("go"), "").unwrap();
    world.until("another node answers the lookup", || {
        srv_file(&world, victim, "lookup").contains("web.default.svc.cluster.local")
    });
    assert!(responds(&world, BALANCER_IP, 3), "the holder's kernel still forwards");

    // Replace the endpoint, which the frozen agent cannot follow.
    world.apply(survivor, &replacement);
    world.run(survivor, &["skein", "delete", "pod", "old"]);
    world.until("the address moves", || {
        address_holder(&world, survivor, path).is_some_and(|current_holder| current_holder != victim)
    });
    world.until("the address leads to the new pod", || responds(&world, BALANCER_IP, 3));
    world.until("only the new holder answers ARP", || arp_replies(&world, BALANCER_IP) == 1);
    assert!(world.run(victim, &["ip", "address"]).contains(BALANCER_IP), "its kernel yields by itself");

    kill(agent, Signal::SIGCONT).unwrap();
    world.until("the agent removes the address", || {
        !world.run(victim, &["ip", "address"]).contains(BALANCER_IP)
    });

    // Without a quorum, the last agent answers for the Ingress address.
    world.run(0, &["skein", "address-pool", "add", "10.77.0.231"]);
    apply_default_ingress(&world, "web");
    world.until("the Ingress address answers", || responds(&world, "10.77.0.231", 1));

    let (namespace, name) = api::ingress::SERVICE;
    let ingress_holder =
        address_holder(&world, 0, &format!("/api/v1/namespaces/{namespace}/services/{name}")).unwrap();
    let last_host = (ingress_holder + 1) % 3;
    world
        .until("the last node listens", || responds(&world, &world.host(last_host).address().to_string(), 1));

    for index in [(ingress_holder + 2) % 3, ingress_holder] {
        world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    }

    let log = || world.agent_log(last_host);
    world.until("the last agent takes the address", || log().contains("answering for the Ingress address"));
    world.until("it serves there", || responds(&world, "10.77.0.231", 5));

    for index in [ingress_holder, (ingress_holder + 2) % 3] {
        world.host(index).start_agent().unwrap();
    }

    world.until("one node answers ARP again", || {
        world.leader(last_host).is_some() && arp_replies(&world, "10.77.0.231") == 1
    });
}

#[test]
fn removed_node_stops_serving() {
    let world = World::cluster(3, "removed");
    let victim = world.follower();
    start_server(&world, "web", "web", victim);
    expose(&world, "web", "NodePort");
    apply_default_ingress(&world, "web");
    let address = world.host(victim).address().to_string();
    world.until("its Ingress answers", || responds(&world, &address, 1));

    // Port 6443 is the API's, and 5000 the registry's.
    let code = |path: &str| status_code(&world, victim, &format!("https://127.0.0.1:{path}"));
    let is_running =
        || world.host(victim).run(["sh", "-c", "grep -qs '^httpd' /proc/[0-9]*/cmdline"]).unwrap().success();
    assert_eq!([code("6443/readyz"), code("5000/v2/")], ["200", "401"]);

    // Remove the node while it is cut off.
    isolate(&world, victim);
    until_member_state(&world, victim, "dead");
    assert_eq!([code("6443/readyz"), code("6443/livez")], ["503", "200"]);
    world.run(0, &["skein", "node", "rm", world.host(victim).name()]);
    assert!(is_running(), "a partition alone stops nothing");

    // It learns of its removal when it reconnects.
    world.testbed.heal().unwrap();
    world.until("its pods stop", || !is_running());
    world.until("its Ingress closes", || world.http(&format!("{address}:80")).is_none());
    assert_eq!([code("6443/readyz"), code("6443/version"), code("5000/v2/")], ["503"; 3]);
    assert_eq!(status_code(&world, 0, "https://127.0.0.1:6443/readyz"), "200");

    for command in [&["doctor"][..], &["ps"], &["cluster", "status"]] {
        let output = world.host(victim).run(["skein"].iter().chain(command)).unwrap();
        assert!((output.stdout + &output.stderr).contains("has been removed"), "{command:?}");
    }

    world.until("its pod gives up its address", || {
        let pod = world.get(0, "pod", "web");
        pod["spec"]["nodeName"] == world.host(victim).name() && pod["status"]["podIP"].is_null()
    });

    world.host(victim).kill_agent(Signal::SIGKILL).unwrap();
    world.until("a new agent finds out too", || code("6443/version") == "503");
    assert!(!is_running());
}
