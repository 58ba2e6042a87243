//! Measures failover time. A host is disconnected and killed at once, so its peers get no response at all.

use std::time::Duration;

use serde_json::json;

use super::{BenchError, Cluster, start, summarize};
use crate::cluster::Distance;
use crate::{KillMode, clock};

const APP: &str = "survivors";
const ROUNDS: usize = 3;

/// The times from a kill until the cluster has recovered.
pub struct Failover {
    /// Until all pods run on the remaining hosts.
    pub pods_running_ms: f64,
    pub first_write_ms: f64,
}

/// Measures failover after killing a follower's host.
pub fn measure_follower_failover(cluster: &Cluster) -> Result<(), BenchError> {
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let leader = cluster.leader_index()?;
        let victim = (0..3).find(|index| *index != leader && *index != 0).unwrap_or(2);
        times.push(measure_failover(cluster, victim, 0, None)?.pods_running_ms);
    }

    println!("follower host killed to its pods Running elsewhere: {}", summarize(times));
    Ok(())
}

/// Measures failover after killing the leader's host.
pub fn measure_leader_failover(cluster: &Cluster) -> Result<(), BenchError> {
    let mut pod_times = Vec::new();
    let mut write_times = Vec::new();
    for _ in 0..ROUNDS {
        let victim = cluster.leader_index()?;
        let witness = usize::from(victim == 0);
        let failover = measure_failover(cluster, victim, witness, None)?;
        pod_times.push(failover.pods_running_ms);
        write_times.push(failover.first_write_ms);
    }

    println!("leader host killed to its pods Running elsewhere: {}", summarize(pod_times));
    println!("leader host killed to writes back: {}", summarize(write_times));
    Ok(())
}

/// Runs six pods on three hosts, kills `victim` and watches from `witness`. Then it boots `victim` again.
pub fn measure_failover(
    cluster: &Cluster,
    victim: usize,
    witness: usize,
    distance: Option<&Distance>,
) -> Result<Failover, BenchError> {
    let api = cluster.api(witness);
    api.post(start::DEPLOYMENTS, &start::deployment(&cluster.image, APP, 6))?;
    start::wait_until_running(cluster, witness, APP, 6)?;

    let victim_name = cluster.host(victim).name().to_string();
    let started_at = clock::now();
    cluster.host(victim).kill(KillMode::Silent)?;

    let (rescheduling_result, write_result) = clock::threads(|scope| {
        let writer = scope.spawn(|| wait_for_write(cluster, witness, started_at));
        let rescheduling_result = wait_for_rescheduling(cluster, witness, &victim_name, started_at);
        (rescheduling_result, writer.join())
    });
    let pods_running_ms = rescheduling_result?;
    let first_write_ms = write_result.map_err(|_| std::io::Error::other("the writer failed"))??;

    // Restore the cluster for the next round.
    cluster.host(victim).boot()?;
    if let Some(distance) = distance {
        distance.reapply(&cluster.testbed).map_err(std::io::Error::other)?;
    }
    cluster.host(victim).start_agent()?;
    cluster.wait_until("the host to be back", || {
        let status = cluster.status(witness)?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        Ok(members.iter().all(|member| member["state"] == "alive") && status["leader"].is_string())
    })?;

    cluster.wait_until("its agent to respond", || Ok(cluster.status(victim).is_ok()))?;

    api.delete(&format!("{}/{APP}", start::DEPLOYMENTS))?;
    cluster.wait_until("the pods to be deleted", || {
        let list = cluster
            .api(witness)
            .get(&format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{APP}"))?;
        Ok(list["items"].as_array().is_some_and(Vec::is_empty))
    })?;

    Ok(Failover { pods_running_ms, first_write_ms })
}

fn wait_for_write(
    cluster: &Cluster,
    witness: usize,
    started_at: std::time::Instant,
) -> Result<f64, BenchError> {
    let path = "/api/v1/namespaces/default/configmaps";
    let name = format!("write-{}", started_at.elapsed().as_nanos());
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    let timeout = Duration::from_secs(20);
    let response =
        clock::poll(timeout, Duration::from_millis(5), || cluster.api(witness).post(path, &body).ok());

    response.map(|_| started_at.elapsed().as_secs_f64() * 1000.0).ok_or_else(|| BenchError::Timeout {
        what: "a write".into(),
        timeout,
        logs: cluster.directory.clone(),
    })
}

fn wait_for_rescheduling(
    cluster: &Cluster,
    witness: usize,
    dead_node: &str,
    started_at: std::time::Instant,
) -> Result<f64, BenchError> {
    let path = format!("/api/v1/namespaces/default/pods?resourceVersion=0&labelSelector=app%3D{APP}");
    let timeout = Duration::from_secs(30);
    let outcome = clock::poll(timeout, Duration::from_millis(10), || {
        let list = cluster.api(witness).get(&path).ok()?;
        let is_running_elsewhere = |pod: &&serde_json::Value| {
            pod["status"]["phase"] == "Running"
                && pod["metadata"]["deletionTimestamp"].is_null()
                && pod["spec"]["nodeName"] != dead_node
        };

        (list["items"].as_array()?.iter().filter(is_running_elsewhere).count() == 6).then_some(())
    });

    outcome.map(|()| started_at.elapsed().as_secs_f64() * 1000.0).ok_or_else(|| BenchError::Timeout {
        what: "six pods on the other hosts".into(),
        timeout,
        logs: cluster.directory.clone(),
    })
}
