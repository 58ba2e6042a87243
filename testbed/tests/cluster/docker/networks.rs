//! Containers in several networks, with fixed addresses, their own DNS servers and shared namespaces.

use std::net::UdpSocket;
use std::time::Duration;

use nix::sys::signal::Signal;
use testbed::KillMode;

use crate::operations::real_machines::serve_dns;
use crate::support::services::{ECHO_SERVER, apply_service};
use crate::support::shell::sh;
use crate::support::world::World;

const FIXED_IP: &str = "172.20.0.100";

fn serve(world: &World, host: usize, name: &str, flags: &str) {
    let words = ["skein", "run", "-d", "--stop-timeout=0", "--name", name]
        .into_iter()
        .chain(flags.split_whitespace());
    world.run(host, &words.chain(["small:1", "sh", "-c", ECHO_SERVER]).collect::<Vec<_>>());
}

/// The output of a command that may fail, and then its exit code.
fn outcome(world: &World, host: usize, line: &str) -> String {
    sh(world, host, &format!("exec 2>&1; {line}; echo exit $?"))
}

#[track_caller]
fn assert_refused(world: &World, host: usize, line: &str, why: &str) {
    let text = world.fails(host, &["sh", "-c", line]);
    assert!(text.contains(why), "{line}: {text}");
}

fn fetch(world: &World, from: &str, to: &str) -> String {
    outcome(world, 0, &format!("skein exec {from} -- busybox timeout 1 wget -qO- http://{to}"))
}

/// Waits until the server with this host name answers.
fn until_reaches(world: &World, from: &str, to: &str, server: &str) {
    world.until(&format!("{from} reaches {to}"), || {
        fetch(world, from, &format!("{to}:8080")).starts_with(&format!("{server} "))
    });
}

#[track_caller]
fn assert_unreachable(world: &World, from: &str, to: &str) {
    let text = fetch(world, from, to);
    assert!(!text.ends_with("exit 0\n"), "{from} reaches {to}: {text}");
}

fn inspect_field(world: &World, name: &str, path: &str) -> String {
    world.run(0, &["skein", "inspect", "-f", &format!("{{{{{path}}}}}"), name]).trim().into()
}

fn address(world: &World, name: &str, network: &str) -> String {
    inspect_field(world, name, &format!(".NetworkSettings.Networks.{network}.IPAddress"))
}

