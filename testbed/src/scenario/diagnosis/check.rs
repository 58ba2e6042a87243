//! The checker `diagnosis`: a pure function that compares the list of problems with what really happened.

use std::collections::BTreeMap;

use api::skein_v1::{Health, ObjectRef};

use super::expectations::{self, Expectation};
use super::history::{Finding, History, Reading, Recovery, Subject};
use crate::report::{Check, Sample, span, timestamp};
use crate::scenario::workloads::DATABASE_NODE;

/// A flood of this length has reached a limit, whatever faults there were meanwhile.
const LASTING_FLOOD_MS: u64 = 120_000;
/// A single request can fail because its node is stopping.
const MIN_UNANSWERED: usize = 2;

pub struct ProbeSamples {
    pub name: String,
    /// What the probe's requests go to.
    pub subject: Subject,
    pub samples: Vec<Sample>,
}

/// From the first to the last of a probe's consecutive failures on one route.
struct Outage<'p> {
    probe: &'p ProbeSamples,
    /// The node that its requests went through, if the probe chose one.
    node: Option<&'p str>,
    from_ms: u64,
    to_ms: u64,
}

/// Inconclusive unless the list has both shown an injected fault and been awaited after healing.
pub fn check(history: &History, probes: &[ProbeSamples]) -> Check {
    let expectations = expectations::all(history);
    let outages: Vec<Outage<'_>> = probes.iter().flat_map(|probe| lasting_outages(history, probe)).collect();

    let mut violations = Vec::new();
    violations.extend(expectations.iter().filter_map(|expectation| unlisted_fault(history, expectation)));
    violations.extend(unlisted_flood(history));
    violations.extend(outages.iter().filter_map(|outage| unexplained_outage(history, outage)));
    violations.extend(history.recoveries.iter().flat_map(leftovers));
    violations.extend(calm_periods(history).flat_map(|period| false_alarms(history, &period)));

    let listed_count = expectations.iter().filter(|each| each.was_met(history)).count();
    let lasting_count = expectations.iter().filter(|each| !each.due_readings(history).is_empty()).count();
    let unanswered_count = history.readings.iter().filter(|reading| reading.result.is_err()).count();
    let maintenance_count: usize = calm_periods(history).map(|period| period.step_count).sum();
    let longest_wait_ms = history.recoveries.iter().map(|wait| wait.end_ms - wait.at_ms).max().unwrap_or(0);
    let summary = format!(
        "{} readings ({unanswered_count} unanswered), {listed_count} faults listed, {lasting_count} lasting faults, \
         {} lasting outages, {maintenance_count} maintenance steps, longest wait for an empty list {}",
        history.readings.len(),
        outages.len(),
        span(longest_wait_ms)
    );

    Check::new("diagnosis", summary, violations, listed_count > 0 && !history.recoveries.is_empty())
}

fn unlisted_fault(history: &History, expectation: &Expectation) -> Option<String> {
    let Expectation { cause, entry, began_ms, .. } = expectation;
    let readings = expectation.due_readings(history);
    let fault = format!("{cause} at {}", timestamp(*began_ms));

    if let Some(reading) = readings.iter().find(|each| each.answer().is_some() && !entry.is_in(each)) {
        let node = reading.node.as_deref().unwrap_or_default();
        return Some(format!(
            "{} after {fault}, {node} did not list {entry}",
            span(reading.at_ms - began_ms)
        ));
    }

    let requests = readings.iter().filter(|reading| reading.node.is_some());
    let errors: Vec<&String> = requests.filter_map(|reading| reading.result.as_ref().err()).collect();
    let is_unanswered = errors.len() >= MIN_UNANSWERED && !expectation.was_met(history);

    is_unanswered.then(|| format!("after {fault}, no node answered with {entry}: {}", errors[0]))
}

fn unlisted_flood(history: &History) -> Option<String> {
    let last_reading_ms = history.readings.last()?.at_ms;
    let flooded_ms = history.setting.flood_end_ms?.min(last_reading_ms);

    let is_lasting = flooded_ms >= LASTING_FLOOD_MS * history.setting.slowdown;
    let is_listed = history.readings.iter().flat_map(Reading::findings).any(Finding::is_client_limit);
    (is_lasting && !is_listed)
        .then(|| format!("the greedy client ran for {}, but no node was listed for it", span(flooded_ms)))
}

/// Each node's samples count apart, because successes through other nodes would hide its outage.
fn lasting_outages<'p>(history: &History, probe: &'p ProbeSamples) -> Vec<Outage<'p>> {
    let mut samples: Vec<&Sample> = probe.samples.iter().collect();
    samples.sort_by_key(|&sample| (&sample.node, sample.at_ms));

    let runs = samples.chunk_by(|a, b| a.node == b.node && a.result.is_ok() == b.result.is_ok());
    let outages = runs.filter(|run| run[0].result.is_err()).map(|run| Outage {
        probe,
        node: run[0].node.as_deref(),
        from_ms: run[0].at_ms,
        to_ms: run[run.len() - 1].at_ms,
    });

    let is_lasting = |outage: &Outage<'_>| {
        outage.to_ms - outage.from_ms
            >= expectations::lasting_outage_ms(history, outage.from_ms, outage.to_ms)
    };
    outages.filter(is_lasting).collect()
}

