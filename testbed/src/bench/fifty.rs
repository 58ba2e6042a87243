//! Fifty real agents: the time to form a cluster, the idle cost of each node, and failover.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::idle::{cpu, machine_pid};
use super::{BenchConfig, BenchError, Cluster, kilobytes};
use crate::{Bed, BedConfig, Host, Kind, clock};

/// Long enough for the connections of the joins to be released.
const SETTLE: Duration = Duration::from_secs(40);
const IDLE: Duration = Duration::from_secs(60);
const FIGURES: [&str; 6] =
    ["% of a core", "kB/s sent", "packets/s sent", "handshakes/min", "connections", "MB resident"];

pub fn run(config: &BenchConfig, arguments: &[String]) -> Result<(), BenchError> {
    let count = match arguments {
        [] => 50,
        [number] => {
            number.parse().ok().filter(|count| *count > 5).ok_or(BenchError::Unknown(number.clone()))?
        }
        _ => return Err(BenchError::Unknown(arguments.join(" "))),
    };

    let directory = config.directory.join("fifty");
    let bed = Bed::create(BedConfig::new("bench-fifty", count, &directory))?;
    let cluster = Cluster { bed, image: String::new(), directory };
    pin_neighbours(cluster.bed.hosts())?;
    form(&cluster)?;
    std::thread::sleep(SETTLE);
    idle(&cluster)?;
    fail(&cluster, "observer")?;

    fail(&cluster, "leader")
}

/// All namespaces share one ARP table, which holds 1,024 entries by default. Permanent ones do not count.
fn pin_neighbours(hosts: &[Host]) -> Result<(), BenchError> {
    let entry = |host: &Host| {
        let link = host.ok(["ip", "-brief", "link", "show", "eth0"])?;
        let mac = link.split_whitespace().nth(2).unwrap_or_default();
        Ok(format!("neigh replace {} lladdr {mac} dev eth0 nud permanent\n", host.address()))
    };

    let entries = hosts.iter().map(entry).collect::<Result<String, BenchError>>()?;
    for host in hosts {
        host.command(["ip", "-batch", "-"]).stdin(entries.clone()).ok()?;
    }

    Ok(())
}

fn form(cluster: &Cluster) -> Result<(), BenchError> {
    let hosts = cluster.bed.hosts();
    for host in hosts {
        host.start_agent()?;
        cluster
            .wait("an agent's socket", || Ok(host.run(["test", "-S", "/run/skein/agent.sock"])?.success()))?;
    }

    let begun = clock::now();
    cluster.wait("init", || Ok(hosts[0].run(["skein", "init"])?.success()))?;
    hosts[1..].iter().try_for_each(|host| cluster.join(host, &[]))?;

    for index in 0..hosts.len() {
        cluster.wait("every node to see all others alive", || {
            let status = cluster.status(index)?;
            let members = status["members"].as_array().into_iter().flatten();
            Ok(members.filter(|member| member["state"] == "alive").count() == hosts.len()
                && status["voters"].as_array().map_or(0, Vec::len) == 5)
        })?;
        cluster.wait("every node to be Ready", || Ok(ready(cluster, 0, hosts[index].name())? == "True"))?;
    }

    println!("{} nodes joined one by one and Ready: {:.1} s", hosts.len(), begun.elapsed().as_secs_f64());
    Ok(())
}

fn ready(cluster: &Cluster, asked: usize, name: &str) -> Result<String, BenchError> {
    let node = cluster.api(asked).get(&format!("/api/v1/nodes/{name}?resourceVersion=0"))?;
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions.find(|condition| condition["type"] == "Ready");
    Ok(ready.and_then(|ready| ready["status"].as_str()).unwrap_or_default().into())
}

