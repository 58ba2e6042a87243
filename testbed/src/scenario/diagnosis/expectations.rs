//! Decides which object must be listed for each fault, and from when on. The times are those of
//! docs/reference/failures.md.

use std::fmt;

use api::skein_v1::Health;
use scenario::fault::{Fault, Offset, Port, Target};

use super::history::{History, Injection, Reading, Setting, Subject};

/// Nodes detect a failure within 2 seconds, and the leader waits 2 more for a slow voter.
const NODE_DOWN_MS: u64 = 4_000;
/// A node that no other reaches is unfit after 14 seconds. Clocks are compared every 10 seconds, and a leader with
/// a wrong one hands over after 5 more. Free space is measured more often.
const HALF_BROKEN_MS: u64 = 15_000;
/// Under load, probes take eight times as long, and the leader waits up to 20 seconds for a voter.
const LOAD_MS: u64 = 36_000;
/// For an election, the writes and a busy machine.
const MARGIN_MS: u64 = 15_000;
/// How long a fault may be listed during maintenance.
const MOMENT_MS: u64 = 5_000;

/// The readings that a fault outlasts once it must be listed.
const HELD_READINGS: usize = 3;
/// A clock is suspect if it is further from the voters' median.
const CLOCK_TOLERANCE_SECONDS: i64 = 60;
const OVERLAY_PORT: Port = Port { number: 4789, protocol: Some("udp") };

/// What the list must contain while a fault lasts.
#[derive(Debug)]
pub struct Expectation {
    /// The fault, as a step.
    pub cause: String,
    pub entry: Entry,
    pub began_ms: u64,
    /// Every answer from then on must have the entry.
    pub due_ms: u64,
    pub ended_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// This node, even in the answer of a node without a quorum.
    DownNode(String),
    /// Any of these nodes. A node without a quorum cannot know, and must report that instead.
    ImpairedNode(Vec<String>),
    /// The quorum, as failing, in an answer that is marked as stale.
    NoQuorum,
}

impl Entry {
    pub fn is_in(&self, reading: &Reading) -> bool {
        let has_node = |name: &String| reading.faults().any(|finding| finding.is_about_node(name));

        match self {
            Entry::DownNode(name) => has_node(name),
            Entry::ImpairedNode(names) => names.iter().any(has_node) || Entry::NoQuorum.is_in(reading),
            Entry::NoQuorum => {
                let mut failures = reading.faults().filter(|finding| finding.health == Health::Failing);
                reading.answer().is_some_and(|answer| answer.is_stale)
                    && failures.any(|finding| finding.subject() == Subject::Quorum)
            }
        }
    }

    fn detection_ms(&self) -> u64 {
        match self {
            Entry::DownNode(_) | Entry::NoQuorum => NODE_DOWN_MS,
            Entry::ImpairedNode(_) => HALF_BROKEN_MS,
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entry::DownNode(name) => write!(f, "node/{name}"),
            Entry::ImpairedNode(names) => write!(f, "node/{}", names.join(" or node/")),
            Entry::NoQuorum => f.write_str("cluster/quorum"),
        }
    }
}

impl Expectation {
    /// Whether any answer during the fault had the entry, even before it was due.
    pub fn was_met(&self, history: &History) -> bool {
        history.readings_within(self.began_ms, self.ended_ms).iter().any(|each| self.entry.is_in(each))
    }

    pub fn due_readings<'h>(&self, history: &'h History) -> &'h [Reading] {
        history.readings_within(self.due_ms, self.ended_ms)
    }
}

/// `None` for a fault that the cluster cannot see, or that is over before it must have noticed.
pub fn entry_for(fault: &Fault, setting: &Setting) -> Option<Entry> {
    let impaired = |target: &Target| Entry::ImpairedNode(vec![target.to_string()]);

    match fault {
        Fault::Kill { target } | Fault::StopAgent { target } => Some(Entry::DownNode(target.to_string())),
        // WireGuard hides the overlay's port from the network.
        Fault::Partition { port: Some(port), .. } if *port != OVERLAY_PORT || setting.is_encrypted => None,
        Fault::Partition { groups, pair, one_way, .. } => {
            // Either end may report a broken link. Otherwise the first group is the one that is cut off.
            let group_count = if *pair || *one_way { groups.len() } else { 1 };
            let targets = groups.iter().take(group_count).flat_map(|group| &group.0);
            Some(Entry::ImpairedNode(targets.map(Target::to_string).collect()))
        }
        Fault::FillDisk { target } | Fault::RemoveAddress { target } => Some(impaired(target)),
        Fault::Clock { offset: Offset::Seconds(seconds), .. } if seconds.abs() <= CLOCK_TOLERANCE_SECONDS => {
            None
        }
        // The clock of a single voter is the median, so the cluster would suspect the other nodes.
        Fault::Clock { target, .. } => (setting.voters > 1).then(|| impaired(target)),
        Fault::Loss { .. } | Fault::Delay { .. } | Fault::SlowDisk { .. } | Fault::SlowCpu { .. } => None,
        Fault::Reboot { .. } | Fault::Pause { .. } | Fault::FillMemory { .. } => None,
        Fault::Start { .. }
        | Fault::Resume { .. }
        | Fault::Heal { .. }
        | Fault::Add
        | Fault::Remove { .. } => None,
    }
}

