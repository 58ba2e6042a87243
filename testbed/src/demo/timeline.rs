//! Records the failover timeline by polling the surviving nodes' public API every few milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::DemoError;
use super::cluster::{Cluster, Pod};
use super::manifests::WEB_REPLICAS;
use crate::clock;
use crate::scenario::session::OnNodes;

const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The milestones of a failover, in the expected order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Milestone {
    Suspected,
    EndpointsRemoved,
    NewLeader,
    Dead,
    Replaced,
    Serving,
}

impl Milestone {
    pub const ALL: [Milestone; 6] = [
        Milestone::Suspected,
        Milestone::EndpointsRemoved,
        Milestone::NewLeader,
        Milestone::Dead,
        Milestone::Replaced,
        Milestone::Serving,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Milestone::Suspected => "suspected by both survivors",
            Milestone::EndpointsRemoved => "its endpoints removed on both survivors",
            Milestone::NewLeader => "new leader",
            Milestone::Dead => "declared dead",
            Milestone::Replaced => "its pods running elsewhere",
            Milestone::Serving => "the replacement responds from outside",
        }
    }
}

pub type Timeline = BTreeMap<Milestone, Duration>;

/// The killed node and its pods.
pub struct Victim<'v> {
    pub name: &'v str,
    pub pod_milestones: Vec<&'v Pod>,
    pub killed_at: Instant,
}

/// Polls until all milestones but the last are reached, the timeout expires, or the demo is interrupted.
pub fn watch(cluster: &Cluster<'_>, victim: &Victim<'_>, survivors: &[&str], timeout: Duration) -> Timeline {
    let timelines: Vec<Timeline> = clock::threads(|scope| {
        let watchers: Vec<_> = survivors
            .iter()
            .flat_map(|host| [Query::Status, Query::Endpoints, Query::Pods].map(|query| (*host, query)))
            .map(|(host, query)| scope.spawn(move || poll_host(cluster, victim, host, query, timeout)))
            .collect();
        watchers.into_iter().filter_map(|watcher| watcher.join().ok()).collect()
    });

    merge(&timelines, survivors.len())
}

#[derive(Debug, Clone, Copy)]
enum Query {
    Status,
    Endpoints,
    Pods,
}

impl Query {
    fn milestones(self) -> &'static [Milestone] {
        match self {
            Query::Status => &[Milestone::Suspected, Milestone::NewLeader, Milestone::Dead],
            Query::Endpoints => &[Milestone::EndpointsRemoved],
            Query::Pods => &[Milestone::Replaced],
        }
    }
}

/// A milestone is reached when the last survivor has seen it.
fn merge(timelines: &[Timeline], survivor_count: usize) -> Timeline {
    let mut merged = Timeline::new();
    for milestone in Milestone::ALL {
        let times: Vec<Duration> =
            timelines.iter().filter_map(|timeline| timeline.get(&milestone).copied()).collect();
        if let Some(last) = times.iter().max().filter(|_| times.len() == survivor_count) {
            merged.insert(milestone, *last);
        }
    }

    merged
}

fn poll_host(
    cluster: &Cluster<'_>,
    victim: &Victim<'_>,
    host: &str,
    query: Query,
    timeout: Duration,
) -> Timeline {
    let mut timeline = Timeline::new();
    clock::poll(timeout, POLL_INTERVAL, || {
        // A query that fails temporarily counts as no progress.
        let milestones = match query {
            Query::Status => status_milestones(cluster, victim.name, host),
            Query::Endpoints => endpoint_milestones(cluster, victim, host),
            Query::Pods => pod_milestones(cluster, victim.name, host),
        };

        for milestone in milestones.unwrap_or_default() {
            timeline.entry(milestone).or_insert_with(|| victim.killed_at.elapsed());
        }

        let is_complete = query.milestones().iter().all(|milestone| timeline.contains_key(milestone));
        (is_complete || cluster.is_interrupted()).then_some(())
    });

    timeline
}

fn status_milestones(cluster: &Cluster<'_>, victim: &str, host: &str) -> Result<Vec<Milestone>, DemoError> {
    let status = cluster.json(host, &["cluster", "status"])?;
    let members = status["members"].as_array().into_iter().flatten();
    let state = members
        .filter(|member| member["name"] == victim)
        .find_map(|member| member["state"].as_str())
        .unwrap_or("");

    let mut milestones = Vec::new();
    if matches!(state, "suspected" | "dead") {
        milestones.push(Milestone::Suspected);
    }
    if state == "dead" {
        milestones.push(Milestone::Dead);
    }
    if status["leader"].as_str().is_some_and(|leader| !leader.is_empty() && leader != victim) {
        milestones.push(Milestone::NewLeader);
    }

    Ok(milestones)
}

/// Checks whether the victim's pods have left the kernel's map of node port endpoints.
fn endpoint_milestones(
    cluster: &Cluster<'_>,
    victim: &Victim<'_>,
    host: &str,
) -> Result<Vec<Milestone>, DemoError> {
    let table = cluster.ok(host, &["nft", "list", "map", "inet", "skein", "port_endpoints"])?;
    let addresses: BTreeSet<&str> = table.split(|c: char| !c.is_ascii_digit() && c != '.').collect();
    let are_removed = !victim.pod_milestones.iter().any(|pod| addresses.contains(pod.address.as_str()));
    Ok(if are_removed { vec![Milestone::EndpointsRemoved] } else { Vec::new() })
}

fn pod_milestones(cluster: &Cluster<'_>, victim: &str, host: &str) -> Result<Vec<Milestone>, DemoError> {
    let pods = cluster.pods(host, "web")?;
    let ready_elsewhere = pods.iter().filter(|pod| pod.ready && pod.node != victim).count();
    Ok(if ready_elsewhere >= WEB_REPLICAS { vec![Milestone::Replaced] } else { Vec::new() })
}
