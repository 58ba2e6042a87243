//! The largest clusters that one machine can hold: many real agents, or many running pods. Then a tenth of the nodes
//! lose power at once, the leader among them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::{Value, json};

use super::{BenchConfig, BenchError, Cluster, fifty, network, proc_kilobytes, processes, start};
use crate::formation::{DEFAULT_INIT, Formation};
use crate::testbed::limits::{self, Amounts, Limits};
use crate::{KillMode, Testbed, TestbedConfig, clock};

const DEFAULT_NODES: usize = 80;
const MAX_NODES: usize = 250;
const DEFAULT_PODS: usize = 2_000;
const MIN_NODES: usize = 10;
/// The first nodes to join become the voters.
const VOTERS: usize = 5;
/// For more than `DEFAULT_NODES`. Each change then keeps two cores busy for longer than the default timeouts.
const SLOW_INIT: &[&str] = &["skein", "init", "--timeout-factor", "6"];
/// Leaves room below a node's limit of 110 for the pods of the nodes that die.
const PODS_PER_NODE: usize = 67;
/// The replicas of one Deployment, each of which has a Service.
const REPLICAS: usize = 100;
const CAP_PERCENT: u64 = 70;
const TIMEOUT: Duration = Duration::from_secs(900);
/// A list of all pods takes CPU time from the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub fn run_many_nodes(config: &BenchConfig, arguments: &[String]) -> Result<(), BenchError> {
    let nodes = parse_count(arguments, DEFAULT_NODES, MIN_NODES..=MAX_NODES)?;
    let init = if nodes > DEFAULT_NODES { SLOW_INIT } else { DEFAULT_INIT };
    let (cluster, limits) = form(config, "many-nodes", nodes, init)?;

    fifty::measure_idle(&cluster)?;
    run_through_failure(&cluster, &limits, config, nodes)
}

pub fn run_many_pods(config: &BenchConfig, arguments: &[String]) -> Result<(), BenchError> {
    let pods = parse_count(arguments, DEFAULT_PODS, REPLICAS..=DEFAULT_PODS)?;
    let nodes = pods.div_ceil(PODS_PER_NODE).max(MIN_NODES);
    let (cluster, limits) = form(config, "many-pods", nodes, DEFAULT_INIT)?;

    run_through_failure(&cluster, &limits, config, pods)
}

fn parse_count(
    arguments: &[String],
    default: usize,
    range: RangeInclusive<usize>,
) -> Result<usize, BenchError> {
    let count = match arguments {
        [] => Some(default),
        [number] => number.parse().ok().filter(|count| range.contains(count)),
        _ => None,
    };

    count.ok_or_else(|| {
        BenchError::Unknown(format!(
            "{} (expected {} to {})",
            arguments.join(" "),
            range.start(),
            range.end()
        ))
    })
}

fn form(
    config: &BenchConfig,
    name: &str,
    nodes: usize,
    init: &[&str],
) -> Result<(Cluster, Limits), BenchError> {
    let directory = config.directory.join(name);
    let testbed = Testbed::create(TestbedConfig::new("bench-large", nodes, &directory))?;
    let limits = Limits::impose(&testbed, CAP_PERCENT)?;
    println!("the testbed is capped at {}", describe(limits.caps));

    let cluster = Cluster { testbed, image: config.image.clone(), directory };
    fifty::pin_neighbours(cluster.testbed.hosts())?;
    start_agents(&cluster)?;
    favour_voters(&cluster)?;
    fifty::measure_formation(&cluster, init)?;
    Ok((cluster, limits))
}

/// One at a time, so that each has the cores for its start.
fn start_agents(cluster: &Cluster) -> Result<(), BenchError> {
    for host in cluster.testbed.hosts() {
        host.start_agent()?;
        cluster.wait_for_agent(host)?;
    }
    Ok(())
}

/// A real voter does not queue for the CPU behind all observers, which wake up together after each write. Here, it would
/// then miss its heartbeats, and each election would wake them all again.
fn favour_voters(cluster: &Cluster) -> Result<(), BenchError> {
    let pids: Vec<i32> = cluster.testbed.hosts()[..VOTERS].iter().filter_map(processes::agent).collect();

    Ok(limits::favour(&cluster.testbed, &pids)?)
}

fn describe(amounts: Amounts) -> String {
    format!(
        "{:.1} GB of memory and {} processes and threads",
        amounts.memory_bytes as f64 / 1e9,
        amounts.tasks
    )
}

fn run_through_failure(
    cluster: &Cluster,
    limits: &Limits,
    config: &BenchConfig,
    pods: usize,
) -> Result<(), BenchError> {
    cluster.load_image(&config.archive)?;
    start_pods(cluster, pods)?;
    report_memory(cluster)?;
    kill_a_tenth(cluster, pods)?;

    println!("at its peak, the testbed used {}, with the page cache", describe(limits.peak()?));
    Ok(())
}

