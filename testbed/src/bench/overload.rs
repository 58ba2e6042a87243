//! Overloads a node, first with its limits and queues turned off and then with its defaults.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use scenario::fault::Percent;
use serde_json::{Value, json};

use super::api::client::{Client, Endpoint};
use super::{BenchConfig, BenchError, Cluster, proc_kilobytes, processes, start};
use crate::cluster::API_PORT;
use crate::formation::{DEFAULT_INIT, Formation};
use crate::scenario::greedy;
use crate::scenario::greedy::flood::{self, Target};
use crate::{Testbed, TestbedConfig, clock};

type Measurement = fn(&Cluster) -> Result<String, BenchError>;

pub const PARTS: [(&str, Measurement); 3] =
    [("greedy", greedy_client), ("fenced", fenced_pod), ("starts", many_starts)];
const SIDES: [(&str, &[&str]); 2] =
    [("without limits", &["--no-client-limits", "--max-pod-starts", "0"]), ("by default", &[])];

const SLOW_SHARE: Percent = Percent(10.0);
const FLOOD_LENGTH: Duration = Duration::from_secs(24);
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const POD_COUNT: usize = 100;
const STARTS_TIMEOUT: Duration = Duration::from_secs(300);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub fn run(config: &BenchConfig, arguments: &[String]) -> Result<(), BenchError> {
    if let Some(unknown) = arguments.iter().find(|word| PARTS.iter().all(|(name, _)| name != word)) {
        return Err(BenchError::Unknown(unknown.clone()));
    }

    for (name, measure) in PARTS {
        if !arguments.is_empty() && arguments.iter().all(|word| word != name) {
            continue;
        }

        for (side, flags) in SIDES {
            println!("{name}, {side}: {}", measure(&form(config, flags)?)?);
        }
    }

    Ok(())
}

fn form(config: &BenchConfig, flags: &[&str]) -> Result<Cluster, BenchError> {
    let directory = config.directory.join("overload");
    let testbed = Testbed::create(TestbedConfig::new("overload", 3, &directory))?;
    let cluster = Cluster { testbed, image: config.image.clone(), directory };

    let hosts = cluster.testbed.hosts();
    for host in hosts {
        host.start_agent_with(flags, false)?;
        cluster.wait_for_agent(host)?;
    }
    cluster.init_and_join(hosts, DEFAULT_INIT)?;
    cluster.wait_for_voter_count(cluster.host(0), hosts.len())?;
    cluster.load_image(&config.archive)?;

    Ok(cluster)
}

/// Another user writes through the node that is flooded.
fn greedy_client(cluster: &Cluster) -> Result<String, BenchError> {
    let leader = cluster.leader_index()?;
    let flooder = install_greedy_client(cluster, leader)?;
    let writer = install_writer(cluster, &flooder)?;

    let pid = processes::agent(cluster.host(leader)).unwrap_or(0);
    let private_megabytes = || proc_kilobytes(&format!("/proc/{pid}/status"), "RssAnon:") / 1000.0;
    let before = private_megabytes();
    let mut peak = before;

    let summary = beside_flood(cluster, &flooder, &writer, || peak = peak.max(private_megabytes()))?;
    Ok(format!("{summary}; the agent grew by {:.0} MB", peak - before))
}

/// The flooded node is slow, and runs a fenced pod. The writes go through another node.
fn fenced_pod(cluster: &Cluster) -> Result<String, BenchError> {
    let leader = cluster.leader_index()?;
    let other = (leader + 1) % 3;
    let flooder = install_greedy_client(cluster, leader)?;
    let writer = Endpoint { address: address(cluster, other), ..install_writer(cluster, &flooder)? };

    let mut stateful_set = pinned_workload(cluster, "fenced", 1, leader);
    stateful_set["kind"] = json!("StatefulSet");
    cluster.api(0).post("/apis/apps/v1/namespaces/default/statefulsets", &stateful_set)?;
    start::wait_until_running(cluster, 0, "fenced", 1)?;

    cluster.host(leader).limit_cpu(Some(SLOW_SHARE))?;
    let summary = beside_flood(cluster, &flooder, &writer, || {})?;
    cluster.host(leader).limit_cpu(None)?;

    // A frozen pod is reported once it is thawed.
    std::thread::sleep(Duration::from_secs(10));
    let thaws = count_events(cluster, other, &["Thawed"])?;
    let verdicts = count_events(cluster, other, &["NodeUnfit", "AgentAway", "NodeDead"])?;

    Ok(format!("{summary}; the pod was frozen {thaws} times; {verdicts} verdicts against a node"))
}

/// A slow node gets a hundred pods at once.
fn many_starts(cluster: &Cluster) -> Result<String, BenchError> {
    let slow = if cluster.leader_index()? == 2 { 1 } else { 2 };
    cluster.host(slow).limit_cpu(Some(SLOW_SHARE))?;

    let started_at = clock::now();
    cluster.api(0).post(start::DEPLOYMENTS, &pinned_workload(cluster, "crowd", POD_COUNT as u32, slow))?;
    let are_all_running = || (cluster.running_pod_count("crowd").ok()? == POD_COUNT).then_some(());
    clock::poll(STARTS_TIMEOUT, Duration::from_secs(2), are_all_running);

    let summary = format!(
        "{} of {POD_COUNT} pods run after {} s; {} failed starts; {} verdicts against a node",
        cluster.running_pod_count("crowd")?,
        started_at.elapsed().as_secs(),
        count_events(cluster, 0, &["Failed", "FailedCreatePodSandBox"])?,
        count_events(cluster, 0, &["NodeUnfit", "AgentAway", "NodeDead", "CannotStartPods"])?,
    );
    cluster.host(slow).limit_cpu(None)?;

    Ok(summary)
}