/// The current values behind [`FIGURES`].
fn sample(cluster: &Cluster, index: usize) -> Result<[f64; 6], BenchError> {
    let number = |text: &str, prefix: &str, field: usize| {
        let line = text.lines().find_map(|line| line.trim_start().strip_prefix(prefix));
        let number = line.and_then(|line| line.split_whitespace().nth(field)?.parse::<f64>().ok());
        number.ok_or_else(|| std::io::Error::other(format!("no value for {prefix}")))
    };

    let pid = machine_pid(cluster, index).ok_or_else(|| std::io::Error::other("an agent has stopped"))?;
    let curl = ["curl", "-sS", "--unix-socket", "/run/skein/agent.sock", "http://localhost/metrics"];
    let metrics = cluster.host(index).ok(curl)?.replace("{}", "");
    let links = fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    Ok([
        cpu(pid) * 100.0,
        number(&links, "eth0:", 8)? / 1000.0,
        number(&links, "eth0:", 9)?,
        number(&metrics, "skein_mesh_connections_opened_total ", 0)? * 60.0,
        number(&metrics, "skein_mesh_connections ", 0)?,
        kilobytes(&format!("/proc/{pid}/status"), "VmRSS:") / 1000.0,
    ])
}

fn with_role(cluster: &Cluster, asked: usize, role: &str) -> Result<Vec<usize>, BenchError> {
    let status = cluster.status(asked)?;
    let members = status["members"].as_array().into_iter().flatten().filter(|member| member["role"] == role);
    let index = |name: &serde_json::Value| cluster.bed.hosts().iter().position(|host| *name == host.name());
    Ok(members.filter_map(|member| index(&member["name"])).collect())
}

fn idle(cluster: &Cluster) -> Result<(), BenchError> {
    let samples = || -> Result<Vec<_>, BenchError> {
        (0..cluster.bed.hosts().len()).map(|index| Ok((sample(cluster, index)?, clock::now()))).collect()
    };
    let status = cluster.status(0)?;
    let before = samples()?;
    std::thread::sleep(IDLE);

    let after = samples()?;
    for role in ["leader", "voter", "observer"] {
        let nodes = with_role(cluster, 0, role)?;
        let figures = FIGURES.iter().enumerate().map(|(figure, unit)| {
            let values = nodes.iter().map(|node| {
                let (old, from) = before[*node];
                let (new, to) = after[*node];
                // The first four are rates.
                if figure < 4 { (new[figure] - old[figure]) / (to - from).as_secs_f64() } else { new[figure] }
            });

            format!("{:.2} {unit}", values.sum::<f64>() / nodes.len() as f64)
        });

        println!("idle {role} (mean of {}): {}", nodes.len(), figures.collect::<Vec<_>>().join(", "));
    }

    let now = cluster.status(0)?;
    let [revision, term] =
        ["revision", "term"].map(|field| format!("{field} {} to {}", status[field], now[field]));
    println!("in {} idle seconds: {revision}, {term}", IDLE.as_secs());

    Ok(())
}

/// Cuts the power of a node, and watches from a voter.
fn fail(cluster: &Cluster, role: &str) -> Result<(), BenchError> {
    let missing = || std::io::Error::other("no node has the required role");
    let victim = with_role(cluster, 0, role)?.into_iter().max().ok_or_else(missing)?;
    let witness = *with_role(cluster, 0, "voter")?.first().ok_or_else(missing)?;
    let begun = clock::now();
    cluster.host(victim).kill(Kind::Silent)?;

    let body = json!({"metadata": {"generateName": "write-"}});
    let write = || Ok(cluster.api(witness).post("/api/v1/namespaces/default/configmaps", &body).is_ok());
    cluster.wait("a write", write)?;

    let written = begun.elapsed().as_millis();
    cluster.wait("the node's death", || {
        Ok(ready(cluster, witness, cluster.host(victim).name())? == "Unknown")
    })?;
    println!(
        "{role} killed: a write succeeds after {written} ms, declared dead after {} ms",
        begun.elapsed().as_millis()
    );

    Ok(())
}
