//! The checkers: pure functions from recorded histories to verdicts. A checker that saw too little data is
//! inconclusive, never successful.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::report::{Check, span, timestamp};

const MIN_WRITES: usize = 10;
const MIN_PUSHES: usize = 2;
const MIN_CONTROLS: usize = 5;
/// The longest gap between successful control requests that still counts as continuous probing.
const MAX_CONTROL_GAP_MS: u64 = 300_000;

/// Everything that the built-in workloads recorded.
#[derive(Debug, Default, Serialize)]
pub struct Histories {
    pub writes: Durability,
    pub pushes: Durability,
    /// By pod UID.
    pub instances: BTreeMap<String, Instance>,
    pub holders: Vec<AddressHolders>,
    pub isolation: Vec<IsolationAttempt>,
    pub changes: Vec<Change>,
    pub settlings: Vec<ConvergenceWait>,
    /// By node: lines of its agent's log that must never appear.
    pub alarms: BTreeMap<String, BTreeSet<String>>,
    /// By node: its resources before any pod ran, and after all pods were deleted.
    pub before: BTreeMap<String, BTreeSet<String>>,
    pub after: BTreeMap<String, Result<BTreeSet<String>, String>>,
}

/// Numbered writes, and which of them could be read at the end.
#[derive(Debug, Default, Serialize)]
pub struct Durability {
    /// The time of each acknowledgement.
    pub acknowledged: BTreeMap<u64, u64>,
    /// None if the final read failed.
    pub found: Option<BTreeSet<u64>>,
}

/// One instance of a StatefulSet pod, and its first and last progress by its node's clock.
#[derive(Debug, Clone, Serialize)]
pub struct Instance {
    pub pod: String,
    pub node: String,
    pub first_ms: u64,
    pub last_ms: u64,
}

/// The hardware addresses that answered ARP for an address in a settled cluster.
#[derive(Debug, Clone, Serialize)]
pub struct AddressHolders {
    pub at_ms: u64,
    pub address: String,
    pub answers: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Barrier {
    Policy,
    Network,
}

/// An attempt to cross a barrier. `control` says that the prober worked and the target was up at that time.
#[derive(Debug, Clone, Serialize)]
pub struct IsolationAttempt {
    pub at_ms: u64,
    pub barrier: Barrier,
    pub node: String,
    pub target: String,
    pub control: bool,
    pub crossed: bool,
}

/// A change of endpoints and of a policy, and how the Ready nodes followed it.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Change {
    pub at_ms: u64,
    pub took_ms: u64,
    /// The nodes that served it.
    pub current: BTreeSet<String>,
    /// The nodes that were still Ready at the end without serving it, and what they did instead.
    pub stale: BTreeMap<String, String>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ready = self.current.len() + self.stale.len();
        write!(f, "{} of {ready} Ready nodes serve new endpoints and policies", self.current.len())
    }
}

/// A wait for convergence after healing, and what was still wrong at its end.
#[derive(Debug, Clone, Serialize)]
pub struct ConvergenceWait {
    pub at_ms: u64,
    pub took_ms: u64,
    pub problems: Vec<String>,
}

/// `skew_ms` is how far the nodes' clocks may differ.
pub fn check_all(histories: &Histories, end_ms: u64, skew_ms: u64) -> Vec<Check> {
    vec![
        durability("writes", &histories.writes, MIN_WRITES),
        durability("images", &histories.pushes, MIN_PUSHES),
        fencing(&histories.instances, skew_ms),
        addresses(&histories.holders),
        isolation("policy", Barrier::Policy, &histories.isolation, end_ms),
        isolation("network", Barrier::Network, &histories.isolation, end_ms),
        freshness(&histories.changes),
        convergence(&histories.settlings),
        agents(&histories.alarms),
        leaks(&histories.before, &histories.after),
    ]
}

fn durability(name: &str, history: &Durability, min_count: usize) -> Check {
    let count = history.acknowledged.len();
    let Some(found_numbers) = &history.found else {
        return Check::new(
            name,
            format!("{count} acknowledged, but the final read failed"),
            Vec::new(),
            false,
        );
    };

    let lost_writes = history.acknowledged.iter().filter(|(number, _)| !found_numbers.contains(number));
    let lost_writes: Vec<String> = lost_writes
        .map(|(number, at_ms)| format!("number {number}, acknowledged at {}, is lost", timestamp(*at_ms)))
        .collect();

    Check::new(
        name,
        format!("{count} acknowledged, {} lost", lost_writes.len()),
        lost_writes,
        count >= min_count,
    )
}

fn fencing(instances: &BTreeMap<String, Instance>, skew_ms: u64) -> Check {
    let mut sorted_instances: Vec<&Instance> = instances.values().collect();
    sorted_instances.sort_by_key(|instance| (&instance.pod, instance.first_ms));

    let mut replacements = 0;
    let mut overlaps = Vec::new();
    for (index, successor) in sorted_instances.iter().enumerate() {
        let predecessors =
            sorted_instances[..index].iter().filter(|predecessor| predecessor.pod == successor.pod);
        let Some(predecessor) = predecessors.max_by_key(|predecessor| predecessor.last_ms) else { continue };

        replacements += 1;
        let skew_ms = if predecessor.node == successor.node { 0 } else { skew_ms };
        if predecessor.last_ms > successor.first_ms + skew_ms {
            let pod = &successor.pod;
            let overlap = span(predecessor.last_ms - successor.first_ms);
            overlaps.push(format!(
                "{pod} made progress on {} {overlap} after it started on {}",
                predecessor.node, successor.node
            ));
        }
    }

    let summary = format!("{replacements} replacements of fenced pods, {} overlapped", overlaps.len());
    Check::new("fencing", summary, overlaps, replacements > 0)
}

