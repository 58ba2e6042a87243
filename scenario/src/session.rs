//! A running cluster together with a run's clock, event log and interrupt flag.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use serde_json::Value;

use crate::clock;
use crate::cluster::{Cluster, ClusterError, NodeState};
use crate::process::CommandFailed;
use crate::report::{Event, EventKind, terminal};

pub const INTERRUPTED: u8 = 130;
pub const COMMAND_LIMIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("expected: {expected}\n     but: {found}")]
    Expected { expected: String, found: String },
    #[error("interrupted")]
    Interrupted,
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Command(#[from] CommandFailed),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub struct Session {
    pub cluster: Cluster,
    interrupted: Arc<AtomicBool>,
    begun: Instant,
    events: Mutex<Vec<Event>>,
}

impl RunError {
    pub fn expected(expected: impl Into<String>, found: impl Into<String>) -> RunError {
        RunError::Expected { expected: expected.into(), found: found.into() }
    }
}

/// A flag that Ctrl-C sets; a second one ends the process. Call this before any thread starts, so that all
/// threads inherit the signal mask.
pub fn on_interrupt() -> io::Result<Arc<AtomicBool>> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM].into_iter().collect();
    signals.thread_block()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    clock::thread("signals", move || {
        while signals.wait().is_ok() {
            if flag.swap(true, Ordering::Relaxed) {
                std::process::exit(i32::from(INTERRUPTED));
            }
            eprintln!("Stopping. Interrupt again to exit at once.");
        }
    })?;
    Ok(interrupted)
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The elements of a JSON array; none if it is something else.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn text<'v>(object: &'v Value, pointer: &str) -> &'v str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Whether a Pod or Node has the condition `Ready`.
pub fn is_ready(object: &Value) -> bool {
    items(&object["status"]["conditions"]).any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// Tells background threads to end when it is dropped, so that no early return leaves them running.
pub struct StopOnDrop<'f>(pub &'f AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Calls `work` with a pause in between until `stop` is set.
pub fn repeat(stop: &AtomicBool, pause: Duration, mut work: impl FnMut()) {
    while !stop.load(Ordering::Relaxed) {
        work();
        clock::poll(pause, PAUSE, || stop.load(Ordering::Relaxed).then_some(()));
    }
}

impl Session {
    pub fn new(cluster: Cluster, interrupted: Arc<AtomicBool>) -> Session {
        Session { cluster, interrupted, begun: clock::now(), events: Mutex::default() }
    }

    /// Makes now the time zero of the timeline.
    pub fn begin(&mut self) {
        terminal::print("The timeline starts.");
        self.begun = clock::now();
        lock(&self.events).clear();
    }

    pub fn now_ms(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    pub fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    pub fn record(&self, at_ms: u64, kind: EventKind, text: String, nodes: Vec<String>) {
        let event = Event { at_ms, kind, text, nodes };
        terminal::event(&event);
        lock(&self.events).push(event);
    }

    pub fn note(&self, text: String) {
        self.record(self.now_ms(), EventKind::Note, text, Vec::new());
    }

    pub fn events(&self) -> Vec<Event> {
        lock(&self.events).clone()
    }

    pub fn sleep(&self, duration: Duration) -> Result<(), RunError> {
        let interrupted = clock::poll(duration, PAUSE / 5, || self.is_interrupted().then_some(()));
        interrupted.map_or(Ok(()), |()| Err(RunError::Interrupted))
    }

    /// Polls until `look` succeeds. On a timeout, the error holds what `look` saw last.
    pub fn wait<T>(
        &self,
        expected: &str,
        limit: Duration,
        mut look: impl FnMut() -> Result<Result<T, String>, RunError>,
    ) -> Result<T, RunError> {
        let (begun, limit) = (clock::now(), self.cluster.scaled(limit));
        loop {
            let seen = match look() {
                Ok(Ok(found)) => return Ok(found),
                Ok(Err(seen)) => seen,
                Err(error) => error.to_string(),
            };
            if begun.elapsed() >= limit {
                return Err(RunError::expected(format!("{expected} within {limit:?}"), seen));
            }
            self.sleep((begun.elapsed() / 10).clamp(PAUSE, PAUSE * 10))?;
        }
    }

    pub fn nodes_in(&self, states: &[NodeState]) -> Vec<String> {
        let nodes = self.cluster.nodes().into_iter();
        nodes.filter(|node| states.contains(&node.state)).map(|node| node.name).collect()
    }

    /// The standard output of a command that must succeed.
    pub fn ok(&self, node: &str, argv: &[&str]) -> Result<String, RunError> {
        Ok(self.cluster.run(node, argv, b"", COMMAND_LIMIT)?.ok()?)
    }

    /// The output of `skein ARGS -o json` on a node.
    pub fn json(&self, node: &str, args: &[&str]) -> Result<Value, RunError> {
        self.json_within(node, args, COMMAND_LIMIT)
    }

    pub fn json_within(&self, node: &str, args: &[&str], limit: Duration) -> Result<Value, RunError> {
        let argv = [&["skein"], args, &["-o", "json"]].concat();
        let output = self.cluster.run(node, &argv, b"", limit)?.ok()?;
        serde_json::from_str(&output)
            .map_err(|error| RunError::expected(format!("JSON from `{}`", argv.join(" ")), error.to_string()))
    }

    /// The node to send commands to: the leader, or else any node with a running agent.
    pub fn api_node(&self) -> Result<String, RunError> {
        let running = self.nodes_in(&[NodeState::Running]);
        let node =
            self.cluster.leader().filter(|leader| running.contains(leader)).or(running.first().cloned());
        node.ok_or_else(|| RunError::expected("a node with a running agent", "there is none"))
    }

    pub fn skein(&self, args: &[&str], stdin: &[u8], limit: Duration) -> Result<String, RunError> {
        Ok(self.cluster.run(&self.api_node()?, &[&["skein"], args].concat(), stdin, limit)?.ok()?)
    }

    /// Keeps the agents' logs and what decides where a request goes, because the nodes are about to vanish.
    pub fn keep_evidence(&self, directory: &std::path::Path) -> io::Result<()> {
        const EVIDENCE: [&str; 9] = [
            "skein cluster status",
            "skein get pods -A -o wide",
            "skein events -A",
            "skein get endpointslices -A -o yaml",
            "nft list table inet skein",
            "ip -d addr",
            "ip route show table all",
            "ip neigh; bridge fdb",
            "conntrack -L",
        ];
        let up = self.nodes_in(&[NodeState::Running, NodeState::AgentStopped]);
        for node in self.cluster.nodes() {
            if let Ok(log) = self.cluster.log(&node.name) {
                std::fs::write(directory.join(format!("{}.log", node.name)), log)?;
            }
            if !up.contains(&node.name) {
                continue;
            }
            let state = EVIDENCE.map(|line| {
                let output = self.cluster.run(&node.name, &["sh", "-c", line], b"", Duration::from_secs(5));
                format!("--- {line}\n{}\n", output.map_or_else(|e| e.to_string(), |o| o.stdout + &o.stderr))
            });
            std::fs::write(directory.join(format!("{}.txt", node.name)), state.concat())?;
        }
        Ok(())
    }
}
