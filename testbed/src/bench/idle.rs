//! Measures the resource use of an idle cluster, and whether busy nodes are wrongly declared dead.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Scope;
use std::time::Duration;

use super::memory::Memory;
use super::processes::{self, cpu_seconds};
use super::{BenchError, Cluster, start};
use crate::formation::Formation;

/// Measures the idle agents' memory, CPU and store writes, and the memory of a shim.
pub fn measure_idle(cluster: &Cluster) -> Result<(), BenchError> {
    let length = Duration::from_secs(20);
    let pids: Vec<i32> = (0..3).filter_map(|index| agent_pid_on_machine(cluster, index)).collect();
    std::thread::sleep(Duration::from_secs(5));

    let cpu_before = pids.iter().map(|pid| cpu_seconds(*pid)).collect::<Vec<_>>();
    let initial_revision = cluster.status(0)?["revision"].clone();
    std::thread::sleep(length);

    let final_revision = cluster.status(0)?["revision"].clone();
    for (pid, cpu_before) in pids.iter().zip(cpu_before) {
        let cpu_percent = (cpu_seconds(*pid) - cpu_before) / length.as_secs_f64() * 100.0;
        println!("idle agent: {cpu_percent:.2} % of a core");
    }

    for host in cluster.testbed.hosts() {
        println!("idle node: {}", Memory::of_node(host)?);
    }

    println!(
        "store revisions in {} s of idling: {} to {}",
        length.as_secs(),
        initial_revision,
        final_revision
    );
    for pods in [3, 30] {
        measure_shims(cluster, pods)?;
    }

    Ok(())
}

/// Measures the shims' memory with `pods` pods on three hosts. The shims on one host share their executable's pages.
fn measure_shims(cluster: &Cluster, pods: u32) -> Result<(), BenchError> {
    cluster.api(0).post(start::DEPLOYMENTS, &start::deployment(&cluster.image, "shims", pods))?;
    start::wait_until_running(cluster, 0, "shims", pods as usize)?;

    // A shim releases memory after it has been idle briefly.
    std::thread::sleep(Duration::from_secs(1));

    let shims = cluster.testbed.hosts().iter().flat_map(processes::of_host).filter(|pid| is_shim(*pid));
    let megabytes: Vec<f64> = shims.map(processes::proportional_megabytes).collect();

    let largest = megabytes.iter().copied().fold(0.0, f64::max);
    println!("shims: {} idle, at most {largest:.2} MB proportional (PSS)", megabytes.len());
    cluster.delete_deployment("shims")
}

const BUSY_TIME: Duration = Duration::from_secs(120);
/// The number of hosts in the `measure_busy_crowd` benchmark.
const CROWD_HOSTS: usize = 10;

/// Keeps all cores busy for two minutes, and counts the nodes that were suspected or declared dead, and the leader
/// elections.
pub fn measure_busy(cluster: &Cluster) -> Result<(), BenchError> {
    let stop = AtomicBool::new(false);
    let mut polls = 0;
    let mut suspected_count = 0;
    let mut dead_count = 0;
    let first_term = cluster.status(0)?["term"].as_u64();

    crate::clock::threads(|scope| {
        occupy_all_cores(scope, &stop);

        let end = crate::clock::now() + BUSY_TIME;
        while crate::clock::now() < end {
            std::thread::sleep(Duration::from_millis(200));
            let Ok(status) = cluster.status(0) else { continue };

            for member in status["members"].as_array().into_iter().flatten() {
                polls += 1;
                suspected_count += usize::from(member["state"] == "suspected");
                dead_count += usize::from(member["state"] == "dead");
            }
        }

        stop.store(true, Ordering::Relaxed);
    });

    println!(
        "{} hosts, all cores busy for {} s: nodes seen dead {dead_count} times, suspected {suspected_count} times (in {polls} polls); term {} to {}",
        cluster.testbed.hosts().len(),
        BUSY_TIME.as_secs(),
        first_term.unwrap_or(0),
        cluster.status(0)?["term"]
    );

    Ok(())
}

/// Spins on every core until `stop` is set.
pub(super) fn occupy_all_cores<'scope>(scope: &'scope Scope<'scope, '_>, stop: &'scope AtomicBool) {
    for _ in 0..std::thread::available_parallelism().map_or(2, usize::from) {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
    }
}

/// Runs `measure_busy` with ten hosts, five of which are voters.
pub fn measure_busy_crowd(directory: &Path) -> Result<(), BenchError> {
    let cluster = Cluster::form_with("bench-crowd", &directory.join("crowd"), CROWD_HOSTS, |_| Ok(()))?;
    // The first three hosts are nodes already.
    for host in cluster.testbed.hosts().iter().skip(3) {
        cluster.add_node(host, &[])?;
    }

    cluster.wait_for_voter_count(cluster.host(0), 5)?;
    measure_busy(&cluster)
}

pub(super) fn agent_pid_on_machine(cluster: &Cluster, index: usize) -> Option<i32> {
    processes::agent(cluster.host(index))
}

/// Whether a process is a pod's shim, which runs from the agent's sealed copy with the argument `shim`.
fn is_shim(pid: i32) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0).any(|word| word == b"shim")
}
