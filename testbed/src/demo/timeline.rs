//! Records the failover timeline by polling the surviving nodes' public API every few milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::DemoError;
use super::cluster::{Cluster, Pod};
use super::manifests::WEB_REPLICAS;
use crate::clock;
use crate::scenario::session::OnNodes;

const PAUSE: Duration = Duration::from_millis(30);

/// The milestones of a failover, in the expected order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Moment {
    Suspected,
    EndpointsOut,
    NewLeader,
    Dead,
    Replaced,
    Serving,
}

impl Moment {
    pub const ALL: [Moment; 6] = [
        Moment::Suspected,
        Moment::EndpointsOut,
        Moment::NewLeader,
        Moment::Dead,
        Moment::Replaced,
        Moment::Serving,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Moment::Suspected => "suspected by both survivors",
            Moment::EndpointsOut => "its endpoints removed on both survivors",
            Moment::NewLeader => "new leader",
            Moment::Dead => "declared dead",
            Moment::Replaced => "its pods running elsewhere",
            Moment::Serving => "the replacement responds from outside",
        }
    }
}

pub type Timeline = BTreeMap<Moment, Duration>;

/// The killed node and its pods.
pub struct Victim<'v> {
    pub name: &'v str,
    pub pods: Vec<&'v Pod>,
    pub killed: Instant,
}

/// Polls until all milestones but the last are reached, the timeout expires, or the demo is interrupted.
pub fn watch(cluster: &Cluster<'_>, victim: &Victim<'_>, survivors: &[&str], timeout: Duration) -> Timeline {
    let timelines: Vec<Timeline> = clock::threads(|scope| {
        let watchers: Vec<_> = survivors
            .iter()
            .flat_map(|host| [Look::Status, Look::Endpoints, Look::Pods].map(|query| (*host, query)))
            .map(|(host, query)| scope.spawn(move || follow(cluster, victim, host, query, timeout)))
            .collect();
        watchers.into_iter().filter_map(|watcher| watcher.join().ok()).collect()
    });

    merge(&timelines, survivors.len())
}

#[derive(Debug, Clone, Copy)]
enum Look {
    Status,
    Endpoints,
    Pods,
}

impl Look {
    fn moments(self) -> &'static [Moment] {
        match self {
            Look::Status => &[Moment::Suspected, Moment::NewLeader, Moment::Dead],
            Look::Endpoints => &[Moment::EndpointsOut],
            Look::Pods => &[Moment::Replaced],
        }
    }
}

/// A milestone is reached when the last survivor has seen it.
fn merge(timelines: &[Timeline], survivors: usize) -> Timeline {
    let mut merged = Timeline::new();
    for milestone in Moment::ALL {
        let seen: Vec<Duration> =
            timelines.iter().filter_map(|timeline| timeline.get(&milestone).copied()).collect();
        if let Some(last) = seen.iter().max().filter(|_| seen.len() == survivors) {
            merged.insert(milestone, *last);
        }
    }

    merged
}

fn follow(
    cluster: &Cluster<'_>,
    victim: &Victim<'_>,
    host: &str,
    query: Look,
    timeout: Duration,
) -> Timeline {
    let mut timeline = Timeline::new();
    clock::poll(timeout, PAUSE, || {
        // A query that fails temporarily counts as no progress.
        let seen = match query {
            Look::Status => status(cluster, victim.name, host),
            Look::Endpoints => endpoints(cluster, victim, host),
            Look::Pods => pods(cluster, victim.name, host),
        };

        for milestone in seen.unwrap_or_default() {
            timeline.entry(milestone).or_insert_with(|| victim.killed.elapsed());
        }

        let all = query.moments().iter().all(|milestone| timeline.contains_key(milestone));
        (all || cluster.is_interrupted()).then_some(())
    });

    timeline
}

fn status(cluster: &Cluster<'_>, victim: &str, host: &str) -> Result<Vec<Moment>, DemoError> {
    let status = cluster.json(host, &["cluster", "status"])?;
    let members = status["members"].as_array().into_iter().flatten();
    let state = members.filter(|m| m["name"] == victim).find_map(|m| m["state"].as_str()).unwrap_or("");

    let mut seen = Vec::new();
    if matches!(state, "suspected" | "dead") {
        seen.push(Moment::Suspected);
    }
    if state == "dead" {
        seen.push(Moment::Dead);
    }
    if status["leader"].as_str().is_some_and(|leader| !leader.is_empty() && leader != victim) {
        seen.push(Moment::NewLeader);
    }

    Ok(seen)
}

/// Checks whether the victim's pods have left the kernel's map of node port endpoints.
fn endpoints(cluster: &Cluster<'_>, victim: &Victim<'_>, host: &str) -> Result<Vec<Moment>, DemoError> {
    let table = cluster.ok(host, &["nft", "list", "map", "inet", "skein", "port_slots"])?;
    let addresses: BTreeSet<&str> = table.split(|c: char| !c.is_ascii_digit() && c != '.').collect();
    let gone = !victim.pods.iter().any(|pod| addresses.contains(pod.address.as_str()));
    Ok(if gone { vec![Moment::EndpointsOut] } else { Vec::new() })
}

fn pods(cluster: &Cluster<'_>, victim: &str, host: &str) -> Result<Vec<Moment>, DemoError> {
    let pods = cluster.pods(host, "web")?;
    let elsewhere = pods.iter().filter(|pod| pod.ready && pod.node != victim).count();
    Ok(if elsewhere >= WEB_REPLICAS { vec![Moment::Replaced] } else { Vec::new() })
}
