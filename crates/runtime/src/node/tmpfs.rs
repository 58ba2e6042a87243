//! Tmpfs volumes, which the running containers of a node share across pods.
//!
//! A volume's directory holds its mount and an entry for each container that has used it. An entry is created before
//! the mount, and counts only while its container starts or runs, so the next agent can clean up after a crash.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use images::files;
use parking_lot::Mutex;

use super::{Inner, blocking, mounts, volumes};
use crate::ids::{ContainerName, PodUid};
use crate::spec::TmpfsVolume;
use crate::state::ContainerStatus;

const MOUNT_POINT: &str = "data";
const USERS_DIRECTORY: &str = "users";
/// Separates the pod from the container in the name of an entry. Neither can contain it.
const SEPARATOR: char = '_';

/// Its lock serializes mounting and unmounting.
#[derive(Default)]
pub(super) struct Volumes(Mutex<State>);

#[derive(Default)]
struct State {
    /// Until all pods are adopted, a running container may be unknown.
    knows_all_pods: bool,
    /// The pods whose stopped containers are being opened for a copy.
    opening: BTreeSet<PodUid>,
}

/// A container's entry in a volume. Its subPaths are pinned there, because a pin would keep the memory in use.
pub(super) fn user_directory(
    inner: &Inner,
    volume: &TmpfsVolume,
    uid: &PodUid,
    container: &ContainerName,
) -> PathBuf {
    directory(inner, volume).join(USERS_DIRECTORY).join(format!("{uid}{SEPARATOR}{container}"))
}

pub(super) fn mount_point(inner: &Inner, volume: &TmpfsVolume) -> PathBuf {
    directory(inner, volume).join(MOUNT_POINT)
}

fn directory(inner: &Inner, volume: &TmpfsVolume) -> PathBuf {
    inner.paths.tmpfs_volumes().join(volume.id.as_str())
}

/// Records a container as a user of the volume, and mounts that unless it is mounted. Returns the path to bind. Blocks.
pub(super) fn mount(
    inner: &Inner,
    volume: &TmpfsVolume,
    uid: &PodUid,
    container: &ContainerName,
) -> io::Result<PathBuf> {
    let _changing = inner.tmpfs.0.lock();
    let point = mount_point(inner, volume);
    files::create_private_dir(&user_directory(inner, volume, uid, container))?;
    files::create_private_dir(&point)?;

    if !volumes::is_mount_point(&point)? {
        let size = volume.size_bytes.map(|bytes| format!("size={bytes}")).unwrap_or_default();
        mounts::tmpfs(&point, &size)?;
        volumes::set_access(&point, &volume.options)?;
    }

    Ok(point)
}

/// Keeps the volumes that `open` mounts for a stopped container until it returns. The caller holds the pod's lock.
pub(super) fn keep_mounted<T>(inner: &Inner, uid: &PodUid, open: impl FnOnce() -> T) -> T {
    inner.tmpfs.0.lock().opening.insert(uid.clone());
    let result = open();
    inner.tmpfs.0.lock().opening.remove(uid);

    result
}

/// Allows unmounting, and catches up on the containers that exited while no agent ran.
pub(super) async fn finish_adoption(inner: &Arc<Inner>) {
    inner.tmpfs.0.lock().knows_all_pods = true;
    release_unused(inner).await;
}

/// Unmounts the volumes whose containers have all stopped. After a failure, the next call tries again.
pub(super) async fn release_unused(inner: &Arc<Inner>) {
    let inner = Arc::clone(inner);
    if let Err(error) = blocking(move || release(&inner, None)).await {
        tracing::warn!(%error, "cannot unmount an unused tmpfs volume");
    }
}

/// The same, but it blocks. The containers of `ended_pod` count as stopped, whatever their recorded state is.
pub(super) fn release(inner: &Inner, ended_pod: Option<&PodUid>) -> io::Result<()> {
    let state = inner.tmpfs.0.lock();
    if !state.knows_all_pods {
        return Ok(());
    }

    let root = inner.paths.tmpfs_volumes();
    for id in files::names(&root)? {
        let volume = root.join(id);
        let users = volume.join(USERS_DIRECTORY);
        for user in files::names(&users)? {
            if !is_active(inner, &state, &user, ended_pod) {
                remove(&users.join(user))?;
            }
        }

        if files::names(&users)?.is_empty() {
            remove(&volume)?;
        }
    }

    Ok(())
}

/// Whether the container of an entry is starting, running or being opened.
fn is_active(inner: &Inner, state: &State, entry: &str, ended_pod: Option<&PodUid>) -> bool {
    let Some((uid, name)) = entry.split_once(SEPARATOR) else { return false };
    let (Ok(uid), Ok(name)) = (PodUid::new(uid), ContainerName::new(name)) else { return false };
    if ended_pod == Some(&uid) {
        return false;
    }
    if state.opening.contains(&uid) {
        return true;
    }

    let container = inner.find_pod(&uid).and_then(|pod| pod.container(&name));
    container.is_some_and(|container| !matches!(container.status, ContainerStatus::Exited(_)))
}

fn remove(directory: &Path) -> io::Result<()> {
    mounts::unmount_below(directory)?;
    files::remove_tree(directory)
}