fn unexplained_outage(history: &History, outage: &Outage<'_>) -> Option<String> {
    let Outage { probe, node, from_ms, to_ms } = *outage;
    let readings = history.readings_within(from_ms, to_ms);

    // While no agent runs, nothing can be listed.
    let was_asked = readings.iter().any(|reading| reading.node.is_some());
    let has_fault = readings.iter().flat_map(Reading::faults).any(|finding| explains(finding, outage));
    if !was_asked || has_fault || is_slow_restart(history, outage) {
        return None;
    }

    let route = node.map(|node| format!(" through {node}")).unwrap_or_default();
    Some(format!(
        "probe {} failed{route} for {} from {}, but no fault of its workload, its route or the quorum was listed",
        probe.name,
        span(to_ms - from_ms),
        timestamp(from_ms)
    ))
}

fn explains(finding: &Finding, outage: &Outage<'_>) -> bool {
    match (finding.subject(), outage.node) {
        // A missing voter stops no request.
        (Subject::Quorum, _) => finding.health == Health::Failing,
        (Subject::Node, Some(node)) => finding.is_about_node(node),
        // The route of a scenario's other probes is unknown. The database's address leaves a faulty node.
        (Subject::Node, None) => outage.probe.subject == Subject::Application,
        (subject, _) => subject == outage.probe.subject,
    }
}

/// Whether maintenance has restarted the workload, which is listed as progressing. That must not be a fault.
fn is_slow_restart(history: &History, outage: &Outage<'_>) -> bool {
    let Outage { probe, from_ms, to_ms, .. } = *outage;
    let earlier_recoveries = history.recoveries.iter().map(|wait| wait.end_ms).filter(|end| *end <= from_ms);
    let episode_start_ms = earlier_recoveries.max().unwrap_or(0);

    let mut findings = history.readings_within(from_ms, to_ms).iter().flat_map(Reading::findings);
    history.maintenance.iter().any(|step| (episode_start_ms..=from_ms).contains(&step.at_ms))
        && findings.any(|finding| finding.subject() == probe.subject)
}

fn leftovers(recovery: &Recovery) -> Vec<String> {
    let waited = span(recovery.end_ms - recovery.at_ms);
    let when = format!("{waited} after convergence at {}", timestamp(recovery.at_ms));

    match &recovery.remaining {
        None => vec![format!("{when}, no node had answered")],
        Some(findings) => {
            findings.iter().map(|each| format!("{when}, still listed: {}", each.describe())).collect()
        }
    }
}

/// From an empty list to the next fault, or to the next empty list.
struct CalmPeriod {
    from_ms: u64,
    to_ms: u64,
    /// Of maintenance.
    step_count: usize,
    /// The database cannot move, so the drain of its node is a real outage.
    is_database_drained: bool,
}

fn calm_periods(history: &History) -> impl Iterator<Item = CalmPeriod> {
    history.recoveries.iter().enumerate().map(|(position, recovery)| {
        let from_ms = recovery.end_ms;
        let next_fault_ms =
            history.injections.iter().map(|each| each.began_ms).find(|at_ms| *at_ms >= from_ms);
        let next_recovery_ms = history.recoveries.get(position + 1).map(|next| next.end_ms);
        let to_ms = next_fault_ms.into_iter().chain(next_recovery_ms).min().unwrap_or(u64::MAX);

        let steps = || history.maintenance.iter().filter(|step| (from_ms..to_ms).contains(&step.at_ms));
        let is_database_drained = steps().any(|step| step.drained_node.as_deref() == Some(DATABASE_NODE));
        CalmPeriod { from_ms, to_ms, step_count: steps().count(), is_database_drained }
    })
}

/// The objects that consecutive answers listed with a fault for more than a moment, each once.
fn false_alarms(history: &History, period: &CalmPeriod) -> Vec<String> {
    let moment_ms = expectations::moment_ms(&history.setting);
    let is_false = |finding: &&Finding| {
        let is_real_outage = period.is_database_drained && finding.subject() == Subject::Database;
        history.must_clear(finding) && !is_real_outage
    };

    let mut listed_since: BTreeMap<&ObjectRef, u64> = BTreeMap::new();
    let mut alarms: BTreeMap<&ObjectRef, String> = BTreeMap::new();
    for reading in history.readings_within(period.from_ms, period.to_ms) {
        if reading.answer().is_none() {
            continue;
        }

        let faults: Vec<&Finding> = reading.faults().filter(is_false).collect();
        listed_since.retain(|object, _| faults.iter().any(|finding| finding.object == **object));

        for finding in faults {
            let since_ms = *listed_since.entry(&finding.object).or_insert(reading.end_ms);
            if reading.at_ms > since_ms + moment_ms {
                let when = format!("for {} from {}", span(reading.at_ms - since_ms), timestamp(since_ms));
                alarms.insert(
                    &finding.object,
                    format!("without a fault, listed {when}: {}", finding.describe()),
                );
            }
        }
    }

    alarms.into_values().collect()
}
