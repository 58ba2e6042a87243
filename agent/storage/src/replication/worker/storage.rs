//! The loop of a worker that formats, mounts, unmounts and grows the volume.

use std::io;

use agent_cluster::clock;
use agent_disks::volumes;
use control::replication::storage::{self, Action};
use tracing::{info, warn};

use super::retries::Retries;
use super::{Progress, Snapshot, Worker};
use crate::replication::files;

/// Runs until it is dropped.
pub async fn run(worker: &Worker<'_>) {
    let mut snapshots = worker.snapshots.subscribe();
    let mut retries = Retries::default();

    while snapshots.changed().await.is_ok() {
        let Some(snapshot) = snapshots.borrow_and_update().clone() else { continue };

        match pass(worker, &snapshot).await {
            Ok(false) => {
                retries.settle();
                report_problem(worker, &snapshot, None).await;
                continue;
            }
            Ok(true) => {}
            Err(error) => {
                warn!(%error, "cannot update the file system of a replicated volume");
                let delay = retries.record_failure(&error);
                if retries.problem().is_some() {
                    report_problem(worker, &snapshot, retries.problem()).await;
                }
                tokio::time::sleep(delay).await;
            }
        }

        // Only an observation from after these actions is of use.
        snapshots.mark_unchanged();
        worker.wake.notify_one();
    }
}

/// Returns whether there was anything to do.
async fn pass(worker: &Worker<'_>, snapshot: &Snapshot) -> io::Result<bool> {
    let actions = storage::plan(snapshot.record(), &worker.facts(snapshot)?);
    for action in &actions {
        if perform(worker, snapshot, action).await? == Progress::Interrupted {
            break;
        }
    }

    Ok(!actions.is_empty())
}

async fn perform(worker: &Worker<'_>, snapshot: &Snapshot, action: &Action) -> io::Result<Progress> {
    let engine = &worker.engine;
    let started_ms = clock::millis();

    match action {
        Action::Commit(record) => return Ok(worker.commit(snapshot.stored()?, record).await),
        Action::GrowFiles => {
            let location = worker.location(snapshot)?;
            volumes::run_job(files::Grow { directory: location.directory, size: location.size }).await
        }
        Action::Format => engine.format(snapshot.stored()?.record.size).await,
        Action::Mount => engine.mount().await,
        Action::Unmount => engine.unmount().await,
        Action::GrowFileSystem => engine.grow_file_system(snapshot.stored()?.record.size).await,
    }?;

    info!(?action, took_ms = clock::millis() - started_ms, "changed the file system of a replicated volume");
    Ok(Progress::Continued)
}

async fn report_problem(worker: &Worker<'_>, snapshot: &Snapshot, problem: Option<String>) {
    let Some(stored) = &snapshot.stored else { return };
    let mut record = stored.record.clone();
    if let Some(own) = record.replica_on_mut(worker.node()) {
        own.storage_problem = problem;
    }

    if record != stored.record {
        worker.commit(stored, &record).await;
    }
}