fn pinned_workload(cluster: &Cluster, name: &str, replicas: u32, index: usize) -> Value {
    let mut workload = start::deployment(&cluster.image, name, replicas);
    let selector = json!({"kubernetes.io/hostname": cluster.host(index).name()});

    workload["spec"]["template"]["spec"]["nodeSelector"] = selector;
    workload
}

fn count_events(cluster: &Cluster, index: usize, reasons: &[&str]) -> Result<u64, BenchError> {
    let list = cluster.api(index).get("/api/v1/events")?;
    let events = list["items"].as_array().into_iter().flatten();
    let matching = events.filter(|event| reasons.iter().any(|reason| event["reason"] == *reason));

    Ok(matching.filter_map(|event| event["count"].as_u64()).sum())
}

fn address(cluster: &Cluster, index: usize) -> SocketAddr {
    SocketAddr::from((cluster.host(index).address(), API_PORT))
}

fn authorization(cluster: &Cluster, namespace: &str, account: &str) -> Result<Option<String>, BenchError> {
    let token = cluster.host(0).run_ok(["skein", "create", "token", account, "-n", namespace])?;
    Ok(Some(format!("Bearer {}", token.trim())))
}

fn install_greedy_client(cluster: &Cluster, index: usize) -> Result<Target, BenchError> {
    let host = cluster.host(0);
    host.command(["skein", "apply", "-f", "-"]).stdin(greedy::manifests()).run_ok()?;
    let roots = cluster.api(0).get(&format!("{CONFIG_MAPS}/kube-root-ca.crt"))?;

    let lister = Endpoint {
        address: address(cluster, index),
        tls: greedy::tls_config(roots["data"]["ca.crt"].as_str().unwrap_or(""))?.into(),
        authorization: authorization(cluster, greedy::NAMESPACE, greedy::LISTER)?,
    };
    let watcher = Endpoint {
        authorization: authorization(cluster, greedy::NAMESPACE, greedy::WATCHER)?,
        ..lister.clone()
    };

    Ok(Target { lister, watcher })
}

fn install_writer(cluster: &Cluster, flooder: &Target) -> Result<Endpoint, BenchError> {
    let host = cluster.host(0);
    host.run_ok(["skein", "create", "serviceaccount", "writer"])?;
    host.run_ok([
        "skein",
        "create",
        "rolebinding",
        "writer",
        "--clusterrole=edit",
        "--serviceaccount=default:writer",
    ])?;

    Ok(Endpoint { authorization: authorization(cluster, "default", "writer")?, ..flooder.lister.clone() })
}

/// Describes the writes and the flood. `sample` is called before each write.
fn beside_flood(
    cluster: &Cluster,
    flooder: &Target,
    writer: &Endpoint,
    sample: impl FnMut() + Send,
) -> Result<String, BenchError> {
    let outside = cluster.testbed.outside();
    let is_over = AtomicBool::new(false);

    let (writes, counts) = clock::threads(|scope| {
        let flooding = scope.spawn(|| {
            outside.within(|| flood::run(std::slice::from_ref(flooder), || is_over.load(Ordering::Relaxed)))
        });
        let writes = outside.within(|| measure_writes(writer, sample));

        is_over.store(true, Ordering::Relaxed);
        (writes, flooding.join())
    });

    let counts = counts.map_err(|_| std::io::Error::other("the greedy client has panicked"))???;
    let flood = counts.first().map(|counts| format!("lists {}; watches {}", counts.lists, counts.watches));
    Ok(format!("{}; {}", writes??, flood.unwrap_or_default()))
}

fn measure_writes(writer: &Endpoint, mut sample: impl FnMut()) -> Result<String, BenchError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = runtime.block_on(Client::connect(writer));
    let client = client.map_err(|source| BenchError::Request { server: "skein", source })?;

    let mut times_ms = Vec::new();
    let mut failures = 0;
    let end = clock::now() + FLOOD_LENGTH;
    while clock::now() < end {
        sample();
        let object = json!({"metadata": {"generateName": "write-"}}).to_string();
        let started_at = clock::now();

        let write = async { tokio::time::timeout(WRITE_TIMEOUT, client.create(CONFIG_MAPS, object)).await };
        failures += usize::from(!matches!(runtime.block_on(write), Ok(Ok(_))));
        times_ms.push(started_at.elapsed().as_millis());
        std::thread::sleep(WRITE_INTERVAL);
    }

    times_ms.sort_unstable();
    let percentile = |percent: usize| times_ms.get(times_ms.len() * percent / 100).copied().unwrap_or(0);
    Ok(format!(
        "{} writes, {failures} failed, median {} ms, p99 {} ms",
        times_ms.len(),
        percentile(50),
        percentile(99)
    ))
}
