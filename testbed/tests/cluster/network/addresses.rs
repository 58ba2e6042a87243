//! The stable API address, extra certificate names, and MetalLB's annotations.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::services::echo_pod;
use crate::support::shell::sh;
use crate::support::world::World;

const API_ADDRESS: &str = "10.77.0.210";
const NODE_NAMES: [&str; 3] = ["host1", "host2", "host3"];

/// Saves a new kubeconfig for clients outside the cluster, and returns its path.
fn save_kubeconfig(world: &World, name: &str, flags: &str) -> String {
    let path = world.testbed.directory().join(name);
    std::fs::write(&path, sh(world, 0, &format!("skein kubeconfig {flags}"))).unwrap();
    path.display().to_string()
}

/// The response to kubectl, which verifies the certificate.
fn get(world: &World, kubeconfig: &str, flags: &[&str], path: &str) -> Option<String> {
    let words = ["kubectl", "--kubeconfig", kubeconfig, "--request-timeout=1s", "get", "--raw", path];
    world.testbed.outside().run(words.iter().chain(flags)).unwrap().ok().ok()
}

/// The node that answers, with or without a quorum.
fn responding_node(world: &World, kubeconfig: &str, flags: &[&str]) -> Option<usize> {
    let status: Value = serde_json::from_str(&get(world, kubeconfig, flags, "/skein/v1/cluster")?).unwrap();
    NODE_NAMES.iter().position(|name| status["node"] == *name)
}

/// Waits until all nodes are ready and the one that answers is the holder.
fn wait_for_holder(world: &World, kubeconfig: &str) -> usize {
    let mut node = None;
    world.until("the holder answers", || {
        let Some(status) = world.status(0) else { return false };
        node = responding_node(world, kubeconfig, &[]);
        status["members"].as_array().unwrap().iter().all(|member| member["state"] == "alive")
            && node.is_some_and(|node| status["apiAddress"]["holder"] == NODE_NAMES[node])
    });

    node.unwrap()
}

fn balancer(name: &str, port: u16, annotations: Value) -> Value {
    let spec = json!({"type": "LoadBalancer", "selector": {"app": name}, "ports": [{"port": port, "targetPort": 8080}]});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "annotations": annotations}, "spec": spec})
}

fn until_described(world: &World, service: &str, text: &str) {
    world.until(text, || sh(world, 0, &format!("skein describe service {service}")).contains(text));
}

#[test]
fn api_address_fails_over_after_any_fault() {
    let world = &World::cluster(3, "api-address");
    let refusal = |line: &str| world.fails(1, &["sh", "-c", line]);
    let old_config = &save_kubeconfig(world, "old", "");
    assert!(refusal(&format!("skein cluster api-address {API_ADDRESS}")).contains("skein address-pool add"));

    sh(world, 0, "skein address-pool add 10.77.0.210-10.77.0.211");
    world.apply(0, &balancer("first", 80, json!({})));
    until_described(world, "first", API_ADDRESS);
    assert!(refusal(&format!("skein cluster api-address {API_ADDRESS}")).contains("Service default/first"));

    sh(world, 0, "skein delete service first");
    assert!(sh(world, 1, &format!("skein cluster api-address {API_ADDRESS}")).contains("held by host"));
    assert!(
        sh(world, 1, "skein cluster status")
            .contains(&format!("API:       https://{API_ADDRESS}:6443, held by"))
    );

    sh(world, 0, "skein user add jane --no-password");
    let new_config = &save_kubeconfig(world, "new", "");
    for path in [new_config, &save_kubeconfig(world, "jane", "--user jane")] {
        assert!(
            std::fs::read_to_string(path).unwrap().contains(&format!("server: https://{API_ADDRESS}:6443"))
        );
    }

    wait_for_holder(world, new_config);
    assert_eq!(responding_node(world, old_config, &[]), Some(0));

    // No Service can take or share the address.
    let annotations = json!({"metallb.io/loadBalancerIPs": API_ADDRESS, "metallb.io/allow-shared-ip": "api"});
    world.apply(0, &balancer("greedy", 443, annotations));
    assert!(refusal("skein delete service skein-api -n kube-system").contains("api-address off"));

    until_described(world, "greedy", "is the cluster's API address");
    wait_for_holder(world, new_config);
    assert!(refusal(&format!("skein address-pool rm {API_ADDRESS}")).contains("skein-api"));

    assert!(refusal("skein cluster tls-san add https://api.example.com").contains("without a scheme"));

    for (verb, is_valid) in [("add", true), ("rm", false)] {
        sh(world, 2, &format!("skein cluster tls-san {verb} API.example.com 192.0.2.7"));
        for (host, name) in [(0, "api.example.com"), (1, "192.0.2.7"), (2, "api.example.com")] {
            let server = format!("--server=https://{}:6443", world.host(host).address());
            let flags = [server.as_str(), "--tls-server-name", name];
            world.until("the certificate changes", || {
                responding_node(world, new_config, &flags) == is_valid.then_some(host)
            });
        }
    }

    // The address moves after each kind of fault of its holder.
    for fault in ["stop", "freeze", "partition", "kill"] {
        let holder = wait_for_holder(world, new_config);
        let host = world.host(holder);
        let others: Vec<&str> = NODE_NAMES.into_iter().filter(|name| *name != NODE_NAMES[holder]).collect();
        let agent = Pid::from_raw(host.machine_pid(host.agent_pid().unwrap().unwrap()).unwrap().unwrap());
        let started = testbed::clock::now();

        match fault {
            "stop" => {
                host.stop_agent(Signal::SIGTERM).unwrap();
            }
            "freeze" => kill(agent, Signal::SIGSTOP).unwrap(),
            // The client still reaches both sides.
            "partition" => {
                for other in &others {
                    world.testbed.cut(NODE_NAMES[holder], other).unwrap();
                    world.testbed.cut(other, NODE_NAMES[holder]).unwrap();
                }
            }
            _ => host.kill(KillMode::Silent).unwrap(),
        }

        world.until(fault, || responding_node(world, new_config, &[]).is_some_and(|node| node != holder));
        world
            .until("it has a quorum", || get(world, new_config, &[], "/api/v1/namespaces/default").is_some());
        println!("{fault}: another node answered after {:?}", started.elapsed());

        for _ in 0..8 {
            world
                .testbed
                .outside()
                .run(["ip", "neighbour", "flush", "to", API_ADDRESS])
                .unwrap()
                .ok()
                .unwrap();
            world.until("a new client is served", || {
                responding_node(world, new_config, &[])
                    .inspect(|node| assert_ne!(*node, holder, "{fault}"))
                    .is_some()
            });
        }

        match fault {
            "stop" => {
                host.start_agent().unwrap();
            }
            "freeze" => kill(agent, Signal::SIGCONT).unwrap(),
            "partition" => world.testbed.heal().unwrap(),
            _ => {
                let other = (holder + 1) % 3;
                assert!(sh(world, other, "skein cluster api-address off").contains("off"));

                world.until("nobody answers", || responding_node(world, new_config, &[]).is_none());
                world.until("the address is free", || {
                    sh(world, other, "skein get service greedy").contains(API_ADDRESS)
                });
            }
        }
    }
}

