//! Measures what one change costs each agent in a small and a large cluster, and whether the leader returns the
//! memory of deleted objects.
//!
//! The cost is the CPU time of the agent and its `nft` child from the request until it is idle, less that of an
//! equally long time without a change.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use super::idle::agent_pid_on_machine;
use super::{BenchConfig, BenchError, Cluster, proc_kilobytes, start};
use crate::clock;
use crate::gateway;
use crate::http::Api;

/// A measurement, which takes the divisor of its sizes.
type Row = fn(&Cluster, usize) -> Result<(), BenchError>;
const ROWS: [(&str, Row); 5] = [
    ("endpoints", endpoints),
    ("ingresses", ingresses),
    ("routes", routes),
    ("policies", policies),
    ("memory", memory),
];

const SERVICES_PATH: &str = "/api/v1/namespaces/default/services";
const SLICES_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const NETWORKING_PATH: &str = "/apis/networking.k8s.io/v1/namespaces/default";
const CHANGE_COUNT: usize = 21;
const CLIENT_COUNT: usize = 8;
/// Agents are idle when none uses more than a tenth of this time.
const IDLE_WINDOW: Duration = Duration::from_millis(300);

/// Runs the named rows, or all, each in a new cluster. A number divides the large sizes and the waiting time.
pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let arguments: Vec<&String> =
        config.selected.iter().skip_while(|argument| *argument != "changes").skip(1).collect();
    let parse_divisor =
        |argument: &str| argument.parse::<usize>().ok().filter(|parse_divisor| *parse_divisor > 0);
    let divisor = arguments.iter().find_map(|argument| parse_divisor(argument)).unwrap_or(1);

    let names: Vec<&String> =
        arguments.into_iter().filter(|argument| parse_divisor(argument).is_none()).collect();
    if let Some(unknown) = names.iter().find(|name| ROWS.iter().all(|(row_name, _)| row_name != *name)) {
        return Err(BenchError::Unknown((*unknown).clone()));
    }

    for (name, row) in ROWS.iter().filter(|(row, _)| names.is_empty() || names.iter().any(|name| name == row))
    {
        let settings = crate::TestbedConfig::new("changes", 3, config.directory.join(name));
        let mut cluster = Cluster::form_untraced(settings, |_| Ok(()))?;
        cluster.image.clone_from(&config.image);
        cluster.load_image(&config.archive)?;
        row(&cluster, divisor)?;
    }

    Ok(())
}

fn endpoints(cluster: &Cluster, divisor: usize) -> Result<(), BenchError> {
    let endpoints =
        |first: usize| [first, 100, 200].map(|last| json!({"addresses": [format!("10.42.9.{last}")]}));
    let mut created_count = 0;
    for size in [100, (10_000 / divisor).max(100)] {
        in_parallel(cluster, created_count..size, |api, index| {
            let name = format!("s{index}");
            api.post(SERVICES_PATH, &json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}))?;
            let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": name}});
            let ports = json!([{"name": "", "port": 8080}]);
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints(1), "ports": ports});
            Ok(api.post(SLICES_PATH, &slice)?)
        })?;

        for (what, keeps_old) in [("added", true), ("replaced", false)] {
            measure(cluster, &format!("an endpoint {what} among {size} Services"), |api, index| {
                let new_endpoints = endpoints(2);
                let old_endpoints = endpoints(1).into_iter().take(usize::from(keeps_old));
                // Each of the four measurements changes slices that no other has changed.
                let slice = format!(
                    "{SLICES_PATH}/s{}",
                    index + CHANGE_COUNT * (2 * usize::from(created_count > 0) + usize::from(keeps_old))
                );

                Ok(api
                    .merge(
                        &slice,
                        &json!({"endpoints": old_endpoints.chain(new_endpoints).collect::<Vec<_>>()}),
                    )
                    .map(drop)?)
            })?;
        }

        created_count = size;
        cluster.host(0).command(["skein", "net", "check"]).timeout(Duration::from_secs(120)).run_ok()?;
    }

    Ok(())
}

fn ingresses(cluster: &Cluster, divisor: usize) -> Result<(), BenchError> {
    super::network::expose(cluster, "web", "ClusterIP", 80)?;
    let create = |api: &Api, index: usize| {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let rules = json!([{"host": format!("h{index}.example.com"), "http": {"paths": paths}}]);
        let ingress = json!({"metadata": {"name": format!("i{index}")}, "spec": {"rules": rules}});
        Ok(api.post(&format!("{NETWORKING_PATH}/ingresses"), &ingress)?)
    };

    let mut created_count = 0;
    for size in [50, (500 / divisor).max(50 + CHANGE_COUNT)] {
        in_parallel(cluster, created_count..size, create)?;
        measure(cluster, &format!("one more Ingress among {size}"), |api, index| {
            create(api, size + index).map(drop)
        })?;
        created_count = size + CHANGE_COUNT;
    }

    Ok(())
}

