//! Deploys nginx on every host, redis on one, and a Job that fills redis. It verifies readiness, spreading,
//! external access and DNS.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use scenario::probe::{ANY_NODE, Probe};

use super::DemoError;
use super::cluster::{Cluster, Pod};
use super::manifests::{self, KEYS, NODE_PORT, REDIS_HOST, WEB_REPLICAS};
use crate::scenario::session::OnNodes;

const ROLLOUT: Duration = Duration::from_secs(60);
const ANSWER: Duration = Duration::from_secs(3);
const SETTLED: Duration = Duration::from_secs(5);
const REQUESTS_PER_HOST: usize = 8;

/// The pods and Service address before any failure.
pub struct Applications {
    pub web: Vec<Pod>,
    pub redis: Pod,
    pub redis_service: Ipv4Addr,
}

pub fn start(cluster: &Cluster<'_>) -> Result<Applications, DemoError> {
    let transcript = cluster.transcript;
    transcript.step("skein apply: web ×3, redis, their services", || {
        cluster.apply("host2", manifests::web())?;
        cluster.apply("host3", manifests::redis())?;
        Ok(("through host2 and host3".to_owned(), ()))
    })?;
    for name in ["web", "redis"] {
        transcript.step(&format!("skein rollout status deployment/{name}"), || {
            let seconds = ROLLOUT.as_secs().to_string();
            let words = ["skein", "rollout", "status", &format!("deployment/{name}"), "--timeout", &seconds];
            let said = cluster.cluster.run("host1", &words, b"", ROLLOUT * 2)?.ok()?;
            Ok((said.trim().lines().last().unwrap_or("").to_owned(), ()))
        })?;
    }
    let (web, redis) = transcript.step("pods spread over the hosts", || spread(cluster))?;
    show(cluster, web.iter().chain([&redis]));
    node_ports(cluster, &web)?;
    fill(cluster)?;
    let service = cluster.json("host1", &["get", "service", "redis"])?;
    let address = service["spec"]["clusterIP"].as_str().and_then(|ip| ip.parse().ok());
    let redis_service = address.ok_or_else(|| DemoError::Expected {
        expected: "a ClusterIP of the service redis".to_owned(),
        found: service["spec"].to_string(),
    })?;
    Ok(Applications { web, redis, redis_service })
}

/// Prints pods with their nodes and addresses.
pub fn show<'p>(cluster: &Cluster<'_>, pods: impl Iterator<Item = &'p Pod>) {
    for pod in pods {
        cluster.transcript.line(&format!("{:32} {:8} {}", pod.name, pod.node, pod.address));
    }
}

fn spread(cluster: &Cluster<'_>) -> Result<(String, (Vec<Pod>, Pod)), DemoError> {
    let web = cluster.pods("host1", "web")?;
    let nodes: BTreeSet<&str> = web.iter().map(|pod| pod.node.as_str()).collect();
    if web.len() != WEB_REPLICAS || nodes.len() != WEB_REPLICAS || !web.iter().all(|pod| pod.ready) {
        let expected = format!("{WEB_REPLICAS} ready web pods on different hosts");
        return Err(DemoError::Expected { expected, found: format!("{web:?}") });
    }
    let redis = cluster.pods("host1", "redis")?;
    match redis.as_slice() {
        [pod] if pod.node == REDIS_HOST && pod.ready => Ok((String::new(), (web, pod.clone()))),
        other => Err(DemoError::Expected {
            expected: format!("redis ready on {REDIS_HOST}"),
            found: format!("{other:?}"),
        }),
    }
}

/// Checks that the node port responds on every host, and reaches the pods of all hosts.
fn node_ports(cluster: &Cluster<'_>, web: &[Pod]) -> Result<(), DemoError> {
    cluster.transcript.step("NodePort on each host, from outside", || {
        // Without a readiness probe, a pod is ready once its process runs, shortly before the process listens.
        let answered = cluster.wait("responses from all pods on all hosts", SETTLED, || {
            let mut all = BTreeSet::new();
            for host in cluster.names() {
                all.extend(answers_of(cluster, &host, web)?);
            }
            Ok(if all.len() == web.len() { Ok(all.len()) } else { Err(format!("only {all:?} responded")) })
        })?;
        Ok((format!("{} requests, {answered} pods responded", REQUESTS_PER_HOST * cluster.names().len()), ()))
    })
}

/// Requests the node port of each host in turn.
pub fn web_probe() -> Probe {
    Probe::http("web", ANY_NODE, NODE_PORT, "/", ANSWER)
}

/// The names of the pods that respond at one host's node port. Every request must succeed.
pub fn answers_of(cluster: &Cluster<'_>, host: &str, web: &[Pod]) -> Result<BTreeSet<String>, DemoError> {
    let mut names = BTreeSet::new();
    for _ in 0..REQUESTS_PER_HOST {
        let answer = web_probe().attempt(&cluster.session, host);
        match answer {
            Ok(name) if web.iter().any(|pod| pod.name == name) => names.insert(name),
            other => {
                let expected = format!("http://{host}:{NODE_PORT} to respond with the name of a web pod");
                return Err(DemoError::Expected { expected, found: format!("{other:?}") });
            }
        };
    }
    Ok(names)
}

fn fill(cluster: &Cluster<'_>) -> Result<(), DemoError> {
    cluster.transcript.step("a job fills redis by its DNS name", || {
        cluster.apply("host1", manifests::fill())?;
        cluster.wait("the job fill to complete", ROLLOUT, || {
            let job = cluster.json("host1", &["get", "job", "fill"])?;
            Ok(if job["status"]["succeeded"] == 1 { Ok(()) } else { Err(job["status"].to_string()) })
        })?;
        let log = cluster.ok("host3", &["skein", "logs", "job/fill"])?;
        let expected = format!("redis holds {KEYS} keys");
        if log.lines().any(|line| line == expected) {
            return Ok((format!("its log: {}", log.trim()), ()));
        }
        Err(DemoError::Expected { expected: format!("the job's log to contain \"{expected}\""), found: log })
    })
}

/// Queries the number of keys through the redis Service, from host `from`.
pub fn redis_keys(cluster: &Cluster<'_>, from: &str, service: Ipv4Addr) -> Result<usize, DemoError> {
    let script = format!("exec 3<>/dev/tcp/{service}/6379 && printf 'DBSIZE\\r\\n' >&3 && head -n 1 <&3");
    let text = cluster.cluster.run(from, &["bash", "-c", &script], b"", ANSWER)?.ok()?;
    let keys = text.trim().strip_prefix(':').and_then(|n| n.parse().ok());
    keys.ok_or_else(|| DemoError::Expected { expected: "a key count from redis".to_owned(), found: text })
}
