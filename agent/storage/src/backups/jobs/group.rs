//! Saves a group of volumes: from copies of one instant if their pods may be paused, and otherwise in place.
//!
//! The pods' hooks surround whatever reads the volumes themselves. The copies are uploaded afterwards.

use std::path::Path;

use agent_cluster::clock;
use agent_cluster::store::read_object;
use agent_disks::volumes::run_job;
use api::Object;
use api::skein_v1::{Consistency, VolumeCopy};
use tracing::debug;

use super::sources::Source;
use super::staging::{Staged, StagingError};
use super::{Reply, SavedVolumes, unless_cancelled};
use crate::backups::restic::{Restic, Saved};
use crate::backups::selection::{Group, Pause, claim_label};
use crate::backups::volume_jobs::instant::{Observation, Observe, WaitForLowSpace};
use crate::backups::{BackupError, Backups, catalog};

pub struct GroupBackup<'a> {
    pub backups: &'a Backups,
    pub restic: &'a Restic,
    pub id: &'a str,
    pub group: &'a Group,
}

impl GroupBackup<'_> {
    pub async fn save(&self, reply: &mut Reply) -> Result<SavedVolumes, BackupError> {
        let mut saved = SavedVolumes::default();
        let mut sources = Vec::new();
        for name in &self.group.volumes {
            match self.backups.locate(&self.backups.cluster.store.view(), name) {
                Ok(source) => sources.push(source),
                Err(error) => saved.insert(name, Err(error)),
            }
        }

        let pause = self.group.pause.as_ref();
        let Some(staged) = self.read_between_hooks(&sources, pause, &mut saved, reply).await? else {
            return Ok(saved);
        };

        let upload = async { Ok(self.upload_staged(&sources, &staged, &mut saved).await) };
        if let Err(error) = unless_cancelled(reply, upload).await? {
            self.give_up_pause(&sources, &error, &mut saved).await;
            self.read_between_hooks(&sources, None, &mut saved, reply).await?;
        }

        Ok(saved)
    }

    async fn read_between_hooks(
        &self,
        sources: &[Source],
        pause: Option<&Pause>,
        saved: &mut SavedVolumes,
        reply: &mut Reply,
    ) -> Result<Option<Staged>, BackupError> {
        let read = |key: &String| read_object(self.backups.cluster.store.view().get(key.as_bytes())?);
        let pods: Vec<Object> = self.group.pods.iter().filter_map(read).collect();

        let hooks = self.backups.run_pre_hooks(&pods).await?;
        saved.warnings.extend(hooks.warnings);

        let staged = if let Some(why) = hooks.failure {
            saved.copies.extend(sources.iter().map(|source| (source.name().into(), Err(why.clone()))));
            Ok(None)
        } else {
            unless_cancelled(reply, async {
                Ok(self.read(sources, pause, &hooks.prepared_pods, saved).await)
            })
            .await
        };

        saved.warnings.extend(self.backups.run_post_hooks(&pods).await);
        staged
    }

    /// Stages the volumes that the pause is for, and saves in place whatever is not staged.
    async fn read(
        &self,
        sources: &[Source],
        pause: Option<&Pause>,
        prepared_pods: &[&Object],
        saved: &mut SavedVolumes,
    ) -> Option<Staged> {
        let (to_stage, mut in_place): (Vec<_>, Vec<_>) = sources
            .iter()
            .partition(|source| pause.is_some_and(|pause| pause.volumes.contains(source.name())));

        let mut staged = None;
        if let Some(pause) = pause
            && !to_stage.is_empty()
        {
            let staging = self.backups.read_sources(&to_stage, self.backups.stage(&to_stage, pause.limit));
            match staging.await.map_err(StagingError::from).flatten() {
                Ok(copies) => staged = Some(copies),
                Err(error) => {
                    self.give_up_pause(sources, &error, saved).await;
                    in_place.extend(to_stage);
                }
            }
        }

        self.save_in_place(&in_place, prepared_pods, saved).await;
        staged
    }

    async fn give_up_pause(&self, sources: &[Source], error: &StagingError, saved: &mut SavedVolumes) {
        self.backups.remove_staged().await;

        let affected = sources
            .iter()
            .filter(|source| self.group.pause.iter().any(|pause| pause.volumes.contains(source.name())));
        let claims = affected.map(|source| claim_label(&source.volume)).collect::<Vec<_>>().join(", ");
        let node = self.backups.cluster.name();
        saved
            .warnings
            .push(format!("{claims:.300} on {node} could not be copied as of one instant: {error}"));
    }

    /// Fails if the copies have to make room for other data.
    async fn upload_staged(
        &self,
        sources: &[Source],
        staged: &Staged,
        saved: &mut SavedVolumes,
    ) -> Result<(), StagingError> {
        let as_of_pause = |copy| VolumeCopy {
            time: staged.time,
            consistency: Some(Consistency::Instant),
            paused_ms: u64::try_from(staged.paused.as_millis()).ok(),
            ..copy
        };

        let uploads = async {
            for source in sources {
                if let Some(path) = staged.paths.get(source.name()) {
                    saved.insert(source.name(), self.upload(source, path).await.map(as_of_pause));
                }
            }
        };

        tokio::select! {
            () = uploads => Ok(()),
            Ok(()) = run_job(WaitForLowSpace(staged.paths.values().cloned().collect())) => Err(StagingError::Displaced),
        }
    }

    async fn save_in_place(&self, sources: &[&Source], prepared_pods: &[&Object], saved: &mut SavedVolumes) {
        // Each is observed for the whole time, because a pod's volumes must also match each other.
        let mut observations = Vec::new();
        for source in sources {
            observations.push(self.observe(source, None).await);
        }

        for source in sources {
            let copy = self.backups.read_sources(&[source], self.upload(source, &source.path)).await;
            saved.insert(source.name(), copy.flatten());
        }

        for (source, before) in sources.iter().zip(observations) {
            let Some(Ok(copy)) = saved.copies.get_mut(source.name()) else { continue };
            let after = self.observe(source, before).await;
            let may_change = self.group.may_change.contains(source.name())
                || prepared_pods.iter().any(|pod| source.is_mounted_by(pod));

            copy.consistency =
                before.zip(after).and_then(|(before, after)| consistency(before, after, may_change));
        }
    }

    /// A volume that cannot be observed is saved all the same.
    async fn observe(&self, source: &Source, before: Option<Observation>) -> Option<Observation> {
        let job = Observe { path: source.path.clone(), before };
        let result = self.backups.read_sources(&[source], run_job(job)).await.ok()?;
        result
            .inspect_err(|error| debug!(volume = source.name(), %error, "cannot check a volume for changes"))
            .ok()
    }

    async fn upload(&self, source: &Source, path: &Path) -> Result<VolumeCopy, BackupError> {
        let mut tags = catalog::tags(&self.backups.cluster.identity.cluster, self.id, catalog::VOLUME_KIND);
        tags.push(format!("claim={}", claim_label(&source.volume)));

        let time = clock::agreed();
        let Saved { snapshot, bytes } = self.restic.save(path, &tags, &[]).await?;
        Ok(VolumeCopy { snapshot, time, bytes, ..VolumeCopy::default() })
    }
}

fn consistency(before: Observation, after: Observation, may_change: bool) -> Option<Consistency> {
    if before.fingerprint == after.fingerprint {
        before.sees_all_writes.then_some(Consistency::Unchanged)
    } else if may_change {
        Some(Consistency::Tolerated)
    } else {
        Some(Consistency::Changed)
    }
}
