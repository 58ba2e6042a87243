//! Fifty real agents: the time to form a cluster, the idle cost of each node, and failover.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::json;

use super::idle::agent_pid_on_machine;
use super::processes::{WakeUps, cpu_seconds};
use super::{BenchConfig, BenchError, Cluster, proc_kilobytes};
use crate::formation::{DEFAULT_INIT, Formation};
use crate::{Host, KillMode, Testbed, TestbedConfig, clock};

/// Long enough for the connections of the joins to be released.
const SETTLE_TIME: Duration = Duration::from_secs(40);
const IDLE_TIME: Duration = Duration::from_secs(60);

/// One agent's counters and gauges at one time.
struct Sample {
    cpu_seconds: f64,
    wake_ups: WakeUps,
    sent_bytes: f64,
    sent_packets: f64,
    handshakes: f64,
    connections: f64,
    resident_kilobytes: f64,
    private_kilobytes: f64,
    taken_at: Instant,
}

pub fn run(config: &BenchConfig, arguments: &[String]) -> Result<(), BenchError> {
    let count = match arguments {
        [] => 50,
        [number] => {
            number.parse().ok().filter(|count| *count > 5).ok_or(BenchError::Unknown(number.clone()))?
        }
        _ => return Err(BenchError::Unknown(arguments.join(" "))),
    };

    let directory = config.directory.join("fifty");
    let testbed = Testbed::create(TestbedConfig::new("bench-fifty", count, &directory))?;
    let cluster = Cluster { testbed, image: String::new(), directory };
    pin_neighbours(cluster.testbed.hosts())?;
    cluster.start_agents(cluster.testbed.hosts())?;
    measure_formation(&cluster, DEFAULT_INIT)?;
    measure_idle(&cluster)?;
    measure_failover(&cluster, "observer")?;
    measure_failover(&cluster, "leader")
}

/// All namespaces share one ARP table, which holds 1,024 entries by default. Permanent ones do not count.
pub fn pin_neighbours(hosts: &[Host]) -> Result<(), BenchError> {
    let entry = |host: &Host| {
        let link = host.run_ok(["ip", "-brief", "link", "show", "eth0"])?;
        let mac = link.split_whitespace().nth(2).unwrap_or_default();
        Ok(format!("neigh replace {} lladdr {mac} dev eth0 nud permanent\n", host.address()))
    };

    let entries = hosts.iter().map(entry).collect::<Result<String, BenchError>>()?;
    for host in hosts {
        host.command(["ip", "-batch", "-"]).stdin(entries.clone()).run_ok()?;
    }

    Ok(())
}

/// The agents must be running.
pub fn measure_formation(cluster: &Cluster, init: &[&str]) -> Result<(), BenchError> {
    let hosts = cluster.testbed.hosts();
    let started_at = clock::now();
    cluster.init_and_join(hosts, init)?;

    for index in 0..hosts.len() {
        cluster.wait_until("every node to see all others alive", || {
            let status = cluster.status(index)?;
            let members = status["members"].as_array().into_iter().flatten();
            Ok(members.filter(|member| member["state"] == "alive").count() == hosts.len()
                && status["voters"].as_array().map_or(0, Vec::len) == 5)
        })?;
        cluster.wait_until("every node to be Ready", || {
            Ok(ready_status(cluster, 0, hosts[index].name())? == "True")
        })?;
    }

    println!(
        "{} nodes joined one by one and Ready: {:.1} s",
        hosts.len(),
        started_at.elapsed().as_secs_f64()
    );
    Ok(())
}

pub fn ready_status(cluster: &Cluster, queried_host: usize, name: &str) -> Result<String, BenchError> {
    let node = cluster.api(queried_host).get(&format!("/api/v1/nodes/{name}?resourceVersion=0"))?;
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions.find(|condition| condition["type"] == "Ready");
    Ok(ready.and_then(|ready| ready["status"].as_str()).unwrap_or_default().into())
}

