//! Measures what observers cost the leader: the write rate and CPU time per write, with no observers and with
//! twenty.
//!
//! All hosts share one machine, so the observers' own work would distort the result. Three clusters
//! compensate for that: one without observers, one with twenty, and a "neighbour" with twelve, which takes
//! the same write load while the first is measured. The voters of the first two and the load generator share
//! the core that handles disk interrupts; everything else uses the other cores. Both measured clusters thus
//! see the same background load, and differ only in replication to observers. Rounds of all kinds alternate.
//!
//! Each host receives packets on its own core (`rps_cpus`), because on a virtual link the sender's core would
//! do that work. Observers and the neighbour keep their data on a tmpfs, so that their syncs do not delay the
//! voters'. The neighbour has only twelve observers because all hosts share the kernel's neighbour table of
//! 1,024 entries, and its voters and load also use those cores.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::super::{BenchError, Cluster, idle, processes};
use super::load::{self, RoundResult, Rounds, Workload};
use super::{ROUND_LENGTH, System, skein};
use crate::{Host, clock};

const VOTERS: usize = 3;
const OBSERVERS: usize = 20;
const OBSERVED_HOSTS: usize = VOTERS + OBSERVERS;
const NEIGHBOUR_HOSTS: usize = VOTERS + 12;
const DEFAULT_CLIENT_COUNTS: [usize; 3] = [1, 16, 64];
/// The number of observers that keep running while reads are measured.
const OBSERVERS_DURING_READS: usize = 3;
/// The default number of rounds of each kind, and their duration.
const ROUNDS: Rounds = Rounds { count: 5, length: ROUND_LENGTH };
/// The same for explicit client counts. Rounds are short, because the machine's speed varies by a third within half a
/// minute.
const EXPLICIT_ROUNDS: Rounds = Rounds { count: 40, length: Duration::from_secs(2) };

/// The measurements of one round.
#[derive(Clone, Copy)]
struct Measurement {
    figures: RoundResult,
    /// The number of writes, including the warm-up.
    writes: f64,
    cpu: CpuSeconds,
    /// The utilization of the cores that do not run the voters.
    other_cores_utilization: f64,
}

/// The CPU time of the leader, and the mean of the other voters and of the observers.
#[derive(Clone, Copy)]
struct CpuSeconds {
    leader: f64,
    voter: f64,
    observer: f64,
}

struct Clusters {
    plain: skein::Skein,
    observed: skein::Skein,
    neighbour: skein::Skein,
}

/// Runs the benchmark for each of `DEFAULT_CLIENT_COUNTS`. If `client_counts` is not empty, it uses those instead, measures each for
/// longer, and runs only the write comparison with pinned cores.
pub fn run(directory: &Path, client_counts: &[usize]) -> Result<(), BenchError> {
    let keep_data_on_disk = |_: &Host| Ok(());
    let plain = Cluster::form_with("bench-plain", &directory.join("plain"), VOTERS, keep_data_on_disk)?;
    let observed =
        Cluster::form_with("bench-observed", &directory.join("observed"), OBSERVED_HOSTS, keep_data_on_disk)?;
    let neighbour =
        Cluster::form_with("bench-neighbour", &directory.join("neighbour"), NEIGHBOUR_HOSTS, mount_tmpfs)?;
    let clusters = Clusters {
        plain: skein::Skein::from_cluster(plain)?,
        observed: skein::Skein::from_cluster(observed)?,
        neighbour: skein::Skein::from_cluster(neighbour)?,
    };

    join_observers(&clusters.observed)?;
    join_observers(&clusters.neighbour)?;
    measure_idle(&clusters.plain, VOTERS)?;
    measure_idle(&clusters.observed, OBSERVED_HOSTS)?;
    println!(
        "µs: CPU time per write on the leader / another voter / an observer; then the rate of each round"
    );

    let cores = Cores::of_this_machine()?;
    if client_counts.is_empty() {
        println!("all processes on all cores");
        for clients in DEFAULT_CLIENT_COUNTS {
            clusters.compare(&cores, clients, ROUNDS, &[RoundKind::Plain, RoundKind::Observed])?;
        }
    }

    clusters.pin_to_cores(&cores)?;
    println!("voters and load generator on core {}, everything else on the other cores", cores.disk_core);

    let (clients, rounds) = if client_counts.is_empty() {
        (&DEFAULT_CLIENT_COUNTS[..], ROUNDS)
    } else {
        (client_counts, EXPLICIT_ROUNDS)
    };
    for clients in clients {
        clusters.compare(
            &cores,
            *clients,
            rounds,
            &[RoundKind::Plain, RoundKind::WithNeighbour, RoundKind::Observed],
        )?;
    }

    println!("at the end {}", replication_sources(&clusters.observed)?);
    if !client_counts.is_empty() {
        return Ok(());
    }

    let voter = (clusters.observed.leader()? + 1) % VOTERS;
    stop_most_observers(&clusters.observed)?;

    for (role, host) in [("a voter", voter), ("an observer", VOTERS)] {
        let reads = load::reads_under_write_load(&clusters.observed, host, 16, ROUND_LENGTH)?;
        println!(
            "linearizable reads at {role}, {OBSERVERS_DURING_READS} observers, with 16 concurrent writers: {reads}"
        );
    }

    Ok(())
}

