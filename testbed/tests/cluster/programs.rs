//! Traefik, Prometheus and Patroni use the API from pods with their tokens, while the database's node is killed.
//! `scripts/setup.sh programs` installs them.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use testbed::{Kind, images};

use crate::partitions::file;
use crate::postgres::CLIENT;
use crate::world::{World, app};

fn install(world: &World) {
    let (cache, srv) = (images::cache(), |index| world.host(index).srv_path());
    for name in ["bin/traefik", "bin/prometheus", "patroni"] {
        for index in if name == "patroni" { 1..3 } else { 0..1 } {
            let mut copy = std::process::Command::new("cp");
            let copied = copy.arg("-rL").arg(cache.join("programs").join(name)).arg(srv(index)).status();
            assert!(copied.unwrap().success(), "run 'scripts/setup.sh programs' first");
        }
    }
    std::fs::copy(images::postgres_with_python(&cache).unwrap(), srv(0).join("postgres.tar")).unwrap();
    world.run(0, &["skein", "load", "/srv/postgres.tar"]);
    world.host(0).command(["skein", "apply", "-f", "-"]).stdin(include_str!("programs.yaml")).ok().unwrap();
}

#[test]
fn programs_with_tokens_follow_the_cluster_through_a_killed_node() {
    let world = World::of(3, "programs");
    install(&world);
    // On failure, the programs' logs say why.
    let until = |what: &str, test: &dyn Fn() -> bool| {
        let (limit, interval) = (std::time::Duration::from_secs(180), std::time::Duration::from_millis(500));
        if testbed::clock::poll(limit, interval, || test().then_some(())).is_none() {
            let script = "skein get pods -o wide; for p in traefik prometheus db-0 db-1; do skein logs --tail 25 $p; done";
            panic!(
                "{what}: {}",
                world.host(0).run(["sh", "-c", &format!("({script}) 2>&1")]).unwrap().stdout
            );
        }
    };
    let curl = |words: &[&str]| {
        world.bed.outside().run([&["curl", "-sm2", "--noproxy", "*"], words].concat()).unwrap()
    };
    let traefik_routes = |name: &str| {
        world.apply(0, &app(name, 1));
        world.run(0, &["skein", "expose", &format!("deployment/{name}"), "--port=8080"]);
        let backend = json!({"service": {"name": name, "port": {"number": 8080}}});
        let rule = json!({"host": name, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        let spec = json!({"ingressClassName": "traefik", "rules": [rule]});
        world.apply(0, &json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}, "spec": spec}));
        let host = format!("host: {name}");
        until("Traefik serves the Ingress", &|| curl(&["-H", &host, "10.77.0.11:8000"]).stdout == "hello\n");
    };
    let prometheus_finds = |query: &str| {
        let words = ["10.77.0.11:9090/api/v1/query", "--data-urlencode", &format!("query={query} == 1")];
        let found = || serde_json::from_str::<Value>(&curl(&words).stdout).unwrap_or_default();
        until(&format!("Prometheus has {query}"), &|| found()["data"]["result"][0].is_object());
    };
    let lines = |text: String| text.lines().map(String::from).collect::<BTreeSet<_>>();
    let acknowledged = || lines(file(&world, 0, "acknowledged"));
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
        CLIENT,
    ];
    world.run(0, &client);
    commits_continue();

    let node = world.get(0, "pod", "db-0")["spec"]["nodeName"].clone();
    let victim = world.bed.hosts().iter().find(|host| node == host.name()).unwrap();
    victim.kill(Kind::Silent).unwrap();
    prometheus_finds("patroni_primary{pod='db-1', role='primary'}");
    commits_continue();
    let expected = acknowledged();
    let query =
        ["skein", "exec", "client", "--", "psql", "-h", "db", "-U", "postgres", "-Atc", "select n from rows"];
    let stored = lines(world.run(0, &query));
    assert!(expected.is_subset(&stored), "lost: {:?}", expected.difference(&stored));
    traefik_routes("after");

    for host in world.bed.hosts().iter().filter(|host| host.is_up()) {
        let denied = host.run(["cat", "/var/lib/skein/audit/denied.log"]).unwrap().stdout;
        assert_eq!(denied, "", "no request with a token was rejected");
    }
}
