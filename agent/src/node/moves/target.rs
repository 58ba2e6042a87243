//! The part of a move on the node that gets the volumes: fills the new directories, and commits the switch.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::skein_v1::{MovePhase, MoveProgress, MovedVolume, VolumeMove};
use api::typed::Pod;
use control::moves;
use tokio::sync::watch;
use tracing::{info, warn};

use super::tree::{Channel, CopyError, Progress, Receiver};
use super::{Filling, Mover, record, source, stream};
use crate::clock;
use crate::mesh::Class;
use crate::mesh::wire::Request;
use crate::node::worker::claims;
use crate::node::{disks, images};

/// After a pass that took less, the pods are stopped.
const SHORT_PASS_MS: u64 = 1_000;
const MAX_LIVE_PASSES: u32 = 5;
/// The pause before a broken stream is opened again.
const RECONNECT: Duration = Duration::from_millis(500);
/// How long the copy waits for each image of the pods.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between passes while the pods may not be stopped.
const BLOCKED: Duration = Duration::from_secs(2);

/// What the target keeps from one phase to the next.
#[derive(Default)]
pub struct Target {
    /// One for each volume, or none. A thread that writes to the new directories holds the lock.
    receivers: Arc<tokio::sync::Mutex<Vec<Receiver>>>,
    stop: watch::Sender<()>,
    progress: Arc<Progress>,
    passes: AtomicU32,
    waiting: Mutex<String>,
}

/// Interrupts the streams when dropped, unless the thread has ended.
struct Interrupt<'a>(Option<&'a watch::Sender<()>>);

impl Drop for Interrupt<'_> {
    fn drop(&mut self) {
        self.0.inspect(|stop| stop.send_replace(()));
    }
}

/// Whether another pass would not shorten the pods' downtime by much.
fn has_converged(passes: u32, previous_ms: u64, last_ms: u64) -> bool {
    last_ms < SHORT_PASS_MS || passes >= MAX_LIVE_PASSES || last_ms > previous_ms / 4 * 3
}

fn located(path: &Path, error: io::Error) -> CopyError {
    CopyError::Failed(format!("{} on the target: {error}", path.display()))
}

/// Only root can enter a new directory, until the copy gives it the source's mode.
fn open(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(path.parent().unwrap_or(path))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    File::open(path)
}

