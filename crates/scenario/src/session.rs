//! A running cluster together with a run's clock, event log and interrupt flag.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

use crate::clock;
use crate::cluster::{Cluster, Failure, NodeState};
use crate::process::CommandFailed;
use crate::report::{Event, EventKind, terminal};

/// The exit code for an invalid file or a failure before the first fault.
pub const EXIT_INVALID: u8 = 2;
pub const EXIT_INTERRUPTED: u8 = 130;
pub const COMMAND_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("expected: {expected}\n     but: {found}")]
    Expected { expected: String, found: String },
    #[error("interrupted")]
    Interrupted,
    #[error(transparent)]
    Cluster(#[from] Failure),
    #[error(transparent)]
    Command(#[from] CommandFailed),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A reference to the session of any cluster coerces to `&Session`.
pub struct Session<C: ?Sized = dyn Cluster> {
    interrupted: Arc<AtomicBool>,
    started: Instant,
    events: Mutex<Vec<Event>>,
    pub cluster: C,
}

impl RunError {
    pub fn expected(expected: impl Into<String>, found: impl Into<String>) -> RunError {
        RunError::Expected { expected: expected.into(), found: found.into() }
    }
}

/// Handles Ctrl-C: the first one sets the flag, and the second ends the process.
pub fn interrupt(flag: &AtomicBool) {
    if flag.swap(true, Ordering::Relaxed) {
        std::process::exit(i32::from(EXIT_INTERRUPTED));
    }

    // The terminal may be gone.
    let _ = writeln!(io::stderr(), "Stopping. Interrupt again to exit at once.");
}

/// The elements of a JSON array; none if it is something else.
pub fn json_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn text_at<'v>(object: &'v Value, pointer: &str) -> &'v str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Whether a Pod or Node has the condition `Ready`.
pub fn is_ready(object: &Value) -> bool {
    json_items(&object["status"]["conditions"]).any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// Tells background threads to end when it is dropped, so that no early return leaves them running.
pub struct StopOnDrop<'f>(pub &'f AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Calls `work`, with `interval` between the calls, until `stop` is set.
pub fn repeat_until_stopped(stop: &AtomicBool, interval: Duration, mut work: impl FnMut()) {
    while !stop.load(Ordering::Relaxed) {
        work();
        clock::poll(interval, POLL_INTERVAL, || stop.load(Ordering::Relaxed).then_some(()));
    }
}

impl<C: Cluster> Session<C> {
    pub fn new(cluster: C, interrupted: Arc<AtomicBool>) -> Session<C> {
        Session { cluster, interrupted, started: clock::now(), events: Mutex::default() }
    }
}

impl<C: Cluster + ?Sized> Session<C> {
    /// Makes now the time zero of the timeline.
    pub fn begin(&mut self) {
        terminal::print("The timeline starts.");
        self.started = clock::now();
        self.events.lock().clear();
    }

    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    pub fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    pub fn record(&self, at_ms: u64, kind: EventKind, text: String, nodes: Vec<String>) {
        let event = Event { at_ms, kind, text, nodes };
        terminal::event(&event);
        self.events.lock().push(event);
    }

    pub fn note(&self, text: String) {
        self.record(self.now_ms(), EventKind::Note, text, Vec::new());
    }

    pub fn events(&self) -> Vec<Event> {
        self.events.lock().clone()
    }

    pub fn sleep(&self, duration: Duration) -> Result<(), RunError> {
        let interrupted = clock::poll(duration, POLL_INTERVAL / 5, || self.is_interrupted().then_some(()));
        interrupted.map_or(Ok(()), |()| Err(RunError::Interrupted))
    }

    /// Polls until `check` succeeds. On a timeout, the error holds its last result.
    pub fn wait<T>(
        &self,
        expected: &str,
        limit: Duration,
        mut check: impl FnMut() -> Result<Result<T, String>, RunError>,
    ) -> Result<T, RunError> {
        let started = clock::now();
        let limit = self.cluster.scaled(limit);
        loop {
            let observation = match check() {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(observation)) => observation,
                Err(error) => error.to_string(),
            };

            if started.elapsed() >= limit {
                return Err(RunError::expected(format!("{expected} within {limit:?}"), observation));
            }

            self.sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, POLL_INTERVAL * 10))?;
        }
    }

    pub fn nodes_in(&self, states: &[NodeState]) -> Vec<String> {
        let nodes = self.cluster.nodes().into_iter();
        nodes.filter(|node| states.contains(&node.state)).map(|node| node.name).collect()
    }
}
