//! Chaos test of the store on real processes. Clients switch between agents while seeded faults kill, pause
//! and partition them. The history is then verified by the simulator's checkers.
//!
//! The history of a failed run is saved to a file that `testbed judge` can check again.

pub mod checker;
mod clients;
mod cluster;
mod faults;
pub mod history;

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::{HostError, TestbedError, clock};
use clients::Clients;
use cluster::Cluster;
pub use faults::AppliedVoterChanges;
use faults::FaultInjector;
use history::History;

const CLIENT_COUNT: u64 = 8;

/// A run could not be completed, or found a violation.
#[derive(Debug, thiserror::Error)]
pub enum ChaosError {
    #[error(transparent)]
    Testbed(#[from] TestbedError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error("{path}: {cause}", path = path.display())]
    File { path: PathBuf, cause: std::io::Error },
    #[error("{what}: timed out after {timeout:?}")]
    Timeout { what: String, timeout: Duration },
    #[error("{0}")]
    Unexpected(String),
    #[error("seed {seed}: {what}; the history is in {path}", path = path.display())]
    Violation { seed: u64, what: String, path: PathBuf },
}

/// The settings of a chaos run.
#[derive(Debug, Clone)]
pub struct ChaosConfig {
    pub directory: PathBuf,
    pub hosts: usize,
    /// The number of voters. `None` uses the automatic count.
    pub voters: Option<usize>,
    pub seconds: u64,
    pub seed: u64,
}

/// The report of a run that found no violation.
#[derive(Debug)]
pub struct Report {
    pub text: String,
    /// The number of distinct voter sets that were observed.
    pub voter_sets: usize,
    pub voter_changes: AppliedVoterChanges,
}

/// Runs the test and checks its history.
pub fn run(config: &ChaosConfig) -> Result<Report, ChaosError> {
    let cluster = Cluster::start(config.hosts, config.voters, &config.directory.join("bed"))?;
    let start_revision = current_revision(&cluster)?;
    let clients = Clients::new(
        &cluster,
        History { seed: config.seed, hosts: config.hosts, start_revision, ..History::default() },
    );

    let injection_result = clock::threads(|scope| {
        for number in 0..CLIENT_COUNT {
            let clients = &clients;
            scope.spawn(move || clients.send_requests(number));
        }

        for number in 0..2 {
            let clients = &clients;
            scope.spawn(move || clients.watch_continuously(number));
            scope.spawn(move || clients.watch_near_latest(number));
        }

        let injection_result = inject_faults(config, &cluster, &clients);
        clients.stop.store(true, Ordering::Relaxed);
        injection_result
    });

    let mut history = clients.into_history();
    history.calls.sort_by_key(|call| call.called);

    let fault_count = history.faults.len();
    let (counts, mut violations) = checker::check(&history);
    let (voter_sets, voter_changes) = match &injection_result {
        Ok(result) => *result,
        Err(error) => {
            violations.push(error.to_string());
            (0, AppliedVoterChanges::default())
        }
    };

    if let Some(first_violation) = violations.first() {
        let path = config.directory.join(format!("history-{}.json", config.seed));
        save(&history, &path)?;
        let what = format!("{} violations, the first: {first_violation}", violations.len());
        return Err(ChaosError::Violation { seed: config.seed, what, path });
    }

    let AppliedVoterChanges { drained, pinned } = voter_changes;
    let text = format!(
        "seed {}: {} hosts, {} voters in {voter_sets} sets, {} s, {fault_count} faults; \
         Obeyed {{ drained: {drained}, pinned: {pinned} }}; {counts:?}: no violations",
        config.seed, config.hosts, cluster.voter_count, config.seconds
    );

    Ok(Report { text, voter_sets, voter_changes })
}

/// Checks a saved history.
pub fn check_saved_history(path: &Path) -> Result<String, ChaosError> {
    let file_error = |cause| ChaosError::File { path: path.to_owned(), cause };
    let text = std::fs::read(path).map_err(file_error)?;
    let history: History = serde_json::from_slice(&text).map_err(|error| file_error(error.into()))?;
    let (counts, violations) = checker::check(&history);
    Ok(format!("{counts:?}\n{}", violations.join("\n")))
}

/// Injects faults until the time is up, then waits for the cluster to recover. Returns the number of distinct voter
/// sets, and which voter changes took effect.
fn inject_faults(
    config: &ChaosConfig,
    cluster: &Cluster,
    clients: &Clients<'_>,
) -> Result<(usize, AppliedVoterChanges), ChaosError> {
    let end = clock::now() + Duration::from_secs(config.seconds);
    let mut injector = FaultInjector::new(cluster, clients, config.seed);
    while clock::now() < end {
        injector.inject_one()?;
    }

    cluster.testbed.heal()?;
    injector.restore_voters()?;
    clients.stop_requests.store(true, Ordering::Relaxed);
    cluster.wait_until(
        "with everything healed, writes succeed everywhere and all agents list the same",
        || clients.has_recovered(),
    )?;
    cluster.wait_until("with everything healed, the original number of voters is restored", || {
        cluster.has_all_voters()
    })?;

    Ok((injector.voter_sets.len(), injector.voter_changes))
}

/// The latest revision before the clients start.
fn current_revision(cluster: &Cluster) -> Result<u64, ChaosError> {
    let read = || {
        let list = cluster.api(0)?.get("/api/v1/namespaces/default/configmaps").ok()?;
        list["metadata"]["resourceVersion"].as_str()?.parse().ok()
    };
    let timeout = ChaosError::Timeout { what: "a first list".into(), timeout: Duration::from_secs(10) };
    clock::poll(Duration::from_secs(10), Duration::from_millis(50), read).ok_or(timeout)
}

fn save(history: &History, path: &Path) -> Result<(), ChaosError> {
    let file_error = |cause| ChaosError::File { path: path.to_owned(), cause };
    let text = serde_json::to_vec(history).map_err(|error| file_error(error.into()))?;
    std::fs::write(path, text).map_err(file_error)
}
