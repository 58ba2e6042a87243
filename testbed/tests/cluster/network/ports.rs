//! Host ports of pods, and agent ports that another program uses.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::world::{World, pod, web_deployment};

/// Holds one of the agent's ports until it is dropped.
pub enum BoundPort {
    Tcp { _listener: TcpListener },
    Udp { _socket: UdpSocket },
}

/// Binds the port as soon as it is free: a child that the agent was starting when it exited may hold it briefly.
pub fn occupy_port(world: &World, host: usize, port: u16) -> BoundPort {
    let address = SocketAddr::from(([0, 0, 0, 0], port));
    let bind = || match port {
        6443 => TcpListener::bind(address).map(|_listener| BoundPort::Tcp { _listener }),
        _ => UdpSocket::bind(address).map(|_socket| BoundPort::Udp { _socket }),
    };
    let mut bound_port = None;
    world.until("the port is free", || {
        bound_port = world.host(host).within(bind).unwrap().ok();
        bound_port.is_some()
    });

    bound_port.unwrap()
}

fn names_port_conflict(text: &str, port: u16) -> bool {
    let (protocol, command) = if port == 6443 { ("TCP", "ss -ltnp") } else { ("UDP", "ss -lunp") };
    text.contains(&format!("cannot listen on 0.0.0.0:{port} ({protocol}): Address already in use"))
        && text.contains("another agent or program may be using the port")
        && text.contains(&format!("find it with '{command}'"))
}

/// The name, ID and state of each member, according to the first node.
fn members(world: &World) -> Vec<[Value; 3]> {
    let status = world.status(0).unwrap_or_default();
    let members = status["members"].as_array().cloned().unwrap_or_default();
    members.iter().map(|member| ["name", "id", "state"].map(|field| member[field].clone())).collect()
}

/// The directories in which a node saves its membership.
fn saved_state(world: &World, host: usize) -> Vec<String> {
    let entries = std::fs::read_dir(world.host(host).data_path()).unwrap().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| matches!(name.as_str(), "member" | "store")).collect()
}

#[test]
fn taken_port_is_reported_before_any_change() {
    let world = World::unjoined(2, "port");
    for port in [6443, 7443] {
        let socket = occupy_port(&world, 0, port);
        let text = world.fails(0, &["skein", "init"]);
        assert!(names_port_conflict(&text, port), "{text}");
        assert_eq!(saved_state(&world, 0), [""; 0], "port {port}");
        drop(socket);
    }

    world.run(0, &["skein", "init"]);
    let words = world.join_command(0);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let initial_members = members(&world);
    assert_eq!(initial_members.len(), 1);

    for port in [6443, 7443] {
        let socket = occupy_port(&world, 1, port);
        let text = world.fails(1, &words);
        assert!(names_port_conflict(&text, port), "{text}");
        assert_eq!(members(&world), initial_members, "no node was admitted: port {port}");
        assert_eq!(saved_state(&world, 1), [""; 0], "port {port}");

        drop(socket);
    }

    world.run(1, &words);
    world.until("it takes part", || world.status(1).is_some_and(|status| status["leader"] == "host1"));
    assert_eq!(members(&world).len(), 2);
}

#[test]
fn failed_init_keeps_an_earlier_store() {
    let world = World::unjoined(1, "kept-store");
    let stores = world.host(0).data_path().join("store");
    std::fs::create_dir_all(stores.join("log")).unwrap();
    std::fs::write(stores.join("log/log-0"), "of an identity that was lost").unwrap();

    // One failure happens before the store is moved aside, …
    let socket = occupy_port(&world, 0, 6443);
    world.fails(0, &["skein", "init"]);
    assert!(stores.join("log/log-0").exists());

    drop(socket);

    // … and one after.
    std::fs::write(world.host(0).srv_path().join("other"), "no backup").unwrap();

    let is_store_kept = || {
        let names = world.run(0, &["ls", "/var/lib/skein/store"]);
        let moved_name =
            names.lines().find(|name| name.starts_with("log.left-")).unwrap_or_default().to_owned();
        stores.join(moved_name).join("log-0").exists()
    };

    for _ in 0..2 {
        world.fails(0, &["skein", "cluster", "restore", "/srv/other"]);
        assert!(is_store_kept() && !stores.join("log").exists());
    }

    world.run(0, &["skein", "init"]);
    assert!(is_store_kept());

    // An agent that exits before it has created the initial objects has not created a cluster.
    let cluster = || world.status(0).unwrap()["cluster"].as_str().unwrap().to_owned();
    let first_cluster = cluster();
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    std::fs::write(world.host(0).data_path().join("member/founding"), &first_cluster).unwrap();

    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.run(0, &["skein", "init"]);
    assert!(is_store_kept() && cluster() != first_cluster);
    assert_eq!(members(&world).len(), 1);
}

