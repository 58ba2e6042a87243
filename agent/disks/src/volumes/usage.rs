//! Measures this node's volumes, and publishes the figures in their PersistentVolumes.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::read_unversioned;
use api::typed::PersistentVolume;
use api::volume_usage::{ANNOTATION, NEARLY_FULL_PERCENT, VolumeUsage};
use api::{Object, keys, replication};
use control::{directory, features};
use raft_store::{Entry, View};
use runtime::helper::Job;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::jobs::Space;
use super::{group_by_parent, on_node, replicated, run_job};

/// The least time before each round. A node that has just started has more urgent work.
const MIN_DELAY: Duration = Duration::from_secs(15);
const DIRECTORY_PAUSE: Duration = Duration::from_secs(45);
/// The pause after a walk is this many times its duration, so that a million files cost little.
const PAUSE_FACTOR: u32 = 200;
/// ext4 refuses writes before the last blocks are used.
const MIN_FREE_BYTES: u64 = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Layout {
    /// It shares a file system, so its files have to be added up.
    Directory,
    FileSystem,
}

impl Layout {
    /// `None` unless skein has provisioned the volume on a disk.
    fn of(volume: &Object) -> Option<Layout> {
        if replication::is_replicated(volume) {
            return Some(Layout::FileSystem);
        }

        directory::provisioned_path(volume).map(|_| Layout::Directory)
    }

    fn path(self, cluster: &Cluster, volume: &Object) -> Option<PathBuf> {
        match self {
            Layout::Directory => directory::provisioned_path(volume).map(PathBuf::from),
            Layout::FileSystem => replicated::data_path(cluster, volume).ok(),
        }
    }

    /// `data` is the agent's data directory.
    fn measure(self, path: &Path, data: &Path) -> Option<VolumeUsage> {
        if self == Layout::Directory && path.try_exists().is_ok_and(|exists| !exists) {
            return Some(VolumeUsage { is_missing: true, ..VolumeUsage::default() });
        }

        let space = Space::of(path)?;
        let percent = used_percent(&space);

        Some(match self {
            Layout::Directory => VolumeUsage {
                bytes: runtime::disk_usage(path).bytes,
                // Some file systems report no size.
                is_disk_nearly_full: space.capacity > 0
                    && percent >= NEARLY_FULL_PERCENT
                    && is_on_other_disk(path, data),
                ..VolumeUsage::default()
            },
            Layout::FileSystem => {
                VolumeUsage { bytes: space.used, percent: Some(percent), ..VolumeUsage::default() }
            }
        })
    }
}

/// Whether both paths exist, in different file systems.
pub fn is_on_other_disk(path: &Path, reference: &Path) -> bool {
    match (path.metadata(), reference.metadata()) {
        (Ok(own), Ok(other)) => own.dev() != other.dev(),
        _ => false,
    }
}

/// Runs until the store stops. A long walk does not delay the report of a full file system.
pub(super) async fn run(cluster: &Cluster) {
    tokio::join!(keep_measuring(cluster, Layout::Directory), keep_measuring(cluster, Layout::FileSystem));
}

async fn keep_measuring(cluster: &Cluster, layout: Layout) {
    let mut changes = cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    let volumes_in = |view: &View| {
        let mut volumes = on_node(view, cluster.name());
        volumes.retain(|volume| Layout::of(volume) == Some(layout) && !directory::is_moving(volume));
        volumes
    };

    while changes.wait_for(|view| !volumes_in(view).is_empty()).await.is_ok() {
        tokio::time::sleep(MIN_DELAY).await;
        if changes.view().version() < features::VOLUME_USAGE {
            continue;
        }

        let volumes = volumes_in(&changes.view());
        let duration = measure_all(cluster, layout, volumes).await;
        if layout == Layout::Directory {
            // The report of a missing directory should end soon after its restore.
            let is_missing =
                |volume: &Arc<Object>| VolumeUsage::of(volume).is_some_and(|usage| usage.is_missing);
            let is_urgent = volumes_in(&changes.view()).iter().any(is_missing);

            let min_pause = if is_urgent { Duration::ZERO } else { DIRECTORY_PAUSE };
            tokio::time::sleep(min_pause.max(duration * PAUSE_FACTOR)).await;
        }
    }
}