#[test]
fn network_attachments_survive_failures() {
    let world = &World::cluster(3, "endpoints");
    sh(
        world,
        0,
        "skein network create front && skein network create --subnet 172.20.0.0/24 --gateway 172.20.0.254 back",
    );

    serve(world, 0, "web", "--network front");
    serve(
        world,
        0,
        "db",
        &format!("--network back --ip {FIXED_IP} --network-alias store --mac-address 02:42:ac:11:00:02"),
    );

    // A running container is connected to a second network.
    serve(world, 1, "app", "--restart always --network front -p 8088:8080 --sysctl net.ipv4.ip_forward=1");
    let started_at = inspect_field(world, "app", ".State.StartedAt");
    assert_unreachable(world, "app", &format!("{FIXED_IP}:8080"));
    sh(world, 2, "skein network connect --alias api back app");

    for (from, to, server) in
        [("app", "web", "web"), ("app", "store", "db"), ("db", "api", "app"), ("web", "app", "app")]
    {
        until_reaches(world, from, to, server);
    }

    let front_address = address(world, "app", "front");
    let back_address = address(world, "app", "back");
    assert_eq!(fetch(world, "app", "db:8080"), format!("db {back_address}\nexit 0\n"));
    assert_eq!(fetch(world, "db", "app:8080"), format!("app {FIXED_IP}\nexit 0\n"));
    assert!(sh(world, 0, "skein exec db ip link show eth0").contains("02:42:ac:11:00:02"));

    sh(world, 0, "skein exec app busybox ping -c1 -W2 172.20.0.254");
    for to in [FIXED_IP, &back_address, "api"] {
        assert_unreachable(world, "web", &format!("{to}:8080"));
    }

    assert_refused(world, 0, "skein network connect back app", "already connected");
    fixed_addresses_are_unique(world);
    internal_network_has_no_egress(world);

    // A connection that must stay open.
    let hold_connection =
        "(echo GET / HTTP/1.0; until test -e /tmp/go; do sleep 0.1; done; echo) | nc web 8080 >/tmp/held";
    world.run(0, &["skein", "exec", "app", "sh", "-c", &format!("({hold_connection}) >/dev/null 2>&1 &")]);

    let links = || sh(world, 1, "ip -o link | grep -o '^[0-9]*: skp[0-9a-f]*'");
    let original_links = links();
    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    until_reaches(world, "db", "api", "app");

    let uid = world.get(0, "pod", "app")["metadata"]["uid"].as_str().unwrap().to_string();
    let dig = format!("nsenter --net=/run/skein/netns/{uid} dig +short +tries=1 @10.43.0.10 store");
    assert_eq!(sh(world, 1, &dig), format!("{FIXED_IP}\n"), "another node knows all its networks");

    let dig_at_dockers_address = dig.replace("10.43.0.10", "127.0.0.11");
    let assert_dockers_dns_answers = || {
        for protocol in ["+notcp", "+tcp"] {
            assert_eq!(
                sh(world, 1, &format!("{dig_at_dockers_address} {protocol}")),
                format!("{FIXED_IP}\n")
            );
        }
    };
    assert_dockers_dns_answers();

    world.host(1).start_agent().unwrap();
    world.until("the kernels match", || world.host(0).run(["skein", "net", "check"]).unwrap().success());
    assert_eq!(links(), original_links);
    assert_dockers_dns_answers();

    // The first stream to the restarted agent must not use the previous agent's connection.
    sh(world, 0, "skein exec app true");
    until_reaches(world, "app", "store", "db");
    sh(world, 0, "skein network disconnect back app && skein exec app touch /tmp/go");
    assert_unreachable(world, "app", &format!("{FIXED_IP}:8080"));
    world.until("the connection has survived", || {
        sh(world, 0, "skein exec app cat /tmp/held").contains("web ")
    });

    // The published port and the default route move to the remaining network.
    sh(world, 0, "skein network connect --ip 172.20.0.5 back app && skein network disconnect front app");
    until_reaches(world, "db", "172.20.0.5", "app");
    until_reaches(world, "app", "db", "db");
    assert_unreachable(world, "web", &format!("{front_address}:8080"));
    assert!(world.http(&format!("{}:8088", world.host(1).address())).is_some());
    assert!(sh(world, 0, "skein exec app cat /etc/hosts").contains("172.20.0.5\tapp"));
    assert_eq!(inspect_field(world, "app", ".State.StartedAt"), started_at);

    // While its node is cut off, the container keeps its address.
    let names = |hosts: &[usize]| Vec::from_iter(hosts.iter().map(|host| world.host(*host).name()));
    world.testbed.partition(&[&names(&[1]), &names(&[0, 2])]).unwrap();
    world.until("the majority writes", || {
        outcome(world, 0, "skein annotate --overwrite pod web a=b").ends_with("exit 0\n")
    });

    assert_refused(
        world,
        0,
        "skein run --rm --network back --ip 172.20.0.5 small:1 true",
        "already in use by app",
    );
    assert_refused(world, 0, "skein network connect front app", "has not confirmed");
    world.testbed.heal().unwrap();
    until_reaches(world, "web", "app", "app");

    // Both attachments survive a reboot.
    let front_address = address(world, "app", "front");
    world.host(1).kill(KillMode::Silent).unwrap();
    world.host(1).boot().unwrap();
    world.host(1).start_agent().unwrap();
    until_reaches(world, "db", "172.20.0.5", "app");
    until_reaches(world, "web", &front_address, "app");

    sh(world, 0, "skein rm -f web && skein stop app");
    assert_refused(world, 0, "skein network rm front", "in use by container app");
    sh(world, 0, "skein network disconnect front app && skein network rm front && skein start app");
    until_reaches(world, "app", "db", "db");
    sh(world, 0, "skein rm -f app db");
    world.until("the fixed addresses are released", || !sh(world, 2, "ip route").contains(FIXED_IP));
}

