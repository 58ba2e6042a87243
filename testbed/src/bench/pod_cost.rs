//! What one short pod of a Job costs the cluster: log entries, and CPU time on its own node and on one that is not involved.
//!
//! Each row has its own [`floor`](super::floor), measured on the same node just before.

use std::time::Duration;

use serde_json::{Value, json};

use super::{BenchConfig, BenchError, Cluster, processes, start};
use crate::TestbedConfig;

pub const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const PODS: usize = 150;
/// The kernel counts CPU time in ticks, so the cheaper floor needs more rounds.
const FLOOR_PODS: usize = 500;
const FULL_NODE_PODS: u32 = 100;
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

    let leader = cluster.leader_index()?;
    let bench = Bench { cluster, leader, worker: (leader + 1) % 3, bystander: (leader + 2) % 3 };

    bench.measure("alone", "one at a time", 1)?;
    bench.measure("parallel", "30 at a time", 30)?;

    bench.fill_worker()?;
    bench.measure("full", &format!("one at a time beside {FULL_NODE_PODS} pods"), 1)
}

struct Bench {
    cluster: Cluster,
    leader: usize,
    worker: usize,
    bystander: usize,
}

/// CPU times are in milliseconds.
struct Usage {
    entries: f64,
    machine: f64,
    leader: f64,
    worker: f64,
    bystander: f64,
}

impl Usage {
    /// Shims, containers and the kernel's threads work for the pod's node.
    fn of_workers_node(&self) -> f64 {
        self.machine - self.leader - self.bystander
    }
}

impl Bench {
    fn pin_to_worker(&self, mut workload: Value) -> Value {
        workload["spec"]["template"]["spec"]["nodeSelector"] =
            json!({"kubernetes.io/hostname": self.cluster.host(self.worker).name()});
        workload
    }

    fn fill_worker(&self) -> Result<(), BenchError> {
        let deployment = start::deployment(&self.cluster.image, "filler", FULL_NODE_PODS);
        self.cluster.api(0).post(start::DEPLOYMENTS, &self.pin_to_worker(deployment))?;

        self.cluster.poll("the node to be full", TIMEOUT, POLL_INTERVAL, || {
            Ok(self.cluster.running_pod_count("filler")? == FULL_NODE_PODS as usize)
        })
    }

    fn measure(&self, name: &str, description: &str, parallelism: usize) -> Result<(), BenchError> {
        let floor = self.floor_ms()?;

        let job = self.pin_to_worker(job(&self.cluster.image, name, PODS, parallelism));
        let usage = self.usage_per_pod(PODS, || complete(&self.cluster, &job))?;

        let node = usage.of_workers_node();
        println!(
            "a Job's pod, {description}: {:.1} entries; CPU on its node {node:.1} ms, floor {floor:.1} ms, ratio {:.1}; on the leader {:.1} ms, on another voter {:.1} ms",
            usage.entries,
            node / floor,
            usage.leader,
            usage.bystander
        );
        Ok(())
    }

    fn floor_ms(&self) -> Result<f64, BenchError> {
        let host = self.cluster.host(self.worker);
        let command = ["testbed", "floor", "/srv/floor", &host.cgroup_parent(), &FLOOR_PODS.to_string()];

        let usage = self.usage_per_pod(FLOOR_PODS, || {
            host.command(command).timeout(TIMEOUT).run_ok()?;
            Ok(())
        })?;

        // The node's agent has no part in it.
        Ok(usage.of_workers_node() - usage.worker)
    }

    fn usage_per_pod(
        &self,
        pods: usize,
        work: impl FnOnce() -> Result<(), BenchError>,
    ) -> Result<Usage, BenchError> {
        let before = self.sample()?;
        work()?;
        let after = self.sample()?;

        let per_pod = |field: fn(&Usage) -> f64| (field(&after) - field(&before)) / pods as f64;
        Ok(Usage {
            entries: per_pod(|usage| usage.entries),
            machine: per_pod(|usage| usage.machine),
            leader: per_pod(|usage| usage.leader),
            worker: per_pod(|usage| usage.worker),
            bystander: per_pod(|usage| usage.bystander),
        })
    }

    fn sample(&self) -> Result<Usage, BenchError> {
        let agent_ms = |index| {
            processes::agent(self.cluster.host(index)).map_or(f64::NAN, processes::cpu_seconds) * 1000.0
        };

        Ok(Usage {
            entries: self.cluster.status(self.leader)?["appliedIndex"].as_f64().unwrap_or(f64::NAN),
            machine: processes::machine_cpu_seconds() * 1000.0,
            leader: agent_ms(self.leader),
            worker: agent_ms(self.worker),
            bystander: agent_ms(self.bystander),
        })
    }
}
