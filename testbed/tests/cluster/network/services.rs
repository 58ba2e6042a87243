//! Service routing: session affinity, traffic policies and load balancers.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::OUTSIDE_ADDRESS;

use crate::support::services::{apply_service, echo_pod};
use crate::support::shell::sh;
use crate::support::world::{World, web_deployment};

const ADDRESS: &str = "10.77.0.200";

/// The pods that respond to twenty connections from a host.
fn responders(world: &World, host: usize, to: &str) -> Vec<String> {
    let responses = sh(world, host, &format!("curl -s -m 2 --fail-early '{to}/?[1-20]' || echo nobody"));
    let names: BTreeSet<&str> = responses.lines().filter_map(|line| line.split(' ').next()).collect();
    names.into_iter().map(String::from).collect()
}

fn from_outside(world: &World, to: &str) -> Option<String> {
    Some(world.http(to)?.lines().last()?.to_string())
}

pub fn session_affinity_and_local_traffic_policy(world: &World) {
    world.apply(0, &echo_pod("led-1", "led", "host1"));
    world.apply(0, &echo_pod("led-2", "led", "host2"));
    let vip = apply_service(world, "led", json!({}));
    world.until("both answer", || responders(world, 2, &vip) == ["led-1", "led-2"]);

    apply_service(
        world,
        "led",
        json!({"type": "NodePort", "internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"}),
    );
    let port = world.get(0, "service", "led")["spec"]["ports"][0]["nodePort"].clone();
    for (host, local_pod) in ["led-1", "led-2", "nobody"].into_iter().enumerate() {
        world.until("the node's local pod responds", || responders(world, host, &vip) == [local_pod]);

        // A node without an endpoint serves only its own clients.
        let expected = if host < 2 { vec![local_pod] } else { vec!["led-1", "led-2"] };
        assert_eq!(responders(world, host, &format!("127.0.0.1:{port}")), expected);
        assert_eq!(responders(world, host, &format!("{}:{port}", world.host(host).address())), expected);

        let response = from_outside(world, &format!("{}:{port}", world.host(host).address()));
        assert_eq!(
            response,
            (host < 2).then(|| format!("{local_pod} {OUTSIDE_ADDRESS}")),
            "the client's address is kept"
        );
    }

    apply_service(world, "led", json!({"sessionAffinity": "ClientIP"}));
    world.until("somebody answers", || !responders(world, 2, &vip).contains(&"nobody".into()));
    let [chosen_pod] = &responders(world, 2, &vip)[..] else { panic!("several answer") };
    sh(world, 0, &format!("skein delete pod {chosen_pod}"));
    let other_pod = if chosen_pod == "led-1" { "led-2" } else { "led-1" };
    world.until("the other takes over", || responders(world, 2, &vip) == [other_pod]);
    sh(world, 0, &format!("skein delete service/led pod/{other_pod}"));
}

pub fn unready_pods_resolve_only_if_published(world: &World) {
    let mut pod = echo_pod("unready", "unready", "host1");
    pod["spec"]["hostname"] = json!("one");
    pod["spec"]["subdomain"] = json!("unready");
    pod["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 1}});
    world.apply(0, &pod);

    let dig = || sh(world, 1, "dig @10.43.0.10 SRV unready.default.svc.cluster.local");
    apply_service(world, "unready", json!({"clusterIP": "None", "publishNotReadyAddresses": true}));
    world.until("it has a name", || dig().contains("0 100 8080 one.unready.default.svc.cluster.local."));
    apply_service(world, "unready", json!({"clusterIP": "None"}));
    world.until("it has none", || dig().contains("NXDOMAIN"));

    let output = world.fails(
        0,
        &["skein", "patch", "service/unready", "-p", r#"{"spec": {"externalIPs": ["192.0.2.1"]}}"#],
    );
    assert!(
        output.contains("spec.externalIPs: Forbidden") && output.contains("address-pool add"),
        "{output}"
    );

    sh(world, 0, "skein delete service/unready pod/unready");
}

pub fn kubectl_applies_tcp_and_udp_on_one_port(world: &World) {
    for protocols in [&["TCP"][..], &["TCP", "UDP"], &["UDP"], &["TCP", "UDP"]] {
        let port = |name: &&str| json!({"name": name.to_lowercase(), "port": 53, "protocol": name});
        let ports: Vec<Value> = protocols.iter().map(port).collect();
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "pair"}, "spec": {"ports": ports}});

        let apply = world.host(0).command(["kubectl", "--kubeconfig=/srv/kubeconfig", "apply", "-f", "-"]);
        apply.stdin(service.to_string()).run_ok().unwrap();
        assert_eq!(
            sh(world, 0, "skein get service pair -o jsonpath='{.spec.ports[*].protocol}'"),
            protocols.join(" ")
        );
    }

    sh(world, 0, "skein delete service/pair");
}

/// The hosts that have the address on their interface.
fn holders(world: &World) -> Vec<usize> {
    (0..3).filter(|host| sh(world, *host, "ip -4 addr show dev eth0").contains(ADDRESS)).collect()
}

fn wait_for_holder(world: &World) -> usize {
    let mut current_holders = Vec::new();
    world.until("one node has the address, and it responds", || {
        current_holders = holders(world);
        current_holders.len() == 1 && from_outside(world, &format!("{ADDRESS}:80")).is_some()
    });
    current_holders[0]
}