/// Returns how long the successful measurements took.
async fn measure_all(cluster: &Cluster, layout: Layout, volumes: Vec<Arc<Object>>) -> Duration {
    let mut by_path = BTreeMap::new();
    for volume in volumes {
        by_path.extend(layout.path(cluster, &volume).map(|path| (path, volume)));
    }

    // Each disk gets its own helper, because one may hang. A file system's figures are in memory.
    let paths = by_path.keys().cloned();
    let groups = match layout {
        Layout::Directory => group_by_parent(paths),
        Layout::FileSystem => [(replicated::run_directory(&cluster.config.run), paths.collect())].into(),
    };

    let mut total_duration = Duration::ZERO;
    for (parent, paths) in groups {
        match run_job(Measure { layout, parent, paths, data: cluster.config.data.clone() }).await {
            Ok(Measurements { usages, duration }) => {
                total_duration += duration;
                for (path, usage) in usages {
                    publish(cluster, &by_path[&path], usage).await;
                }
            }
            Err(error) => debug!(%error, "cannot measure the usage of volumes"),
        }
    }

    total_duration
}

async fn publish(cluster: &Cluster, volume: &Object, usage: VolumeUsage) {
    let change = |entry: Option<&Entry>| {
        let old = read_unversioned(entry?)?;
        let is_still_here = old.uid() == volume.uid() && directory::volume_node(&old) == Some(cluster.name());
        if !is_still_here || VolumeUsage::of(&old).is_some_and(|published| !usage.differs_from(published)) {
            return None;
        }

        // The directory may have been created, or begun to leave, since the volume was listed.
        if usage.is_missing && !(directory::should_exist(volume) && directory::should_exist(&old)) {
            return None;
        }

        let mut new = old.clone();
        new.set_annotation(ANNOTATION, &serde_json::to_string(&usage).ok()?);
        api::managed::system::record(PersistentVolume::KIND, &old, &mut new, clock::agreed());
        Some(new.to_vec())
    };

    let key = keys::object(PersistentVolume::KIND, "", volume.name());
    if let Err(error) = cluster.store.update(&key, None, change).await {
        debug!(volume = volume.name(), %error, "cannot publish the usage of a volume");
    }
}

/// It is 100 only if writes fail.
fn used_percent(space: &Space) -> u8 {
    if space.available < MIN_FREE_BYTES {
        return 100;
    }

    let of_bytes = space.used * 100 / (space.used + space.available);
    let of_inodes = space.inodes.saturating_sub(space.free_inodes) * 100 / space.inodes.max(1);
    of_bytes.max(of_inodes) as u8
}

/// Leaves out the paths that cannot be measured.
#[derive(Serialize, Deserialize)]
pub struct Measure {
    layout: Layout,
    parent: PathBuf,
    paths: Vec<PathBuf>,
    data: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub struct Measurements {
    usages: Vec<(PathBuf, VolumeUsage)>,
    duration: Duration,
}

impl Job for Measure {
    const NAME: &'static str = "measure-volumes";
    type Output = Measurements;

    fn subject(&self) -> String {
        format!("one of the volumes in {}", self.parent.display())
    }

    fn run(self) -> io::Result<Measurements> {
        let started = clock::monotonic();
        let measure = |path: PathBuf| self.layout.measure(&path, &self.data).map(|usage| (path, usage));
        let usages = self.paths.into_iter().filter_map(measure).collect();

        Ok(Measurements { usages, duration: clock::monotonic() - started })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absent_directory_is_missing() {
        let parent = tempfile::tempdir().unwrap();
        let absent = parent.path().join("absent");
        let is_missing =
            |layout: Layout, path: &Path| layout.measure(path, parent.path()).map(|usage| usage.is_missing);

        assert_eq!(is_missing(Layout::Directory, parent.path()), Some(false));
        assert_eq!(is_missing(Layout::Directory, &absent), Some(true));
        assert_eq!(is_missing(Layout::FileSystem, &absent), None);
    }

    #[test]
    fn file_system_is_full_without_blocks_or_without_inodes() {
        let percent = |used, available, free_inodes| {
            used_percent(&Space { capacity: used + available, available, used, inodes: 100, free_inodes })
        };

        assert_eq!(percent(1 << 30, 1 << 30, 90), 50);
        assert_eq!(percent(1 << 40, 1 << 30, 90), 99);
        assert_eq!(percent(1 << 24, 1 << 16, 90), 100);
        assert_eq!(percent(1 << 20, 1 << 30, 0), 100);
    }
}
