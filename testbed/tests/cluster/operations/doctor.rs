//! `skein doctor`, and the warnings of `skein join` about closed ports.

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;
use testbed::short_timers::DIVISOR_LINK;

use crate::support::shell::{sh, try_sh};
use crate::support::world::{World, pod};

#[test]
fn faults_are_reported_with_a_fixing_command() {
    let world = &World::unjoined(2, "doctor");
    // Faults about the disk's speed depend on the test machine, and are ignored.
    let faults = |words: &str| {
        sh(
            world,
            1,
            &format!(
                "skein doctor {words} > /srv/said; grep -q kernel /srv/said && sed '/FAULT/!d; /to sync a write/d' /srv/said"
            ),
        )
    };

    let set_firewall_rule = |host, rule: &str| {
        let chain = "inet filter input";
        sh(
            world,
            host,
            &format!(
                "nft 'add table inet filter; add chain {chain} {{ type filter hook input priority 0; }}; flush chain {chain}; add rule {chain} {rule}'"
            ),
        );
    };

    let apply_fix = |host, output: &str| {
        sh(world, host, output.split('\'').find(|part| part.starts_with("nft ")).unwrap())
    };

    sh(world, 0, "skein init");
    let (_, report) = try_sh(world, 0, "skein doctor");
    assert!(report.contains("kernel") && !report.contains(DIVISOR_LINK), "{report}");

    assert_eq!(faults("https://10.77.0.11:6443"), "");
    assert!(faults("localhost:7000").contains("127.0.0.1 does not respond on 6443/tcp or 7000/udp"));

    // Before the join: a port that is in use, and one that is closed.
    let port_squatter = world.host(1).spawn(["busybox", "httpd", "-f", "-p", "6443"]).unwrap();
    world.until("a taken port is named", || faults("").contains("6443/tcp is in use"));
    drop(port_squatter);
    set_firewall_rule(0, "udp dport 7443 drop");
    let output = faults("10.77.0.11");
    assert!(output.contains("port 7443/udp of 10.77.0.11 is closed"), "{output}");

    apply_fix(0, &output);

    // The join itself warns about a closed port.
    set_firewall_rule(1, "tcp dport 6443 drop");
    let output = sh(world, 1, &format!("{} 2>&1", world.join_command(0).join(" ")));
    assert!(
        output.contains("seen from host1: port 6443/tcp of host2 is closed")
            && !output.contains("from host2"),
        "{output}"
    );

    apply_fix(1, &output);
    assert_eq!(faults(""), "");

    // A closed Ingress port is only a note.
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    world.apply(0, &json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": {"defaultBackend": backend}}));
    set_firewall_rule(0, "tcp dport 80 drop");
    assert_eq!(faults(""), "");
    assert_eq!(
        sh(world, 1, "grep ' note ' /srv/said | grep -o 'port.*closed'"),
        "port 80/tcp of host1 is closed\n"
    );

    // So are a rule that needs VXLAN to be tracked, and a saved copy of skein's table.
    set_firewall_rule(0, "udp dport 4789 ct state != new drop");
    sh(world, 0, "nft list ruleset >/etc/nftables.conf && unshare --net nft -f /etc/nftables.conf");
    world.until("VXLAN is tracked", || !sh(world, 0, "nft list chain inet skein guard").contains("4789"));
    assert_eq!(faults(""), "");
    assert_contains(
        &sh(world, 1, "cat /srv/said"),
        &["tracked, because chain inet filter input", "/etc/nftables.conf has a copy of skein's table"],
    );

    for (rule, expected) in [
        ("udp dport 4789 drop", "4789/udp is closed to or from host1"),
        ("udp length > 1470 drop", "mtu 1490'"),
    ] {
        set_firewall_rule(0, rule);
        let output = faults("");
        assert!(output.contains(expected), "{output}");
    }

    set_firewall_rule(
        0,
        "accept; add chain inet filter forward { type filter hook forward priority 0; policy drop; }",
    );
    assert!(
        faults("").contains("chain inet filter forward drops")
            && !world.host(0).run(["skein", "doctor"]).unwrap().success()
    );
}

/// Two nodes without any image.
fn empty_cluster(name: &str) -> World {
    let world = World::unjoined(2, name);
    sh(&world, 0, "skein init");
    world.join(0, 1);
    world
}

/// The output on the first node, without the fault about a slow disk.
fn report(world: &World) -> String {
    sh(world, 0, "skein doctor | grep -v 'to sync a write'")
}

/// Runs the first command that the report suggests.
fn apply_advice(world: &World, host: usize, report: &str) {
    sh(world, host, report.split_once(" with:\n").unwrap().1.lines().next().unwrap());
}

#[track_caller]
fn assert_contains(report: &str, parts: &[&str]) {
    for part in parts {
        assert!(report.contains(part), "{part:?} is not in:\n{report}");
    }
}

#[track_caller]
fn assert_healthy(report: &str) {
    assert!(!report.contains("FAULT") && !report.contains("not checked"), "{report}");
    let local_checks = ["pods reach each other and a Service address", "pods resolve names"];
    assert_contains(report, &local_checks);
    assert_contains(report, &["pods reach pods on host1", "pods reach pods on host2"]);
}

fn has_pod_interfaces(world: &World, host: usize) -> bool {
    sh(world, host, "ip link; ip route").contains("skp")
}

fn wait_until_nothing_is_left(world: &World) {
    for host in 0..2 {
        world.until("the test pods are gone", || {
            let rules =
                sh(world, host, "nft list set inet skein pod_sources; nft list map inet skein vip_endpoints");
            !has_pod_interfaces(world, host) && !rules.contains("skp") && !rules.contains(".255 . 7")
        });
    }
}

#[test]
fn traffic_checks_reveal_firewalls() {
    let world = &empty_cluster("doctor-firewalls");
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    world.apply(0, &json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny"}, "spec": spec}));
    testbed::clock::threads(|scope| {
        for host in [0, 1, 1] {
            scope.spawn(move || assert_healthy(&sh(world, host, "skein doctor | grep -v 'to sync a write'")));
        }
    });
    wait_until_nothing_is_left(world);

    sh(world, 1, "iptables-nft -A FORWARD -j REJECT --reject-with icmp-host-prohibited");
    let findings = report(world);
    let peer_fault = "pods cannot reach pods on host2 (host unreachable): a firewall blocks";
    assert_contains(&findings, &["chain ip filter FORWARD drops", "cannot reach each other", peer_fault]);
    assert!(!findings.contains("4789"), "{findings}");
    apply_advice(world, 1, &findings);

    // The cluster's ports are open, but pods cannot reach the DNS server.
    let rules = "'-i lo' '-m state --state ESTABLISHED' '-p tcp --dport 6443' '-p udp -m multiport --dports 7443,4789'";
    sh(
        world,
        1,
        &format!(
            "for rule in {rules}; do iptables-nft -A INPUT $rule -j ACCEPT; done; iptables-nft -A INPUT -j REJECT"
        ),
    );
    let findings = report(world);
    assert_contains(&findings, &["chain ip filter INPUT drops", "FAULT dns", "fix the firewall fault above"]);
    apply_advice(world, 1, &findings);

    // Only traffic shows that this rule matters.
    sh(world, 1, "iptables-legacy -A INPUT -p udp --dport 1:1023 -j REJECT");
    let findings = report(world);
    assert_contains(&findings, &["FAULT dns", "chain iptables-legacy filter INPUT may drop"]);
    assert_eq!(findings.matches("FAULT").count(), 1, "{findings}");
    apply_advice(world, 1, &findings);
    assert_healthy(&report(world));

    // Network managers that claim skein's interface.
    let write_link_state = |directory: &str, line: &str| {
        let file = format!("/run/{directory}/$(cat /sys/class/net/skx1/ifindex)");
        sh(world, 1, &format!("mkdir -p /run/{directory}; echo {line} > {file}"))
    };
    write_link_state("NetworkManager/devices", "managed=true");
    write_link_state("systemd/netif/links", "ADMIN_STATE=unmanaged");
    let findings = report(world);
    assert!(findings.contains("NetworkManager manages skx1") && !findings.contains("networkd"), "{findings}");
    write_link_state("systemd/netif/links", "ADMIN_STATE=configured");
    assert_contains(&report(world), &["note  manager   systemd-networkd manages skx1"]);
}

/// Needs an overlay that carries nothing. Keeps the second node from applying its rules for a while.
fn assert_unfinished_overlay_is_no_closed_port(world: &World) {
    let take_over = "echo 'delete table inet skein; add table inet skein { flags owner; }'";
    let script = format!("({take_over}; until [ -e /srv/done ]; do sleep 0.1; done) | nft -i");
    let _owner = world.host(1).spawn(["sh", "-c", &script]).unwrap();
    let is_stuck = || sh(world, 0, "skein describe node host2").contains("network-unavailable:NoSchedule");
    world.until("host2 cannot apply its rules", is_stuck);

    let findings = report(world);
    assert_contains(&findings, &["overlay to host1 is not ready", "overlay to host2 is not ready"]);
    assert!(!findings.contains("is closed"), "{findings}");

    sh(world, 1, "touch /srv/done");
    world.until("host2 recovers", || !is_stuck());
}

#[test]
fn broken_overlay_is_diagnosed_without_leaks() {
    let world = &empty_cluster("doctor-overlay");
    let drop_on_arrival = |rule: &str| {
        let chain = "chain ip path in { type filter hook prerouting priority -400; }";
        sh(
            world,
            1,
            &format!(
                "nft 'add table ip path; add {chain}; flush table ip path; add rule ip path in {rule} drop'"
            ),
        )
    };
    drop_on_arrival(r#"iifname "skx*" ip protocol tcp"#);
    let findings = report(world);
    let traffic_fault = "pods on host2 (pings pass, but TCP times out)";
    assert_contains(&findings, &[traffic_fault, "checksum offload on VMware", "--vxlan-port"]);
    assert!(!findings.contains("is closed"), "{findings}");

    drop_on_arrival(r#"iifname "skx*" ip length > 1400"#);
    assert_contains(&report(world), &["pods on host2 (connections open, but large packets are lost)", "MTU"]);

    drop_on_arrival("udp dport 4789");
    let findings = report(world);
    assert_contains(&findings, &["4789/udp is closed to or from host2", "pods on host2 (timed out)"]);
    assert!(!findings.contains("VMware"), "{findings}");

    assert_unfinished_overlay_is_no_closed_port(world);

    // The blocked port keeps the test pods running for seconds.
    let start_doctor = || {
        wait_until_nothing_is_left(world);
        let doctor = world.host(0).spawn(["skein", "doctor"]).unwrap();
        world.until("the test pods run", || has_pod_interfaces(world, 0) && has_pod_interfaces(world, 1));
        doctor
    };
    drop(start_doctor());
    let _doctor = start_doctor();
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.until("the kernel removes the interfaces", || !has_pod_interfaces(world, 0));
    world.host(0).start_agent().unwrap();
    wait_until_nothing_is_left(world);

    world.host(1).kill(KillMode::Silent).unwrap();
    let parts = ["pod traffic to host2 was not checked", "FAULT agent", "pods reach each other"];
    assert_contains(&report(world), &parts);
}

#[test]
fn node_with_locked_rules_starts_no_pods() {
    let world = &World::cluster(1, "doctor-rules");
    // The kernel lets only its owner change such a table, and removes it when the owner exits.
    let take_over = "echo 'delete table inet skein; add table inet skein { flags owner; }'";
    let script = format!("({take_over}; until [ -e /srv/done ]; do sleep 0.1; done) | nft -i");
    let _owner = world.host(0).spawn(["sh", "-c", &script]).unwrap();
    let node_description = || sh(world, 0, "skein describe node host1");
    let taint = "node.kubernetes.io/network-unavailable:NoSchedule";
    world.until("the node is tainted", || node_description().contains(taint));
    assert_contains(&node_description(), &["NetworkUnavailable", "RulesNotApplied"]);
    world.until("an event is recorded", || sh(world, 0, "skein events -A").contains("RulesNotApplied"));
    assert_contains(&report(world), &["FAULT network", "cannot start a test pod", "Operation not permitted"]);

    let mut pinned_pod = pod("pinned", "sleep 1000", "Always");
    pinned_pod["spec"]["nodeName"] = json!("host1");
    world.apply(0, &pinned_pod);
    world.until("the pod waits", || sh(world, 0, "skein events").contains("FailedCreatePodSandBox"));
    assert_eq!(world.pod_phase(0, "pinned"), "Pending");

    sh(world, 0, "touch /srv/done");
    world.until("doctor finds nothing", || !report(world).contains("FAULT"));
    world.until("the node recovers", || {
        !node_description().contains(taint) && world.pod_phase(0, "pinned") == "Running"
    });
}

#[test]
fn data_directory_without_overlay_support_is_a_fault() {
    let world = &World::without_agents(1, "doctor-overlayfs");
    // ramfs has no extended attributes, and is not among the types that are rejected by name.
    let findings = sh(
        world,
        0,
        "mkdir -p /var/lib/skein; mount -t ramfs none /var/lib/skein; skein doctor; ls -A /var/lib/skein",
    );
    assert_contains(&findings, &["cannot hold the overlay file systems of containers"]);
    assert!(!findings.contains(".skein-overlay-check"), "{findings}");
}
