//! Isolated networks, and `skein network check`.

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::api_client::ApiClient;
use crate::support::cases::{cases, run_in_order};
use crate::support::services::{ECHO_SERVER, apply_service, echo_pod};
use crate::support::shell::sh;
use crate::support::world::World;

/// The response that a container gets, if any.
fn fetch(world: &World, from: &str, to: &str) -> Option<String> {
    let line = format!("skein exec {from} -- busybox timeout 2 wget -qO- http://{to}");
    world.host(0).run(["sh", "-c", &line]).unwrap().ok().ok()
}

fn lookup(world: &World, from: &str, what: &str) -> String {
    sh(world, 0, &format!("skein exec {from} -- nslookup {what} 2>&1 || true"))
}

#[test]
fn networks_isolate_containers() {
    let world = &World::cluster(3, "networks");

    run_in_order(cases![
        create_networks_without_overlap(world),
        containers_reach_only_their_network(world),
        pods_are_in_the_network_of_their_namespace(world),
        platform_namespace_reaches_every_network(world),
        lookups_work_without_the_agent(world),
        net_check_reports_differences(world),
        unused_network_is_pruned(world),
    ]);
}

fn containers_reach_only_their_network(world: &World) {
    let run = |host, name, flags: &str| {
        let words = ["skein", "run", "-d", "--stop-timeout=0", "--name", name]
            .into_iter()
            .chain(flags.split_whitespace());
        world.run(host, &words.chain(["small:1", "sh", "-c", ECHO_SERVER]).collect::<Vec<_>>());
        world.get(0, "pod", name)["status"]["podIP"].as_str().unwrap().to_string()
    };

    let front = run(0, "front", "--network shop");
    let db = run(1, "db", "--network shop --network-alias store -p 8088:8080 -l app=db");
    assert_eq!((run(1, "lab", "--network my_lab").as_str(), db.as_str()), ("172.20.0.34", "10.44.1.2"));

    run(2, "plain", "");
    let vip = apply_service(world, "data", json!({"selector": {"app": "db"}}));

    for to in ["db:8080", "store:8080", "db.shop:8080", "data"] {
        world.until(to, || fetch(world, "front", to) == Some(format!("db {front}\n")));
    }

    assert!(lookup(world, "front", &db).contains("name = db.shop"));

    for outsider in ["lab", "plain"] {
        for to in [&format!("{db}:8080"), &vip] {
            assert_eq!(fetch(world, outsider, to), None, "{outsider} reaches {to}");
        }

        for what in ["db.default.svc.cluster.local", "data.default.svc.cluster.local", &db, &vip] {
            assert!(lookup(world, outsider, what).contains("NXDOMAIN"), "{outsider} knows {what}");
        }

        assert!(
            fetch(world, outsider, &format!("{}:8088", world.host(1).address())).is_some(),
            "a published port is reachable from every network"
        );

        sh(world, 0, &format!("skein exec {outsider} -- nc kubernetes 443 -e true"));
    }

    for (host, to) in [(0, vip.as_str()), (1, &vip), (1, "127.0.0.1:8088")] {
        assert!(sh(world, host, &format!("curl -sfm 5 {to}")).starts_with("db "), "nodes reach all networks");
    }

    run(2, "stray", "-l app=db -h other");
    world.until("an event names the pod in the wrong network", || {
        sh(world, 0, "skein events").contains("its pods in default receive no")
    });
    assert_eq!(fetch(world, "front", "data"), Some(format!("db {front}\n")), "the service stays");
}

fn unused_network_is_pruned(world: &World) {
    assert!(world.fails(0, &["skein", "network", "rm", "my_lab"]).contains("in use by container lab"));
    assert!(sh(world, 2, "skein network inspect my_lab").contains("172.20.0.34/24"));

    sh(world, 0, "skein rm -f lab");
    assert_eq!(sh(world, 0, "skein network prune -f"), "my_lab\n");

    world.until("nothing of it is left", || {
        !sh(world, 1, "ip route; ip addr; nft list ruleset").contains("172.20.")
    });
}

fn create_networks_without_overlap(world: &World) {
    sh(world, 0, "skein network create shop && skein network create --subnet 172.20.0.0/24 --vni 1 my_lab");

    for (flags, why) in [
        ("--subnet 10.44.7.0/24", "overlaps network shop (10.44.0.0/16)"),
        ("--subnet 10.43.0.0/20", "the Service range"),
        ("--subnet 10.77.0.0/16", "the address of node host1"),
        ("--subnet 10.77.0.128/25", "10.77.0.0/24 on this node's interface eth0"),
        ("--subnet 10.50.0.0/28", "addresses for only 2 of 3 nodes"),
        ("--subnet 10.50.0.1/16", "host bits set: use 10.50.0.0/16"),
        ("--vni 4200", "network default"),
    ] {
        let output = world.fails(1, &["sh", "-c", &format!("skein network create {flags} other")]);
        assert!(output.contains(why), "{flags}: {output}");
    }
}