fn fixed_addresses_are_unique(world: &World) {
    let dynamic_address = address(world, "app", "back");
    for (flags, why) in [
        (format!("--network back --ip {FIXED_IP}"), "already in use by db"),
        (format!("--network back --ip {dynamic_address}"), "already in use by app"),
        ("--network back --ip 172.20.0.33".into(), "reserved for a node"),
        ("--network back --ip 172.20.0.254".into(), "it is the gateway"),
        ("--network back --ip 172.21.0.9".into(), "outside the subnet"),
        ("--ip 10.42.0.9".into(), "a network of your own"),
    ] {
        assert_refused(world, 2, &format!("skein run --rm {flags} small:1 true"), why);
    }

    assert_refused(
        world,
        0,
        &format!("skein network connect --ip {FIXED_IP} back web"),
        "already in use by db",
    );
    let run = |node| {
        format!("skein run -d --name on-{node} --node {node} --network back --ip 172.20.0.7 small:1 sleep 99")
    };
    let race_output = outcome(world, 0, &format!("{} & {}; wait", run("host2"), run("host3")));
    assert_eq!(race_output.matches("already in use by on-host").count(), 1, "{race_output}");

    sh(world, 0, "skein rm -f on-host2 on-host3");

    // As Compose replaces a container.
    sh(
        world,
        2,
        &format!(
            "skein create --name next --stop-timeout=0 --network back --ip {FIXED_IP} small:1 httpd -f -p 8080 -h /www"
        ),
    );

    sh(world, 0, "skein stop db && skein start next");
    world.until("the address has moved", || {
        fetch(world, "app", &format!("{FIXED_IP}:8080")).starts_with("hello")
    });
    sh(world, 0, "skein rm -f next && skein start db");
    until_reaches(world, "app", FIXED_IP, "db");
}

fn internal_network_has_no_egress(world: &World) {
    sh(world, 0, "skein network create --internal vault");
    serve(world, 2, "secret", "--network vault");

    let published = format!("{}:8088", world.host(1).address());
    assert_unreachable(world, "secret", &published);
    sh(world, 0, "skein network connect vault web");
    until_reaches(world, "secret", "web", "web");
    until_reaches(world, "web", "secret", "secret");
    assert!(fetch(world, "web", &published).starts_with("app "));

    sh(world, 0, "skein network connect front secret");
    assert!(fetch(world, "secret", &published).starts_with("app "));

    sh(world, 0, "skein rm -f secret");
}

#[test]
fn resolvers_ports_and_shared_namespaces() {
    let world = &World::cluster(2, "sandboxes");
    sh(world, 0, "skein network create n");

    serve(
        world,
        0,
        "a",
        "--network n -l app=data --shm-size 1g -p 53:53/udp -p 53:8080 --sysctl net.ipv4.conf.all.src_valid_mark=1",
    );

    world.until("port 53 is served", || world.http(&format!("{}:53", world.host(0).address())).is_some());
    let run =
        |flags: &str, command: &str| outcome(world, 0, &format!("skein run --rm {flags} small:1 {command}"));

    let lookup_output = run("--network n", "nslookup a");
    assert!(
        lookup_output.contains(&address(world, "a", "n"))
            && !lookup_output.contains("NXDOMAIN")
            && lookup_output.ends_with("exit 0\n"),
        "{lookup_output}"
    );

    apply_service(world, "data", serde_json::json!({}));
    world.until("the Service answers", || run("--network n", "wget -qO- data.default").starts_with("a "));
    assert!(run("--network n --link a:other", "wget -qO- other:8080").starts_with("a "));
    assert!(run("--add-host gate:host-gateway", "wget -qO- gate:53").starts_with("a "));
    assert_eq!(run("--net host -h x", "hostname"), "x\nexit 0\n");
    assert_eq!(run("--network none", "ls /sys/class/net | grep eth"), "exit 1\n");
    assert!(run("-p 5000:80", "true").contains("--no-registry"));

    let text = run("-p 0.0.0.0:8080:80 -p '[::]:8080:80'", "true");
    assert!(text.contains("IPv4 only") && text.ends_with("exit 0\n"), "{text}");

    custom_dns_servers_resolve_external_names(world);

    // Namespaces that are shared with another container.
    sh(world, 0, "skein exec a touch /dev/shm/file");
    assert_eq!(run("--network container:a", "wget -qO- 127.0.0.1:8080"), "a 127.0.0.1\nexit 0\n");
    assert_eq!(run("--network container:a", "hostname"), "a\nexit 0\n");
    assert!(run("--pid container:a", "ps").contains("httpd"));
    assert!(
        run("--ipc container:a", "sh -c 'ls /dev/shm/file && busybox df /dev/shm'").contains(" 1048576 ")
    );

    sh(world, 0, "skein pause a && skein network connect closed a && skein unpause a");
    until_reaches(world, "locked", "a", "a");
    sh(world, 0, "skein rename a b");
    world.until("only the new name resolves", || {
        ["a", "b"].map(|name| run("--network n", &format!("nslookup {name}")).ends_with("exit 0\n"))
            == [false, true]
    });
    sh(world, 0, "skein stop b");

    for flag in ["--network", "--pid", "--ipc"] {
        let text = run(&format!("{flag} container:b"), "true");
        assert!(text.contains("container b is not running"), "{text}");
    }

    serve(world, 0, "wide", "--pid host");
    sh(world, 0, "skein label namespace default pod-security.kubernetes.io/enforce=baseline");
    let text = run("--pid container:wide", "true");
    assert!(text.contains("container wide, which violates"), "{text}");
}

