//! No resource of a node grows with the number of operations. Those with a retention period need `make soak`.

use std::collections::BTreeMap;
use std::time::Duration;

use testbed::soak::Cluster;
use testbed::soak::census::{Census, Kind, Resource};
use testbed::{Host, clock};

use crate::support::cheap_key;
use crate::support::run_directory::{self, KeptOnFailure};

const NODES: usize = 2;
/// In this many rounds, every node runs every operation.
const ROUNDS_PER_BATCH: u64 = NODES as u64;
const MAX_BATCHES: usize = 4;

type Amounts = BTreeMap<Resource, u64>;

fn amounts(cluster: &Cluster) -> Amounts {
    let census = Census::total(cluster.census().unwrap().into_values());
    let checked =
        census.resources().filter(|resource| resource.retention().is_zero() && resource.limit().is_none());

    checked.map(|resource| (resource.clone(), census.amount(resource))).collect()
}

/// Runs a batch, and waits until the clean-up has ended: leftovers in one census could hide a leak in the next.
fn amounts_after_batch(cluster: &mut Cluster) -> Amounts {
    for _ in 0..ROUNDS_PER_BATCH {
        cluster.run_round().unwrap();
        cluster.run_maintenance().unwrap();
    }

    let mut lowest = amounts(cluster);
    let mut unchanged_count = 0;

    let settled = clock::poll(Duration::from_secs(120), Duration::from_millis(500), || {
        let current = amounts(cluster);
        unchanged_count += 1;

        for (resource, amount) in &mut lowest {
            let current = current.get(resource).copied().unwrap_or(0);

            // Idle threads end one by one, for a long time.
            if current < *amount && resource.kind != Kind::Threads {
                unchanged_count = 0;
            }
            *amount = current.min(*amount);
        }

        (unchanged_count == 3).then_some(())
    });

    settled.expect("the clean-up ends");
    lowest
}

/// Where `maintain_backup` expects it.
fn create_backup_repository(host: &Host) {
    const REPOSITORY: &str = "/srv/backups";
    const PASSWORD: &str = "soak-backup-password";

    let init = host.command(["restic", "init", "--repo", REPOSITORY, "--no-cache"]);
    init.stdin(PASSWORD).run_ok().unwrap();
    cheap_key::install(host, REPOSITORY, PASSWORD);
}

#[test]
fn repeated_operations_leave_nothing_behind() {
    let directory = KeptOnFailure(run_directory::create("census"));
    let mut cluster = Cluster::start(NODES, &directory).unwrap();
    create_backup_repository(&cluster.nodes()[0]);

    let mut history = vec![amounts_after_batch(&mut cluster)];
    let mut leaks = BTreeMap::new();

    // A pool or a rare status code may appear in any one batch, but only a leak grows in all.
    for _ in 0..MAX_BATCHES {
        history.push(amounts_after_batch(&mut cluster));
        leaks.clear();

        for resource in history.last().unwrap().keys() {
            let series: Vec<u64> =
                history.iter().map(|amounts| amounts.get(resource).copied().unwrap_or(0)).collect();
            if series.windows(2).all(|pair| pair[1] >= pair[0] + ROUNDS_PER_BATCH) {
                leaks.insert(resource.to_string(), series);
            }
        }

        if leaks.is_empty() {
            break;
        }
        println!("growing so far: {leaks:?}");
    }

    assert!(leaks.is_empty(), "these grow with every round: {leaks:?}");
    expect_no_old_views(&cluster);
}

/// After a write, every view that a waiting task holds is an old one.
fn expect_no_old_views(cluster: &Cluster) {
    const METRIC: &str = "skein_census_oldest_view_age_seconds";

    cluster.nodes()[0].run_ok(["skein", "create", "configmap", "newest"]).unwrap();

    for node in cluster.nodes() {
        node.run_ok(["skein", "get", "configmap", "newest"]).unwrap();

        let mut age = f64::NAN;
        let is_released = clock::poll(Duration::from_secs(20), Duration::from_millis(200), || {
            let metrics = node.run_ok(["skein", "get", "--raw", "/metrics"]).unwrap();
            age = metrics.lines().find_map(|line| line.strip_prefix(METRIC)).unwrap().trim().parse().unwrap();

            (age == 0.0).then_some(())
        });

        assert!(
            is_released.is_some(),
            "a task on {} holds a view that was replaced {age} s ago",
            node.name()
        );
    }
}
