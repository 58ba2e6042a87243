//! What finished pods and deletions cost their node. Each figure is compared with that of the same node without them.

use std::time::Duration;

use serde_json::json;

use super::{BenchConfig, BenchError, Cluster, median, pod_cost, processes, rates, start};
use crate::{TestbedConfig, clock};

const FINISHED_PODS: usize = 1000;
const DELETED_PODS: u32 = 100;
const COMMAND_COUNT: u32 = 40;
const DELETION_ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A cluster whose pods all run on one follower. The other follower has the same objects in its store.
struct Bench {
    cluster: Cluster,
    worker: usize,
    bystander: usize,
}

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let mut settings = TestbedConfig::new("bench-finished", 3, config.directory.join("finished"));
    settings.env.push(("SKEIN_CENSUS".into(), "1".into()));
    let cluster = Cluster::form_with_image(settings, config)?;

    let leader = cluster.leader_index()?;
    let bench = Bench { cluster, worker: (leader + 1) % 3, bystander: (leader + 2) % 3 };

    bench.measure_deletions()?;
    bench.measure_finished_pods()
}

impl Bench {
    fn node_name(&self) -> &str {
        self.cluster.host(self.worker).name()
    }

    fn run_command(&self) -> String {
        format!("skein run --rm --node {} {} true", self.node_name(), self.cluster.image)
    }

    fn shell(&self, line: &str) -> Result<String, BenchError> {
        Ok(self.cluster.host(self.worker).command(["sh", "-ec", line]).timeout(TIMEOUT).run_ok()?)
    }

    fn measure_finished_pods(&self) -> Result<(), BenchError> {
        let commands = [("run --rm", self.run_command()), ("ps", "skein ps".to_owned())];
        let mut costs_before = Vec::new();
        for (_, command) in &commands {
            costs_before.push(self.agent_cpu_ms(command)?);
        }

        let heaps_before = [self.heap_bytes(self.worker)?, self.heap_bytes(self.bystander)?];
        let mut job = pod_cost::job(&self.cluster.image, "finished", FINISHED_PODS, 10);
        job["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": self.node_name()});
        pod_cost::complete(&self.cluster, &job)?;

        for ((name, command), before) in commands.iter().zip(costs_before) {
            let after = self.agent_cpu_ms(command)?;
            println!(
                "the agent's CPU time for '{name}': alone {before:.1} ms, beside {FINISHED_PODS} finished pods {after:.1} ms"
            );
        }

        let kilobytes_per_pod = |bytes: f64| bytes / FINISHED_PODS as f64 / 1000.0;
        let worker = kilobytes_per_pod(self.heap_bytes(self.worker)? - heaps_before[0]);
        let bystander = kilobytes_per_pod(self.heap_bytes(self.bystander)? - heaps_before[1]);
        println!(
            "heap per finished pod, with its events and the store's history: on its node {worker:.1} kB, on another {bystander:.1} kB, difference {:.1} kB",
            worker - bystander
        );
        Ok(())
    }

    fn agent_cpu_ms(&self, command: &str) -> Result<f64, BenchError> {
        let agent = processes::agent(self.cluster.host(self.worker));
        let cpu_seconds = || agent.map_or(f64::NAN, processes::cpu_seconds);

        let before = cpu_seconds();
        self.shell(&format!("for round in $(seq {COMMAND_COUNT}); do {command}; done"))?;
        Ok((cpu_seconds() - before) * 1000.0 / f64::from(COMMAND_COUNT))
    }

    fn heap_bytes(&self, index: usize) -> Result<f64, BenchError> {
        let line = "skein get --raw /metrics | awk '/^skein_census_heap_bytes/ {print $2}'";
        rates::run_for_number(self.cluster.host(index), line)
    }

    fn measure_deletions(&self) -> Result<(), BenchError> {
        let mut deployment = start::deployment(&self.cluster.image, "deleted", DELETED_PODS);
        deployment["spec"]["template"]["spec"]["nodeSelector"] =
            json!({"kubernetes.io/hostname": self.node_name()});

        let mut beside_running = Vec::new();
        let mut beside_deleted = Vec::new();
        for _ in 0..DELETION_ROUNDS {
            self.cluster.api(0).post(start::DEPLOYMENTS, &deployment)?;
            self.cluster.poll("the pods to run", TIMEOUT, POLL_INTERVAL, || {
                Ok(self.cluster.running_pod_count("deleted")? == DELETED_PODS as usize)
            })?;
            beside_running.push(self.run_ms()?);

            self.cluster.api(0).delete(&format!("{}/deleted", start::DEPLOYMENTS))?;
            beside_deleted.push(self.run_ms()?);

            self.cluster.poll("the pods' removal", TIMEOUT, POLL_INTERVAL, || {
                Ok(self.shell("ls /var/lib/skein/pods")?.trim().is_empty())
            })?;
        }

        println!(
            "'run --rm': beside {DELETED_PODS} running pods {:.0} ms, during their deletion {:.0} ms",
            median(&beside_running),
            median(&beside_deleted)
        );
        Ok(())
    }

    fn run_ms(&self) -> Result<f64, BenchError> {
        let started = clock::now();
        self.shell(&self.run_command())?;
        Ok(started.elapsed().as_secs_f64() * 1000.0)
    }
}
