//! Drills: what they block and what they spare, when they are refused, and how they end.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::ingress::ingress;
use crate::support::services::apply_service;
use crate::support::shell::{sh, srv_file};
use crate::support::workloads::{uptime, workload};
use crate::support::world::{World, pod};

const BALANCER_IP: &str = "10.77.0.200";
/// The API, the registry, the Ingress proxy, a NodePort, one without endpoints, a host port, and a pod in the host's network.
const SKEIN_PORTS: [u16; 7] = [6443, 5000, 80, 30080, 30081, 8081, 8082];
/// Where other programs listen, also in the NodePort range and on a port that the Ingress proxy wants.
const OTHER_PORTS: [u16; 3] = [22, 30022, 443];
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

fn chaos(world: &World, host: usize, words: &str) -> String {
    sh(world, host, &format!("skein chaos {words} 2>&1"))
}

fn refusal(world: &World, host: usize, words: &str) -> String {
    world.fails(host, &["sh", "-c", &format!("skein chaos {words}")])
}

/// The running drills, each as `KIND NODE`.
fn drills(world: &World, host: usize) -> Vec<String> {
    let status: Value = serde_json::from_str(&sh(world, host, "skein chaos status -o json")).unwrap();
    let drills = status["drills"].as_array().unwrap().iter();
    drills.map(|drill| format!("{} {}", drill["kind"], drill["node"]).replace('"', "")).collect()
}

fn until_state(world: &World, witness: usize, node: usize, state: &str) {
    world.until(&format!("host{} is {state}", node + 1), || {
        world.status(witness).is_some_and(|status| status["members"][node]["state"] == state)
    });
}

/// Asks every node, because one that has just returned may have an old state.
fn until_healthy(world: &World) {
    for witness in 0..3 {
        for node in 0..3 {
            until_state(world, witness, node, "alive");
        }

        world.until("every drill has ended", || {
            let history = sh(world, witness, "skein cluster history");
            history.matches("DrillStarted").count() == history.matches("DrillEnded").count()
        });
    }
}

/// Whether a node accepts or refuses a connection from outside.
fn responds(world: &World, host: usize, port: u16) -> bool {
    let result = world.testbed.outside().connect((world.host(host).address(), port).into(), CONNECT_TIMEOUT);
    result.map_or_else(|error| error.kind() != ErrorKind::TimedOut, |_| true)
}

/// Whether any machine answers ARP for the load balancer's address.
fn is_claimed(world: &World) -> bool {
    let claimed =
        world.testbed.outside().within(|| netfabric::arp::claimed(&[BALANCER_IP.parse().unwrap()].into()));
    !claimed.unwrap().unwrap().is_empty()
}

fn has_rules(world: &World, host: usize) -> bool {
    sh(world, host, "nft list tables").contains("skein_drill")
}

/// Programs on a node that are not skein's, each with a client that stays connected.
struct Bystanders(Vec<(TcpListener, TcpStream, TcpStream)>);

impl Bystanders {
    fn start_on(world: &World, host: usize) -> Bystanders {
        let connect = |port| {
            let listener = world.host(host).within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)));
            let listener = listener.unwrap().unwrap();
            let address = (world.host(host).address(), port);
            let client = world.testbed.outside().connect(address.into(), Duration::from_secs(5)).unwrap();
            let server = listener.accept().unwrap().0;
            (listener, client, server)
        };

        Bystanders(OTHER_PORTS.map(connect).into())
    }

    fn assert_unaffected(&self, world: &World, host: usize) {
        for ((_, client, server), port) in self.0.iter().zip(OTHER_PORTS) {
            for (mut from, mut to) in [(client, server), (server, client)] {
                to.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
                from.write_all(b"x").unwrap();
                to.read_exact(&mut [0]).unwrap_or_else(|error| panic!("port {port}: {error}"));
            }
            assert!(responds(world, host, port), "port {port}");
        }
    }
}

/// Serves all of [`SKEIN_PORTS`] on the node that holds the load balancer's address, and returns that node.
fn serve_everything(world: &World) -> (usize, Bystanders) {
    sh(world, 0, &format!("skein address-pool add {BALANCER_IP}"));
    let ports = |node_port| json!([{"port": 80, "targetPort": 8080, "nodePort": node_port}]);
    apply_service(world, "web", json!({"type": "LoadBalancer", "ports": ports(30080)}));
    apply_service(world, "empty", json!({"type": "NodePort", "ports": ports(30081)}));

    let holder = || (0..3).find(|host| sh(world, *host, "ip -o address").contains(BALANCER_IP));
    world.until("the address has a holder", || holder().is_some());

    let victim = holder().unwrap();
    let bystanders = Bystanders::start_on(world, victim);
    let mut web = pod("web", "httpd -f -p 8080 -h /www", "Always");
    web["metadata"]["labels"] = json!({"app": "web"});
    web["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": 8081}]);

    let mut host_network_pod = pod("direct", "httpd -f -p 8082 -h /www", "Always");
    host_network_pod["spec"]["hostNetwork"] = json!(true);

    for mut pod in [web, host_network_pod] {
        pod["spec"]["nodeName"] = json!(world.host(victim).name());
        world.apply(0, &pod);
    }

    world.apply(0, &ingress("web", json!({}), json!([])));
    for port in [80, 30080, 8081, 8082] {
        let address = format!("{}:{port}", world.host(victim).address());
        world.until(&address, || world.http(&address).is_some());
    }

    (victim, bystanders)
}