/// Each of three servers has its own address for `mirror.lan`: the node's, one on the LAN, and one in a container.
fn custom_dns_servers_resolve_external_names(world: &World) {
    let lan = "10.77.0.53";
    sh(world, 0, &format!("ip addr add {lan}/24 dev eth0 && skein network create --internal closed"));

    // It has port 53 on all addresses of that node.
    sh(world, 0, "skein stop a");
    sh(world, 1, "printf 'nameserver 127.0.0.53\\nsearch lan\\n' >/etc/resolv.conf");
    serve(world, 1, "hole", "--network n --dns 127.0.0.1 --dns-search lan --dns-option attempts:1");
    serve(world, 1, "client", &format!("--network n --dns {lan}"));
    serve(world, 1, "plain", "--network n");
    serve(world, 1, "locked", "--network closed");

    let netns =
        |name| format!("/run/skein/netns/{}", world.get(0, "pod", name)["metadata"]["uid"].as_str().unwrap());
    let hole_netns = format!("/proc/{}/root{}", world.host(1).init_pid().unwrap(), netns("hole"));
    let sockets = [
        world.host(1).within(|| UdpSocket::bind("127.0.0.53:53")).unwrap(),
        world.host(0).within(|| UdpSocket::bind((lan, 53))).unwrap(),
        netfabric::inside(hole_netns.as_ref(), || UdpSocket::bind("127.0.0.1:53")),
    ];

    let sockets = sockets.map(|socket| socket.unwrap());
    for socket in &sockets {
        socket.set_nonblocking(true).unwrap();
    }

    let run_serving_dns = |line: String| {
        let process = world
            .host(1)
            .spawn(["sh", "-c", &format!("{line} >/srv/part 2>&1; mv /srv/part /srv/answer")])
            .unwrap();

        let path = world.host(1).srv_path().join("answer");
        world.until(&line, || {
            for (socket, last_byte) in sockets.iter().zip(1..) {
                serve_dns(socket, [192, 0, 2, last_byte]);
            }
            path.exists()
        });

        process.wait(Duration::from_secs(10)).unwrap();
        let answer = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(path).unwrap();

        answer
    };

    let lookup = |from: &str, name: &str| run_serving_dns(format!("skein exec {from} nslookup {name}"));
    world.until("the node uses its new server", || lookup("plain", "mirror").contains("192.0.2.1\n"));

    for (from, expected) in [("client", "192.0.2.2\n"), ("hole", "192.0.2.3\n"), ("locked", "SERVFAIL")] {
        for name in ["mirror", "mirror.lan"] {
            let answer = lookup(from, name);
            assert!(answer.contains(expected), "{from} {name}: {answer}");
        }
    }

    assert!(lookup("client", "hole").contains(&address(world, "hole", "n")));
    assert!(sh(world, 0, "skein exec hole cat /etc/resolv.conf").contains("attempts:1"));

    let one_off_answer = run_serving_dns(format!("skein run --rm --dns {lan} small:1 nslookup mirror.lan"));
    assert!(one_off_answer.contains("192.0.2.2\n"), "{one_off_answer}");

    drop(sockets);
    sh(world, 0, "skein start a");
}
