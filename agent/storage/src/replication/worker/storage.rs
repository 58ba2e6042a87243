//! The loop of a worker that formats, mounts, unmounts, grows and repairs the volume, and reports its damage.

use std::io;
use std::time::Duration;

use agent_cluster::clock;
use agent_disks::volumes;
use api::replication::{Damage, Record, Repair, RepairOutcome, ReplicaState};
use control::features;
use control::replication::stalls::{STALL_TIMEOUT_MS, StallDetector};
use control::replication::storage::{self, Action};
use tracing::{info, warn};

use super::retries::Retries;
use super::{POLL_INTERVAL, Progress, Snapshot, Worker};
use crate::replication::{files, users};

/// The kernel sends no event for damage.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
/// How often a repair tries to get the device for itself, at [`POLL_INTERVAL`].
const REPAIR_ATTEMPTS: u32 = 30;

struct Storage<'a> {
    worker: &'a Worker<'a>,
    retries: Retries,
    is_mounting: bool,
    stalls: StallDetector,
    last_damage: Option<Damage>,
    /// If the commit of a repair's outcome loses to another, only the commit is repeated.
    last_repair: Option<Repair>,
}

/// Runs until it is dropped.
pub async fn run(worker: &Worker<'_>) {
    let mut snapshots = worker.snapshots.subscribe();
    let mut storage = Storage {
        worker,
        retries: Retries::default(),
        is_mounting: false,
        stalls: StallDetector::default(),
        last_damage: None,
        last_repair: None,
    };

    loop {
        if tokio::time::timeout(INSPECTION_INTERVAL, snapshots.changed()).await.is_err() {
            if storage.inspect().ok() != Some(storage.last_damage) {
                worker.wake.notify_one();
            }
            continue;
        }
        let Some(snapshot) = snapshots.borrow_and_update().clone() else { continue };

        match storage.pass(&snapshot).await {
            Ok(false) => {
                storage.retries.settle();
                if storage.report(&snapshot).await == Progress::Continued {
                    continue;
                }
            }
            Ok(true) => {}
            Err(error) => {
                warn!(%error, "cannot update the file system of a replicated volume");
                let delay = storage.retries.record_failure(&error);
                if storage.retries.problem().is_some() {
                    storage.report(&snapshot).await;
                }
                tokio::time::sleep(delay).await;
            }
        }

        // Only an observation from after these actions is of use.
        snapshots.mark_unchanged();
        worker.wake.notify_one();
    }
}

impl Storage<'_> {
    fn inspect(&mut self) -> io::Result<Option<Damage>> {
        let engine = &self.worker.engine;
        let is_stalled = self.stalls.observe(clock::millis(), engine.write_counters()?);

        Ok(engine.damage()?.or(is_stalled.then_some(Damage::StalledWrites)))
    }

    /// Returns whether there was anything to do.
    async fn pass(&mut self, snapshot: &Snapshot) -> io::Result<bool> {
        let facts = self.worker.facts(snapshot)?;
        let actions = storage::plan(snapshot.record(), &facts);
        self.is_mounting = actions.contains(&Action::Mount);
        self.last_damage = self.inspect()?;

        for action in &actions {
            if self.perform(snapshot, action).await? == Progress::Interrupted {
                break;
            }
        }
        if actions.is_empty() && facts.is_mounted {
            self.worker.engine.correct_mount_options().await?;
        }

        Ok(!actions.is_empty())
    }

    async fn perform(&mut self, snapshot: &Snapshot, action: &Action) -> io::Result<Progress> {
        let worker = self.worker;
        let engine = &worker.engine;
        let started_ms = clock::millis();

        match action {
            Action::Commit(record) => return Ok(worker.commit(snapshot.stored()?, record).await),
            Action::Repair(id) => return self.repair(snapshot, *id).await,
            Action::GrowFiles => {
                let location = worker.location(snapshot)?;
                volumes::run_job(files::Grow { directory: location.directory, size: location.size }).await
            }
            Action::Format => engine.format(snapshot.stored()?.record.size).await,
            Action::Mount => engine.mount().await,
            Action::Unmount => engine.unmount().await,
            Action::GrowFileSystem => engine.grow_file_system(snapshot.stored()?.record.size).await,
        }?;

        info!(
            ?action,
            took_ms = clock::millis() - started_ms,
            "changed the file system of a replicated volume"
        );
        Ok(Progress::Continued)
    }

    /// A failure is an outcome too. Retries would keep the volume from its pods without end.
    async fn repair(&mut self, snapshot: &Snapshot, id: u64) -> io::Result<Progress> {
        if self.last_repair.as_ref().is_none_or(|repair| repair.id != id) {
            let result = release_and_repair(self.worker, snapshot).await;
            let outcome = result.unwrap_or_else(|error| RepairOutcome::Failed(error.to_string()));
            self.last_repair = Some(Repair { id, outcome: Some(outcome) });
        }

        let stored = snapshot.stored()?;
        let mut record = Record { repair: self.last_repair.clone(), ..stored.record.clone() };

        // The next inspection reports any damage that is left.
        let outcome = self.last_repair.as_ref().and_then(|repair| repair.outcome.as_ref());
        if !matches!(outcome, Some(RepairOutcome::Failed(_)))
            && record.primary.damage == Some(Damage::FileSystem)
        {
            record.primary.damage = None;
            record.primary.storage_problem = None;
            self.retries.settle();
        }

        Ok(self.worker.commit(stored, &record).await)
    }

    /// Is interrupted if the record had to change.
    async fn report(&self, snapshot: &Snapshot) -> Progress {
        let Some(stored) = &snapshot.stored else { return Progress::Continued };
        let mut record = stored.record.clone();

        // What is known about a copy's files does not apply to those that replace them.
        if let Some(own) = record.replica_on_mut(self.worker.node())
            && own.state != ReplicaState::New
        {
            let failure = self.retries.problem();
            let mount_damage = (self.is_mounting && failure.is_some()).then_some(Damage::FileSystem);

            own.storage_problem = self.last_damage.map(describe).or(failure);
            if self.worker.host.cluster.store.view().version() >= features::VOLUME_REPAIRS {
                own.damage = self.last_damage.or(mount_damage);
            }
        }
        if record == stored.record {
            return Progress::Continued;
        }

        self.worker.commit(stored, &record).await;
        Progress::Interrupted
    }
}

async fn release_and_repair(worker: &Worker<'_>, snapshot: &Snapshot) -> io::Result<RepairOutcome> {
    let engine = &worker.engine;

    for _ in 0..REPAIR_ATTEMPTS {
        users::kill(&worker.host.runtime, snapshot.claim.as_ref(), engine.minor()?).await?;
        if engine.unmount().await.is_ok()
            && let Some(outcome) = engine.repair().await?
        {
            return Ok(outcome);
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Err(io::Error::other(
        "a process outside its pods uses it, such as a backup or a shell: try again when that has ended",
    ))
}

fn describe(damage: Damage) -> String {
    match damage {
        Damage::FileSystem => "its file system has errors: run 'skein volume repair'".into(),
        Damage::DeletedFiles => "the copy's files were deleted, so it would not survive a reboot".into(),
        Damage::StalledWrites => format!(
            "no write has completed for {} seconds: check the disks and the kernel's log on both nodes",
            STALL_TIMEOUT_MS / 1000
        ),
    }
}