#[test]
fn isolation_blocks_only_skein_and_always_ends() {
    let world = &World::cluster(3, "isolate");
    let (victim, bystanders) = serve_everything(world);
    let node = world.host(victim).name();
    let witness = (victim + 1) % 3;
    let third_host = (victim + 2) % 3;
    let isolate = format!("isolate {node} --for 10m --yes");
    world.until("drills are disabled", || refusal(world, witness, &isolate).contains("skein chaos enable"));

    chaos(world, witness, "enable");
    assert!(refusal(world, witness, "isolate host9 --yes").contains("not a node of this cluster"));
    assert!(refusal(world, witness, &format!("isolate {node} --for 61m")).contains("from 1s to 1h"));

    let prompt = refusal(world, witness, &format!("isolate {node}"));
    assert!(prompt.contains("Its pods (2) keep running") && prompt.contains("--yes"), "{prompt}");
    assert_eq!(drills(world, witness), [""; 0]);

    // Without a quorum, no other node takes over the address, and the store cannot carry the request to stop.
    let pod_address = world.get(0, "pod", "web")["status"]["podIP"].as_str().unwrap().to_string();
    let reaches_pod =
        |host| world.host(host).run(["curl", "-sm", "1", &format!("{pod_address}:8080")]).unwrap().success();
    world.host(third_host).stop_agent(Signal::SIGKILL).unwrap();
    world.until("the quorum is protected", || {
        refusal(world, witness, &isolate).contains("would lose its quorum")
    });

    let mut open_connection = world
        .testbed
        .outside()
        .connect((world.host(victim).address(), 30080).into(), CONNECT_TIMEOUT)
        .unwrap();
    assert!(is_claimed(world) && reaches_pod(witness));
    assert!(chaos(world, witness, &format!("{isolate} --force")).contains("LOSES ITS QUORUM"));

    world.until("the API is silent", || !responds(world, victim, 6443));
    assert_eq!(SKEIN_PORTS.map(|port| responds(world, victim, port)), [false; 7]);

    open_connection.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
    open_connection.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    assert_eq!(open_connection.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(!is_claimed(world) && !reaches_pod(witness) && reaches_pod(victim));

    bystanders.assert_unaffected(world, victim);
    assert_eq!(
        world.host(victim).within(|| netfabric::suspected_firewall(netfabric::Hook::Input)).unwrap(),
        None
    );

    for host in [witness, victim] {
        assert_eq!(drills(world, host), [format!("isolate {node}")]);
    }

    assert!(chaos(world, witness, "stop").contains(&format!("Stopped the isolate drill on {node}")));
    assert_eq!(SKEIN_PORTS.map(|port| responds(world, victim, port)), [true; 7]);

    world.host(third_host).start_agent().unwrap();
    until_healthy(world);
    assert!(!has_rules(world, victim));

    let audit = sh(world, witness, "grep skein.dev/drill /var/lib/skein/audit/audit.log");
    for entry in
        ["\"enable\"".into(), format!("\"isolate {node} --for 600s --force\""), format!("\"stop {node}\"")]
    {
        assert!(audit.contains(&entry), "{entry}: {audit}");
    }

    assert!(sh(world, 0, "skein events").contains("isolate for 600s, by root"));

    // Each of two concurrent drills would be safe alone.
    let results = testbed::clock::threads(|scope| {
        let start = |host: usize| {
            let request = json!({"kind": "isolate", "node": world.host(host).name(), "seconds": 600});
            scope.spawn(move || {
                world.api(host).post("/skein/v1/drills", &request).map_err(|error| error.to_string())
            })
        };

        [victim, third_host].map(start).map(|thread| thread.join().unwrap())
    });

    let refusals: Vec<&String> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    assert!(matches!(refusals[..], [message] if message.contains("would lose its quorum")), "{results:?}");

    chaos(world, witness, "stop");
    until_healthy(world);

    // Only the kernel is left to end this one.
    let requested_at = uptime();
    chaos(world, victim, &format!("isolate {node} --for 8s --yes"));

    let started_at = uptime();
    world.host(victim).stop_agent(Signal::SIGKILL).unwrap();
    until_state(world, witness, victim, "dead");
    world.until("the isolation ends", || responds(world, victim, 6443));
    assert!(
        (requested_at + 8.0..started_at + 10.0).contains(&uptime()),
        "{requested_at} {started_at} {}",
        uptime()
    );
    assert!(has_rules(world, victim) && responds(world, victim, 8081));

    world.host(victim).start_agent().unwrap();
    until_healthy(world);
    assert!(!has_rules(world, victim));

    // A restarted agent keeps the isolation, and root can end it without an agent.
    chaos(world, witness, &isolate);
    world.host(victim).stop_agent(Signal::SIGKILL).unwrap();
    world.host(victim).start_agent().unwrap();
    world.until("the agent has started", || world.status(victim).is_some());
    assert!(!responds(world, victim, 6443));

    world.host(victim).stop_agent(Signal::SIGKILL).unwrap();
    assert_eq!(drills(world, victim), [format!("isolate {node}")]);

    chaos(world, victim, "stop");
    assert!(responds(world, victim, 6443) && !has_rules(world, victim));

    world.host(victim).start_agent().unwrap();
    until_healthy(world);

    // A reset removes the drill's rules.
    chaos(world, witness, &isolate);
    world.host(victim).stop_agent(Signal::SIGKILL).unwrap();
    sh(world, victim, "skein node reset --yes");
    assert!(!has_rules(world, victim));

    bystanders.assert_unaffected(world, victim);
}

#[test]
fn kill_and_stop_agent_expire_or_can_be_stopped() {
    let world = &World::cluster(3, "kill");
    world.until("drills are enabled", || world.host(0).run(["skein", "chaos", "enable"]).unwrap().success());

    let victim = world.leader(0).unwrap();
    let node = world.host(victim).name();
    let witness = (victim + 1) % 3;
    let bystanders = Bystanders::start_on(world, victim);

    let beat = "trap 'echo TERM >/srv/term' TERM; while :; do read now _ </proc/uptime; echo $now >>/srv/beats; sleep 0.1; done";
    let mut db = workload("StatefulSet", "db", node, beat);
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 120});
    db["spec"]["template"]["spec"]["tolerations"] = json!([toleration]);
    world.apply(0, &db);
    world.apply(0, &workload("Deployment", "web", node, "sleep 1000"));
    world.until("the pods run", || ["db", "web"].iter().all(|app| world.running_pod_nodes(0, app) == [node]));

    let last_beat = || {
        srv_file(world, victim, "beats")
            .lines()
            .rev()
            .find_map(|line| line.parse::<f64>().ok())
            .unwrap_or(0.0)
    };
    let restarts =
        || world.get(witness, "pod", "db-0")["status"]["containerStatuses"][0]["restartCount"].clone();
    let is_stopped = || world.status(victim).is_none();

    // The node is the leader, and the one that the command talks to. The drill is shorter than the pod's lease.
    let requested_at = uptime();
    let effects = chaos(world, victim, &format!("kill {node} --for 8s --yes"));
    assert!(effects.contains("fenced pods (1)") && effects.contains("It is the leader"), "{effects}");

    let started_at = uptime();
    until_state(world, witness, victim, "dead");
    assert_eq!(drills(world, witness), [format!("kill {node}")]);
    assert_eq!(
        sh(world, victim, "cat /proc/[0-9]*/comm 2>/dev/null | grep -c 'skein-shim\\|sleep'; true"),
        "0\n"
    );

    // The service manager restarts the agent, which must keep waiting.
    world.host(victim).kill_agent(Signal::SIGKILL).unwrap();
    bystanders.assert_unaffected(world, victim);
    world.until("the agent starts", || {
        assert!(
            last_beat() < started_at + 2.0 || uptime() > requested_at + 8.0,
            "a pod runs during the drill"
        );
        !is_stopped()
    });
    assert!(
        (requested_at + 8.0..started_at + 16.0).contains(&uptime()),
        "{requested_at} {started_at} {}",
        uptime()
    );

    until_healthy(world);
    world.until("the fenced pod restarts, and the other one has moved", || {
        let web = world.running_pod_nodes(witness, "web");
        restarts() == 1 && last_beat() > requested_at + 8.0 && web.len() == 1 && web != [node]
    });
    assert_eq!(srv_file(world, victim, "term"), "");

    // `stop-agent` leaves the pods running.
    chaos(world, witness, &format!("stop-agent {node} --for 4s --yes"));
    until_state(world, witness, victim, "agent-away");
    assert!(world.fails(victim, &["skein", "get", "pods"]).contains("a drill has stopped the agent"));

    let stopped_at = uptime();
    world.until("its pods keep running", || last_beat() > stopped_at);
    until_healthy(world);
    assert_eq!(restarts(), 1);

    // A long drill can be stopped from another node, or from its target.
    for (kind, from) in [("stop-agent", witness), ("kill", witness), ("stop-agent", victim)] {
        chaos(world, witness, &format!("{kind} {node} --for 10m --yes"));
        world.until("the agent stops", is_stopped);
        assert!(refusal(world, witness, &format!("isolate {node} --yes")).contains("is in a drill"));
        assert_eq!(drills(world, from), [format!("{kind} {node}")]);
        assert!(chaos(world, from, &format!("stop {node}")).contains("Stopped"));

        until_healthy(world);
    }

    bystanders.assert_unaffected(world, victim);

    // A reboot ends a drill.
    chaos(world, witness, &format!("kill {node} --for 10m --yes"));
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    until_healthy(world);
    assert_eq!(drills(world, witness), [""; 0]);

    chaos(world, witness, "disable");
    assert!(refusal(world, victim, "kill host1 --yes").contains("disabled"));
}