/// HTTPRoutes on one Gateway, first with a host each, then with paths of one host.
fn routes(cluster: &Cluster, divisor: usize) -> Result<(), BenchError> {
    super::network::expose(cluster, "web", "ClusterIP", 80)?;

    let api = cluster.api(0);
    for definition in gateway::definitions() {
        api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)?;
    }

    let post = |api: &Api, kind: &str, name: String, spec: Value| {
        let path = format!("/apis/{}/v1/namespaces/default/{}s", gateway::GROUP, kind.to_lowercase());
        let object = json!({"apiVersion": format!("{}/v1", gateway::GROUP), "kind": kind, "metadata": {"name": name}, "spec": spec});
        Ok::<_, BenchError>(api.post(&path, &object)?)
    };

    let listeners = json!([{"name": "web", "protocol": "HTTP", "port": 80}]);
    post(&api, "Gateway", "edge".into(), json!({"gatewayClassName": "skein", "listeners": listeners}))?;

    for (what, has_own_host) in [("hosts", true), ("paths", false)] {
        let create = |api: &Api, index: usize| {
            let host = format!("h{}.{what}.example.com", if has_own_host { index } else { 0 });
            let rule = json!({"matches": [{"path": {"value": format!("/{index}")}}], "backendRefs": [{"name": "web", "port": 80}]});
            let spec = json!({"parentRefs": [{"name": "edge"}], "hostnames": [host], "rules": [rule]});
            post(api, "HTTPRoute", format!("{what}{index}"), spec)
        };

        let mut created_count = 0;
        for size in [50, (500 / divisor).max(50 + CHANGE_COUNT)] {
            in_parallel(cluster, created_count..size, create)?;
            measure(cluster, &format!("one more HTTPRoute among {size} {what}"), |api, index| {
                create(api, size + index).map(drop)
            })?;
            created_count = size + CHANGE_COUNT;
        }
    }

    Ok(())
}

/// Every policy selects the new pods, and admits them as peers.
fn policies(cluster: &Cluster, divisor: usize) -> Result<(), BenchError> {
    let mut created_count = 0;
    for size in [0, 50, (500 / divisor).max(51)] {
        in_parallel(cluster, created_count..size, |api, index| {
            let pods = json!({"matchLabels": {"app": "guarded"}});
            let rule = json!({"from": [{"podSelector": pods}], "ports": [{"port": 1000 + 2 * index}]});
            let spec = json!({"podSelector": pods, "ingress": [rule]});
            let policy = json!({"metadata": {"name": format!("p{index}")}, "spec": spec});
            Ok(api.post(&format!("{NETWORKING_PATH}/networkpolicies"), &policy)?)
        })?;

        created_count = size;
        cluster.api(0).post(start::DEPLOYMENTS, &start::deployment(&cluster.image, "guarded", 3))?;
        cluster.wait_until("three pods", || Ok(cluster.running_pod_count("guarded")? == 3))?;

        measure(cluster, &format!("one more pod under {size} policies"), |api, index| {
            let mut pod = start::deployment(&cluster.image, "guarded", 1)["spec"]["template"].take();
            pod["metadata"]["name"] = json!(format!("guarded-{index}"));

            let pods = "/api/v1/namespaces/default/pods";
            let name = format!("guarded-{index}");
            let events = api.watch(&format!("{pods}?watch=true&fieldSelector=metadata.name%3D{name}"))?;
            api.post(pods, &pod)?;

            for event in events {
                if event["object"]["status"]["phase"] == "Running" {
                    break;
                }
            }

            Ok(())
        })?;

        cluster.api(0).delete("/api/v1/namespaces/default/pods?labelSelector=app%3Dguarded")?;
        cluster.delete_deployment("guarded")?;
    }

    Ok(())
}

fn memory(cluster: &Cluster, divisor: usize) -> Result<(), BenchError> {
    const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

    let count = 20_000 / divisor;
    let settle_time = Duration::from_secs(300 / divisor as u64);
    let pid = pids(cluster)?[0];
    let resident_megabytes = || proc_kilobytes(&format!("/proc/{pid}/status"), "VmRSS:") / 1000.0;
    wait_until_idle(&[pid]);

    let idle_megabytes = resident_megabytes();
    in_parallel(cluster, 0..count, |api, index| {
        Ok(api.post(
            CONFIG_MAPS_PATH,
            &json!({"metadata": {"name": format!("m{index}")}, "data": {"text": "x".repeat(1000)}}),
        )?)
    })?;

    let full_megabytes = resident_megabytes();
    in_parallel(cluster, 0..count, |api, index| Ok(api.delete(&format!("{CONFIG_MAPS_PATH}/m{index}"))?))?;
    std::thread::sleep(settle_time);

    let final_megabytes = resident_megabytes();
    println!(
        "leader's memory: {idle_megabytes:.0} MB idle, {full_megabytes:.0} MB with {count} ConfigMaps of 1 kB, {final_megabytes:.0} MB {} s after \
         their deletion ({:.1} times idle)",
        settle_time.as_secs(),
        final_megabytes / idle_megabytes
    );

    Ok(())
}

