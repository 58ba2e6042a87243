//! Compares skein with Debian 13's Docker in swarm mode: three nodes each, all of them managers, on one machine.
//!
//! Both get the same requests through their local API, are polled at the same interval, and take turns.

mod docker;
mod skein;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::memory::{Memory, megabytes};
use super::{BenchConfig, BenchError, Cluster, median, summarize};
use crate::{Host, KillMode, TestbedConfig, clock, with_engines};
use docker::{Swarm, Tuning};
use skein::Skein;

const NODES: usize = 3;
const ROUNDS: usize = 5;
const FAILOVER_ROUNDS: usize = 3;
const SCALED_REPLICAS: usize = 30;
const UPDATED_REPLICAS: usize = 12;
/// The number of replicas that an update starts before it stops as many old ones.
const UPDATE_BATCH: usize = 3;
const JOB_PODS: usize = 1_000;
const JOB_PARALLELISM: usize = 30;
const FAILOVER_REPLICAS: usize = 6;
/// A node that has just rejoined, or is overloaded, may get no replica.
const PLACEMENT_ATTEMPTS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The heartbeats to try, in milliseconds. Swarm's default is 5,000.
const HEARTBEATS_MS: [u64; 5] = [250, 500, 750, 1_000, 2_000];
/// A heartbeat is stable if no replica is replaced while all cores are busy for this long.
const STABILITY_TIME: Duration = Duration::from_secs(60);

/// What the benchmark needs of either system. It runs one service at a time. Nodes are indexes into `hosts`.
trait Orchestrator {
    fn name(&self) -> &'static str;
    fn hosts(&self) -> &[Host];
    fn leader(&self) -> Result<usize, BenchError>;

    fn create(&self, replicas: usize) -> Result<(), BenchError>;
    /// A new version replaces the replicas.
    fn change(&self, replicas: usize, version: u32) -> Result<(), BenchError>;
    /// Returns once the containers are gone.
    fn remove(&self) -> Result<(), BenchError>;
    /// The replicas that run and are meant to, as one node reports them.
    fn replicas(&self, queried_node: usize) -> Result<Vec<Replica>, BenchError>;

    /// Runs `true` in `JOB_PODS` containers, and returns once all have succeeded.
    fn complete_job(&self) -> Result<(), BenchError>;