fn pods_are_in_the_network_of_their_namespace(world: &World) {
    sh(world, 0, "skein create namespace team && skein annotate namespace team skein.dev/network=late");
    let mut pod = echo_pod("member", "member", "host3");
    pod["metadata"]["namespace"] = json!("team");
    world.apply(0, &pod);

    world.until("an event names the missing network", || {
        sh(world, 0, "skein events -n team").contains("skein network create late")
    });
    sh(world, 0, "skein network create late");
    world.until("it is there", || {
        fetch(world, "-n team member", "member.late:8080").is_some_and(|output| output.contains(" 10.45.2."))
    });
}

fn platform_namespace_reaches_every_network(world: &World) {
    sh(world, 0, "skein create namespace tools");
    let scraper = "-n tools scraper";
    let mut pod = echo_pod("scraper", "scraper", "host1");
    pod["metadata"]["namespace"] = json!("tools");
    world.apply(0, &pod);
    world.until("the scraper runs", || fetch(world, scraper, "localhost:8080").is_some());

    let address_of = |pod: &str| sh(world, 0, &format!("skein get pod {pod} -o jsonpath={{.status.podIP}}"));
    let [source, front, db] = [scraper, "front", "db"].map(|pod| address_of(pod).trim().to_string());
    assert_only_an_administrator_grants_it(world);

    // Only the real source address lets a policy select the namespace from another node.
    let peer = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "tools"}}});
    let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [{"from": [peer]}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "db"}, "spec": spec});
    world.apply(0, &policy);

    sh(world, 0, "skein annotate namespace tools skein.dev/reach-all-networks=true");
    for (to, name) in
        [(format!("{front}:8080"), "front"), (format!("{db}:8080"), "db"), ("data.default".into(), "db")]
    {
        world.until(&to, || fetch(world, scraper, &to) == Some(format!("{name} {source}\n")));
    }

    assert_eq!(fetch(world, "front", &format!("{source}:8080")), None, "tenants do not reach the platform");
    assert!(lookup(world, "plain", "data.default.svc.cluster.local").contains("NXDOMAIN"));

    sh(
        world,
        0,
        "skein annotate namespace tools skein.dev/reach-all-networks- && skein delete networkpolicy db",
    );
    world
        .until("the exception ends", || !sh(world, 0, "nft list table inet skein").contains("chain foreign"));
    assert_eq!(fetch(world, scraper, &format!("{front}:8080")), None);
}

fn assert_only_an_administrator_grants_it(world: &World) {
    let rule = json!({"apiGroups": [""], "verbs": ["patch"], "resources": ["namespaces"]});
    let role = json!({"metadata": {"name": "namespaces"}, "rules": [rule]});
    world.api(0).post("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role).unwrap();

    let binding =
        "skein create clusterrolebinding namespaces --clusterrole=namespaces --serviceaccount=tools:default";
    sh(world, 0, binding);

    let token_path = "/api/v1/namespaces/tools/serviceaccounts/default/token";
    let response = world.api(0).post(token_path, &json!({"spec": {}})).unwrap();
    let mut client = ApiClient::new(world, 0, response["status"]["token"].as_str());

    let patch = json!({"metadata": {"annotations": {"skein.dev/reach-all-networks": "true"}}});
    let (status, body) = client.send("PATCH", "/api/v1/namespaces/tools", &patch);
    assert!(status == 403 && body.to_string().contains("only an administrator"), "{body}");
}

fn lookups_work_without_the_agent(world: &World) {
    let uid = world.get(0, "pod", "db")["metadata"]["uid"].as_str().unwrap().to_string();
    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    let dig = format!("nsenter --net=/run/skein/netns/{uid} dig +short +tries=1 @10.43.0.10");
    assert_eq!(sh(world, 1, &format!("{dig} front plain.default.svc.cluster.local")), "10.44.0.2\n");
    assert!(world.fails(0, &["skein", "net", "check"]).contains("host2: not checked"));

    world.host(1).start_agent().unwrap();
}

fn net_check_reports_differences(world: &World) {
    let check = || world.host(0).run(["skein", "net", "check"]).unwrap();
    world.until("the check passes", || check().success());

    // The agent restores the setting periodically, so every attempt changes it again.
    world.until("the difference is reported", || {
        sh(world, 2, "echo 0 > /proc/sys/net/ipv4/ip_forward");
        check().stdout
            == "host1: matches the cluster state\nhost2: matches the cluster state\nhost3: node: net.ipv4.ip_forward is not 1\n"
    });
}
