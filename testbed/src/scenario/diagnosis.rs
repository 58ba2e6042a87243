//! Records the cluster's list of problems during a chaos run, beside what was done to the cluster. It also waits
//! for the list where an episode needs that. It judges nothing: `check` does.

mod check;
mod expectations;
mod history;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use api::skein_v1::Problems;
use parking_lot::Mutex;
use scenario::probe::{Probe, Prober, Request};
use scenario::step::Action;

use super::session::{OnNodes, RunError, Session, json_items, repeat_until_stopped};
use crate::clock;
use crate::report::{Check, Sample};
use check::ProbeSamples;
use history::{Answer, Finding, History, Reading, Recovery, Setting, Subject};

const READ_INTERVAL: Duration = Duration::from_secs(2);
/// A node without a quorum first waits for one.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Every reading brings the end of a hold nearer, so this only ends one whose sampler has stopped.
const HOLD_TIMEOUT: Duration = Duration::from_secs(600);
const DATABASE_PROBE_INTERVAL: Duration = Duration::from_millis(500);
const DATABASE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Sampler {
    history: Mutex<History>,
    /// The database cannot leave its node, so its outages last as long as that node's faults.
    database: Prober,
}

impl Sampler {
    /// `flood` is how long the greedy client runs, if it does.
    pub fn prepare(
        session: &Session,
        database_address: &str,
        has_own_application: bool,
        flood: Option<Duration>,
    ) -> Result<Sampler, RunError> {
        let status = session.json(&session.api_node()?, &["cluster", "status"])?;
        let setting = Setting {
            voters: json_items(&status["voters"]).count(),
            nodes: json_items(&status["members"]).count(),
            timeout_factor: status["timeoutFactor"].as_u64().unwrap_or(0).max(1),
            slowdown: session.cluster.scaled(Duration::from_secs(1)).as_secs(),
            is_encrypted: !status["encryption"].is_null(),
            has_own_application,
            flood_end_ms: flood.map(|duration| duration.as_millis() as u64),
        };

        let probe = Probe {
            request: Request::Tcp { host: database_address.into(), port: 80 },
            every: DATABASE_PROBE_INTERVAL,
            ..Probe::http("database", database_address, 80, "/", DATABASE_PROBE_TIMEOUT)
        };

        Ok(Sampler { history: Mutex::new(History::new(setting)), database: Prober::new(probe, None) })
    }

    /// Reads the list and probes the database until `stop` is set.
    pub fn run(&self, session: &Session, stop: &AtomicBool) {
        clock::threads(|scope| {
            scope.spawn(|| self.database.run(session, stop));

            let mut failures_in_a_row = 0;
            let mut shown_faults = BTreeSet::new();
            repeat_until_stopped(stop, READ_INTERVAL, || {
                let reading = read(session, failures_in_a_row);
                match &reading.result {
                    Ok(_) => {
                        failures_in_a_row = 0;
                        note_changes(session, &reading, &mut shown_faults);
                    }
                    Err(_) => failures_in_a_row += 1,
                }

                self.history.lock().readings.push(reading);
            });
        });
    }

    /// Records a step while `execute` performs it.
    pub fn record_step<T>(
        &self,
        session: &Session,
        action: &Action,
        execute: impl FnOnce() -> Result<T, RunError>,
    ) -> Result<T, RunError> {
        self.history.lock().begin_step(action, session.now_ms());
        let output = execute()?;

        self.history.lock().complete_step(session.now_ms());
        Ok(output)
    }

    /// Keeps the faults in place until they are listed, or should have been.
    pub fn await_listing(&self, session: &Session) -> Result<(), RunError> {
        self.hold(session, expectations::are_listed_or_overdue)
    }

    /// Keeps the faults in place until they, and any outage that they cause, count as lasting.
    pub fn outlast(&self, session: &Session) -> Result<(), RunError> {
        self.hold(session, expectations::have_lasted)
    }

    fn hold(&self, session: &Session, is_over: fn(&History) -> bool) -> Result<(), RunError> {
        session.wait("readings of the list of problems", HOLD_TIMEOUT, || {
            Ok(if is_over(&self.history.lock()) { Ok(()) } else { Err("there are too few".to_owned()) })
        })
    }

    /// Waits for an empty list that was requested after `since_ms`, and records what remained.
    pub fn await_empty_list(
        &self,
        session: &Session,
        since_ms: u64,
        timeout: Duration,
    ) -> Result<(), RunError> {
        let mut remaining = None;
        let wait_result = session.wait("an empty list of problems", timeout, || {
            remaining = self.history.lock().remaining_since(since_ms);
            Ok(if remaining.as_ref().is_some_and(Vec::is_empty) { Ok(()) } else { Err(String::new()) })
        });

        if let Err(RunError::Interrupted) = wait_result {
            return Err(RunError::Interrupted);
        }

        let recovery = Recovery { at_ms: since_ms, end_ms: session.now_ms(), remaining };
        self.history.lock().recoveries.push(recovery);
        Ok(())
    }

    /// `probers` are those of the scenario.
    pub fn check(&self, probers: &[Prober]) -> Check {
        let samples_of = |prober: &Prober, subject| ProbeSamples {
            name: prober.probe.name.clone(),
            subject,
            samples: prober.samples(),
        };
        let mut probes = vec![samples_of(&self.database, Subject::Database)];
        probes.extend(probers.iter().map(|prober| samples_of(prober, Subject::Application)));

        check::check(&self.history.lock(), &probes)
    }

    pub fn history(&self) -> serde_json::Value {
        let database_samples: Vec<Sample> = self.database.samples();
        let mut history = serde_json::json!(*self.history.lock());

        history["database_probe"] = serde_json::json!(database_samples);
        history
    }
}

/// Reads the list on the least impaired node, or on the next ones while requests fail.
fn read(session: &Session, failures_in_a_row: usize) -> Reading {
    let at_ms = session.now_ms();
    let nodes = session.cluster.serving_nodes();
    let node = nodes.get(failures_in_a_row % nodes.len().max(1)).cloned();

    let result = match &node {
        Some(node) => request_list(session, node).map(|list| Answer::of(&list)),
        None => Err("no agent is running".to_owned()),
    };
    Reading { at_ms, end_ms: session.now_ms(), node, result }
}

fn request_list(session: &Session, node: &str) -> Result<Problems, String> {
    let argv = ["skein", "why", "-A", "-o", "json"];
    let output = session.cluster.run(node, &argv, b"", READ_TIMEOUT).map_err(|error| error.to_string())?;

    // The exit code is not 0 if anything is listed.
    serde_json::from_str(&output.stdout).map_err(|_| format!("{}: {}", output.end, output.stderr.trim()))
}

/// Adds a note to the timeline when other objects have faults than before.
fn note_changes(session: &Session, reading: &Reading, shown_faults: &mut BTreeSet<String>) {
    let paths: BTreeSet<String> = reading.faults().map(Finding::path).collect();
    if paths == *shown_faults {
        return;
    }

    let names: Vec<&str> = paths.iter().map(String::as_str).collect();
    let list = if names.is_empty() { "no fault".to_owned() } else { names.join(", ") };
    session.note(format!("listed: {list}"));
    *shown_faults = paths;
}
