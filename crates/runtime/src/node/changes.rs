//! Reads a container's changes from its overlay upper directory, whether or not it is running. The container
//! cannot be restarted or removed meanwhile, and stays paused only if a user has paused it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use images::{Changes, Digest, files};

use super::prepare::AttemptRecord;
use super::{Runtime, blocking};
use crate::ids::{ContainerName, PodUid};
use crate::state::{ContainerStatus, Exit};

/// The paths that are mounted in every container.
const IMPLICIT_MOUNTS: [&str; 6] =
    ["/dev", "/proc", "/sys", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];

impl Runtime {
    /// Calls `read` with the container's image and its file changes, on a blocking thread.
    pub async fn changes<T: Send + 'static>(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        pause: bool,
        read: impl FnOnce(Digest, &Changes) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let no_files_error = || {
            io::Error::other("the container has no filesystem: it has not started, or its pod has terminated")
        };

        let pod = self.inner.find_pod(uid).ok_or_else(no_files_error)?;
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();
        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            let state = pod.container(&name).ok_or_else(no_files_error)?;
            let paths = pod.paths.container(&name, state.attempt);
            let record = files::read_json::<AttemptRecord>(&paths.record())?
                .filter(|_| paths.upper().is_dir())
                .ok_or_else(no_files_error)?;
            let (layers, _) = inner.images.unpacked(&record.image).map_err(io::Error::other)?;
            let mounts = [record.mounts, IMPLICIT_MOUNTS.map(String::from).into()].concat();
            let read_changes = || read(record.image, &Changes::between(&layers, &paths.upper(), &mounts)?);

            let is_running = matches!(state.status, ContainerStatus::Running(_)) && !pod.is_paused(&name);
            if !pause || !is_running {
                return read_changes();
            }

            let freeze_result = inner.cgroups.freeze(&uid, &name).map_err(io::Error::other);
            let result = freeze_result.and_then(|()| read_changes());
            inner.cgroups.thaw(&uid, &name).map_err(io::Error::other).and(result)
        })
        .await
    }

    /// Waits for a container to exit. Returns `None` if it has been removed.
    pub async fn wait(&self, uid: &PodUid, name: &ContainerName) -> Option<Exit> {
        self.inner.find_pod(uid)?.wait_for_exit(name).await
    }

    /// A path on tmpfs that is deleted with the pod.
    pub fn run_file(&self, uid: &PodUid, number: usize) -> PathBuf {
        self.inner.paths.pod(uid).run.join(format!("file-{number}"))
    }
}