impl Target {
    pub fn progress(&self) -> MoveProgress {
        MoveProgress {
            bytes: self.progress.bytes.load(Relaxed),
            files: self.progress.files.load(Relaxed),
            total_bytes: self.progress.total_bytes.load(Relaxed),
            total_files: self.progress.total_files.load(Relaxed),
            passes: self.passes.load(Relaxed),
            waiting: self.waiting.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }

    fn wait_for(&self, what: &str) {
        *self.waiting.lock().unwrap_or_else(PoisonError::into_inner) = what.into();
    }

    /// Closes the streams. Afterwards, nothing writes to the new directories.
    pub async fn release(&self) {
        self.receivers.lock().await.clear();
    }

    /// Does the work of `Copying` or `Finishing`, and enters the next phase.
    pub async fn work(&self, mover: &Mover, seen: &VolumeMove) {
        // A switch that an earlier attempt or agent has proposed must not be applied while this one writes.
        let own = VolumeMove { attempt: seen.attempt + 1, ..seen.clone() };
        if !record::advance(&mover.cluster, seen, own.clone()).await {
            return;
        }
        if own.phase == MovePhase::Copying {
            self.wait_for("fetching the pods' images");
            fetch_images(mover, &own).await;
            self.wait_for("");
        }
        let (result, phase) = match (own.phase, &own.origin) {
            (MovePhase::Copying, None) => (self.copy_live(mover, &own).await, MovePhase::Stopping),
            (MovePhase::Copying, Some(_)) => (self.fill(mover, &own).await, MovePhase::Stopping),
            (_, None) => (self.pass(mover, &own, true).await, MovePhase::Moved),
            (_, Some(_)) => (self.each_directory(&own, sync).await, MovePhase::Moved),
        };
        if result.is_err() || phase == MovePhase::Moved {
            self.release().await;
        }
        let next = match result {
            Ok(()) => VolumeMove { phase, ..own.clone() },
            Err(error) => {
                warn!(id = own.id, %error, "a volume move has failed");
                // If the disk is full, the store may need this space to record the failure.
                if own.origin.is_none() || own.phase == MovePhase::Copying {
                    let _ = self.each_directory(&own, claims::remove).await;
                }
                moves::failed(&own, &error.to_string())
            }
        };
        record::advance(&mover.cluster, &own, next).await;
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Vec<Receiver>) -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, CopyError> {
        let mut receivers = self.receivers.clone().lock_owned().await;
        let mut interrupt = Interrupt(Some(&self.stop));
        // After an error, the streams are in the middle of a pass.
        let done = clock::blocking(move || work(&mut receivers).inspect_err(|_| receivers.clear())).await;
        interrupt.0 = None;
        done.map_err(io::Error::other)?
    }

    async fn each_directory(
        &self,
        record: &VolumeMove,
        act: fn(&Path) -> io::Result<()>,
    ) -> Result<(), CopyError> {
        let paths: Vec<PathBuf> = record.volumes.iter().map(|moved| moved.to_path.clone().into()).collect();
        self.on_thread(move |_| {
            paths.iter().try_for_each(|path| act(path).map_err(|error| located(path, error)))
        })
        .await
    }

    async fn fill(&self, mover: &Mover, record: &VolumeMove) -> Result<(), CopyError> {
        let fill =
            mover.fill.get().ok_or_else(|| CopyError::Failed("this agent cannot restore volumes".into()))?;
        let empty =
            |path: &Path| claims::remove(path).and_then(|()| claims::create_directory(path, true, None));
        self.each_directory(record, empty).await?;
        for MovedVolume { claim, to_path, .. } in &record.volumes {
            let filling = Filling {
                origin: record.origin.clone().unwrap_or_default(),
                claim: claim.clone(),
                directory: to_path.into(),
            };
            fill(filling).await.map_err(CopyError::Failed)?;
        }
        self.each_directory(record, sync).await
    }

    /// Repeats passes while they get shorter, and until the pods may be stopped.
    async fn copy_live(&self, mover: &Mover, record: &VolumeMove) -> Result<(), CopyError> {
        let mut previous_ms = u64::MAX;
        loop {
            let began = clock::millis();
            self.pass(mover, record, false).await?;
            let (passes, took_ms) = (self.passes.fetch_add(1, Relaxed) + 1, clock::millis() - began);
            let view = mover.cluster.store.view();
            // Without pods, nothing changes and nobody waits.
            if has_converged(passes, previous_ms, took_ms) || moves::to_stop(&view, record).is_empty() {
                let Err(reason) = source::delete_users(mover, &view, record, true).await else { break };
                self.wait_for(&reason);
                tokio::time::sleep(BLOCKED).await;
            }
            previous_ms = took_ms;
        }
        self.wait_for("");
        Ok(())
    }

    /// One pass over all volumes. It continues on new streams as long as each interruption is short.
    async fn pass(&self, mover: &Mover, record: &VolumeMove, is_final: bool) -> Result<(), CopyError> {
        let mut lost_since = None;
        loop {
            let began = clock::millis();
            for counter in [&self.progress.bytes, &self.progress.files] {
                counter.store(0, Relaxed);
            }
            let passed = match self.connect(mover, record).await {
                Ok(()) => {
                    self.on_thread(move |all| all.iter_mut().try_for_each(|one| pass(one, is_final))).await
                }
                Err(error) => Err(error),
            };
            let (bytes, now) = (self.progress.bytes.load(Relaxed), clock::millis());
            let Err(CopyError::Lost(why)) = passed else {
                info!(
                    id = record.id,
                    is_final,
                    bytes,
                    took_ms = now - began,
                    "a pass of a volume move has ended"
                );
                return passed;
            };
            let since = lost_since.filter(|_| is_final || bytes == 0).unwrap_or(now);
            let why = format!("the connection from {} to {} is lost: {why}", record.to, record.from);
            if now - since > moves::patience_ms(record.phase) {
                return Err(CopyError::Failed(why));
            }
            lost_since = Some(since);
            self.wait_for(&why);
            tokio::time::sleep(RECONNECT).await;
        }
    }

    /// Opens the streams unless they are open, and checks that the volumes fit.
    async fn connect(&self, mover: &Mover, record: &VolumeMove) -> Result<(), CopyError> {
        if !self.receivers.lock().await.is_empty() {
            return Ok(());
        }
        let source = mover.cluster.roster.by_name(&record.from);
        let source = source.ok_or_else(|| CopyError::Failed(format!("node {} was removed", record.from)))?;
        let mut channels: Vec<(PathBuf, Channel)> = Vec::new();
        for moved in &record.volumes {
            let request = Request::CopyVolume { id: record.id.clone(), volume: moved.volume.clone() };
            let opened = mover.cluster.mesh.open(source.node_id(), Class::Bulk, &request).await;
            let (send, receive) = opened.map_err(|error| CopyError::Lost(error.to_string()))?;
            channels
                .push((moved.to_path.clone().into(), stream::channel(send, receive, self.stop.subscribe())));
        }
        let progress = self.progress.clone();
        self.on_thread(move |receivers| {
            let (mut bytes, mut files, mut needed) = (0, 0, std::collections::BTreeMap::new());
            for (path, channel) in channels {
                let root = open(&path).map_err(|error| located(&path, error))?;
                let on_disk: &mut u64 = needed.entry(nix::sys::stat::fstat(&root)?.st_dev).or_default();
                let mut receiver =
                    Receiver::new(channel, root, disks::reserve_and_free(&path).0, progress.clone());
                let (source, copy) = receiver.survey()?;
                *on_disk += source.allocated_bytes.saturating_sub(copy.allocated_bytes);
                receiver.check_space(*on_disk)?;
                (bytes, files) = (bytes + source.bytes.saturating_sub(copy.bytes), files + source.files);
                receivers.push(receiver);
            }
            progress.total_bytes.store(bytes, Relaxed);
            progress.total_files.store(files, Relaxed);
            Ok(())
        })
        .await?;
        self.wait_for("");
        Ok(())
    }
}

/// Unpacks the pods' images, so that this is not part of their downtime. The pods report any failure later.
async fn fetch_images(mover: &Mover, record: &VolumeMove) {
    let view = mover.cluster.store.view();
    for pod in moves::to_stop(&view, record) {
        let spec = Pod::of(&pod).spec();
        for image in
            spec.containers().chain(spec.init_containers()).filter_map(|one| images::find(&view, one.image()))
        {
            let images = mover.images.clone();
            let _ =
                tokio::time::timeout(IMAGE_TIMEOUT, clock::spawn(async move { images.ensure(&image).await }))
                    .await;
        }
    }
}

fn sync(path: &Path) -> io::Result<()> {
    Ok(nix::unistd::syncfs(File::open(path)?)?)
}

fn pass(receiver: &mut Receiver, is_final: bool) -> Result<(), CopyError> {
    receiver.pass(is_final)?;
    if is_final && receiver.survey().map(|(source, copy)| source.digest != copy.digest)? {
        let why = "the copy differs from the volume after the final pass: check that no process on either node writes to their directories";
        return Err(CopyError::Failed(why.into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_are_repeated_only_while_they_are_long_and_get_shorter() {
        assert!(!has_converged(1, u64::MAX, 60_000) && !has_converged(2, 60_000, 5_000));
        assert!(has_converged(1, u64::MAX, 300) && has_converged(3, 5_000, 4_500));
        assert!(has_converged(MAX_LIVE_PASSES, 60_000, 5_000));
    }
}
