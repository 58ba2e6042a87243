//! Protected updates of a stack with a real PostgreSQL, whose application comes from Debian's registry.

mod automatic;
mod commands;
mod faults;

use std::collections::BTreeSet;

use serde_json::Value;
use testbed::images;

use crate::deploys::{Project, cluster};
use crate::support::backup_steps;
use crate::support::shell::srv_file;
use crate::support::world::World;

/// The index of the node with the volume. The first has the backups and the client, and the second the registry.
const DATABASE_NODE: usize = 2;
const STATUS_PATH: &str = "/skein/v1/stack-updates/default/shop";

/// The database stays healthy whatever the application does, so only the update keeps its clients out.
const FILE: &str = r#"
services:
  db:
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
    stop_signal: SIGINT
    healthcheck: {test: "psql -h 127.0.0.1 -U postgres -c 'select 1'", interval: 1s, start_period: 5m}
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: ["node.hostname == host3"]}}
  app:
    image: REGISTRY/app:latest
    init: true
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: "test -e /ready", interval: 1s, start_period: 5m}
    configs: [greeting]
    deploy: {update_config: {order: start-first}}
configs: {greeting: {content: hello}}
volumes: {data: {}}
"#;

const DOCKERFILE: &str = r#"FROM postgres:15
COPY app.sh /
ARG VERSION
RUN echo $VERSION >/version
CMD ["sh", "/app.sh"]
"#;

/// A broken version drops a column and crashes. Any other adds a column with its name.
const APP: &str = r#"set -e
export PGHOST=db PGUSER=postgres PGCONNECT_TIMEOUT=5
psql -c "create table if not exists rows (n int primary key, note text default 'kept')"

version=$(cat /version)
case $version in
    broken*) psql -c 'alter table rows drop column if exists note'; sleep 2; exit 1 ;;
esac

psql -c "alter table rows add column if not exists $version int"
touch /ready
exec sleep infinity
"#;

const CLIENT: &str = r#"export PGHOST=10.77.0.11 PGUSER=postgres PGCONNECT_TIMEOUT=2
n=0
while :; do
    n=$((n + 1))
    timeout 5 psql -qc "insert into rows values ($n)" && echo $n >>/srv/acknowledged
    sleep 0.1
done
"#;

struct Shop<'a> {
    world: &'a World,
    project: Project<'a>,
    registry: String,
}

/// Runs a test on a cluster with backups, the stack at the version `v1`, and a client that writes from outside the stack.
fn with_shop(name: &str, test: impl FnOnce(&Shop<'_>)) {
    with_shop_in(&cluster(3, name), test);
}

fn with_shop_in(world: &World, test: impl FnOnce(&Shop<'_>)) {
    let archive = images::postgres(&images::cache()).unwrap();
    std::fs::copy(archive, world.host(0).srv_path().join("postgres.tar")).unwrap();

    let (_process, registry) = crate::support::images::start_registry(world, 5001, false);
    backup_steps::configure(world, "");

    let project = Project::new(world, "shop", &FILE.replace("REGISTRY", &registry));
    project.write("Dockerfile", DOCKERFILE);
    project.write("app.sh", APP);
    project.write("client.sh", CLIENT);
    project.prints("skein load /srv/postgres.tar", "");

    let shop = Shop { world, project, registry };
    shop.publish("v1");
    shop.project.prints("DEPLOY --wait --hold 60s", "");
    shop.project
        .prints("skein run -d --init --name client -v /srv/shop:/srv postgres:15 sh /srv/client.sh", "");

    shop.assert_runs("v1");
    test(&shop);
}

fn lines(text: &str) -> BTreeSet<String> {
    text.lines().map(String::from).collect()
}

impl Shop<'_> {
    /// Moves the tag in the registry, and leaves no record of the image in the cluster.
    fn publish(&self, version: &str) {
        let repository = format!("{}/app", self.registry);
        let name = format!("{repository}:{version}");
        let copy = "skopeo --insecure-policy copy -q --preserve-digests --src-tls-verify=false --dest-tls-verify=false";

        self.project.prints(&format!("skein build -q --build-arg VERSION={version} -t {name} ."), "");
        self.project.prints(&format!("skein push {name} && skein rmi {name}"), "");
        self.project.prints(&format!("{copy} docker://{name} docker://{repository}:latest"), "");
    }

    fn status(&self) -> Value {
        (0..3).find_map(|index| self.status_on(index)).unwrap_or_default()
    }

    fn status_on(&self, index: usize) -> Option<Value> {
        self.world.host(index).is_up().then(|| self.world.api(index).get(STATUS_PATH).ok())?
    }

    fn acknowledged(&self) -> BTreeSet<String> {
        lines(&srv_file(self.world, 0, "shop/acknowledged"))
    }

    fn query(&self, sql: &str) -> BTreeSet<String> {
        lines(
            &self
                .project
                .prints(&format!("skein exec client -- psql -h 10.77.0.11 -U postgres -Atc \"{sql}\""), ""),
        )
    }

    fn rows(&self) -> BTreeSet<String> {
        self.query("select n from rows where note = 'kept'")
    }

    fn has_column(&self, name: &str) -> bool {
        self.query("select column_name from information_schema.columns where table_name = 'rows'")
            .contains(name)
    }

    fn until_serves(&self, version: &str) {
        self.project.until_prints(
            "skein exec deployment/STACK-app -- sh -c 'test -e /ready && cat /version'",
            version,
        );

        let before = self.acknowledged().len();
        self.world.until("the client's writes succeed", || self.acknowledged().len() >= before + 5);
    }

    /// It must also have every acknowledged row, with the column that a broken version drops.
    #[track_caller]
    fn assert_runs(&self, version: &str) {
        self.until_serves(version);

        let expected = self.acknowledged();
        let stored = self.rows();
        assert!(expected.is_subset(&stored), "lost rows: {:?}", Vec::from_iter(expected.difference(&stored)));
    }
}
