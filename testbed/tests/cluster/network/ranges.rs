//! Clusters with their own pod range, Service range and VXLAN port, and machines that these do not fit.

use std::net::SocketAddr;

use agent_cluster::keyring::pki::{self, Token};
use agent_cluster::mesh::join;
use agent_cluster::mesh::wire::JoinRequest;
use nix::sys::signal::Signal;
use raft_store::Supported;
use serde_json::{Value, json};
use testbed::{KillMode, OUTSIDE_ADDRESS};

use crate::network::ports::occupy_port;
use crate::support::services::{ECHO_SERVER, apply_service};
use crate::support::shell::sh;
use crate::support::world::World;

/// Runs a web server on a host, and returns its address.
fn serve(world: &World, host: usize, name: &str) -> String {
    let node = world.host(host).name();
    let label = format!("app={name}");
    let words = ["skein", "run", "-d", "--stop-timeout=0", "--restart=always", "--node", node, "-l", &label];
    world.run(host, &[&words[..], &["--name", name, "small:1", "sh", "-c", ECHO_SERVER]].concat());
    world.get(host, "pod", name)["status"]["podIP"].as_str().unwrap().into()
}

/// Waits until the container `from` on this host gets a response from the container `server`.
fn until_reaches(world: &World, host: usize, from: &str, to: &str, server: &str) {
    let line = format!("skein exec {from} -- busybox timeout 2 wget -qO- http://{to}");
    world.until(&format!("{from} reaches {to}"), || {
        world.host(host).run(["sh", "-c", &line]).unwrap().stdout.starts_with(server)
    });
}

fn assert_refused(world: &World, host: usize, line: &str, words: &[&str]) {
    let text = world.fails(host, &["sh", "-c", line]);
    assert!(words.iter().all(|word| text.contains(word)), "{line}: {text}");
}

#[test]
fn custom_ranges_survive_failover_and_restore() {
    let world = &World::unjoined(4, "own-ranges");
    // The nodes are in both default ranges, and another overlay has the default port.
    for host in 0..4 {
        let link = "ip link add other up type vxlan id 7 dstport 4789";
        sh(world, host, &format!("{link} && ip addr add 10.42.7.{}/15 dev other", host + 1));
    }

    sh(world, 0, "skein init --pod-cidr 172.24.0.0/14 --service-cidr 192.168.128.0/20 --vxlan-port 8472");
    for host in 1..3 {
        world.join(0, host);
    }

    world.until("three voters", || world.status(0).is_some_and(|status| status["voters"][2].is_string()));
    world.load_image(0);
    let settings = "Network:   pods 172.24.0.0/14, Services 192.168.128.0/20, VXLAN port 8472\n";
    assert!(sh(world, 2, "skein cluster status").contains(settings));
    assert!(sh(world, 2, "ip -d link show skx1").contains("dstport 8472"));
    assert_eq!(world.get(0, "node", "host3")["spec"]["podCIDR"], "172.24.2.0/24");
    assert_eq!(world.get(0, "network", "default")["spec"]["cidr"], "172.24.0.0/14");

    assert_refused(
        world,
        0,
        "skein network create --subnet 192.168.130.0/24 lab",
        &["the Service range (192.168.128.0/20)"],
    );

    assert_refused(world, 0, "skein init --vxlan-port 9", &["already a member"]);

    let old_leader = world.leader(0).unwrap();
    let client_host = (old_leader + 1) % 3;
    let server_host = (old_leader + 2) % 3;
    serve(world, client_host, "client");
    let address = serve(world, server_host, "web");
    assert!(address.starts_with(&format!("172.24.{server_host}.")), "{address}");

    let vip = apply_service(world, "web", json!({}));
    let range: netfabric::Ipv4Net = "192.168.128.0/20".parse().unwrap();
    assert!(range.contains(vip.parse().unwrap()), "{vip}");

    for to in [&format!("{address}:8080"), &vip, "web"] {
        until_reaches(world, client_host, "client", to, "web");
    }

    let dns_output =
        sh(world, client_host, &format!("skein exec client -- sh -c 'cat /etc/resolv.conf; nslookup {vip}'"));
    assert!(
        dns_output.contains("nameserver 192.168.128.10") && dns_output.contains("web.default.svc"),
        "{dns_output}"
    );

    // The API's certificate is valid for its Service's address.
    sh(world, server_host, "curl -sm 5 --cacert /var/lib/skein/member/ca.crt https://192.168.128.1/version");
    assert!(sh(world, client_host, "skein doctor || true").contains("ports open"));

    sh(world, client_host, "skein net check");

    // Another leader allocates from the same ranges.
    world.host(old_leader).kill(KillMode::Silent).unwrap();
    world.until("a new leader", || world.leader(client_host).is_some_and(|leader| leader != old_leader));

    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]});
    world.apply(
        client_host,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "later"}, "spec": spec}),
    );
    until_reaches(world, client_host, "client", "later", "web");

    // After a reboot, nothing is left in the kernel.
    world.host(old_leader).boot().unwrap();
    world.host(old_leader).start_agent().unwrap();
    world.host(server_host).kill_agent(Signal::SIGKILL).unwrap();

    world.until("all are ready", || {
        let is_alive = |member: &Value| member["state"] == "alive";
        world.status(old_leader).is_some_and(|status| {
            status["leader"].is_string() && status["members"].as_array().unwrap().iter().all(is_alive)
        }) && sh(world, client_host, "skein get nodes").matches(" Ready").count() == 3
    });

    assert!(serve(world, old_leader, "rebooted").starts_with(&format!("172.24.{old_leader}.")));
    until_reaches(world, old_leader, "rebooted", "later", "web");

    // A restore keeps the ranges, and checks them against its machine.
    sh(world, client_host, "skein cluster backup /srv/backup");
    std::fs::copy(world.host(client_host).srv_path().join("backup"), world.host(3).srv_path().join("backup"))
        .unwrap();
    sh(world, 3, "ip addr add 172.25.0.1/24 dev other");

    assert_refused(
        world,
        3,
        "skein cluster restore /srv/backup",
        &["172.24.0.0/14 overlaps 172.25.0.1/24 on other"],
    );

    sh(world, 3, "ip addr del 172.25.0.1/24 dev other && skein cluster restore /srv/backup");
    assert!(sh(world, 3, "skein cluster status").contains(settings));

    world.load_image(3);
    assert!(serve(world, 3, "restored").starts_with("172.24.0."));

    sh(world, 3, "skein exec restored -- nc kubernetes 443 -e true");
}

