//! Measures how long a backup pauses PostgreSQL under pgbench, compared with pausing it for a second run of rsync.

use serde_json::Value;

use super::volumes::shell;
use super::{BenchConfig, BenchError, Cluster, median};
use crate::formation::Formation;
use crate::{clock, images};

const ROUNDS: usize = 3;
/// pgbench's scale factor for 1 GB of tables and indexes.
pub(super) const SCALE: u32 = 67;
const SERVER: &str = "initdb -D /data/db -A trust && exec postgres -D /data/db -k /tmp";
const PGBENCH: &str = "db pgbench -h /tmp";
/// Exit code 24 means that files have vanished.
const RSYNC: &str =
    "rsync -a --inplace --delete /var/lib/skein/volumes/*_data/ /var/lib/skein/rsync || [ $? = 24 ]";

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let cluster = Cluster::form("bench", &config.directory.join("bed"))?;
    start_database(&cluster)?;

    let mut pauses = Vec::new();
    let mut rsync_pauses = Vec::new();
    for _ in 0..ROUNDS {
        pauses.push(time_backup(&cluster)?);
        rsync_pauses.push(time_rsync(&cluster)?);
    }

    let query = "select pg_size_pretty(pg_database_size('postgres')) || ', ' || \
                 round(count(*) / extract(epoch from max(mtime) - min(mtime))) from pgbench_history";
    let load = shell(&cluster, 0, &format!("skein exec db psql -h /tmp -Atc \"{query}\""))?;
    println!("backups: a database of {} transactions per second", load.trim());
    println!(
        "backups: paused for {pauses:.2?} s, with rsync {rsync_pauses:.2?} s, speed ratio {:.2}",
        median(&rsync_pauses) / median(&pauses)
    );

    shell(&cluster, 0, "skein rm -f db; rm -rf /srv/repository /var/lib/skein/volumes/*").map(drop)
}

fn start_database(cluster: &Cluster) -> Result<(), BenchError> {
    let archive = images::postgres(&images::cache()).map_err(std::io::Error::other)?;
    std::fs::copy(archive, cluster.host(0).srv_path().join("postgres.tar"))?;

    let node = cluster.host(0).name();
    let script = format!(
        "skein load /srv/postgres.tar
         echo bench | skein backup configure --repository /srv/repository --password-file - --every off --max-pause 1m
         skein run -d --name db --node {node} --user postgres --tmpfs /tmp -v data:/data postgres:15 sh -c '{SERVER}'"
    );
    shell(cluster, 0, &script)?;
    cluster
        .wait_until("PostgreSQL", || shell(cluster, 0, "skein exec db pg_isready -h /tmp").map(|_| true))?;

    shell(
        cluster,
        0,
        &format!("skein exec {PGBENCH} -i -q -s {SCALE}; skein exec -d {PGBENCH} -n -c 4 -T 9999"),
    )
    .map(drop)
}

/// The pause in seconds, from the request to freeze until the thaw.
fn time_backup(cluster: &Cluster) -> Result<f64, BenchError> {
    let script = "id=$(skein backup create | cut -d ' ' -f 2); skein backup inspect $id -o json";
    let text = shell(cluster, 0, script)?;
    let contents: Value = serde_json::from_str(&text).unwrap_or_default();

    let paused_ms = contents["volumes"][0]["copy"]["pausedMs"].as_f64();
    Ok(paused_ms.ok_or_else(|| Cluster::unexpected_output(text))? / 1000.0)
}

fn time_rsync(cluster: &Cluster) -> Result<f64, BenchError> {
    shell(cluster, 0, &format!("{RSYNC}; sync -f /var/lib/skein; {RSYNC}; skein pause db"))?;

    let started_at = clock::now();
    shell(cluster, 0, RSYNC)?;
    let seconds = started_at.elapsed().as_secs_f64();

    shell(cluster, 0, "skein unpause db; rm -r /var/lib/skein/rsync")?;
    Ok(seconds)
}