pub fn all(history: &History) -> Vec<Expectation> {
    let episodes = history.injections.chunk_by(|first, second| first.ended_ms == second.ended_ms);
    episodes.flat_map(|faults| of_episode(faults, &history.setting)).collect()
}

/// `faults` are repaired together.
fn of_episode(faults: &[Injection], setting: &Setting) -> Vec<Expectation> {
    // Each further fault can restart the detection of the earlier ones.
    let Some(last) = faults.last() else { return Vec::new() };
    let Some(applied_ms) = last.applied_ms else { return Vec::new() };

    let down_count = faults.iter().filter(|injection| stops_node(&injection.fault)).count();
    let is_loaded = setting.flood_end_ms.is_some() || (faults.len() > 1 && down_count < faults.len());
    let expect = |cause: String, entry: Entry, began_ms: u64| Expectation {
        due_ms: applied_ms + bound_ms(entry.detection_ms(), setting, is_loaded),
        ended_ms: last.ended_ms.unwrap_or(u64::MAX),
        cause,
        entry,
        began_ms,
    };

    let of_fault = |injection: &Injection| {
        let entry = entry_for(&injection.fault, setting)?;
        Some(expect(injection.fault.to_string(), entry, injection.began_ms))
    };
    let mut expectations: Vec<Expectation> = faults.iter().filter_map(of_fault).collect();

    if setting.nodes.saturating_sub(down_count) <= setting.voters / 2 {
        expectations.push(expect("the loss of the quorum".into(), Entry::NoQuorum, last.began_ms));
    }
    expectations
}

fn stops_node(fault: &Fault) -> bool {
    matches!(fault, Fault::Kill { .. } | Fault::StopAgent { .. })
}

fn bound_ms(detection_ms: u64, setting: &Setting, is_loaded: bool) -> u64 {
    let load_ms = if is_loaded { LOAD_MS } else { 0 };
    (detection_ms + load_ms) * setting.timeout_factor + MARGIN_MS * setting.slowdown
}

/// How long an outage in this period must be for the cluster to have noticed whatever caused it.
pub fn lasting_outage_ms(history: &History, from_ms: u64, to_ms: u64) -> u64 {
    let slows_node = |injection: &Injection| {
        let overlaps =
            injection.began_ms <= to_ms && injection.ended_ms.is_none_or(|end_ms| end_ms >= from_ms);
        overlaps && matches!(injection.fault, Fault::SlowCpu { .. } | Fault::SlowDisk { .. })
    };
    let is_loaded = history.setting.flood_end_ms.is_some() || history.injections.iter().any(slows_node);

    bound_ms(HALF_BROKEN_MS, &history.setting, is_loaded)
}

/// How long a fault may be listed while none is injected. Flooded nodes can really miss their probes.
pub fn moment_ms(setting: &Setting) -> u64 {
    let load_ms = if setting.flood_end_ms.is_some() { LOAD_MS } else { 0 };
    (MOMENT_MS + load_ms) * setting.timeout_factor.max(setting.slowdown)
}

fn active_faults(history: &History) -> &[Injection] {
    &history.injections[history.injections.partition_point(|injection| injection.ended_ms.is_some())..]
}

/// Whether keeping the active faults any longer could not show that they are noticed.
pub fn are_listed_or_overdue(history: &History) -> bool {
    let expectations = of_episode(active_faults(history), &history.setting);
    expectations.iter().all(|each| each.was_met(history) || each.due_readings(history).len() >= HELD_READINGS)
}

/// Whether the active faults have outlasted every bound by a few readings.
pub fn have_lasted(history: &History) -> bool {
    let Some(applied_ms) = active_faults(history).last().and_then(|last| last.applied_ms) else {
        return true;
    };

    let lasting_ms = applied_ms + lasting_outage_ms(history, applied_ms, u64::MAX);
    history.readings_within(lasting_ms, u64::MAX).len() >= HELD_READINGS
}
