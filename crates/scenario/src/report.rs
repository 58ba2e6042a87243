//! The result of a scenario or a chaos run, computed from its events and probe samples. The serialized form is
//! the JSON report that docs/reference/scenarios.md describes. All times are milliseconds since the run began.

pub mod html;
pub mod terminal;
pub mod timeline;

use serde::Serialize;

/// Raised when a field of the JSON report is removed or changes its meaning.
pub const VERSION: u32 = 1;
/// A leader change or pod move later than this is not attributed to a fault.
const ATTRIBUTION_MS: u64 = 60_000;
/// A success that takes this long has waited. A client repeats an unanswered SYN after a second.
const WAIT_MS: u64 = 1_000;

#[derive(Debug, Clone, Serialize)]
pub struct Report {
    pub version: u32,
    pub name: String,
    pub seed: u64,
    pub nodes: Vec<String>,
    pub duration_ms: u64,
    pub passed: bool,
    pub interrupted: bool,
    pub checks: Vec<Check>,
    pub probes: Vec<ProbeResult>,
    pub failover: Vec<Percentiles>,
    pub events: Vec<Event>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Event {
    pub at_ms: u64,
    pub kind: EventKind,
    pub text: String,
    /// For a pod move: the old node, then the new one.
    pub nodes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    Fault,
    Repair,
    Maintenance,
    Leader,
    PodMove,
    Note,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub name: String,
    pub verdict: Verdict,
    pub summary: String,
    pub details: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    Passed,
    Failed,
    /// Too little data to tell. The run does not pass.
    Inconclusive,
}

/// One attempt of a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Sample {
    pub at_ms: u64,
    pub took_ms: u64,
    /// The node that the attempt went through, if the probe chose one.
    pub node: Option<String>,
    /// The start of the response, or the error.
    pub result: Result<String, String>,
}

/// From the start of a failed attempt to the start of the next one that succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Outage {
    pub from_ms: u64,
    pub to_ms: u64,
    pub error: String,
}

