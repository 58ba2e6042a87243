//! Makes and removes the temporary copies from which volumes are saved as of one instant.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cluster::events::Report;
use agent_cluster::{clock, store};
use agent_disks::volumes::{self, jobs::Remove};
use agent_pods::pods::claims;
use api::typed::{PersistentVolume, Pod};
use images::{durable, files};
use jiff::Timestamp;
use runtime::FreezeError;
use runtime::state::PodState;
use tracing::warn;

use super::sources::Source;
use crate::backups::volume_jobs::instant::{StageVolumes, StagedVolume};
use crate::backups::{BackupError, Backups, on_disk};

/// The file that lists the directories of temporary copies, below the data directory.
const STAGING_FILE: &str = "restic/staging.json";

/// Copies of volumes that are all of the same instant.
pub struct Staged {
    /// By the volume's name.
    pub paths: BTreeMap<String, PathBuf>,
    pub time: Timestamp,
    pub paused: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    #[error(
        "the changes could not be copied within a pause of {0:?}: allow a longer one with the claim's annotation \
         skein.dev/backup-max-pause, or use a pre-backup command"
    )]
    TooSlow(Duration),
    #[error("the pods could not be kept paused: {0}")]
    Pause(FreezeError),
    #[error("the temporary copy was removed, because its disk was running low: free space there")]
    Displaced,
    #[error(transparent)]
    Copy(#[from] io::Error),
    #[error(transparent)]
    Other(#[from] BackupError),
}

impl Backups {
    /// Pauses the volumes' pods once, for `limit` at most. Whatever the result, [`Backups::remove_staged`] must follow.
    pub(super) async fn stage(&self, sources: &[&Source], limit: Duration) -> Result<Staged, StagingError> {
        let staged_volumes: Vec<StagedVolume> =
            sources.iter().map(|source| source.staged(&self.cluster)).collect();
        let names = sources.iter().map(|source| source.name().to_string());
        let paths = names.zip(staged_volumes.iter().map(StagedVolume::copy)).collect();
        self.record_staged(staged_volumes.iter().map(|volume| volume.directory.clone()).collect()).await?;

        let (mut helper, _) = volumes::start_job(StageVolumes(staged_volumes)).await?;
        helper.receive::<()>().await?;

        let pods = self.pods_using(sources).await;
        let uids = pods.iter().map(|pod| pod.spec.uid.clone()).collect();
        let last_pass = async {
            let time = clock::agreed();
            helper.send(&()).await?;
            helper.finish::<()>().await.map(|()| time)
        };

        match self.runtime.while_frozen(&uids, limit, last_pass).await {
            Ok((time, paused)) => {
                self.report_pause(&pods, paused);
                Ok(Staged { paths, time: time?, paused })
            }
            Err(FreezeError::LimitReached) => {
                self.report_pause(&pods, limit);
                Err(StagingError::TooSlow(limit))
            }
            Err(error) => Err(StagingError::Pause(error)),
        }
    }

    /// Includes those whose objects were deleted while they still run.
    async fn pods_using(&self, sources: &[&Source]) -> Vec<PodState> {
        let uses = |pod: &PodState, source: &Source| {
            let claim = PersistentVolume::of(&source.volume).spec().claim_ref();
            claims::may_use(&self.runtime, pod, claim.namespace(), claim.name())
        };

        let mut pods = self.runtime.pods().await;
        pods.retain(|pod| !pod.released && sources.iter().any(|source| uses(pod, source)));
        pods
    }

    fn report_pause(&self, pods: &[PodState], paused: Duration) {
        let view = self.cluster.store.view();
        let message = format!("Paused for {} ms to back up its volumes", paused.as_millis());

        for PodState { spec, .. } in pods {
            if let Some(pod) = store::get(&view, Pod::KIND, &spec.namespace, &spec.name) {
                Report::normal(Pod::KIND, &pod, "PausedForBackup", &message)
                    .send_in_background(&self.cluster);
            }
        }
    }

    async fn record_staged(&self, mut directories: BTreeSet<PathBuf>) -> Result<(), BackupError> {
        on_disk(&self.data_path(STAGING_FILE), move |path| {
            directories.extend(read_directories(path)?);
            durable::write_json(path, &directories)
        })
        .await
    }

    /// Removes all temporary copies, also those of an earlier agent. The caller must hold [`Backups::saving`].
    pub(super) async fn remove_staged(&self) {
        for failure in remove_recorded(&self.data_path(STAGING_FILE)).await {
            warn!("{failure}; will retry");
        }
    }
}

/// Removes the temporary copies that a stopped agent has left. Returns the failures.
pub async fn remove_temporary_copies(data: &Path) -> Vec<String> {
    remove_recorded(&data.join(STAGING_FILE)).await
}

async fn remove_recorded(record: &Path) -> Vec<String> {
    let directories = match on_disk(record, read_directories).await {
        Ok(directories) => directories,
        Err(error) => return vec![format!("cannot list a backup's temporary copies: {error}")],
    };

    let mut failures = Vec::new();
    for directory in &directories {
        if let Err(error) = volumes::run_job(Remove(directory.clone())).await {
            failures
                .push(format!("cannot remove a backup's temporary copy {}: {error}", directory.display()));
        }
    }

    if !directories.is_empty() && failures.is_empty() {
        let _ = on_disk(record, files::remove_file).await;
    }

    failures
}

fn read_directories(record: &Path) -> io::Result<BTreeSet<PathBuf>> {
    match std::fs::read(record) {
        // A power cut can leave a new record incomplete, before any of its directories exists.
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}
