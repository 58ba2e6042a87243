//! Three distant nodes with the recommended timeout factor: false failures in ten minutes, and failover time.

use std::time::Duration;

use serde_json::json;

use super::{BenchConfig, BenchError, Cluster, failover, start, summarize};
use crate::clock;
use crate::cluster::Distance;

const DURATION: Duration = Duration::from_secs(600);
const TIMEOUT_FACTOR: &str = "4";
const SLICES_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const APP: &str = "distant";

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let cluster = Cluster::start(config)?;
    cluster.host(0).run_ok(["skein", "cluster", "timeout-factor", TIMEOUT_FACTOR])?;
    cluster.api(0).post(start::DEPLOYMENTS, &start::deployment(&cluster.image, APP, 6))?;

    let spec = json!({"selector": {"app": APP}, "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": APP}, "spec": spec});
    cluster.api(0).post("/api/v1/namespaces/default/services", &service)?;
    start::wait_until_running(&cluster, 0, APP, 6)?;

    for host in cluster.testbed.hosts() {
        cluster.wait_until("all endpoints", || {
            let slices = cluster
                .api(0)
                .get(&format!("{SLICES_PATH}?labelSelector=kubernetes.io/service-name%3D{APP}"))?;
            let endpoints = slices["items"][0]["endpoints"].as_array().into_iter().flatten();
            Ok(endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true).count() == 6
                && host.run(["skein", "net", "check"])?.success())
        })?;
    }

    let distance = Distance::between_hosts(&cluster.testbed).map_err(std::io::Error::other)?;
    count_false_failures(&cluster)?;

    let doctor_output = cluster.host(0).command(["skein", "doctor"]).timeout(DURATION).run()?.stdout;
    for line in doctor_output.lines().filter(|line| line.contains("round trip")) {
        println!("{}", line.trim());
    }

    cluster.delete_deployment(APP)?;

    for is_leader in [false, true] {
        let mut pod_times = Vec::new();
        let mut write_times = Vec::new();
        for _ in 0..3 {
            let victim = (cluster.leader_index()? + usize::from(!is_leader)) % 3;
            let failover =
                failover::measure_failover(&cluster, victim, usize::from(victim == 0), Some(&distance))?;
            pod_times.push(failover.pods_running_ms);
            write_times.push(failover.first_write_ms);
        }

        let role = if is_leader { "leader" } else { "follower" };
        println!(
            "{role} killed: pods Running elsewhere {}, writes back {}",
            summarize(pod_times),
            summarize(write_times)
        );
    }

    Ok(())
}

/// Totals of the events that must not happen while all nodes are alive.
struct Disruptions {
    suspicions: usize,
    deaths: usize,
    elections: usize,
    rule_changes: usize,
}

/// Writes once a second through each node in turn, and counts what must not happen. Withdrawing an endpoint
/// changes a node's nftables rules, and nothing else does meanwhile.
fn count_false_failures(cluster: &Cluster) -> Result<(), BenchError> {
    let hosts = cluster.testbed.hosts();
    let monitors = hosts.iter().map(|host| host.spawn(["sh", "-c", "exec nft monitor >/srv/rules.log"]));
    let _monitors = monitors.collect::<Result<Vec<_>, _>>()?;

    let count_in_logs = |text: &str| -> Result<usize, BenchError> {
        hosts.iter().map(|host| Ok(cluster.testbed.logs(host.name())?.matches(text).count())).sum()
    };
    let rule_changes = || -> String {
        hosts.iter().flat_map(|host| std::fs::read_to_string(host.srv_path().join("rules.log"))).collect()
    };

    let counts = || -> Result<Disruptions, BenchError> {
        Ok(Disruptions {
            suspicions: count_in_logs("the set of suspected nodes changed")?,
            deaths: count_in_logs("a majority of the voters had no response")?,
            elections: cluster.status(0)?["term"].as_u64().unwrap_or(0) as usize,
            rule_changes: rule_changes().matches("# new generation").count(),
        })
    };

    let before = counts()?;
    let started_at = clock::now();
    let mut times = Vec::new();
    let mut failed_writes = 0;
    while started_at.elapsed() < DURATION {
        let sent_at = clock::now();
        let body = json!({"metadata": {"generateName": "write-"}});
        let write_result = cluster.api(times.len() % 3).post("/api/v1/namespaces/default/configmaps", &body);
        failed_writes += usize::from(write_result.is_err());
        times.push(sent_at.elapsed().as_secs_f64() * 1000.0);
        std::thread::sleep(Duration::from_secs(1));
    }

    let after = counts()?;
    let suspicions = after.suspicions - before.suspicions;
    let deaths = after.deaths - before.deaths;
    let elections = after.elections - before.elections;
    let rules = after.rule_changes - before.rule_changes;
    println!(
        "{} s at 60 to 100 ms round trips and 1 % loss, factor {TIMEOUT_FACTOR}: {suspicions} changes of suspicion, \
         {deaths} deaths, {elections} elections, {rules} changes of packet rules",
        DURATION.as_secs()
    );

    print!("{}", rule_changes());
    println!("writes: {}, {failed_writes} failed", summarize(times));

    // Shows that the monitors work.
    cluster.api(0).delete(&format!("/api/v1/namespaces/default/services/{APP}"))?;
    cluster.wait_until("the deleted Service to change the rules", || {
        Ok(counts()?.rule_changes >= after.rule_changes + hosts.len())
    })
}
