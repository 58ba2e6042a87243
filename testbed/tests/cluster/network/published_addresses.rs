//! The addresses on which published ports, NodePorts and Ingresses answer, and how `ps` and `port` show them.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::ingress::ingress;
use crate::support::services::apply_service;
use crate::support::shell::sh;
use crate::support::world::World;

const PRIMARY: &str = "10.77.0.11";
const SECOND: &str = "10.77.0.111";
const THIRD: &str = "10.77.0.211";
const RUN: &str = "skein run -d --stop-timeout=0";
const SERVER: &str = "small:1 httpd -f -p 8080 -h /www";

/// Waits until exactly these of the three addresses answer on a port.
fn until_answers_on(world: &World, port: u16, expected: &[&str]) {
    world.until(&format!("port {port} answers on {expected:?}"), || {
        let responds = |address: &&str| world.http(&format!("{address}:{port}")).is_some();
        let responding: Vec<&str> = [PRIMARY, SECOND, THIRD].into_iter().filter(responds).collect();
        responding == expected
    });
}

/// Restarts the agent, and waits until `skein port` shows the container's port on this address.
fn restart(world: &World, flags: &[&str], address: &str) {
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent_with(flags, true).unwrap();
    world.until(address, || {
        world.host(0).run(["skein", "port", "web", "8080"]).unwrap().stdout == format!("{address}:8095\n")
    });
}

#[test]
fn ports_are_published_on_the_selected_addresses() {
    let world = &World::cluster(1, "published");
    sh(world, 0, &format!("{RUN} --name web -l app=web -p 8095:8080 {SERVER}"));
    apply_service(
        world,
        "web",
        json!({"type": "NodePort", "ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080}]}),
    );
    world.apply(0, &ingress("web", json!({}), Value::Null));
    sh(world, 0, &format!("ip addr add {SECOND}/24 dev eth0 && ip addr add {THIRD}/24 dev eth0"));
    for port in [8095, 30080, 80] {
        until_answers_on(world, port, &[PRIMARY, SECOND, THIRD]);
    }
    assert_eq!(sh(world, 0, "skein port web 8080; curl -sm 5 127.0.1.1:8095"), "0.0.0.0:8095\nhello\n");
    let text = world.fails(0, &["sh", "-c", &format!("{RUN} --name local -p 127.0.0.1:8095:8080 {SERVER}")]);
    assert!(text.contains("8095/tcp already belongs to web"), "{text}");

    restart(world, &["--publish-addresses", "10.77.0.96/27"], SECOND);
    until_answers_on(world, 8095, &[SECOND]);
    until_answers_on(world, 30080, &[SECOND]);
    until_answers_on(world, 80, &[PRIMARY, SECOND]);

    // The identity of a node in a cluster that an earlier release created.
    let path = world.host(0).data_path().join("member/identity.json");
    let mut identity: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    identity.as_object_mut().unwrap().remove("network").unwrap();
    std::fs::write(&path, identity.to_string()).unwrap();
    restart(world, &[], PRIMARY);
    until_answers_on(world, 8095, &[PRIMARY]);
    until_answers_on(world, 30080, &[PRIMARY]);
    until_answers_on(world, 80, &[PRIMARY, SECOND, THIRD]);
    assert!(sh(world, 0, "skein ps").contains(" 10.77.0.11:8095->8080/tcp "));
    assert_eq!(sh(world, 0, "skein ps -f name=web --format '{{.Ports}}'"), "0.0.0.0:8095->8080/tcp\n");

    restart(world, &["--publish-addresses", "all"], "0.0.0.0");
    until_answers_on(world, 8095, &[PRIMARY, SECOND, THIRD]);
}
