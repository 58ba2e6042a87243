//! Follows a scenario's timeline while its probes run, judges the outcome and writes the report.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use std::{fs, io};

use serde_json::{Value, json};

use crate::checks::{self, Budget};
use crate::file::Scenario;
use crate::observer::Observer;
use crate::probe::Prober;
use crate::report::{Check, ProbeResult, Report, Sample, html, terminal};
use crate::session::{RunError, Session, StopOnDrop};
use crate::step::Action;
use crate::{clock, step};

/// The files that [`report`] writes.
pub const RESULT_FILES: [&str; 3] = ["report.json", "report.html", "histories.json"];

pub struct Outcome {
    pub duration_ms: u64,
    pub probes: Vec<ProbeResult>,
    pub checks: Vec<Check>,
    pub histories: Value,
}

/// What follows a step that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    Continue,
    Stop,
}

pub fn probers(scenario: &Scenario) -> Vec<Prober> {
    scenario.probes.iter().map(|(probe, _)| Prober::new(probe.clone(), None)).collect()
}

pub fn results(probers: &[Prober], end_ms: u64) -> Vec<ProbeResult> {
    probers.iter().map(|prober| ProbeResult::of(&prober.probe.name, &prober.samples(), end_ms)).collect()
}

pub fn samples(probers: &[Prober]) -> BTreeMap<&str, Vec<Sample>> {
    probers.iter().map(|prober| (prober.probe.name.as_str(), prober.samples())).collect()
}

/// Plays the timeline, in a session that has just [begun](Session::begin). Its faults are left in place.
pub fn timeline(
    session: &Session,
    scenario: &Scenario,
    probers: &[Prober],
    on_failure: OnFailure,
    mut execute: impl FnMut(&Action) -> Result<(), RunError>,
) -> Outcome {
    let stop = AtomicBool::new(false);
    let observer = Observer::default();
    let mut executed_count = 0;
    let mut failures = Vec::new();
    let (result, duration_ms) = clock::threads(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| observer.run(session, probers, &stop));

        let mut play = || {
            for step in &scenario.timeline {
                session.sleep(step.at.saturating_sub(Duration::from_millis(session.now_ms())))?;
                if let Err(error) = execute(&step.action) {
                    failures.push(step::record_failure(session, &error));
                }
                executed_count += 1;

                if on_failure == OnFailure::Stop && !failures.is_empty() {
                    return Ok(());
                }
            }

            let last_step_at = scenario.timeline.last().map_or(Duration::ZERO, |step| step.at);
            session.sleep(scenario.duration - last_step_at)?;
            wait_for_open_outages(session, scenario, probers)
        };

        (play(), session.now_ms())
    });

    let probes = results(probers, duration_ms);
    let budgets =
        probes.iter().zip(&scenario.probes).map(|(result, (_, budget))| checks::budget(result, *budget));
    let checks = budgets.chain([checks::steps(executed_count, failures, result.is_err())]).collect();

    Outcome { duration_ms, probes, checks, histories: json!({"probes": samples(probers)}) }
}

/// An outage that is still going on is measured until it ends or exceeds its budget.
fn wait_for_open_outages(session: &Session, scenario: &Scenario, probers: &[Prober]) -> Result<(), RunError> {
    let is_undecided = |(prober, (_, budget)): (&Prober, &(_, Budget))| {
        let partial_result = ProbeResult::of("", &prober.samples(), session.now_ms());
        prober.current_error().is_some() && checks::budget(&partial_result, *budget).details.is_empty()
    };
    while probers.iter().zip(&scenario.probes).any(is_undecided) {
        session.sleep(Duration::from_millis(200))?;
    }

    Ok(())
}

/// Prints the summary and writes the [`RESULT_FILES`]. Returns whether the run passed.
pub fn report(
    session: &Session,
    name: &str,
    seed: u64,
    outcome: Outcome,
    directory: &Path,
) -> io::Result<bool> {
    let nodes = session.cluster.nodes().into_iter().map(|node| node.name).collect();
    let Outcome { duration_ms, probes, checks, histories } = outcome;
    let report = Report::new(name, seed, nodes, duration_ms, session.events(), probes, checks);
    let report = Report { interrupted: session.is_interrupted(), ..report };
    terminal::summary(&report);

    let json = serde_json::to_string_pretty(&report).map_err(io::Error::other)?;
    let contents = [json + "\n", html::render(&report), histories.to_string()];
    for (name, content) in RESULT_FILES.iter().zip(contents) {
        fs::write(directory.join(name), content)?;
    }
    terminal::print(&format!("report: {}", directory.join("report.html").display()));

    Ok(report.passed)
}
