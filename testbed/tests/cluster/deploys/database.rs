//! A built web application and a real PostgreSQL, through every kind of deploy, while a client writes.

use std::collections::BTreeSet;

use testbed::{KillMode, images};

use super::{Project, cluster};
use crate::support::faults::until_member_state;
use crate::support::shell::srv_file;
use crate::workloads::postgres::INSERT_LOOP;

/// With SIGTERM, the server waits for its clients. The open session of `idle` so keeps it running for its whole grace
/// period.
const FILE: &str = r#"
services:
  web:
    build: {context: ., args: [VERSION]}
    init: true
    ports: ["8101:80"]
    deploy:
      replicas: 2
      update_config: {failure_action: rollback, parallelism: 0}
      placement: {constraints: ["node.hostname != host1"]}
  DATABASE:
    image: postgres:15
    command:
      - sh
      - -c
      - |
        chown postgres /data; mkdir -p /tmp; chmod 1777 /tmp
        as='setpriv --reuid postgres --regid postgres --init-groups'
        [ -e /data/db/PG_VERSION ] || $$as initdb -D /data/db -A trust
        echo 'host all all all trust' >/data/db/pg_hba.conf
        exec $$as postgres -D /data/db -h '*' -k /tmp
    stop_signal: SIGTERM
    stop_grace_period: 15s
    healthcheck: {test: "psql -h 127.0.0.1 -U postgres -c 'select 1'", interval: 1s, start_period: 5m}
    networks: {default: {aliases: [db]}}
    volumes: ["data:/data"]
    deploy: {placement: {constraints: ["node.hostname != host1"]}}
  writer:
    image: postgres:15
    command: sh /srv/write.sh
    init: true
    volumes: [".:/srv"]
  idle:
    image: postgres:15
    command: sh -c 'while :; do psql -h db -U postgres -c "select pg_sleep(999)"; sleep 0.2; done'
    init: true
    deploy: {placement: {constraints: ["node.hostname == host1"]}}
volumes: {data: {}}
"#;

const DOCKERFILE: &str = r#"FROM small:1
ARG VERSION
RUN echo "version $VERSION" >/www/index.html && echo "test $VERSION != broken" >/check
CMD ["sh", "-c", "sh /check && exec httpd -f -p 80 -h /www"]
"#;

#[test]
fn every_deploy_serves_its_version_and_keeps_every_row() {
    let archive = images::postgres(&images::cache()).unwrap();
    let world = &cluster(3, "database");
    std::fs::copy(archive, world.host(0).srv_path().join("postgres.tar")).unwrap();

    let project = Project::new(world, "shop", &FILE.replace("DATABASE", "store"));
    project.write("Dockerfile", DOCKERFILE);
    project.write("write.sh", INSERT_LOOP);
    project.prints("skein load /srv/postgres.tar", "");

    let lines = |text: String| text.lines().map(String::from).collect::<BTreeSet<_>>();
    let acknowledged = || lines(srv_file(world, 0, "shop/acknowledged"));
    let assert_state = |after: &str, version: &str| {
        world.until(&format!("version {version} responds after {after}"), || {
            (0..10).all(|_| {
                world.http("10.77.0.11:8101").is_some_and(|page| page.contains(&format!("version {version}")))
            })
        });

        let before = acknowledged().len();
        world.until(&format!("commits succeed after {after}"), || acknowledged().len() >= before + 20);

        let expected = acknowledged();
        let query = "skein exec deployment/STACK-writer -- psql -h db -U postgres -Atc 'select n from rows'";
        let stored = lines(project.prints(query, ""));
        assert!(expected.is_subset(&stored), "lost after {after}: {:?}", expected.difference(&stored));
    };

    project.prints("VERSION=1 DEPLOY --wait", "");
    assert_state("the first deploy", "1");

    project.prints("VERSION=2 DEPLOY --wait", "");
    assert_state("a good update", "2");

    project.fails("VERSION=broken DEPLOY --wait", "Rolling back to revision 2");
    assert_state("a broken update", "2");

    // The tag still names the broken image when the replica fails over.
    let victim = project.node_of("store");
    world.host(victim).kill(KillMode::Silent).unwrap();
    until_member_state(world, victim, "dead");
    let elsewhere =
        format!("skein stack ps STACK | grep '^web.*Running' | grep -vc {}", world.host(victim).name());
    project.until_prints(&elsewhere, "2");

    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    assert_state("a node kill", "2");

    project.write("compose.yaml", &FILE.replace("DATABASE", "postgres"));
    project.prints("VERSION=3 DEPLOY --wait", "shop-store deleted");
    assert_state("a rename", "3");

    project
        .prints("skein rollout undo deployment/STACK-web && skein rollout status deployment/STACK-web", "");
    assert_state("a manual undo", "2");
}