/// The kinds of rounds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundKind {
    /// The cluster without observers.
    Plain,
    /// The same, while the neighbour takes writes.
    WithNeighbour,
    /// The cluster with observers.
    Observed,
}

impl RoundKind {
    fn name(self) -> &'static str {
        match self {
            RoundKind::Plain => "no observers",
            RoundKind::WithNeighbour => "no observers, busy cores",
            RoundKind::Observed => "20 observers",
        }
    }
}

/// Mounts a tmpfs as a host's data directory.
fn mount_tmpfs(host: &Host) -> Result<(), BenchError> {
    let mount = ["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", "/var/lib/skein"];
    if host.run(mount)?.success() {
        Ok(())
    } else {
        Err(io::Error::other("a host's tmpfs cannot be mounted").into())
    }
}

/// Joins the observers, and waits until each has caught up.
fn join_observers(system: &skein::Skein) -> Result<(), BenchError> {
    for host in system.cluster.testbed.hosts().iter().skip(VOTERS) {
        mount_tmpfs(host)?;
        system.cluster.add_node(host, &["--no-voter"])?;
    }

    wait_for_catch_up(system, system.cluster.testbed.hosts().len())
}

/// Kills all but a few observers. With twenty on one core, waiting for the CPU would dominate replication latency,
/// whereas a real machine runs only one.
fn stop_most_observers(system: &skein::Skein) -> Result<(), BenchError> {
    for host in system.cluster.testbed.hosts().iter().skip(VOTERS + OBSERVERS_DURING_READS) {
        host.stop_agent(Signal::SIGKILL)?;
    }
    wait_for_catch_up(system, VOTERS + OBSERVERS_DURING_READS)
}

/// Waits until the observers among the first `hosts` hosts have caught up with the leader.
fn wait_for_catch_up(system: &skein::Skein, host_count: usize) -> Result<(), BenchError> {
    let leader_revision = system.cluster.status(system.leader()?)?["revision"].as_u64();
    let has_caught_up = |index: usize| {
        let status = system.cluster.status(index)?;
        Ok(status["feed"]["from"].is_string() && status["revision"].as_u64() >= leader_revision)
    };
    (VOTERS..host_count)
        .try_for_each(|index| system.cluster.wait_until("an observer to catch up", || has_caught_up(index)))
}