#[test]
fn overlapping_node_is_refused_without_changes() {
    let world = &World::unjoined(3, "overlaps");
    let state = |host| sh(world, host, "ip -4 addr; ip route; nft list ruleset; ls -A /var/lib/skein");
    let members = || world.status(0).unwrap()["members"].as_array().unwrap().len();
    sh(world, 0, "ip link add lan up type bridge && ip addr add 10.42.7.5/24 dev lan");

    let before = state(0);
    assert_refused(
        world,
        0,
        "skein init",
        &["10.42.0.0/16 overlaps 10.42.7.5/24 on lan", "--pod-cidr 10.44.0.0/16"],
    );

    assert_refused(world, 0, "skein init --pod-cidr 10.50.0.1/16", &["use 10.50.0.0/16"]);
    let init = "skein init --pod-cidr 10.50.0.0/23";
    assert_refused(
        world,
        0,
        &format!("{init} --service-cidr 10.77.0.0/16"),
        &["the Service range", "--service-cidr 10.43.0.0/16"],
    );

    let socket = occupy_port(world, 0, 4789);
    assert_refused(world, 0, init, &["4789/udp is in use", "--vxlan-port"]);
    drop(socket);

    assert!(
        world
            .api(0)
            .post("/skein/v1/init", &json!({"podCIDR": "10.50.0.0/23", "vxlanPort": "8472"}))
            .is_err()
    );

    assert_eq!(state(0), before);
    let text = sh(world, 0, &format!("ip route add 10.48.0.0/12 dev lan && {init} 2>&1"));
    assert!(text.contains("10.50.0.0/23 overlaps the route to 10.48.0.0/12 through lan"), "{text}");

    let join = world.join_command(0).join(" ");
    sh(world, 1, "ip link add lan up type bridge && ip addr add 10.50.1.9/32 dev lan");

    let before = state(1);
    assert_refused(world, 1, &join, &["10.50.0.0/23 overlaps 10.50.1.9/32 on lan", "cannot be changed"]);
    assert_eq!((state(1), members()), (before, 1));

    sh(world, 1, "ip addr flush dev lan");
    let socket = occupy_port(world, 1, 4789);
    assert_refused(world, 1, &join, &["4789/udp is in use"]);
    assert_eq!(members(), 1);

    drop(socket);
    sh(world, 1, &join);
    assert_refused(world, 2, &join, &["10.50.0.0/23 has addresses for 2 node", "--pod-cidr"]);

    // A member starts even if an overlap has appeared since.
    sh(world, 1, "ip addr add 10.43.9.9/24 dev lan");
    world.host(1).kill_agent(Signal::SIGKILL).unwrap();
    world.until("it is a member again", || world.status(1).is_some_and(|status| status["leader"] == "host1"));
}

#[test]
fn subnet_of_the_257th_node_works() {
    let world = &World::unjoined(2, "many-nodes");
    sh(world, 0, "skein init --pod-cidr 10.48.0.0/15");

    let text = sh(world, 0, "skein token create --no-voter");
    let token = text.split_whitespace().last().unwrap();
    let address = SocketAddr::from((world.host(0).address(), 7443));

    // Nodes 2 to 256 join, but never start.
    let register = async |number: u16| {
        let token = Token::parse(token).unwrap();
        let request = JoinRequest {
            secret: token.secret.clone(),
            name: format!("absent{number}"),
            address: (OUTSIDE_ADDRESS, 20_000 + number).into(),
            api_port: 6443,
            signing_request: pki::signing_request(&pki::new_key().unwrap()).unwrap(),
        };

        join::connect(address, &token, Supported::OURS).await.unwrap().send_request(&request).await.unwrap();
    };

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let register_all = async {
        for number in 2..=256 {
            register(number).await;
        }
    };

    world.testbed.outside().within(|| runtime().block_on(register_all)).unwrap();
    world.api(1).post("/skein/v1/join", &json!({"address": address, "token": token})).unwrap();
    assert_eq!(world.get(0, "node", "host2")["spec"]["podCIDR"], "10.49.0.0/24");

    world.until("it is ready", || sh(world, 0, "skein get node host2").contains(" Ready"));
    world.load_image(0);
    serve(world, 0, "first");
    let last_address = serve(world, 1, "last");
    assert_eq!(last_address, "10.49.0.2");

    apply_service(world, "first", json!({}));
    until_reaches(world, 0, "first", &format!("{last_address}:8080"), "last");
    until_reaches(world, 1, "last", "first", "first");

    // A new network has a block for it too.
    sh(world, 1, "skein network create lab && skein run --rm --network lab small:1 true");
}