/// Starts the Deployments one after another.
fn start_pods(cluster: &Cluster, pods: usize) -> Result<(), BenchError> {
    let started_at = clock::now();
    let first_term = cluster.status(0)?["term"].take();

    for (number, started) in (0..pods).step_by(REPLICAS).enumerate() {
        let name = format!("app-{number}");
        let replicas = REPLICAS.min(pods - started);

        network::expose(cluster, &name, "ClusterIP", 80)?;
        cluster
            .api(0)
            .post(start::DEPLOYMENTS, &start::deployment(&cluster.image, &name, replicas as u32))?;
        wait(cluster, &format!("the pods of {name}"), || Ok(cluster.running_pod_count(&name)? == replicas))?;
    }

    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "{pods} pods running: {seconds:.1} s, {:.1} per second; term {first_term} to {}",
        pods as f64 / seconds,
        cluster.status(0)?["term"]
    );
    Ok(())
}

fn report_memory(cluster: &Cluster) -> Result<(), BenchError> {
    let private_megabytes = |index: usize| {
        let pid = processes::agent(cluster.host(index)).unwrap_or(0);
        proc_kilobytes(&format!("/proc/{pid}/status"), "RssAnon:") / 1000.0
    };

    let leader = cluster.leader_index()?;
    let others = (0..cluster.testbed.hosts().len()).filter(|index| *index != leader);
    println!(
        "private memory: the leader {:.0} MB, any other agent at most {:.0} MB",
        private_megabytes(leader),
        others.map(private_megabytes).fold(0.0, f64::max)
    );
    Ok(())
}

fn kill_a_tenth(cluster: &Cluster, pods: usize) -> Result<(), BenchError> {
    let witness =
        *fifty::hosts_with_role(cluster, 0, "voter")?.first().ok_or(io::Error::other("no voter"))?;
    let mut victims = fifty::hosts_with_role(cluster, 0, "observer")?;
    victims.truncate(cluster.testbed.hosts().len() / 10 - 1);
    victims.push(cluster.leader_index()?);

    let dead_nodes: BTreeSet<&str> = victims.iter().map(|index| cluster.host(*index).name()).collect();
    let before = running_pods(cluster, witness)?;
    let (lost, spared): (Vec<_>, Vec<_>) =
        before.iter().partition(|(_, node)| dead_nodes.contains(node.as_str()));

    println!("{} nodes lose power, with the leader and {} pods", victims.len(), lost.len());
    let ports: Vec<String> = victims.iter().flat_map(|index| cluster.host(*index).ports()).collect();
    cluster.testbed.switch().silence(&ports).map_err(io::Error::other)?;

    // The cluster has lost them now, although this machine needs much longer to clean up after them.
    clock::threads(|scope| {
        let kill = scope.spawn(|| kill_at_once(cluster, &victims));
        time_recovery(cluster, witness, &dead_nodes, pods)?;
        kill.join().map_err(|_| io::Error::other("a kill panicked"))?
    })?;

    let after = running_pods(cluster, witness)?;
    let replaced_count = spared.iter().filter(|(uid, _)| !after.contains_key(*uid)).count();
    println!("  pods of the other nodes that were replaced: {replaced_count}");
    Ok(())
}

fn time_recovery(
    cluster: &Cluster,
    witness: usize,
    dead_nodes: &BTreeSet<&str>,
    pods: usize,
) -> Result<(), BenchError> {
    let started_at = clock::now();
    let report = |what: &str| println!("  {what} after {:.1} s", started_at.elapsed().as_secs_f64());

    let body = json!({"metadata": {"generateName": "write-"}});
    let write = || Ok(cluster.api(witness).post("/api/v1/namespaces/default/configmaps", &body).is_ok());
    wait(cluster, "a write", write)?;
    report("a write succeeds");

    wait(cluster, "the replacements", || {
        let running = running_pods(cluster, witness)?;
        Ok(running.len() == pods && running.values().all(|node| !dead_nodes.contains(node.as_str())))
    })?;
    report(&format!("all {pods} pods run on the other nodes"));
    Ok(())
}

fn kill_at_once(cluster: &Cluster, victims: &[usize]) -> Result<(), BenchError> {
    clock::threads(|scope| {
        let kill = |index: &usize| {
            let host = cluster.host(*index);
            scope.spawn(|| host.kill(KillMode::Silent))
        };

        for thread in victims.iter().map(kill).collect::<Vec<_>>() {
            thread.join().map_err(|_| io::Error::other("a kill panicked"))??;
        }
        Ok(())
    })
}

/// The node of each running pod, by its UID.
fn running_pods(cluster: &Cluster, queried_host: usize) -> Result<BTreeMap<String, String>, BenchError> {
    let path = "/api/v1/namespaces/default/pods?resourceVersion=0&fieldSelector=status.phase%3DRunning";
    let list = cluster.api(queried_host).get(path)?;

    let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
    let pods = list["items"].as_array().into_iter().flatten();
    let active_pods = pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    Ok(active_pods.map(|pod| (text(&pod["metadata"]["uid"]), text(&pod["spec"]["nodeName"]))).collect())
}

fn wait(
    cluster: &Cluster,
    what: &str,
    condition: impl Fn() -> Result<bool, BenchError>,
) -> Result<(), BenchError> {
    cluster.poll(what, TIMEOUT, POLL_INTERVAL, condition)
}