    /// Starts the system on a host that has just booted, and waits until all nodes are ready.
    fn rejoin(&self, node: usize) -> Result<(), BenchError>;
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    id: String,
    host: String,
    version: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

type Measurement = fn(&Cluster, &dyn Orchestrator) -> Result<f64, BenchError>;

fn form(config: &BenchConfig) -> Result<Cluster, BenchError> {
    let binds = vec![with_engines::dockerd_bind("bench-swarm")?];
    let settings = TestbedConfig {
        binds,
        ..TestbedConfig::new("bench-swarm", 2 * NODES, config.directory.join("swarm"))
    };
    Cluster::form_with_image(settings, config)
}

pub fn compare_only_memory(config: &BenchConfig) -> Result<(), BenchError> {
    let cluster = form(config)?;
    compare_memory(&cluster, [&Skein { cluster: &cluster }, &Swarm::form(&cluster)?])
}

pub fn compare(config: &BenchConfig) -> Result<(), BenchError> {
    let cluster = form(config)?;
    let skein = Skein { cluster: &cluster };
    let swarm = Swarm::form(&cluster)?;
    let systems: [&dyn Orchestrator; 2] = [&skein, &swarm];
    println!("Swarm is Docker {}", swarm.version()?);

    compare_memory(&cluster, systems)?;
    for (what, measurement) in [
        ("deploy one replica".to_string(), time_deployment as Measurement),
        (format!("scale from 1 to {SCALED_REPLICAS} replicas"), time_scaling),
        (format!("update {UPDATED_REPLICAS} replicas, {UPDATE_BATCH} at a time"), time_update),
    ] {
        compare_times(&cluster, systems, &what, ROUNDS, measurement)?;
    }

    compare_failover(&cluster, systems, "Swarm's defaults")?;

    match tune_heartbeat(&cluster, &swarm)? {
        Some(heartbeat) => compare_failover(
            &cluster,
            systems,
            &format!("a heartbeat of {heartbeat:?} and no restart delay"),
        )?,
        None => println!("none of these heartbeats is stable on this machine"),
    }

    // Last, because both keep the finished containers.
    swarm.tune(Tuning::DEFAULT)?;
    compare_job(systems)
}

/// One round, because each is the sum of a thousand starts.
fn compare_job(systems: [&dyn Orchestrator; 2]) -> Result<(), BenchError> {
    let [skein, swarm] = systems.map(|system| {
        let started_at = clock::now();
        system.complete_job().map(|()| started_at.elapsed().as_secs_f64())
    });
    let skein = skein?;
    let swarm = swarm?;

    println!("a Job of {JOB_PODS} pods, {JOB_PARALLELISM} at a time: ratio {:.1}", swarm / skein);
    println!("  skein: {skein:.1} s\n  Swarm: {swarm:.1} s");
    Ok(())
}

fn compare_times(
    cluster: &Cluster,
    systems: [&dyn Orchestrator; 2],
    what: &str,
    rounds: usize,
    measurement: Measurement,
) -> Result<(), BenchError> {
    let mut times = [Vec::new(), Vec::new()];
    for index in (0..rounds).flat_map(|round| [round % 2, 1 - round % 2]) {
        times[index].push(measurement(cluster, systems[index])?);
        systems[index].remove()?;
    }

    println!("{what}: ratio {:.1}", median(&times[1]) / median(&times[0]));
    for (system, times) in systems.into_iter().zip(times) {
        println!("  {}: {}", system.name(), summarize(times));
    }
    Ok(())
}

/// Milliseconds from the start of an action until a node reports this many replicas, all of them as wanted.
fn time_until(
    cluster: &Cluster,
    replicas: impl Fn() -> Result<Vec<Replica>, BenchError>,
    count: usize,
    is_wanted: impl Fn(&Replica) -> bool,
    action: impl FnOnce() -> Result<(), BenchError>,
) -> Result<f64, BenchError> {
    let started_at = clock::now();
    action()?;

    cluster.poll(&format!("{count} replicas"), TIMEOUT, POLL_INTERVAL, || {
        let replicas = replicas()?;
        Ok(replicas.len() == count && replicas.iter().all(&is_wanted))
    })?;
    Ok(started_at.elapsed().as_secs_f64() * 1000.0)
}

fn deploy(cluster: &Cluster, system: &dyn Orchestrator, count: usize) -> Result<f64, BenchError> {
    time_until(cluster, || system.replicas(0), count, |_| true, || system.create(count))
}

fn time_deployment(cluster: &Cluster, system: &dyn Orchestrator) -> Result<f64, BenchError> {
    deploy(cluster, system, 1)
}

fn time_scaling(cluster: &Cluster, system: &dyn Orchestrator) -> Result<f64, BenchError> {
    deploy(cluster, system, 1)?;
    time_until(
        cluster,
        || system.replicas(0),
        SCALED_REPLICAS,
        |_| true,
        || system.change(SCALED_REPLICAS, 0),
    )
}

fn time_update(cluster: &Cluster, system: &dyn Orchestrator) -> Result<f64, BenchError> {
    deploy(cluster, system, UPDATED_REPLICAS)?;

    let is_new = |replica: &Replica| replica.version == 1;
    time_until(
        cluster,
        || system.replicas(0),
        UPDATED_REPLICAS,
        is_new,
        || system.change(UPDATED_REPLICAS, 1),
    )
}

fn compare_failover(
    cluster: &Cluster,
    systems: [&dyn Orchestrator; 2],
    settings: &str,
) -> Result<(), BenchError> {
    let of_follower: Measurement = |cluster, system| time_failover(cluster, system, Role::Follower);
    let of_leader: Measurement = |cluster, system| time_failover(cluster, system, Role::Leader);

    for (role, measurement) in [("a follower", of_follower), ("the leader", of_leader)] {
        let what = format!("{role} loses power, until its replicas run elsewhere, with {settings}");
        compare_times(cluster, systems, &what, FAILOVER_ROUNDS, measurement)?;
    }
    Ok(())
}

/// Deploys the service, and returns a node in this role that has a replica.
fn deploy_for_failover(
    cluster: &Cluster,
    system: &dyn Orchestrator,
    role: Role,
) -> Result<usize, BenchError> {
    for _ in 0..PLACEMENT_ATTEMPTS {
        deploy(cluster, system, FAILOVER_REPLICAS)?;

        let leader = system.leader()?;
        let replicas = system.replicas(0)?;
        let role_of = |node: usize| if node == leader { Role::Leader } else { Role::Follower };
        let has_replica =
            |node: usize| replicas.iter().any(|replica| replica.host == system.hosts()[node].name());

        let mut nodes = (leader..leader + NODES).map(|node| node % NODES);
        if let Some(victim) = nodes.find(|node| role_of(*node) == role && has_replica(*node)) {
            return Ok(victim);
        }

        system.remove()?;
    }

    let message = format!("{} placed no replica on a node with the role {role:?}", system.name());
    Err(std::io::Error::other(message).into())
}

fn time_failover(cluster: &Cluster, system: &dyn Orchestrator, role: Role) -> Result<f64, BenchError> {
    let victim = deploy_for_failover(cluster, system, role)?;
    let host = &system.hosts()[victim];
    let witness = (victim + 1) % NODES;

    let is_elsewhere = |replica: &Replica| replica.host != host.name();
    let kill = || Ok(host.kill(KillMode::Silent)?);
    let time = time_until(cluster, || system.replicas(witness), FAILOVER_REPLICAS, is_elsewhere, kill)?;

    host.boot()?;
    system.rejoin(victim)?;
    Ok(time)
}

/// Sets the shortest stable heartbeat, and returns it.
fn tune_heartbeat(cluster: &Cluster, swarm: &Swarm<'_>) -> Result<Option<Duration>, BenchError> {
    for heartbeat in HEARTBEATS_MS.map(Duration::from_millis) {
        // With an unstable heartbeat, the service may never start or stop.
        swarm.tune(Tuning::DEFAULT)?;
        deploy(cluster, swarm, FAILOVER_REPLICAS)?;

        let tuning = Tuning { heartbeat, restart_delay: Duration::ZERO };
        let before = swarm.replicas(0)?;
        swarm.tune(tuning)?;
        let is_stable = holds_under_load(|| swarm.replicas(0).is_ok_and(|replicas| replicas == before));

        swarm.tune(Tuning::DEFAULT)?;
        swarm.remove()?;
        println!("a heartbeat of {heartbeat:?} is {}", if is_stable { "stable" } else { "not stable" });

        if is_stable {
            swarm.tune(tuning)?;
            return Ok(Some(heartbeat));
        }
    }

    Ok(None)
}

/// Whether a condition stays true while all cores are busy.
fn holds_under_load(condition: impl Fn() -> bool) -> bool {
    let stop = AtomicBool::new(false);

    clock::threads(|scope| {
        super::idle::occupy_all_cores(scope, &stop);
        let violation = clock::poll(STABILITY_TIME, Duration::from_secs(1), || (!condition()).then_some(()));

        stop.store(true, Ordering::Relaxed);
        violation.is_none()
    })
}

fn compare_memory(cluster: &Cluster, systems: [&dyn Orchestrator; 2]) -> Result<(), BenchError> {
    report_memory(systems, "without replicas")?;
    for system in systems {
        deploy(cluster, system, SCALED_REPLICAS)?;
    }

    report_memory(systems, &format!("with {SCALED_REPLICAS} replicas in all, which are not counted"))?;
    systems.into_iter().try_for_each(Orchestrator::remove)
}

fn report_memory(systems: [&dyn Orchestrator; 2], what: &str) -> Result<(), BenchError> {
    // Both return unused memory after a while.
    std::thread::sleep(Duration::from_secs(15));

    let mut nodes = [Vec::new(), Vec::new()];
    for (system, nodes) in systems.into_iter().zip(&mut nodes) {
        for host in system.hosts() {
            nodes.push(Memory::of_node(host)?);
        }
    }

    for (name, part) in
        [("memory", Memory::total as fn(&Memory) -> u64), ("unreclaimable memory", Memory::unreclaimable)]
    {
        let [skein, swarm] =
            nodes.each_ref().map(|nodes| megabytes(nodes.iter().map(part).sum()) / NODES as f64);
        println!(
            "{name} per node {what}: skein {skein:.0} MB, Swarm {swarm:.0} MB, ratio {:.1}",
            swarm / skein
        );
    }

    for (system, nodes) in systems.into_iter().zip(nodes) {
        for memory in nodes {
            println!("  {}: {memory}", system.name());
        }
    }
    Ok(())
}
