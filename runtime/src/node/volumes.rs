//! Resolves a container's mounts to host paths, creating them if needed. A subPath is resolved inside its
//! volume and pinned by a bind mount, so a container cannot swap it for a symlink (CVE-2017-1002101,
//! CVE-2021-30465).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use super::{Inner, Runtime, blocking, mounts, nfs, volume_files};
use crate::bundle::{BindMount, Origin};
use crate::ids::{ContainerName, PodUid, VolumeName};
use crate::paths::ContainerPaths;
use crate::spec::{ContainerSpec, HostPathKind, Mount, MountSource, Propagation, TmpfsOptions, VolumeFile};
use crate::state::{ContainerStorage, StorageUsage};
use images::files;
use images::{make_dirs_in_root, open_in_root};

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("host path {path}: {what}")]
    HostPath { path: PathBuf, what: &'static str },
    #[error(
        "the mount at {target} has Bidirectional propagation, but its source is not on a shared mount; run 'mount --make-rshared {point}' on the node"
    )]
    NotShared { target: String, point: PathBuf },
    #[error("invalid file name {0:?} in a volume")]
    FileName(String),
    #[error("subPath {path:?} of the mount at {target}: {source}")]
    SubPath { path: String, target: String, source: io::Error },
    #[error("cannot mount the NFS export {export}: {message}")]
    Nfs { export: String, message: String },
    #[error("volume for {target}: {source}")]
    Io { target: String, source: io::Error },
}

impl Runtime {
    /// The disk usage of one of the pod's emptyDir volumes, or 0 if it does not exist.
    pub async fn volume_bytes(&self, uid: &PodUid, name: &VolumeName) -> u64 {
        let path = self.inner.paths.pod(uid).volume(name);
        blocking(move || disk_usage(&path)).await
    }

    /// Measures the pod's writable layers, its logs and the given volumes.
    pub async fn storage_usage(&self, uid: &PodUid, volumes: Vec<VolumeName>) -> StorageUsage {
        let Some(state) = self.pod(uid).await else { return StorageUsage::default() };
        let paths = self.inner.paths.pod(uid);
        blocking(move || {
            let containers = state.containers.into_iter().map(|container| ContainerStorage {
                layer: disk_usage(&paths.container(&container.name, container.attempt).upper()),
                logs: disk_usage(&paths.logs(&container.name)),
                name: container.name,
            });
            let volumes = volumes.iter().map(|name| disk_usage(&paths.volume(name))).sum();
            StorageUsage { containers: containers.collect(), volumes }
        })
        .await
    }
}

/// Counts hard-linked files once, skips other file systems, and ignores files that disappear meanwhile.
fn disk_usage(root: &Path) -> u64 {
    let Ok(device) = fs::symlink_metadata(root).map(|root| root.dev()) else { return 0 };
    let (mut bytes, mut left, mut seen) = (0, vec![root.to_owned()], BTreeSet::new());
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Some(file) = entry.metadata().ok().filter(|file| file.dev() == device) else { continue };
            if file.is_dir() {
                left.push(entry.path());
            } else if file.nlink() > 1 && !seen.insert(file.ino()) {
                continue;
            }
            bytes += file.blocks() * 512;
        }
    }
    bytes
}

pub(super) fn resolve(
    inner: &Inner,
    uid: &PodUid,
    container: &ContainerPaths,
    spec: &ContainerSpec,
) -> Result<Vec<BindMount>, VolumeError> {
    let mut binds = Vec::new();
    for (index, wish) in spec.mounts.iter().enumerate() {
        let mut source = source(inner, uid, container, spec, index)?;
        if let (Some(options), MountSource::EmptyDir { .. }) = (spec.tmpfs.get(&wish.target), &wish.source) {
            set_access(&source, options)
                .map_err(|source| VolumeError::Io { target: wish.target.clone(), source })?;
        }
        if wish.propagation == Propagation::Bidirectional {
            check_shared(&source, &wish.target)?;
        }
        if let Some(sub_path) = sub_path(wish).filter(|_| !matches!(wish.source, MountSource::Nfs { .. })) {
            let pin = container.attempt.join("subpaths").join(index.to_string());
            let failed = |error| VolumeError::SubPath {
                path: sub_path.to_owned(),
                target: wish.target.clone(),
                source: error,
            };
            pin_sub_path(&source, Path::new(sub_path), &pin).map_err(failed)?;
            source = pin;
        }
        let origin = match wish.source {
            MountSource::HostPath { .. } => Origin::HostPath,
            _ => Origin::Volume,
        };
        let Mount { read_only, propagation, .. } = *wish;
        binds.push(BindMount { source, target: wish.target.clone(), read_only, propagation, origin });
    }
    Ok(binds)
}

fn check_shared(source: &Path, target: &str) -> Result<(), VolumeError> {
    match mounts::containing(source) {
        Ok(mount) if mount.is_shared => Ok(()),
        Ok(mount) => Err(VolumeError::NotShared { target: target.to_owned(), point: mount.point }),
        Err(source) => Err(VolumeError::Io { target: target.to_owned(), source }),
    }
}

fn sub_path(wish: &Mount) -> Option<&str> {
    wish.sub_path.as_deref().filter(|path| !path.is_empty())
}

