//! Backups of PostgreSQL under pgbench, without hooks. Its tables and its WAL are on two volumes.

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::images;

use super::{SERVER, database};
use crate::support::backup_steps::{self, Step, copies, hold, until_clean, until_ended};
use crate::support::shell::{expect_success, sh};
use crate::support::world::World;

const BACKUP_COUNT: usize = 20;
/// Frequent checkpoints recycle the WAL while a backup runs.
const SETTINGS: &str = "-c shared_buffers=2MB -c min_wal_size=2MB -c max_wal_size=4MB";
const COUNT_COMMITS: &str = "psql -h 127.0.0.1 -U postgres -Atc 'select count(*) from pgbench_history'";

/// Recovers the restored database, and checks its structure and that no transaction is half applied.
const VERIFY: &str = "export PGHOST=127.0.0.1 PGUSER=postgres
rm /data/db/postmaster.pid
pg_ctl -D /data/db -o '-k /tmp -c fsync=off' -w start >&2
pg_amcheck --install-missing --heapallindexed --parent-check postgres >&2
psql -Atc 'select sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history' | grep -qx t";

fn start_database(world: &World, host: usize) {
    let archive = images::postgres(&images::cache()).unwrap();
    std::fs::copy(archive, world.host(host).srv_path().join("postgres.tar")).unwrap();
    expect_success(world, host, "skein load /srv/postgres.tar && skein run --rm postgres:15 true");

    let mut set = database(world.host(host).name());
    let claims = set["spec"]["volumeClaimTemplates"].as_array_mut().unwrap();
    claims.push(json!({"metadata": {"name": "wal"}, "spec": claims[0]["spec"]}));

    let server = SERVER.replace("initdb", "initdb --data-checksums --wal-segsize 1 --waldir /wal/log");
    let container = &mut set["spec"]["template"]["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", format!("{server} {SETTINGS}")]);
    container["volumeMounts"].as_array_mut().unwrap().push(json!({"name": "wal", "mountPath": "/wal"}));

    let load = "export PGHOST=127.0.0.1 PGUSER=postgres; until pgbench -i -q -s 2; do sleep 1; done; exec pgbench -n -c 4 -R 200 -T 9999";
    let containers = set["spec"]["template"]["spec"]["containers"].as_array_mut().unwrap();
    containers.push(json!({"name": "load", "image": "postgres:15", "command": ["sh", "-c", load]}));
    world.apply(0, &set);
}

/// Waits until the database has more than this many commits, and returns their number.
fn commits_beyond(world: &World, minimum: u64) -> u64 {
    let mut count = 0;
    world.until("pgbench commits", || {
        let output = world.host(0).run(["skein", "exec", "db-0", "--", "sh", "-c", COUNT_COMMITS]).unwrap();
        count = output.stdout.trim().parse().unwrap_or(0);
        count > minimum
    });
    count
}

/// Returns the number of commits in the backup.
fn restore_and_verify(world: &World, host: usize, id: &str) -> u64 {
    for name in ["data", "wal"] {
        expect_success(
            world,
            0,
            &format!("skein volume restore {name}-{id} --from {name}-db-0 --backup {id}"),
        );
    }

    let run = format!(
        "skein run --rm --user postgres --tmpfs /tmp -v data-{id}:/data -v wal-{id}:/wal postgres:15 sh -ec"
    );
    let script = format!("{VERIFY}\n{COUNT_COMMITS}");
    let count = world.host(host).run_ok(run.split(' ').chain([script.as_str()])).unwrap();

    sh(world, 0, &format!("skein delete pvc data-{id} wal-{id}"));
    count.trim().parse().unwrap()
}

#[test]
fn every_successful_backup_restores_with_all_earlier_commits() {
    let world = World::cluster(3, "postgres-backups");
    let host = world.follower();
    start_database(&world, host);
    backup_steps::configure(&world, "--max-pause 30s --keep 100");

    let mut steps = [Step::FirstPass, Step::Pause, Step::Upload].into_iter().cycle();
    let mut commits = 0;
    for number in 1..=BACKUP_COUNT {
        commits = commits_beyond(&world, commits);

        // The first three kills hit the database's node, and the others the leader.
        let kill_step = if number % 3 == 0 { steps.next() } else { None };
        let id = if let Some(step) = kill_step {
            let victim = if number <= 9 { host } else { world.leader(0).unwrap() };
            let held = hold(&world, host, step);
            world.host(victim).kill_agent(Signal::SIGKILL).unwrap();
            backup_steps::release(&world, host);
            held.id
        } else {
            backup_steps::start(&world)
        };

        let run = until_ended(&world, &id);
        until_clean(&world, host);
        if run["result"] != "complete" {
            assert!(kill_step.is_some(), "{run}");
            println!("backup {number}: {} after a kill at {kill_step:?}", run["result"]);
            continue;
        }

        let copies = copies(&world, &id);
        assert!(copies.iter().all(|copy| copy["consistency"] == "instant"), "{run}: {copies:?}");

        let restored = restore_and_verify(&world, host, &id);
        assert!(restored >= commits, "backup {number} has {restored} of {commits} commits");
        println!(
            "backup {number}: paused for {} ms, {restored} commits, {commits} before it",
            copies[0]["pausedMs"]
        );
    }
}