impl Clusters {
    /// Runs rounds of all kinds, in a different order each turn.
    fn compare(
        &self,
        cores: &Cores,
        clients: usize,
        Rounds { count: turns, length }: Rounds,
        kinds: &[RoundKind],
    ) -> Result<(), BenchError> {
        let mut rounds = vec![Vec::new(); kinds.len()];
        for round in 0..turns {
            for step in 0..kinds.len() {
                let index = (round + step) % kinds.len();
                wait_for_catch_up(&self.observed, OBSERVED_HOSTS)?;
                rounds[index].push(match kinds[index] {
                    RoundKind::Plain => measure(&self.plain, clients, length, cores)?,
                    RoundKind::WithNeighbour => self.measure_with_neighbour(clients, length, cores)?,
                    RoundKind::Observed => measure(&self.observed, clients, length, cores)?,
                });
            }
        }

        print_results(clients, kinds, &rounds);
        Ok(())
    }

    /// Pins the load generator and the voters of the two measured clusters to one core, and the rest to the others.
    fn pin_to_cores(&self, cores: &Cores) -> Result<(), BenchError> {
        pin_process(std::process::id().cast_signed(), &cores.voters)?;

        for (system, voters) in [(&self.plain, VOTERS), (&self.observed, VOTERS), (&self.neighbour, 0)] {
            for (index, host) in system.cluster.testbed.hosts().iter().enumerate() {
                let (set, mask) = if index < voters {
                    (&cores.voters, 1 << cores.disk_core)
                } else {
                    (&cores.others, cores.others_mask())
                };

                pin_process(agent_pid(&system.cluster, index)?, set)?;
                steer_packets(host, mask)?;
            }
        }

        Ok(())
    }

    /// Measures the cluster without observers, while the same number of clients write to the neighbour.
    fn measure_with_neighbour(
        &self,
        clients: usize,
        length: Duration,
        cores: &Cores,
    ) -> Result<Measurement, BenchError> {
        clock::threads(|scope| {
            let neighbour_thread = scope.spawn(|| {
                sched_setaffinity(Pid::from_raw(0), &cores.others).map_err(io::Error::from)?;
                load::round(&self.neighbour, Workload::Overwrite, clients, length)
            });
            let measurement = measure(&self.plain, clients, length, cores);

            let neighbour_result = neighbour_thread
                .join()
                .map_err(|_| io::Error::other("the load on the neighbour cluster failed"))??;
            if neighbour_result.rate == 0.0 {
                return Err(io::Error::other("the neighbour cluster accepted no writes").into());
            }

            measurement
        })
    }
}

/// The core for the voters and the load generator, and the remaining cores.
struct Cores {
    disk_core: usize,
    count: usize,
    voters: CpuSet,
    others: CpuSet,
}

impl Cores {
    fn of_this_machine() -> Result<Cores, BenchError> {
        let disk_core = disk_core();
        let count = std::thread::available_parallelism()?.get();
        let set = |includes: &dyn Fn(usize) -> bool| {
            let mut set = CpuSet::new();
            (0..count).filter(|core| includes(*core)).try_for_each(|core| set.set(core)).map(|()| set)
        };

        let voters = set(&|core| core == disk_core).map_err(io::Error::from)?;

        // On a single-core machine, both sets contain that core.
        let others = set(&|core| core != disk_core || count == 1).map_err(io::Error::from)?;
        Ok(Cores { disk_core, count, voters, others })
    }

    /// The CPU ticks of all cores except the voters' (proc_stat(5)).
    fn other_cores_ticks(&self) -> io::Result<Ticks> {
        let mut ticks = Ticks { busy: 0.0, total: 0.0 };
        for line in std::fs::read_to_string("/proc/stat")?.lines() {
            let mut words = line.split_whitespace();
            let core = words.next().and_then(|name| name.strip_prefix("cpu")?.parse::<usize>().ok());
            if core.is_none_or(|core| core == self.disk_core) {
                continue;
            }

            let ticks_by_state: Vec<f64> = words.take(8).map(|word| word.parse().unwrap_or(0.0)).collect();
            let total = ticks_by_state.iter().sum::<f64>();

            // Subtract idle and iowait time.
            ticks.busy += total - ticks_by_state.iter().skip(3).take(2).sum::<f64>();
            ticks.total += total;
        }

        Ok(ticks)
    }

