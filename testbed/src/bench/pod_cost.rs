//! What one short pod of a Job costs the cluster: log entries, and CPU time on its own node and on one that is not involved.

use std::time::Duration;

use serde_json::{Value, json};

use super::{BenchConfig, BenchError, Cluster, processes};
use crate::TestbedConfig;

pub const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const PODS: usize = 150;
const TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub fn job(image: &str, name: &str, pods: usize, parallelism: usize) -> Value {
    let pod =
        json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": image, "command": ["true"]}]});
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "spec": {"completions": pods, "parallelism": parallelism, "template": {"metadata": {"labels": {"app": name}}, "spec": pod}},
    })
}

/// Creates a Job, and waits until all its pods have succeeded.
pub fn complete(cluster: &Cluster, job: &Value) -> Result<(), BenchError> {
    let path = format!("{JOBS}/{}", job["metadata"]["name"].as_str().unwrap_or_default());
    cluster.api(0).post(JOBS, job)?;

    cluster.poll("the Job", TIMEOUT, POLL_INTERVAL, || {
        Ok(cluster.api(0).get(&path)?["status"]["succeeded"] == job["spec"]["completions"])
    })
}

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let settings = TestbedConfig::new("bench-pod-cost", 3, config.directory.join("pod-cost"));
    let cluster = Cluster::form_with_image(settings, config)?;

    for parallelism in [1, 30] {
        measure(&cluster, parallelism)?;
    }
    Ok(())
}

fn measure(cluster: &Cluster, parallelism: usize) -> Result<(), BenchError> {
    let leader = cluster.leader_index()?;
    let worker = (leader + 1) % 3;
    let bystander = (leader + 2) % 3;

    let mut job = job(&cluster.image, &format!("by-{parallelism}"), PODS, parallelism);
    job["spec"]["template"]["spec"]["nodeSelector"] =
        json!({"kubernetes.io/hostname": cluster.host(worker).name()});

    let agent_ms =
        |index| processes::agent(cluster.host(index)).map_or(f64::NAN, processes::cpu_seconds) * 1000.0;
    let sample = || -> Result<[f64; 4], BenchError> {
        let entries = cluster.status(leader)?["appliedIndex"].as_f64().unwrap_or(f64::NAN);
        Ok([entries, processes::machine_cpu_seconds() * 1000.0, agent_ms(leader), agent_ms(bystander)])
    };

    let before = sample()?;
    complete(cluster, &job)?;
    let after = sample()?;

    let [entries, machine_ms, leader_ms, bystander_ms] =
        std::array::from_fn(|index| (after[index] - before[index]) / PODS as f64);
    // Shims, containers and the kernel's threads work for the pod's node.
    let worker_ms = machine_ms - leader_ms - bystander_ms;
    println!(
        "a Job's pod, {parallelism} at a time: {entries:.1} entries; CPU on its node {worker_ms:.0} ms, on the leader {leader_ms:.1} ms, on another voter {bystander_ms:.1} ms"
    );
    Ok(())
}
