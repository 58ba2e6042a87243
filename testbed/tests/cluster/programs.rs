//! Traefik, Prometheus and Patroni use the API from pods with their tokens, while the database's node is killed.
//! `scripts/setup.sh programs` installs them.

mod acme_accounts;
mod backups;
mod credential_helper;
mod dhcp;
mod dns_challenge;
mod docker;
mod gateway;
mod glewlwyd;
mod helm;
mod infrastructure;
mod lent_paths;
mod logs;
mod oidc;
mod operators;
mod routing;
mod runtime_class;
mod scheduler;
mod shared_gpu;
mod slow_ca;
mod stack;
mod vpn;
mod webhook;
mod wine;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use testbed::{KillMode, images};

use crate::support::shell::srv_file;
use crate::support::world::{World, pod, web_deployment};
use crate::workloads::postgres::INSERT_LOOP;

/// Copies an installed program to a node's /srv. Its path is relative to the cache.
pub fn copy_program(world: &World, path: &str, index: usize) {
    let from = images::cache().join(path);
    let to = world.host(index).srv_path();
    let copy_status = std::process::Command::new("cp").arg("-rL").args([from, to]).status();
    assert!(copy_status.unwrap().success(), "run 'scripts/setup.sh programs' first");
}

/// Installs unpacked Debian packages in a node's /usr/local, which lasts until the node is killed.
fn install_packages(world: &World, name: &str, index: usize) {
    copy_program(world, &format!("programs/{name}"), index);

    let script = format!(
        "cd /srv/{name}
        for program in sbin/* usr/bin/* usr/sbin/*; do [ ! -f $program ] || ln -sf $PWD/$program /usr/local/bin; done
        printf '%s\\n' $PWD/lib/*-linux-gnu $PWD/usr/lib/*-linux-gnu >/etc/ld.so.conf.d/{name}.conf
        ldconfig"
    );
    world.run(index, &["sh", "-ec", &script]);
}

/// Loads `postgres-python:15`, which is large and slow to copy to the other nodes.
pub fn load_python(world: &World, index: usize) {
    let archive = images::postgres_with_python(&images::cache()).unwrap();
    std::fs::copy(archive, world.host(index).srv_path().join("python.tar")).unwrap();
    let load = world.host(index).command(["skein", "load", "/srv/python.tar"]);
    load.timeout(std::time::Duration::from_secs(180)).run_ok().unwrap();
}

fn curl(world: &World, words: &[&str]) -> String {
    world.testbed.outside().run([&["curl", "-sm2", "--noproxy", "*"], words].concat()).unwrap().stdout
}

/// Whether a query to Prometheus on the first node finds any series.
fn has_result(world: &World, query: &str) -> bool {
    let response =
        curl(world, &["10.77.0.11:9090/api/v1/query", "--data-urlencode", &format!("query={query}")]);
    serde_json::from_str::<Value>(&response).unwrap_or_default()["data"]["result"][0].is_object()
}

fn install(world: &World) {
    for (name, index) in [
        ("programs/bin/traefik", 0),
        ("programs/bin/prometheus", 0),
        ("programs/patroni", 1),
        ("programs/patroni", 2),
    ] {
        copy_program(world, name, index);
    }

    load_python(world, 0);
    world
        .host(0)
        .command(["skein", "apply", "-f", "-"])
        .stdin(include_str!("programs.yaml"))
        .run_ok()
        .unwrap();
}

#[test]
fn programs_with_tokens_survive_a_killed_node() {
    let world = World::cluster(3, "programs");
    install(&world);

    // On failure, the programs' logs say why.
    let until = |what: &str, condition: &dyn Fn() -> bool| {
        let limit = std::time::Duration::from_secs(180);
        let interval = std::time::Duration::from_millis(500);
        if testbed::clock::poll(limit, interval, || condition().then_some(())).is_none() {
            let script = "skein get pods -o wide; for p in traefik prometheus db-0 db-1; do skein logs --tail 25 $p; done";
            panic!(
                "{what}: {}",
                world.host(0).run(["sh", "-c", &format!("({script}) 2>&1")]).unwrap().stdout
            );
        }
    };

    let traefik_routes = |name: &str| {
        world.apply(0, &web_deployment(name, 1));
        world.run(0, &["skein", "expose", &format!("deployment/{name}"), "--port=8080"]);

        let backend = json!({"service": {"name": name, "port": {"number": 8080}}});
        let rule = json!({"host": name, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        let spec = json!({"ingressClassName": "traefik", "rules": [rule]});
        world.apply(0, &json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}, "spec": spec}));

        let host = format!("host: {name}");
        until("Traefik serves the Ingress", &|| curl(&world, &["-H", &host, "10.77.0.11:8000"]) == "hello\n");
    };

    let prometheus_finds = |query: &str| until(query, &|| has_result(&world, &format!("{query} == 1")));
    let lines = |text: String| text.lines().map(String::from).collect::<BTreeSet<_>>();
    let acknowledged = || lines(srv_file(&world, 0, "acknowledged"));
    let commits_continue = || {
        let before = acknowledged().len();
        until("commits succeed", &|| acknowledged().len() >= before + 10);
    };

    traefik_routes("before");
    prometheus_finds("up{pod='traefik'}");
    prometheus_finds("patroni_primary{pod='db-0', role='primary'}");
    prometheus_finds("patroni_sync_standby{pod='db-1'}");

    let client = [
        "skein",
        "run",
        "-d",
        "--name",
        "client",
        "-v",
        "/srv:/srv",
        "postgres-python:15",
        "sh",
        "-c",
        INSERT_LOOP,
    ];

    world.run(0, &client);
    commits_continue();

    // Kill the primary's node. The standby takes over with every acknowledged commit.
    let node = world.get(0, "pod", "db-0")["spec"]["nodeName"].clone();
    let victim = world.testbed.hosts().iter().find(|host| node == host.name()).unwrap();
    victim.kill(KillMode::Silent).unwrap();
    prometheus_finds("patroni_primary{pod='db-1', role='primary'}");
    commits_continue();

    let expected = acknowledged();
    let query =
        ["skein", "exec", "client", "--", "psql", "-h", "db", "-U", "postgres", "-Atc", "select n from rows"];
    let stored_rows = lines(world.run(0, &query));
    assert!(expected.is_subset(&stored_rows), "lost: {:?}", expected.difference(&stored_rows));

    traefik_routes("after");

    for host in world.testbed.hosts().iter().filter(|host| host.is_up()) {
        let denied = host.run(["cat", "/var/lib/skein/audit/denied.log"]).unwrap().stdout;
        assert_eq!(denied, "", "no request with a token was rejected");
    }
}

#[test]
fn prometheus_scrapes_nodes_and_alerts() {
    let world = World::cluster(3, "alerts");
    copy_program(&world, "programs/bin/prometheus", 0);

    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/monitoring");
    for name in ["prometheus.yml", "alerts.yml"] {
        std::fs::copy(format!("{examples}/{name}"), world.host(0).srv_path().join(name)).unwrap();
    }

    // The commands of docs/operate/monitoring.md.
    let setup = "skein create serviceaccount prometheus
        for role in system:monitoring skein:cluster-viewer; do
            skein create clusterrolebinding prometheus-$role --clusterrole=$role --serviceaccount=default:prometheus
        done";
    world.run(0, &["sh", "-ec", setup]);

    let mut pod = pod("prometheus", "exec /srv/prometheus --config.file=/srv/prometheus.yml", "Always");
    let spec = &mut pod["spec"];
    spec["nodeName"] = json!("host1");
    spec["serviceAccountName"] = json!("prometheus");
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    spec["containers"][0]["ports"] = json!([{"containerPort": 9090, "hostPort": 9090}]);
    world.apply(0, &pod);

    let until_found =
        |query: &str| world.until(&format!("Prometheus has {query}"), || has_result(&world, query));
    until_found("count(up == 1) == 6");
    until_found("sum(skein_raft_is_leader) == 1");
    until_found("rate(container_cpu_usage_seconds_total{pod='prometheus', image!=''}[1m]) > 0");
    assert!(!has_result(
        &world,
        "ALERTS{alertname=~'SkeinNodeDown|SkeinNoLeader|SkeinQuorumAtRisk|.*Expiring'}"
    ));

    world.host(2).kill(KillMode::Silent).unwrap();
    until_found("ALERTS{alertname='SkeinNodeDown', name='host3', alertstate='firing'}");
    until_found("ALERTS{alertname='SkeinQuorumAtRisk'}");
}
