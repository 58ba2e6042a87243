//! Finds the directories of the volumes that a backup reads, and notices when one leaves this node.

use std::path::PathBuf;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store;
use agent_disks::volumes::replicated;
use agent_pods::pods::claims;
use api::typed::PersistentVolume;
use api::{Object, replication};
use control::directory::{provisioned_path, volume_node};
use raft_store::View;

use crate::backups::volume_jobs::instant::StagedVolume;
use crate::backups::{BackupError, Backups};
use crate::replication::capacity;

/// How often a replicated volume that is being read is checked for being mounted.
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A volume, and the directory with its data on this node.
pub struct Source {
    pub volume: Object,
    pub path: PathBuf,
}

impl Source {
    pub fn name(&self) -> &str {
        self.volume.name()
    }

    fn is_replicated(&self) -> bool {
        replication::is_replicated(&self.volume)
    }

    pub fn is_mounted_by(&self, pod: &Object) -> bool {
        let claim = PersistentVolume::of(&self.volume).spec().claim_ref();
        pod.namespace() == claim.namespace() && claims::is_mounted_by(pod, claim.name())
    }

    /// Its temporary copy goes to the disk that its class has chosen.
    pub fn staged(&self, cluster: &Cluster) -> StagedVolume {
        let name = format!(".backup-{}", self.name());
        let directory = if self.is_replicated() {
            capacity::parent_directory(cluster, replication::class_directory(&self.volume)).join(name)
        } else {
            self.path.with_file_name(name)
        };

        StagedVolume { source: self.path.clone(), directory }
    }
}

impl Backups {
    pub(super) fn locate(&self, view: &View, name: &str) -> Result<Source, BackupError> {
        let volume = store::get(view, PersistentVolume::KIND, "", name).ok_or_else(gone_error)?;
        let is_removable = volume.is_deleting() && volume.finalizers().len() <= 1;
        if is_removable || volume_node(&volume) != Some(self.cluster.name()) {
            return Err(gone_error());
        }

        let path = if replication::is_replicated(&volume) {
            replicated::data_path(&self.cluster, &volume).map_err(|why| {
                BackupError::Invalid(format!("it is not mounted on {}: {why}", self.cluster.name()))
            })?
        } else {
            provisioned_path(&volume).map(PathBuf::from).ok_or_else(gone_error)?
        };

        Ok(Source { volume, path })
    }

    /// Runs work that reads these volumes, and fails unless they were on this node throughout.
    pub(super) async fn read_sources<T>(
        &self,
        sources: &[&Source],
        work: impl Future<Output = T>,
    ) -> Result<T, BackupError> {
        let has_replicated = sources.iter().any(|source| source.is_replicated());
        let output = tokio::select! {
            output = work => output,
            // A reader keeps the file system busy, so it must end before the volume can leave this node.
            error = self.until_gone(sources), if has_replicated => return Err(error),
        };

        // A directory that was being removed would give a copy that lacks files, and a deposed primary an outdated one.
        let view = if has_replicated { self.linearizable_view().await? } else { self.cluster.store.view() };
        self.check_present(&view, sources)?;

        Ok(output)
    }

    fn check_present(&self, view: &View, sources: &[&Source]) -> Result<(), BackupError> {
        for source in sources {
            if self.locate(view, source.name())?.path != source.path {
                return Err(gone_error());
            }
        }
        Ok(())
    }

    async fn until_gone(&self, sources: &[&Source]) -> BackupError {
        loop {
            if let Err(error) = self.check_present(&self.cluster.store.view(), sources) {
                return error;
            }
            tokio::time::sleep(MOUNT_CHECK_INTERVAL).await;
        }
    }
}

fn gone_error() -> BackupError {
    BackupError::Invalid("it was moved or deleted during the backup".into())
}
