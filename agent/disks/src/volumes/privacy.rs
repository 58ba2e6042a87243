//! Keeps the node's other accounts out of skein's data.
//!
//! A volume is writable by every user of its pods, so its parent has to be private. New volumes get such a parent.
//! This module repairs older ones, and never changes the mode of a directory that an administrator has provided.
//!
//! An existing volume is exchanged with a symlink in one `renameat2`: mounts follow it, the PersistentVolume
//! stays unchanged, and no crash leaves its path invalid. That waits for cluster version 6, because an older
//! agent would delete only the link.

pub mod jobs;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::shared_object;
use api::typed::{PersistentVolume, StorageClass};
use api::{Object, keys};
use control::directory::{self, DIRECTORY_FINALIZER, PRIVATE_DIRECTORY};
use futures_util::future::join_all;
use raft_store::{Version, View};
use tracing::warn;

use jobs::Protect;

/// What the data directory holds besides volumes. The data directory itself may be an administrator's.
pub const DATA_DIRECTORIES: [&str; 11] = [
    "audit",
    "backups",
    "blobs",
    "build-cache",
    "layers",
    "member",
    "pods",
    "restic",
    "staging",
    "store",
    "uploads",
];

/// An older agent, to which a node can still be rolled back, would remove only the symlink of a relocated volume.
const RELOCATION_VERSION: Version = Version(6);
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs when the agent starts.
pub fn restrict_data_directories(data: &Path) {
    for name in DATA_DIRECTORIES {
        let path = data.join(name);
        if let Err(error) = jobs::restrict(&path) {
            warn!(path = %path.display(), %error, "cannot make a directory private");
        }
    }
}

/// Protects each volume once, until the process ends.
pub(super) async fn run(cluster: &Cluster) {
    // A replica that is catching up may lack an opt-out.
    while cluster.store.linearizable_view().await.is_none() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    let mut changes = cluster.store.subscribe().kinds(&[PersistentVolume::KIND, StorageClass::KIND]);
    let default_parent = cluster.config.data.join("volumes");
    let mut protected_paths = BTreeSet::new();
    let mut warnings = BTreeSet::new();

    loop {
        let view = changes.view();
        let volumes = Volumes::of(&view, cluster.name());
        let may_relocate = view.version() >= RELOCATION_VERSION;
        drop(view);

        protected_paths.retain(|path| volumes.private.contains(path) || *path == default_parent);
        let mut groups = super::group_by_parent(volumes.private.difference(&protected_paths).cloned());
        // It may still hold the files of retained volumes whose objects are gone.
        if protected_paths.insert(default_parent.clone()) {
            groups.entry(default_parent.clone()).or_default();
        }

        let jobs = groups.iter().map(|(parent, paths)| Protect {
            parent: parent.clone(),
            may_restrict_parent: (*parent == default_parent || parent.ends_with(PRIVATE_DIRECTORY))
                && !volumes.shared.iter().any(|path| path.starts_with(parent)),
            volumes: if may_relocate { paths.clone() } else { Vec::new() },
        });
        let results = join_all(jobs.map(super::run_job)).await;

        for (paths, result) in groups.into_values().zip(results) {
            match result {
                Ok(()) if may_relocate => protected_paths.extend(paths),
                Err(error) if error.kind() != ErrorKind::NotFound && warnings.insert(error.to_string()) => {
                    warn!(%error, "cannot make a volume private: see 'skein doctor'");
                }
                _ => {}
            }
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if !volumes.private.is_subset(&protected_paths) => {}
        }
    }
}

/// The directories that skein has created for a node's volumes, except those that are on their way out.
#[derive(Default)]
pub struct Volumes {
    pub private: BTreeSet<PathBuf>,
    /// Those whose StorageClass has opted out.
    shared: BTreeSet<PathBuf>,
}

impl Volumes {
    pub fn of(view: &View, node: &str) -> Volumes {
        let mut volumes = Volumes::default();

        for volume in super::on_node(view, node) {
            let Some(path) = directory::provisioned_path(&volume) else { continue };
            let exists = volume.finalizers().contains(&DIRECTORY_FINALIZER);
            let is_leaving = directory::is_moving(&volume) || super::removal::awaits_removal(&volume, node);

            if is_shared(view, &volume) {
                volumes.shared.insert(path.into());
            } else if exists && !is_leaving {
                volumes.private.insert(path.into());
            }
        }
        volumes
    }
}

fn is_shared(view: &View, volume: &Object) -> bool {
    let class = PersistentVolume::of(volume).spec().storage_class_name();
    let class = view.get(keys::object(StorageClass::KIND, "", class).as_bytes()).and_then(shared_object);
    class.is_some_and(|class| !directory::is_private(StorageClass::of(&class)))
}
