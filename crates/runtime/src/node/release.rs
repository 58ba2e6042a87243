//! Releases the resources of a terminated pod, keeping its record, logs and exit statuses. A marker is
//! written first, so that a restarted agent finishes the work and does not mistake the pod for one that lost
//! its shim.

use std::io;
use std::sync::Arc;

use super::pod::Pod;
use super::sandbox::{failed_to, free_kernel_resources, stop_shim};
use super::{Inner, Runtime, SandboxError, adopt, blocking};
use crate::ids::{ContainerName, PodUid};
use crate::paths::PodPaths;
use images::files;

/// The pod directories that are kept after its release.
const KEPT_DIRECTORIES: [&str; 2] = ["logs", "containers"];

impl Runtime {
    /// Stops the shim and removes processes, cgroups, mounts, namespaces, volumes and the containers' files.
    /// Logs and exit statuses remain until `remove_pod`. Idempotent. For a graceful shutdown, stop the
    /// containers first.
    pub async fn release_pod(&self, uid: &PodUid) -> Result<(), SandboxError> {
        let Some(pod) = self.inner.find_pod(uid) else { return Ok(()) };
        let _changing = pod.change_lock.lock().await;
        release(&self.inner, &pod, uid).await
    }
}

/// The caller must hold the pod's lock, or otherwise have exclusive access to the pod.
pub(super) async fn release(inner: &Arc<Inner>, pod: &Arc<Pod>, uid: &PodUid) -> Result<(), SandboxError> {
    let write_marker = || files::replace(&pod.paths.released_marker(), b"", 0o600);
    let marker_error = || failed_to(uid, "mark it as terminated");

    let is_marked = match write_marker() {
        Ok(()) => true,
        // The pod may have been evicted for filling the disk, and only its release frees that.
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            false
        }
        Err(error) => return Err(marker_error()(error)),
    };

    stop_shim(inner, pod, uid).await?;
    adopt::record_missing_exits(inner, pod, uid);

    let task_inner = Arc::clone(inner);
    let task_uid = uid.clone();
    blocking(move || free_resources(&task_inner, &task_uid)).await?;

    if !is_marked {
        write_marker().map_err(marker_error())?;
    }
    pod.set_released(true);

    Ok(())
}

fn free_resources(inner: &Inner, uid: &PodUid) -> Result<(), SandboxError> {
    let paths = inner.paths.pod(uid);
    free_kernel_resources(inner, uid)?;
    files::remove_tree(&paths.run).map_err(failed_to(uid, "remove its files"))?;
    remove_directories(&paths.data, &KEPT_DIRECTORIES).map_err(failed_to(uid, "remove its files"))?;
    strip_containers(&paths).map_err(failed_to(uid, "remove its containers' files"))
}

/// Removes each attempt's subdirectories, keeping its exit record.
fn strip_containers(paths: &PodPaths) -> io::Result<()> {
    for name in files::names(&paths.containers())? {
        let Ok(name) = ContainerName::new(name) else { continue };
        let container = paths.container(&name, 0).data;
        for attempt in files::names(&container)? {
            remove_directories(&container.join(attempt), &[])?;
        }
    }

    Ok(())
}

/// Removes the subdirectories of `directory`, except those in `except`. Files are kept.
fn remove_directories(directory: &std::path::Path, except: &[&str]) -> io::Result<()> {
    if !directory.is_dir() {
        return Ok(());
    }

    for name in files::names(directory)? {
        let path = directory.join(&name);
        if !except.contains(&name.as_str()) && path.symlink_metadata()?.is_dir() {
            files::remove_tree(&path)?;
        }
    }

    Ok(())
}