#[test]
fn load_balancer_address_has_one_reachable_holder() {
    let world = &World::cluster(3, "balancer");
    let names = ["host1", "host2", "host3"];
    let address = &format!("{ADDRESS}:80");

    for name in names {
        world.apply(0, &echo_pod(name, "web", name));
    }

    let local_spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
    apply_service(world, "web", local_spec);
    world.until("an event says what to do", || {
        sh(world, 0, "skein events").contains("skein address-pool add")
    });
    assert!(sh(world, 0, "skein get service web").contains("<pending>"));
    assert!(
        world
            .fails(0, &["skein", "address-pool", "add", "10.77.0.0/25"])
            .contains("the address of node host1")
    );

    assert!(
        world.fails(0, &["skein", "address-pool", "add", &OUTSIDE_ADDRESS.to_string()]).contains("a gateway")
    );
    sh(
        world,
        0,
        "skein wait --for=condition=Ready pod -l app=web && skein address-pool add 10.77.0.200-10.77.0.201",
    );

    let first_holder = wait_for_holder(world);
    assert_eq!(from_outside(world, address), Some(format!("{} {OUTSIDE_ADDRESS}", names[first_holder])));
    assert!(
        world
            .testbed
            .outside()
            .run(["curl", "-skm2", &format!("https://{ADDRESS}:6443")])
            .unwrap()
            .ok()
            .is_err()
    );
    assert!(world.fails(0, &["skein", "address-pool", "rm", ADDRESS]).contains("in use by service web"));

    let responses = responses_during(world, address, || {
        world.host(first_holder).stop_agent(Signal::SIGKILL).unwrap();
        world.host(first_holder).start_agent().unwrap();
        world.until("it is back", || {
            world.host(first_holder).run(["skein", "net", "check"]).unwrap().success()
        });
    });
    assert_eq!(
        responses,
        [Some(format!("{} {OUTSIDE_ADDRESS}", names[first_holder]))],
        "an agent's restart is not noticed"
    );

    // The holder is cut off, and does not take the address back when it returns.
    let others: Vec<&str> =
        names.into_iter().filter(|name| *name != names[first_holder]).chain(["outside"]).collect();
    world.testbed.partition(&[&[names[first_holder]], &others]).unwrap();
    world.until("another one answers", || from_outside(world, address).is_some());

    let responses = responses_during(world, address, || {
        world.testbed.heal().unwrap();
        world.until("it is back", || {
            sh(world, first_holder, "skein node ls").matches("alive").count() == 3
                && holders(world).len() == 1
        });
    });

    let second_holder = wait_for_holder(world);
    assert!(
        second_holder != first_holder
            && responses == [Some(format!("{} {OUTSIDE_ADDRESS}", names[second_holder]))],
        "{responses:?}"
    );

    sh(world, second_holder, &format!("skein delete pod {}", names[second_holder]));
    world.until("it follows its endpoints", || wait_for_holder(world) != second_holder);

    for (range, is_allowed) in [("192.0.2.0/24", false), ("10.77.0.96/28", true)] {
        apply_service(world, "web", json!({"type": "LoadBalancer", "loadBalancerSourceRanges": [range]}));
        world.until("the ranges apply", || from_outside(world, address).is_some() == is_allowed);
    }

    open_connection_survives_a_cordon(world, address);

    sh(world, 0, "skein delete service web");
    world.until("nobody has it", || holders(world).is_empty());
    world.until("nothing is forwarded", || {
        (0..3).all(|host| !sh(world, host, "nft list tables").contains("table ip skein"))
    });
}

fn open_connection_survives_a_cordon(world: &World, address: &str) {
    let timeout = Duration::from_secs(30);
    let outside = world.testbed.outside();
    let neighbour = || outside.run(["ip", "-brief", "neighbour", "show", ADDRESS]).unwrap().stdout;

    let holder = wait_for_holder(world);
    let mut connection = outside.connect(address.parse().unwrap(), timeout).unwrap();
    let old_neighbour = neighbour();

    sh(world, 0, &format!("skein cordon {}", world.host(holder).name()));
    world.until("the client sends to another node", || neighbour() != old_neighbour);

    connection.set_read_timeout(Some(timeout)).unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    assert!(std::io::read_to_string(connection).unwrap().contains("200 OK"));
}

/// The distinct consecutive responses that a client gets while `act` runs.
fn responses_during(world: &World, address: &str, act: impl FnOnce() + Send) -> Vec<Option<String>> {
    let mut responses = vec![from_outside(world, address)];
    testbed::clock::threads(|scope| {
        let acting = scope.spawn(act);
        while !acting.is_finished() {
            responses.push(from_outside(world, address));
        }
    });

    responses.dedup();
    responses
}

pub fn service_names_and_node_ports_work_everywhere(world: &World) {
    world.apply(0, &web_deployment("served", 3));
    world.apply(0, &json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "served"},
        "spec": {"type": "NodePort", "selector": {"app": "served"}, "ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080}]},
    }));
    world.until("three pods run", || world.running_pod_nodes(0, "served").len() == 3);

    let name = world.pod_names(0, "served")[0].clone();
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
        let connection =
            world.testbed.outside().connect("10.77.0.11:30080".parse().unwrap(), Duration::from_secs(1));
        connection.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    });
}
