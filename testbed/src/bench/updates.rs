//! Measures how long a protected deploy stops PostgreSQL with 1 GB, compared with a plain deploy of the same change.

use std::fs;

use super::backups::SCALE;
use super::volumes::shell;
use super::{BenchConfig, BenchError, Cluster, median};
use crate::images;

const ROUNDS: usize = 3;
const DEPLOY: &str = "cd /srv; PATH=/srv:$PATH skein stack deploy shop";

const FILE: &str = r#"
services:
  db:
    image: postgres:15
    user: postgres
    environment: [VERSION]
    command:
      - sh
      - -c
      - |
        [ -e /data/db/PG_VERSION ] || initdb -D /data/db -A trust
        echo 'host all all all trust' >/data/db/pg_hba.conf
        exec postgres -D /data/db -h '*' -k /tmp
    stop_signal: SIGINT
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 1s, start_period: 5m}
    ports: ["5432:5432"]
    tmpfs: [/tmp]
    volumes: ["data:/data"]
volumes: {data: {}}
"#;

/// Each row has the time of its commit, so the longest interval between two rows is the outage.
const CLIENT: &str = "while :; do timeout 1 psql -qc 'insert into commits values (now())'; sleep 0.1; done";
const LONGEST_INTERVAL: &str = "select extract(epoch from max(gap)) from \
                                (select at - lag(at) over (order by at) as gap from commits) as gaps";

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let cluster = Cluster::form("bench", &config.directory.join("bed"))?;
    start_stack(&cluster)?;

    let mut plain = Vec::new();
    let mut protected = Vec::new();
    for round in 0..ROUNDS {
        plain.push(time_outage(&cluster, &format!("VERSION=plain{round}"), "--wait")?);
        protected.push(time_outage(&cluster, &format!("VERSION=protected{round}"), "--protected")?);
    }

    println!(
        "updates: no commit for {protected:.1?} s with protection, {plain:.1?} s without; difference of the medians {:.1} s",
        median(&protected) - median(&plain)
    );

    shell(
        &cluster,
        0,
        "skein rm -f client; skein stack rm shop; skein volume prune -af; rm -rf /srv/repository",
    )
    .map(drop)
}

fn start_stack(cluster: &Cluster) -> Result<(), BenchError> {
    let srv = cluster.host(0).srv_path();
    let archive = images::postgres(&images::cache()).map_err(std::io::Error::other)?;
    fs::copy(archive, srv.join("postgres.tar"))?;
    fs::copy(images::cache().join("compose/bin/docker-compose"), srv.join("docker-compose"))?;
    fs::write(srv.join("compose.yaml"), FILE)?;

    let address = cluster.host(0).address();
    let script = format!(
        "skein load /srv/postgres.tar
         echo bench | skein backup configure --repository /srv/repository --password-file - --every off
         {DEPLOY} --wait
         skein run -d --init --name client -e PGHOST={address} -e PGUSER=postgres postgres:15 sh -c \"{CLIENT}\""
    );
    shell(cluster, 0, &script)?;

    cluster
        .wait_until("PostgreSQL", || query(cluster, "create table commits (at timestamptz)").map(|_| true))?;
    shell(cluster, 0, &format!("skein exec client pgbench -i -q -s {SCALE}")).map(drop)
}

fn query(cluster: &Cluster, sql: &str) -> Result<String, BenchError> {
    Ok(shell(cluster, 0, &format!("skein exec client psql -Atc \"{sql}\""))?.trim().to_owned())
}

fn wait_for_commit(cluster: &Cluster) -> Result<(), BenchError> {
    let count = || query(cluster, "select count(*) from commits");
    cluster.wait_until("PostgreSQL", || count().map(|_| true))?;

    let before = count()?;
    cluster.wait_until("a commit", || Ok(count()? != before))
}

/// The seconds without a commit.
fn time_outage(cluster: &Cluster, variable: &str, flag: &str) -> Result<f64, BenchError> {
    query(cluster, "checkpoint")?;
    query(cluster, "truncate commits")?;
    wait_for_commit(cluster)?;

    shell(cluster, 0, &format!("export {variable}; {DEPLOY} {flag}"))?;
    wait_for_commit(cluster)?;

    let seconds = query(cluster, LONGEST_INTERVAL)?;
    Ok(seconds.parse().map_err(std::io::Error::other)?)
}