fn addresses(samples: &[AddressHolders]) -> Check {
    let violations = samples.iter().filter(|sample| sample.answers.len() != 1).map(|sample| {
        let AddressHolders { at_ms, address, answers } = sample;
        format!("{address} had {} holders at {}: {answers:?}", answers.len(), timestamp(*at_ms))
    });
    let violations: Vec<String> = violations.collect();
    let summary = format!(
        "{} ARP queries after settling, {} without exactly one holder",
        samples.len(),
        violations.len()
    );

    Check::new("addresses", summary, violations, !samples.is_empty())
}

fn isolation(name: &str, barrier: Barrier, attempts: &[IsolationAttempt], end_ms: u64) -> Check {
    let attempts = || attempts.iter().filter(|attempt| attempt.barrier == barrier);
    let breaches: Vec<String> = attempts()
        .filter(|attempt| attempt.crossed)
        .map(|a| format!("a pod on {} reached {} at {}", a.node, a.target, timestamp(a.at_ms)))
        .collect();
    let controls: Vec<u64> =
        attempts().filter(|attempt| attempt.control).map(|attempt| attempt.at_ms).collect();

    let times: Vec<u64> = [0].into_iter().chain(controls.iter().copied()).chain([end_ms]).collect();
    let longest_gap_ms = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or(0);
    let summary = format!(
        "{} forbidden requests with a working control (longest gap {}), {} got through",
        controls.len(),
        span(longest_gap_ms),
        breaches.len()
    );

    Check::new(
        name,
        summary,
        breaches,
        controls.len() >= MIN_CONTROLS && longest_gap_ms <= MAX_CONTROL_GAP_MS,
    )
}

pub fn freshness(changes: &[Change]) -> Check {
    let mut violations = Vec::new();
    for change in changes {
        let when = format!("{} after the change at {}", span(change.took_ms), timestamp(change.at_ms));
        for (node, problem) in &change.stale {
            violations.push(format!("{node} is Ready {when}, but {problem}"));
        }
    }

    let served_count: usize = changes.iter().map(|change| change.current.len()).sum();
    let summary = format!(
        "{} changes, served {served_count} times by a Ready node, missed {} times",
        changes.len(),
        violations.len()
    );
    Check::new("freshness", summary, violations, served_count > 0)
}

fn convergence(settlings: &[ConvergenceWait]) -> Check {
    let problems = settlings.iter().flat_map(|settling| {
        let healed_at = timestamp(settling.at_ms);
        settling.problems.iter().map(move |problem| format!("after healing at {healed_at}: {problem}"))
    });
    let longest_wait = span(settlings.iter().map(|settling| settling.took_ms).max().unwrap_or(0));
    let summary = format!("healed {} times, longest wait {longest_wait}", settlings.len());

    Check::new("convergence", summary, problems.collect(), !settlings.is_empty())
}

/// Whether a line of an agent's log reports a panic or diverged state.
pub fn is_alarm(line: &str) -> bool {
    line.contains("panicked at") || line.contains("differs from the other nodes' at log index")
}

fn agents(alarms: &BTreeMap<String, BTreeSet<String>>) -> Check {
    let lines =
        alarms.iter().flat_map(|(node, lines)| lines.iter().map(move |line| format!("{node}: {line}")));
    let lines: Vec<String> = lines.collect();
    let summary = format!("{} logs read, {} reports of a panic or StateDiffers", alarms.len(), lines.len());
    Check::new("agents", summary, lines, !alarms.is_empty())
}

/// The resources of a node that no node had before any pod ran.
pub fn leaked_resources<'r>(
    before: &BTreeMap<String, BTreeSet<String>>,
    current_resources: &'r BTreeSet<String>,
) -> Vec<&'r String> {
    current_resources
        .iter()
        .filter(|resource| !before.values().any(|baseline| baseline.contains(*resource)))
        .collect()
}

fn leaks(
    before: &BTreeMap<String, BTreeSet<String>>,
    after: &BTreeMap<String, Result<BTreeSet<String>, String>>,
) -> Check {
    let inspected_nodes =
        || after.iter().filter_map(|(node, resources)| Some((node, resources.as_ref().ok()?)));
    let leftovers = inspected_nodes().flat_map(|(node, current_resources)| {
        leaked_resources(before, current_resources)
            .into_iter()
            .map(move |resource| format!("{node}: {resource}"))
    });
    let leftovers: Vec<String> = leftovers.collect();
    let count = inspected_nodes().count();
    let summary = format!(
        "{count} of {} nodes inspected after deleting all pods, {} leftovers",
        after.len(),
        leftovers.len()
    );

    Check::new("leaks", summary, leftovers, count > 0 && count == after.len())
}

#[cfg(test)]
mod tests;
