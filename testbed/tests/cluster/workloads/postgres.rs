//! The README's example and a real PostgreSQL, through a short partition, a node kill and a drain.

mod backups;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use testbed::{KillMode, images};

use crate::cli::getting_started::load_busybox;
use crate::support::faults::{isolate, until_member_state};
use crate::support::shell::srv_file;
use crate::support::workloads::workload;
use crate::support::world::World;

const SERVER: &str = "chown postgres /data; mkdir -p /tmp; chmod 1777 /tmp
as='setpriv --reuid postgres --regid postgres --init-groups'
[ -e /data/db/PG_VERSION ] || $as initdb -D /data/db -A trust
echo 'host all all all trust' >/data/db/pg_hba.conf
exec $as postgres -D /data/db -h '*' -k /tmp";

/// Inserts rows forever, and records each commit that the server acknowledges.
pub const INSERT_LOOP: &str = "export PGHOST=db PGUSER=postgres PGCONNECT_TIMEOUT=2
until psql -c 'create table if not exists rows (n int primary key)'; do sleep 0.2; done
n=0; while :; do n=$((n + 1)); timeout 5 psql -qc \"insert into rows values ($n)\" && echo $n >>/srv/acknowledged; sleep 0.05; done";

pub fn database(node: &str) -> Value {
    let mut set = workload("StatefulSet", "db", node, SERVER);
    let container = &mut set["spec"]["template"]["spec"]["containers"][0];
    container["image"] = json!("postgres:15");
    container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    container["readinessProbe"] = json!({"tcpSocket": {"port": 5432}, "periodSeconds": 1});

    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": storage}]);
    set
}

#[test]
fn no_acknowledged_commit_or_image_is_lost() {
    let archive = images::postgres(&images::cache()).unwrap();
    let world = World::cluster(3, "postgres");
    let victim = world.follower();
    let node = world.host(victim).name();

    // The node that fails holds a copy of every image.
    std::fs::copy(archive, world.host(victim).srv_path().join("postgres.tar")).unwrap();
    world.run(victim, &["skein", "load", "/srv/postgres.tar"]);
    load_busybox(&world);

    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/hello");
    for name in ["Dockerfile", "hello.yaml"] {
        std::fs::copy(format!("{example}/{name}"), world.host(victim).srv_path().join(name)).unwrap();
    }

    let readme = "cd /srv && rm postgres.tar && skein build -t hello:1 . && skein apply -f hello.yaml && skein rollout status deployment/hello";
    world.run(victim, &["sh", "-c", readme]);
    world.apply(0, &database(node));

    let ports = json!({"selector": {"app": "db"}, "ports": [{"port": 5432}]});
    world
        .apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"}, "spec": ports}));
    world.run(
        0,
        &[
            "skein",
            "run",
            "-d",
            "--name",
            "client",
            "-v",
            "/srv:/srv",
            "postgres:15",
            "sh",
            "-c",
            INSERT_LOOP,
        ],
    );

    let lines = |text: String| text.lines().map(String::from).collect::<BTreeSet<_>>();
    let acknowledged = || lines(srv_file(&world, 0, "acknowledged"));
    let query = |sql| {
        world.run(0, &["skein", "exec", "client", "--", "psql", "-h", "db", "-U", "postgres", "-Atc", sql])
    };

    let example_serves = || {
        world.until("three pods of the example run", || world.running_pod_nodes(0, "hello").len() == 3);
        world.until("it responds", || {
            world.http("10.77.0.11:30000").is_some_and(|page| page.contains("hello from"))
        });
    };

    let assert_no_commit_lost = |after: &str| {
        let before = acknowledged().len();
        world.until(&format!("commits succeed after {after}"), || acknowledged().len() >= before + 20);

        let expected = acknowledged();
        let stored_rows = lines(query("select n from rows"));
        assert!(
            expected.is_subset(&stored_rows),
            "lost after {after}: {:?}",
            expected.difference(&stored_rows)
        );

        example_serves();
        println!("after {after}: all {} acknowledged commits are stored", expected.len());
    };

    assert_no_commit_lost("the start");
    assert_eq!(world.running_pod_nodes(0, "db"), [node]);

    // A partition does not restart the server.
    let start_time = query("select pg_postmaster_start_time()");
    isolate(&world, victim);
    until_member_state(&world, victim, "dead");
    world.until("the example has left the node", || {
        !world.running_pod_nodes(0, "hello").contains(&node.to_string())
    });
    example_serves();
    world.testbed.heal().unwrap();
    assert_no_commit_lost("a partition");
    assert_eq!(query("select pg_postmaster_start_time()"), start_time, "the server was not restarted");

    // After a node kill, it returns with its node.
    world.host(victim).kill(KillMode::Silent).unwrap();
    until_member_state(&world, victim, "dead");
    example_serves();
    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    assert_no_commit_lost("a node kill");

    // A drain stops it cleanly, and copies the images away.
    world.run(0, &["skein", "node", "drain", node]);
    example_serves();

    for image in world.get_list(0, "images") {
        let holders = image["status"]["holders"].as_array().unwrap();
        assert_eq!(holders.iter().filter(|holder| *holder != node).count(), 2, "{image}");
    }

    world.run(0, &["skein", "node", "undrain", node]);
    assert_no_commit_lost("a drain");
    assert!(
        world.run(0, &["skein", "logs", "db-0"]).contains("database system was shut down at"),
        "it stopped cleanly"
    );
    assert_eq!(
        world.status(0).unwrap()["images"],
        json!({"lost": [], "unavailable": [], "underReplicated": []})
    );
}