fn in_parallel(
    cluster: &Cluster,
    indexes: std::ops::Range<usize>,
    request: impl Fn(&Api, usize) -> Result<Value, BenchError> + Sync,
) -> Result<(), BenchError> {
    let leader = cluster.leader_index()?;
    clock::threads(|scope| {
        let client = |first| {
            let api = cluster.api(leader);
            let client_indexes = indexes.clone().skip(first);
            let request = &request;
            scope.spawn(move || {
                client_indexes.step_by(CLIENT_COUNT).try_for_each(|index| request(&api, index).map(drop))
            })
        };

        let clients: Vec<_> = (0..CLIENT_COUNT).map(client).collect();
        clients
            .into_iter()
            .try_for_each(|client| client.join().map_err(|_| std::io::Error::other("a client panicked"))?)
    })
}

/// Prints the median cost of a change, which is sent to the leader.
fn measure(
    cluster: &Cluster,
    what: &str,
    change: impl Fn(&Api, usize) -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let api = cluster.api(cluster.leader_index()?);
    let pids = pids(cluster)?;
    let cpu_times = || pids.iter().map(|pid| cpu_ms(*pid)).collect::<Vec<_>>();
    let mut means = Vec::new();
    let mut leaders = Vec::new();
    let mut followers = Vec::new();
    for index in 0..CHANGE_COUNT {
        wait_until_idle(&pids);
        let before = cpu_times();
        let started_at = clock::now();
        change(&api, index)?;
        wait_until_idle(&pids);

        let after = cpu_times();
        let elapsed = started_at.elapsed();
        std::thread::sleep(IDLE_WINDOW);

        // Subtract what the agents would have used in the same time without the change.
        let idle_windows = elapsed.as_secs_f64() / IDLE_WINDOW.as_secs_f64();
        let cost: Vec<f64> = (0..)
            .zip(cpu_times())
            .map(|(agent, after_idle)| {
                after[agent] - before[agent] - (after_idle - after[agent]) * idle_windows
            })
            .collect();
        let mean = cost.iter().sum::<f64>() / cost.len() as f64;
        means.push(mean);
        leaders.push(cost[0]);
        followers.push((cost[1] + cost[2]) / 2.0);
    }

    let median = |mut costs: Vec<f64>| *costs.select_nth_unstable_by(CHANGE_COUNT / 2, f64::total_cmp).1;
    let mean = median(means);
    let leader = median(leaders);
    let follower = median(followers);
    println!(
        "{what}: {mean:.1} ms of CPU per agent (leader {leader:.1}, followers {follower:.1}, n {CHANGE_COUNT})"
    );

    Ok(())
}

/// The agents' processes, the leader's first.
fn pids(cluster: &Cluster) -> Result<Vec<i32>, BenchError> {
    let leader = cluster.leader_index()?;
    let agent_pids: Option<_> =
        (0..3).map(|offset| agent_pid_on_machine(cluster, (leader + offset) % 3)).collect();
    Ok(agent_pids.ok_or_else(|| std::io::Error::other("an agent is not running"))?)
}

/// Times out after a minute, so that agents that never become idle show up in the result.
fn wait_until_idle(pids: &[i32]) {
    clock::poll(Duration::from_secs(60), Duration::ZERO, || {
        let before: Vec<f64> = pids.iter().map(|pid| cpu_ms(*pid)).collect();
        std::thread::sleep(IDLE_WINDOW);
        // A tenth of the window, in milliseconds.
        let limit = IDLE_WINDOW.as_secs_f64() * 100.0;
        pids.iter().zip(before).all(|(pid, before)| cpu_ms(*pid) - before < limit).then_some(())
    });
}

/// The CPU time of a process, of its running `nft` children, and of the children that have ended.
fn cpu_ms(pid: i32) -> f64 {
    let read = |path: String| fs::read_to_string(path).unwrap_or_default();
    let stat = read(format!("/proc/{pid}/stat"));
    // The fields `cutime` and `cstime` of proc_pid_stat(5), in ticks of 10 ms.
    let children_ticks = stat.rsplit(')').next().unwrap_or("").split_whitespace().skip(13).take(2);
    let mut total = 10.0 * children_ticks.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>();

    for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let file = |name: &str| read(format!("{}/{name}", task.path().display()));
        total += file("schedstat").split(' ').next().and_then(|ns| ns.parse().ok()).unwrap_or(0.0) / 1e6;
        let children = file("children");
        let children = children.split_whitespace().filter_map(|child| child.parse::<i32>().ok());
        total +=
            children.filter(|child| read(format!("/proc/{child}/comm")) == "nft\n").map(cpu_ms).sum::<f64>();
    }

    total
}