fn sample(cluster: &Cluster, index: usize) -> Result<Sample, BenchError> {
    let number = |text: &str, prefix: &str, field: usize| {
        let line = text.lines().find_map(|line| line.trim_start().strip_prefix(prefix));
        let number = line.and_then(|line| line.split_whitespace().nth(field)?.parse::<f64>().ok());
        number.ok_or_else(|| std::io::Error::other(format!("no value for {prefix}")))
    };

    let pid =
        agent_pid_on_machine(cluster, index).ok_or_else(|| std::io::Error::other("an agent has stopped"))?;
    let curl = ["curl", "-sS", "--unix-socket", "/run/skein/agent.sock", "http://localhost/metrics"];
    let metrics = cluster.host(index).run_ok(curl)?.replace("{}", "");
    let links = fs::read_to_string(format!("/proc/{pid}/net/dev"))?;

    Ok(Sample {
        cpu_seconds: cpu_seconds(pid),
        wake_ups: WakeUps::of(pid),
        // After the eight receive columns come the transmitted bytes and packets.
        sent_bytes: number(&links, "eth0:", 8)?,
        sent_packets: number(&links, "eth0:", 9)?,
        handshakes: number(&metrics, "skein_mesh_connections_opened_total ", 0)?,
        connections: number(&metrics, "skein_mesh_connections ", 0)?,
        resident_kilobytes: proc_kilobytes(&format!("/proc/{pid}/status"), "VmRSS:"),
        private_kilobytes: proc_kilobytes(&format!("/proc/{pid}/status"), "RssAnon:"),
        taken_at: clock::now(),
    })
}

pub fn hosts_with_role(cluster: &Cluster, queried_host: usize, role: &str) -> Result<Vec<usize>, BenchError> {
    let status = cluster.status(queried_host)?;
    let members = status["members"].as_array().into_iter().flatten().filter(|member| member["role"] == role);
    let index =
        |name: &serde_json::Value| cluster.testbed.hosts().iter().position(|host| *name == host.name());
    Ok(members.filter_map(|member| index(&member["name"])).collect())
}

pub fn measure_idle(cluster: &Cluster) -> Result<(), BenchError> {
    let samples = || -> Result<Vec<_>, BenchError> {
        (0..cluster.testbed.hosts().len()).map(|index| sample(cluster, index)).collect()
    };
    std::thread::sleep(SETTLE_TIME);

    let initial_status = cluster.status(0)?;
    let before = samples()?;
    std::thread::sleep(IDLE_TIME);

    let after = samples()?;
    for role in ["leader", "voter", "observer"] {
        let nodes = hosts_with_role(cluster, 0, role)?;
        let mean = |value: &dyn Fn(usize) -> f64| {
            nodes.iter().map(|node| value(*node)).sum::<f64>() / nodes.len() as f64
        };
        let seconds = |node: usize| (after[node].taken_at - before[node].taken_at).as_secs_f64();
        let mean_rate = |counter: fn(&Sample) -> f64| {
            mean(&|node| (counter(&after[node]) - counter(&before[node])) / seconds(node))
        };
        let wake_ups = mean(&|node| after[node].wake_ups.since(&before[node].wake_ups) / seconds(node));

        let figures = [
            format!("{:.2} % of a core", mean_rate(|sample| sample.cpu_seconds) * 100.0),
            format!("{wake_ups:.1} wake-ups/s"),
            format!("{:.2} kB/s sent", mean_rate(|sample| sample.sent_bytes) / 1000.0),
            format!("{:.2} packets/s sent", mean_rate(|sample| sample.sent_packets)),
            format!("{:.2} handshakes/min", mean_rate(|sample| sample.handshakes) * 60.0),
            format!("{:.2} connections", mean(&|node| after[node].connections)),
            format!("{:.2} MB resident", mean(&|node| after[node].resident_kilobytes) / 1000.0),
            format!("{:.2} MB private", mean(&|node| after[node].private_kilobytes) / 1000.0),
        ];
        println!("idle {role} (mean of {}): {}", nodes.len(), figures.join(", "));
    }

    let final_status = cluster.status(0)?;
    let [revision, term] = ["revision", "term"]
        .map(|field| format!("{field} {} to {}", initial_status[field], final_status[field]));
    println!("in {} idle seconds: {revision}, {term}", IDLE_TIME.as_secs());

    Ok(())
}

/// Cuts the power of a node, and watches from a voter.
fn measure_failover(cluster: &Cluster, role: &str) -> Result<(), BenchError> {
    let no_such_node = || std::io::Error::other("no node has the required role");
    let victim = hosts_with_role(cluster, 0, role)?.into_iter().max().ok_or_else(no_such_node)?;
    let witness = *hosts_with_role(cluster, 0, "voter")?.first().ok_or_else(no_such_node)?;
    let started_at = clock::now();
    cluster.host(victim).kill(KillMode::Silent)?;

    let body = json!({"metadata": {"generateName": "write-"}});
    let write = || Ok(cluster.api(witness).post("/api/v1/namespaces/default/configmaps", &body).is_ok());
    cluster.wait_until("a write", write)?;

    let first_write_ms = started_at.elapsed().as_millis();
    cluster.wait_until("the node's death", || {
        Ok(ready_status(cluster, witness, cluster.host(victim).name())? == "Unknown")
    })?;
    println!(
        "{role} killed: a write succeeds after {first_write_ms} ms, declared dead after {} ms",
        started_at.elapsed().as_millis()
    );

    Ok(())
}