/// The volume of the mount with this index. For NFS, its subPath is resolved too.
fn source(
    inner: &Inner,
    uid: &PodUid,
    container: &ContainerPaths,
    spec: &ContainerSpec,
    index: usize,
) -> Result<PathBuf, VolumeError> {
    let (wish, group) = (&spec.mounts[index], spec.volume_group);
    let io = |source| VolumeError::Io { target: wish.target.clone(), source };
    match &wish.source {
        MountSource::HostPath { path, kind } => host_path(path, *kind),
        MountSource::Nfs { name, export } => {
            nfs::mount(inner, uid, (name, export), (&spec.name, index), sub_path(wish))
        }
        MountSource::EmptyDir { name, memory, size_bytes } => {
            let path = inner.paths.pod(uid).volume(name);
            empty_dir(&path, *memory, *size_bytes, group).map_err(io)?;
            Ok(path)
        }
        MountSource::Files { name, files, memory } => {
            let path = container.files(name);
            if *memory {
                files::open_dir(&path).map_err(io)?;
                if !is_mount_point(&path).map_err(io)? {
                    mounts::tmpfs(&path, "mode=0755").map_err(io)?;
                }
            }
            write_files(&path, files, group)?;
            Ok(path)
        }
    }
}

fn write_files(
    path: &Path,
    contents: &BTreeMap<String, VolumeFile>,
    group: Option<u32>,
) -> Result<(), VolumeError> {
    if let Some(bad) = volume_files::bad_path(contents) {
        return Err(VolumeError::FileName(bad.clone()));
    }
    let target = || path.display().to_string();
    volume_files::write(path, contents, group).map_err(|source| VolumeError::Io { target: target(), source })
}

impl Runtime {
    /// Replaces the files of a volume that a container was started with. Mounts of single files (subPath) are
    /// not updated.
    pub async fn replace_files(
        &self,
        uid: &PodUid,
        container: &ContainerName,
        name: &VolumeName,
        files: BTreeMap<String, VolumeFile>,
        group: Option<u32>,
    ) -> Result<(), VolumeError> {
        let Some(pod) = self.inner.find(uid) else { return Ok(()) };
        let _changing = pod.changing.lock().await;
        let Some(state) = pod.container(container) else { return Ok(()) };
        let path = pod.paths.container(container, state.attempt).files(name);
        blocking(move || if path.is_dir() { write_files(&path, &files, group) } else { Ok(()) }).await
    }
}

fn host_path(path: &Path, kind: HostPathKind) -> Result<PathBuf, VolumeError> {
    let error = |what| Err(VolumeError::HostPath { path: path.to_owned(), what });
    if !path.is_absolute() {
        return error("it must be absolute");
    }
    let found = fs::metadata(path).ok();
    let made = match (kind, &found) {
        (HostPathKind::DirectoryOrCreate | HostPathKind::Any, None) => files::open_dir(path).is_ok(),
        (HostPathKind::FileOrCreate, None) => fs::File::create_new(path).is_ok(),
        (_, None) => return error("it does not exist on this node"),
        _ => true,
    };
    if !made {
        return error("it cannot be created on this node");
    }
    let is_directory = found.as_ref().map(fs::Metadata::is_dir);
    match kind {
        HostPathKind::Directory | HostPathKind::DirectoryOrCreate if is_directory == Some(false) => {
            error("it is not a directory")
        }
        HostPathKind::File | HostPathKind::FileOrCreate | HostPathKind::Special
            if is_directory == Some(true) =>
        {
            error("it is a directory, not a file")
        }
        _ => Ok(path.to_owned()),
    }
}

fn empty_dir(path: &Path, memory: bool, size_bytes: Option<u64>, group: Option<u32>) -> io::Result<()> {
    let is_new = !path.is_dir();
    if is_new {
        files::private_dir(path)?;
    }
    let mounts_memory = memory && !is_mount_point(path)?;
    if mounts_memory {
        let size = size_bytes.map(|bytes| format!("size={bytes}")).unwrap_or_default();
        mounts::tmpfs(path, &size)?;
    }
    if is_new || mounts_memory {
        // The setgid bit makes new files inherit the group.
        let mode = if group.is_some() { 0o2777 } else { 0o777 };
        chown(path, None, group)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn set_access(path: &Path, options: &TmpfsOptions) -> io::Result<()> {
    chown(path, options.uid, options.gid)?;
    options.mode.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode)))
}

pub(super) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let parent = path.parent().map(fs::metadata).transpose()?;
    let here = fs::metadata(path)?;
    Ok(parent.is_some_and(|parent| parent.dev() != here.dev()))
}

pub(crate) fn pin_sub_path(volume: &Path, sub_path: &Path, pin: &Path) -> io::Result<()> {
    if sub_path.components().any(|part| !matches!(part, std::path::Component::Normal(_))) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "must be relative and without '..'"));
    }
    let volume = mounts::handle(volume)?;
    let opened = match open_in_root(&volume, sub_path, OFlag::O_PATH) {
        // A missing subPath is created with the volume's group and mode.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let made = make_dirs_in_root(&volume, sub_path)?;
            let whole = fs::metadata(format!("/proc/self/fd/{}", raw(&volume)))?;
            let made = format!("/proc/self/fd/{}", raw(&made));
            match chown(&made, None, Some(whole.gid())) {
                // An NFS server may map root to another user.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                changed => changed?,
            }
            fs::set_permissions(&made, whole.permissions())?;
            open_in_root(&volume, sub_path, OFlag::O_PATH)?
        }
        opened => opened?,
    };
    let is_directory = fs::metadata(format!("/proc/self/fd/{}", raw(&opened)))?.is_dir();
    // A file copy resolves an attempt's mounts again, so the pin may already be mounted.
    mounts::unmount(pin)?;
    if is_directory {
        files::private_dir(pin)?;
    } else {
        files::private_dir(pin.parent().unwrap_or(pin))?;
        fs::File::create(pin)?;
    }
    mounts::bind(&opened, pin)
}

fn raw(fd: &impl std::os::fd::AsRawFd) -> std::os::fd::RawFd {
    fd.as_raw_fd()
}