    /// The other cores as a kernel CPU mask.
    fn others_mask(&self) -> u64 {
        ((1 << self.count.min(63)) - 1) & !(1 << self.disk_core)
    }
}

/// Summarizes which nodes the observers replicate from.
fn replication_sources(system: &skein::Skein) -> Result<String, BenchError> {
    let leader = system.leader()?;
    let names: Vec<serde_json::Value> = (0..VOTERS)
        .map(|index| Ok(system.cluster.status(index)?["node"].clone()))
        .collect::<Result<_, BenchError>>()?;

    let mut from_leader = 0;
    let mut from_voters = 0;
    let mut from_observers = 0;
    for index in VOTERS..OBSERVED_HOSTS {
        let from = &system.cluster.status(index)?["feed"]["from"];
        match names.iter().position(|name| name == from) {
            Some(voter) if voter == leader => from_leader += 1,
            Some(_) => from_voters += 1,
            None => from_observers += 1,
        }
    }

    Ok(format!(
        "replicating from the leader: {from_leader}, from other voters: {from_voters}, from observers: {from_observers}"
    ))
}

/// Measures the agents' idle CPU use, which is a significant part of their use under write load.
fn measure_idle(system: &skein::Skein, hosts: usize) -> Result<(), BenchError> {
    let pids = (0..hosts).map(|index| agent_pid(&system.cluster, index)).collect::<Result<Vec<i32>, _>>()?;
    let cpu_times = || pids.iter().map(|pid| processes::cpu_seconds(*pid)).collect::<Vec<f64>>();
    std::thread::sleep(ROUND_LENGTH);

    let before = cpu_times();
    std::thread::sleep(ROUND_LENGTH);

    let cpu_percent = |(after, before)| (after - before) / ROUND_LENGTH.as_secs_f64() * 100.0;
    let cpu_percents: Vec<f64> = cpu_times().into_iter().zip(before).map(cpu_percent).collect();
    let leader = cpu_percents[system.leader()?];
    let mean = cpu_percents.iter().sum::<f64>() / hosts as f64;
    println!("idle, {hosts} agents: {mean:.1} % of a core each, the leader {leader:.1} %");

    Ok(())
}

/// Prints the results of each kind. Each is compared with the earlier kinds by the median of the per-turn rate ratios.
fn print_results(clients: usize, kinds: &[RoundKind], rounds_by_kind: &[Vec<Measurement>]) {
    for (index, (kind, rounds)) in kinds.iter().zip(rounds_by_kind).enumerate() {
        let figures = load::median(rounds.iter().map(|round| round.figures).collect());
        let sum = |value: &dyn Fn(&Measurement) -> f64| rounds.iter().map(value).sum::<f64>();
        let micros_per_write =
            |cpu: &dyn Fn(&Measurement) -> f64| sum(cpu) * 1e6 / sum(&|round| round.writes);
        let rates: Vec<u64> = rounds.iter().map(|round| round.figures.rate as u64).collect();

        let comparisons = rounds_by_kind[..index].iter().map(|other| {
            let mut ratios: Vec<f64> = rounds
                .iter()
                .zip(other)
                .map(|(round, other)| round.figures.rate / other.figures.rate)
                .collect();
            ratios.sort_by(f64::total_cmp);
            format!("{:.2}x", ratios[ratios.len() / 2])
        });

        println!(
            "{clients:>3} clients | {:<24} | {figures:>38} | {:>4.0}/{:>4.0}/{:>3.0} µs | other cores {:>3.0} % | {:<12} | {rates:?}",
            kind.name(),
            micros_per_write(&|round| round.cpu.leader),
            micros_per_write(&|round| round.cpu.voter),
            micros_per_write(&|round| round.cpu.observer),
            sum(&|round| round.other_cores_utilization) / rounds.len() as f64 * 100.0,
            comparisons.collect::<Vec<_>>().join(", "),
        );
    }
}