#[derive(Debug, Clone, Serialize)]
pub struct ProbeResult {
    pub name: String,
    pub requests: usize,
    pub failed: usize,
    /// The successes that took a second or more.
    pub waited: usize,
    pub slowest_ms: u64,
    pub total_outage_ms: u64,
    pub longest_outage_ms: u64,
    pub outages: Vec<Outage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Percentiles {
    pub name: &'static str,
    pub count: usize,
    pub p50_ms: u64,
    pub p90_ms: u64,
    pub p99_ms: u64,
    pub max_ms: u64,
}

impl Report {
    pub fn new(
        name: &str,
        seed: u64,
        nodes: Vec<String>,
        duration_ms: u64,
        mut events: Vec<Event>,
        probes: Vec<ProbeResult>,
        checks: Vec<Check>,
    ) -> Report {
        events.sort_by_key(|event| event.at_ms);
        let failover = failover(&events, &probes);
        let passed = !checks.is_empty() && checks.iter().all(|check| check.verdict == Verdict::Passed);
        let name = name.to_owned();
        Report {
            version: VERSION,
            name,
            seed,
            nodes,
            duration_ms,
            passed,
            interrupted: false,
            checks,
            probes,
            failover,
            events,
        }
    }
}

impl Check {
    /// Failed if there are violations, otherwise passed if there was enough data.
    pub fn new(name: &str, summary: String, violations: Vec<String>, enough_data: bool) -> Check {
        let (verdict, summary) = match (violations.is_empty(), enough_data) {
            (false, _) => (Verdict::Failed, summary),
            (true, false) => (Verdict::Inconclusive, format!("too little data: {summary}")),
            (true, true) => (Verdict::Passed, summary),
        };
        Check { name: name.to_owned(), verdict, summary, details: violations }
    }
}

impl ProbeResult {
    /// An outage that no success follows lasts until `end_ms`.
    pub fn of(name: &str, samples: &[Sample], end_ms: u64) -> ProbeResult {
        let mut sorted_samples: Vec<&Sample> = samples.iter().collect();
        sorted_samples.sort_by_key(|sample| sample.at_ms);

        let mut outages = Vec::new();
        let mut open_outage = None::<Outage>;
        for sample in sorted_samples {
            match &sample.result {
                Ok(_) => {
                    if let Some(outage) = open_outage.take() {
                        outages.push(Outage { to_ms: sample.at_ms, ..outage });
                    }
                }
                Err(error) => {
                    let to_ms = end_ms.max(sample.at_ms);
                    open_outage.get_or_insert_with(|| Outage {
                        from_ms: sample.at_ms,
                        to_ms,
                        error: error.clone(),
                    });
                }
            }
        }

        outages.extend(open_outage);
        let lengths = || outages.iter().map(|outage| outage.to_ms - outage.from_ms);
        let successes = || samples.iter().filter(|sample| sample.result.is_ok());
        ProbeResult {
            name: name.to_owned(),
            requests: samples.len(),
            failed: samples.len() - successes().count(),
            waited: successes().filter(|sample| sample.took_ms >= WAIT_MS).count(),
            slowest_ms: successes().map(|sample| sample.took_ms).max().unwrap_or(0),
            total_outage_ms: lengths().sum(),
            longest_outage_ms: lengths().max().unwrap_or(0),
            outages,
        }
    }
}

impl Percentiles {
    /// Nearest-rank percentiles; none without values.
    fn from_values(name: &'static str, mut values: Vec<u64>) -> Option<Percentiles> {
        values.sort_unstable();
        let max_ms = *values.last()?;
        let rank = |percent: usize| values[(values.len() * percent).div_ceil(100) - 1];
        Some(Percentiles {
            name,
            count: values.len(),
            p50_ms: rank(50),
            p90_ms: rank(90),
            p99_ms: rank(99),
            max_ms,
        })
    }
}

/// `events` are in order of time.
fn failover(events: &[Event], probes: &[ProbeResult]) -> Vec<Percentiles> {
    // The time since the node's last fault, unless that was repaired or the node is under maintenance.
    let since_fault = |node: &String, at_ms: u64| {
        let steps = events.iter().rev().filter(|event| event.at_ms <= at_ms);
        let mut steps = steps.filter(|event| match event.kind {
            EventKind::Fault | EventKind::Repair => event.nodes.contains(node),
            EventKind::Maintenance => event.nodes.is_empty() || event.nodes.contains(node),
            _ => false,
        });

        let fault = steps.next().filter(|event| event.kind == EventKind::Fault)?;
        Some(at_ms - fault.at_ms).filter(|delay| *delay <= ATTRIBUTION_MS)
    };

    let of_kind = |kind| events.iter().filter(move |event| event.kind == kind);
    let leaders: Vec<&Event> = of_kind(EventKind::Leader).filter(|event| !event.nodes.is_empty()).collect();

    let changes = leaders.windows(2).filter(|pair| pair[0].nodes != pair[1].nodes);
    let elections = changes.filter_map(|pair| since_fault(pair[0].nodes.first()?, pair[1].at_ms));
    let moves =
        of_kind(EventKind::PodMove).filter_map(|event| since_fault(event.nodes.first()?, event.at_ms));
    let outages = probes.iter().flat_map(|probe| &probe.outages).map(|outage| outage.to_ms - outage.from_ms);

    [
        Percentiles::from_values("fault to new leader", elections.collect()),
        Percentiles::from_values("fault to replacement pod ready", moves.collect()),
        Percentiles::from_values("probe outage", outages.collect()),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// A duration for people: `250 ms`, `1.5 s`.
pub fn span(ms: u64) -> String {
    if ms < 1000 { format!("{ms} ms") } else { format!("{:.1} s", ms as f64 / 1000.0) }
}

/// A point in the run: `12:03.4`.
pub fn timestamp(ms: u64) -> String {
    format!("{}:{:02}.{}", ms / 60_000, ms / 1000 % 60, ms / 100 % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at_ms: u64, ok: bool) -> Sample {
        Sample {
            at_ms,
            took_ms: 5,
            node: None,
            result: if ok { Ok(String::new()) } else { Err("<refused>".into()) },
        }
    }

    fn event(at_ms: u64, kind: EventKind, nodes: &[&str]) -> Event {
        Event { at_ms, kind, text: "kill <b>".into(), nodes: nodes.iter().map(|&node| node.into()).collect() }
    }

    #[test]
    fn outage_lasts_until_the_next_success_or_the_end() {
        let samples = [(0, true), (300, true), (100, false), (200, false), (400, false)];
        let result = ProbeResult::of("web", &samples.map(|(at, ok)| sample(at, ok)), 900);
        assert_eq!((result.failed, result.total_outage_ms, result.longest_outage_ms), (3, 700, 500));
    }

    #[test]
    fn slow_success_is_a_wait_and_no_outage() {
        let slow = |ok| Sample { took_ms: 3_000, ..sample(100, ok) };

        let result = ProbeResult::of("web", &[sample(0, true), slow(true)], 5_000);
        assert_eq!((result.waited, result.slowest_ms, result.total_outage_ms), (1, 3_000, 0));
        assert_eq!(ProbeResult::of("web", &[slow(false)], 5_000).waited, 0);
    }

    #[test]
    fn failover_needs_an_unrepaired_fault() {
        let events = [
            event(0, EventKind::Leader, &["host1"]),
            event(1000, EventKind::Fault, &["host1"]),
            event(1600, EventKind::Leader, &["host2"]),
            event(2500, EventKind::PodMove, &["host1", "host3"]),
            event(2600, EventKind::PodMove, &["host2", "host3"]),
            event(3000, EventKind::Repair, &["host1"]),
            event(4000, EventKind::PodMove, &["host1", "host3"]),
        ];

        let rows: Vec<_> = failover(&events, &[]).iter().map(|row| (row.count, row.max_ms)).collect();
        assert_eq!(rows, [(1, 600), (1, 1500)]);
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let row = Percentiles::from_values("x", (1..=200).rev().collect()).unwrap();
        assert_eq!((row.p50_ms, row.p90_ms, row.p99_ms, row.max_ms), (100, 180, 198, 200));
    }

    #[test]
    fn the_page_escapes_text_and_splits_an_hour_into_strips() {
        let probe = ProbeResult::of("<script>", &[sample(10, false)], 3_600_000);
        let check = Check::new("<i>", "<i>".into(), Vec::new(), false);
        let events = vec![event(5, EventKind::Fault, &["host1"])];
        let report = Report::new("<u>", 1, vec!["host1".into()], 3_600_000, events, vec![probe], vec![check]);
        assert!(!report.passed, "an inconclusive check does not pass");

        let page = html::render(&report);
        for raw in ["<script>", "<i>", "<u>", "<b>", "<refused>", "http://", "https://"] {
            assert!(!page.contains(raw), "{raw}");
        }

        assert_eq!(page.matches("<svg").count(), 12);
    }
}
