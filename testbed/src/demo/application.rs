//! Deploys a web server on every host, a store on one, and a Job that fills the store. It verifies readiness,
//! spreading, external access and DNS.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use scenario::probe::{ANY_NODE, Probe};

use super::DemoError;
use super::cluster::{Cluster, Pod};
use super::manifests::{self, KEY_COUNT, NODE_PORT, STORE_HOST, WEB_REPLICAS};
use crate::images::Flavor;
use crate::scenario::session::OnNodes;

const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const REQUESTS_PER_HOST: usize = 8;

/// The pods and Service address before any failure.
pub struct Applications {
    pub web: Vec<Pod>,
    pub store: Pod,
    pub store_service: Ipv4Addr,
}

pub fn start(cluster: &Cluster<'_>) -> Result<Applications, DemoError> {
    let transcript = cluster.transcript;
    let store_name = cluster.flavor.store_name();
    transcript.step(&format!("skein apply: web ×3, {store_name}, their services"), || {
        cluster.apply("host2", manifests::web(cluster.flavor))?;
        cluster.apply("host3", manifests::store(cluster.flavor))?;
        Ok(("through host2 and host3".to_owned(), ()))
    })?;

    for name in ["web", store_name] {
        transcript.step(&format!("skein rollout status deployment/{name}"), || {
            let seconds = cluster.cluster.scaled(ROLLOUT_TIMEOUT).as_secs().to_string();
            let argv = ["skein", "rollout", "status", &format!("deployment/{name}"), "--timeout", &seconds];
            let output = cluster.cluster.run("host1", &argv, b"", ROLLOUT_TIMEOUT * 2)?.ok()?;
            Ok((output.trim().lines().last().unwrap_or("").to_owned(), ()))
        })?;
    }

    let (web, store) = transcript.step("pods spread over the hosts", || check_spread(cluster))?;
    print_pods(cluster, web.iter().chain([&store]));
    check_node_ports(cluster, &web)?;
    fill_store(cluster)?;

    let service = cluster.json("host1", &["get", "service", store_name])?;
    let address = service["spec"]["clusterIP"].as_str().and_then(|ip| ip.parse().ok());
    let store_service = address.ok_or_else(|| DemoError::Expected {
        expected: format!("a ClusterIP of the service {store_name}"),
        found: service["spec"].to_string(),
    })?;

    Ok(Applications { web, store, store_service })
}

/// Prints pods with their nodes and addresses.
pub fn print_pods<'p>(cluster: &Cluster<'_>, pods: impl Iterator<Item = &'p Pod>) {
    for pod in pods {
        cluster.transcript.line(&format!("{:32} {:8} {}", pod.name, pod.node, pod.address));
    }
}

fn check_spread(cluster: &Cluster<'_>) -> Result<(String, (Vec<Pod>, Pod)), DemoError> {
    let web = cluster.pods("host1", "web")?;
    let nodes: BTreeSet<&str> = web.iter().map(|pod| pod.node.as_str()).collect();
    if web.len() != WEB_REPLICAS || nodes.len() != WEB_REPLICAS || !web.iter().all(|pod| pod.ready) {
        let expected = format!("{WEB_REPLICAS} ready web pods on different hosts");
        return Err(DemoError::Expected { expected, found: format!("{web:?}") });
    }

    let store = cluster.pods("host1", cluster.flavor.store_name())?;
    match store.as_slice() {
        [pod] if pod.node == STORE_HOST && pod.ready => Ok((String::new(), (web, pod.clone()))),
        other => Err(DemoError::Expected {
            expected: format!("the store ready on {STORE_HOST}"),
            found: format!("{other:?}"),
        }),
    }
}

/// Checks that the node port responds on every host, and reaches the pods of all hosts.
fn check_node_ports(cluster: &Cluster<'_>, web: &[Pod]) -> Result<(), DemoError> {
    cluster.transcript.step("NodePort on each host, from outside", || {
        // Without a readiness probe, a pod is ready once its process runs, shortly before the process listens.
        let responder_count = cluster.wait("responses from all pods on all hosts", SETTLE_TIMEOUT, || {
            let mut names = BTreeSet::new();
            for host in cluster.node_names() {
                names.extend(responding_pods(cluster, &host, web)?);
            }
            Ok(if names.len() == web.len() {
                Ok(names.len())
            } else {
                Err(format!("only {names:?} responded"))
            })
        })?;

        Ok((
            format!(
                "{} requests, {responder_count} pods responded",
                REQUESTS_PER_HOST * cluster.node_names().len()
            ),
            (),
        ))
    })
}

/// Requests the node port of each host in turn.
pub fn web_probe(cluster: &Cluster<'_>) -> Probe {
    Probe::http("web", ANY_NODE, NODE_PORT, "/", cluster.cluster.scaled(RESPONSE_TIMEOUT))
}

/// The names of the pods that respond at one host's node port. Every request must succeed.
pub fn responding_pods(
    cluster: &Cluster<'_>,
    host: &str,
    web: &[Pod],
) -> Result<BTreeSet<String>, DemoError> {
    let mut names = BTreeSet::new();
    for _ in 0..REQUESTS_PER_HOST {
        let response = web_probe(cluster).attempt(&cluster.session, host);
        match response {
            Ok(name) if web.iter().any(|pod| pod.name == name) => names.insert(name),
            other => {
                let expected = format!("http://{host}:{NODE_PORT} to respond with the name of a web pod");
                return Err(DemoError::Expected { expected, found: format!("{other:?}") });
            }
        };
    }

    Ok(names)
}

fn fill_store(cluster: &Cluster<'_>) -> Result<(), DemoError> {
    let store_name = cluster.flavor.store_name();
    cluster.transcript.step(&format!("a job fills {store_name} by its DNS name"), || {
        cluster.apply("host1", manifests::fill(cluster.flavor))?;
        cluster.wait("the job fill to complete", ROLLOUT_TIMEOUT, || {
            let job = cluster.json("host1", &["get", "job", "fill"])?;
            Ok(if job["status"]["succeeded"] == 1 { Ok(()) } else { Err(job["status"].to_string()) })
        })?;

        let log = cluster.ok("host3", &["skein", "logs", "job/fill"])?;
        let expected = format!("{store_name} holds {KEY_COUNT} keys");
        if log.lines().any(|line| line == expected) {
            return Ok((format!("its log: {}", log.trim()), ()));
        }

        Err(DemoError::Expected { expected: format!("the job's log to contain \"{expected}\""), found: log })
    })
}

/// Queries the number of keys through the store's Service, from host `from`.
pub fn stored_keys(cluster: &Cluster<'_>, from: &str, service: Ipv4Addr) -> Result<usize, DemoError> {
    let script = match cluster.flavor {
        Flavor::Debian => {
            format!("exec 3<>/dev/tcp/{service}/6379 && printf 'DBSIZE\\r\\n' >&3 && head -n 1 <&3")
        }
        Flavor::BusyBox => format!("curl --silent --show-error --noproxy '*' http://{service}/cgi-bin/keys"),
    };
    let text = cluster.cluster.run(from, &["bash", "-c", &script], b"", RESPONSE_TIMEOUT)?.ok()?;

    // Redis puts a colon before a number.
    let keys = text.trim().trim_start_matches(':').parse().ok();
    keys.ok_or_else(|| DemoError::Expected { expected: "a key count from the store".to_owned(), found: text })
}