#[test]
fn shared_address_fails_over_for_all_services() {
    const SHARED_ADDRESS: &str = "10.77.0.215";

    let world = &World::cluster(3, "shared-address");
    let apply = |object: &Value| {
        let output =
            world.host(0).command(["skein", "apply", "-f", "-"]).stdin(object.to_string()).run().unwrap();
        output.stdout + &output.stderr
    };

    let answer =
        |port: u16| Some(world.http(&format!("{SHARED_ADDRESS}:{port}"))?.lines().last()?.to_string());
    sh(world, 0, "skein address-pool add 10.77.0.200-10.77.0.220 --name lan; skein create namespace other");

    for (name, node) in [("a", "host1"), ("a", "host2"), ("b", "host2"), ("b", "host3")] {
        world.apply(0, &echo_pod(&format!("{name}-{node}"), name, node));
    }

    let annotations =
        json!({"metallb.universe.tf/loadBalancerIPs": SHARED_ADDRESS, "metallb.io/allow-shared-ip": "k"});
    let mut service_b = balancer("b", 81, annotations.clone());
    service_b["metadata"]["annotations"]["metallb.io/ip-allocated-from-pool"] = json!("lan");
    world.apply(0, &balancer("a", 80, annotations.clone()));
    assert!(apply(&service_b).contains("ip-allocated-from-pool has no effect"));

    let both_answer = || {
        [(80, "a-"), (81, "b-")]
            .iter()
            .all(|(port, name)| answer(*port).is_some_and(|text| text.starts_with(name)))
    };

    world.until("both answer", both_answer);

    let mut foreign_service = balancer("c", 82, annotations);
    foreign_service["metadata"]["namespace"] = json!("other");
    world.apply(0, &foreign_service);
    until_described(world, "c -n other", "skein.dev/shared-by=default,other");
    sh(world, 0, "skein annotate addresspool lan skein.dev/shared-by=default,other");
    until_described(world, "c -n other", &format!("{SHARED_ADDRESS} is held by"));

    let has_address = |host: &usize| sh(world, *host, "ip -4 addr show dev eth0").contains(SHARED_ADDRESS);
    let [holder] = (0..3).filter(has_address).collect::<Vec<_>>()[..] else { panic!("not one holder") };

    let others: Vec<&str> =
        NODE_NAMES.into_iter().filter(|name| *name != NODE_NAMES[holder]).chain(["outside"]).collect();
    world.testbed.partition(&[&[NODE_NAMES[holder]], &others]).unwrap();
    world.until("both answer from another node", both_answer);
    world.testbed.heal().unwrap();
    world.until("one node has the address", || (0..3).filter(has_address).count() == 1);

    service_b["spec"]["loadBalancerSourceRanges"] = json!(["192.0.2.0/24"]);
    world.until("the ranges are stored", || apply(&service_b).contains("service/b"));
    world.until("they apply to one Service only", || answer(81).is_none() && answer(80).is_some());
    assert!(world.host(0).run(["skein", "net", "check"]).unwrap().success());

    world.apply(0, &balancer("a", 80, json!({"kube-vip.io/loadbalancerIPs": "10.77.0.216"})));
    world.until("a changed annotation moves the address", || world.http("10.77.0.216:80").is_some());

    // MetalLB's own objects lead to a hint.
    let pool =
        json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": {"name": "lan"}});
    assert!(apply(&pool).contains("skein address-pool add"));

    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "ipaddresspools.metallb.io"},
        "spec": {
            "group": "metallb.io", "scope": "Namespaced", "names": {"plural": "ipaddresspools", "kind": "IPAddressPool"},
            "versions": [{"name": "v1beta1", "served": true, "storage": true, "schema": schema}],
        },
    });

    assert!(apply(&definition).contains("skein address-pool add"));
    world.write_kubeconfig();

    let kubectl = world.host(0).command(["kubectl", "--kubeconfig=/srv/kubeconfig", "apply", "-f", "-"]);
    let output = kubectl.stdin(pool.to_string()).run().unwrap();
    assert!(output.success() && output.stderr.contains("skein address-pool add"), "{}", output.stderr);
}