#[test]
fn agent_restarts_until_its_port_is_free() {
    let world = World::cluster(2, "port-away");
    let before = members(&world);
    for port in [6443, 7443] {
        world.host(1).stop_agent(Signal::SIGTERM).unwrap();
        let socket = occupy_port(&world, 1, port);
        let log = || std::fs::read_to_string(world.host(1).log_path()).unwrap();
        let log_offset = log().len();

        // As under systemd: started again and again.
        world.host(1).start_agent().unwrap();
        world.until("it has failed twice, and logged why", || {
            log()[log_offset..].lines().filter(|line| names_port_conflict(line, port)).count() >= 2
        });

        let name = format!("while-{port}");
        world.apply(0, &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}));
        drop(socket);
        world.until("it is back, and knows what it missed", || {
            let path = format!("/api/v1/namespaces/default/configmaps/{name}");
            world.api(1).get(&path).is_ok()
        });
        world.until("it is alive for the others", || members(&world) == before);
    }
}

/// A web server with a host port.
fn server_pod(name: &str, host_port: u16, node: &str) -> Value {
    let mut server = pod(name, "httpd -f -p 8080 -h /www", "Always");
    server["spec"]["nodeName"] = json!(node);
    server["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": host_port}]);
    server
}

fn responds(world: &World, host: usize, port: u16) -> bool {
    let address = format!("10.77.0.{}:{port}", host + 11);
    world.http(&address).is_some_and(|text| text.ends_with("hello\n"))
}

#[test]
fn host_port_survives_agent_restarts() {
    let world = World::cluster(2, "host-port");
    world.apply(0, &server_pod("web", 8081, "host2"));
    world.until("it answers from outside", || responds(&world, 1, 8081));
    assert!(!responds(&world, 0, 8081), "only on its own node");

    // Nothing that an agent does when it starts takes the port away.
    let agent = world.host(1).agent_pid().unwrap();
    world.host(1).kill_agent(Signal::SIGKILL).unwrap();
    world.host(1).wait_for_new_agent(agent, std::time::Duration::from_secs(5)).unwrap();

    let name = "after";
    let mut later_pod = pod(name, "true", "Never");
    later_pod["spec"]["nodeName"] = json!("host2");
    world.apply(0, &later_pod);

    // One answer may come late on a busy machine.
    let mut consecutive_failures = 0;
    world.until("a later pod has ended", || {
        consecutive_failures = if responds(&world, 1, 8081) { 0 } else { consecutive_failures + 1 };
        assert!(consecutive_failures < 2, "while the agent starts");
        world.pod_phase(0, name) == "Succeeded"
    });

    world.run(0, &["skein", "delete", "pod", "web"]);
    world.until("nobody answers any more", || !responds(&world, 1, 8081));
}

#[test]
fn replica_waits_for_a_taken_host_port() {
    let world = World::cluster(1, "host-port-wait");
    world.apply(0, &server_pod("first", 8081, "host1"));
    world.until("it answers from outside", || responds(&world, 0, 8081));

    // Uids are random: with several, one that sorts before the first's is among them.
    let mut replicas = web_deployment("later", 4);
    replicas["spec"]["template"]["spec"] = server_pod("later", 8081, "host1")["spec"].clone();
    world.apply(0, &replicas);
    world.until("the replicas exist", || world.pod_names(0, "later").len() == 4);

    let replica_names = world.pod_names(0, "later");
    let waits = |name: &str| {
        let text = world.run(0, &["skein", "describe", "pod", name]);
        text.contains("FailedCreatePodSandBox") && text.contains("node port 8081/tcp already belongs to")
    };
    for name in &replica_names {
        world.until("it reports why it waits", || waits(name));
    }

    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).wait_for_new_agent(agent, std::time::Duration::from_secs(5)).unwrap();
    world.until("the agent is back", || world.status(0).is_some());

    let mut later_pod = pod("after", "true", "Never");
    later_pod["spec"]["nodeName"] = json!("host1");
    world.apply(0, &later_pod);
    world.until("a later pod has ended", || world.pod_phase(0, "after") == "Succeeded");

    for name in &replica_names {
        assert_eq!(world.pod_phase(0, name), "Pending", "{name}");
    }

    assert_eq!(world.pod_phase(0, "first"), "Running");
    world.run(0, &["skein", "delete", "pod", "first"]);

    let running = || replica_names.iter().filter(|name| world.pod_phase(0, name) == "Running").count();
    world.until("one of them has it", || running() == 1 && responds(&world, 0, 8081));
}

pub fn unavailable_host_port_is_reported(world: &World) {
    for (name, port, words) in [
        ("own", json!({"containerPort": 8080, "hostPort": 6443}), "hostPort 6443 is reserved for skein"),
        (
            "sctp",
            json!({"containerPort": 8080, "hostPort": 8082, "protocol": "SCTP"}),
            "hostPort 8082 with protocol SCTP is not supported",
        ),
        (
            "ip",
            json!({"containerPort": 8080, "hostPort": 8083, "hostIP": "fd00::1"}),
            "hostPort 8083 with hostIP fd00::1 is not supported",
        ),
    ] {
        let mut server = server_pod(name, 1, "host1");
        server["spec"]["containers"][0]["ports"] = json!([port]);
        world.apply(0, &server);
        world.until("it is named", || {
            let text = world.run(0, &["skein", "describe", "pod", name]);
            text.contains("FailedCreatePodSandBox") && text.contains(words)
        });
        assert_eq!(world.pod_phase(0, name), "Pending");
    }

    assert!(!members(world).is_empty(), "the API is still there");
}