fn agent_pid(cluster: &Cluster, index: usize) -> Result<i32, BenchError> {
    idle::agent_pid_on_machine(cluster, index)
        .ok_or_else(|| io::Error::other("an agent is not running").into())
}

fn measure(
    system: &skein::Skein,
    clients: usize,
    length: Duration,
    cores: &Cores,
) -> Result<Measurement, BenchError> {
    let hosts = system.cluster.testbed.hosts().len();
    let pids = (0..hosts)
        .map(|index| agent_pid(&system.cluster, index))
        .collect::<Result<Vec<i32>, BenchError>>()?;
    let cpu_times = || pids.iter().map(|pid| processes::cpu_seconds(*pid)).collect::<Vec<f64>>();
    let before = cpu_times();
    let ticks_before = cores.other_cores_ticks()?;

    let figures = load::round(system, Workload::Overwrite, clients, length)?;
    let cpu_used: Vec<f64> = cpu_times().iter().zip(before).map(|(after, before)| after - before).collect();
    let other_cores_utilization = cores.other_cores_ticks()?.utilization_since(&ticks_before);

    let leader = system.leader()?;
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len().max(1) as f64;
    let voters: Vec<f64> =
        (0..VOTERS).filter(|index| *index != leader).map(|index| cpu_used[index]).collect();
    let cpu =
        CpuSeconds { leader: cpu_used[leader], voter: mean(&voters), observer: mean(&cpu_used[VOTERS..]) };

    // The warm-up adds a fifth to the round.
    Ok(Measurement {
        figures,
        writes: figures.rate * length.as_secs_f64() * 1.2,
        cpu,
        other_cores_utilization,
    })
}

/// The busy and total time of the other cores since boot, in clock ticks.
struct Ticks {
    busy: f64,
    total: f64,
}

impl Ticks {
    fn utilization_since(&self, before: &Ticks) -> f64 {
        (self.busy - before.busy) / (self.total - before.total).max(1.0)
    }
}

/// The core that served most of the disks' interrupts so far.
fn disk_core() -> usize {
    let text = std::fs::read_to_string("/proc/interrupts").unwrap_or_default();
    let is_disk = |line: &&str| ["nvme", "-req.", "ahci"].iter().any(|kind| line.contains(kind));
    let mut interrupts_by_core = Vec::<u64>::new();
    for line in text.lines().filter(is_disk) {
        // Each line has the interrupt's number, and then a count for each core.
        for (core, count) in
            line.split_whitespace().skip(1).map_while(|count| count.parse::<u64>().ok()).enumerate()
        {
            interrupts_by_core.resize(interrupts_by_core.len().max(core + 1), 0);
            interrupts_by_core[core] += count;
        }
    }

    (0..interrupts_by_core.len()).max_by_key(|core| interrupts_by_core[*core]).unwrap_or(0)
}

/// Pins a process's threads, and those that they create later, to these cores. It takes two passes, because a thread
/// that is not pinned yet may create another during the first.
fn pin_process(pid: i32, cores: &CpuSet) -> Result<(), BenchError> {
    let threads = || std::fs::read_dir(format!("/proc/{pid}/task"));
    for thread in threads()?.chain(threads()?).flatten() {
        let thread = thread.file_name().to_str().and_then(|name| name.parse().ok());
        let Some(thread) = thread else { continue };

        match sched_setaffinity(Pid::from_raw(thread), cores) {
            // ESRCH: the thread has exited in the meantime.
            Ok(()) | Err(nix::Error::ESRCH) => {}
            Err(errno) => return Err(BenchError::Io(errno.into())),
        }
    }

    Ok(())
}

/// Steers a host's received packets to the cores in this mask.
fn steer_packets(host: &Host, mask: u64) -> Result<(), BenchError> {
    let script =
        format!("for queue in /sys/class/net/*/queues/rx-*; do echo {mask:x} > $queue/rps_cpus; done");
    if host.run(["sh", "-c", script.as_str()])?.success() {
        Ok(())
    } else {
        Err(io::Error::other("cannot set the cores that receive a host's packets").into())
    }
}
