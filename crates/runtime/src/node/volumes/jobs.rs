//! What a container's start and removal do on the file systems of its volumes. Everything here runs in a
//! [helper](crate::helper), and is durable when it returns.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};

use images::durable::{self, Unsynced};
use images::{files, make_dirs_in_root, open_in_root};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, mkdirat, umask};
use serde::{Deserialize, Serialize};

use super::VolumeError;
use crate::helper::{Job, child};
use crate::ids::PodUid;
use crate::node::mounts;
use crate::spec::HostPathKind;
use crate::state::DiskUsage;

/// Checks or creates the source of a mount, and pins its subPath.
#[derive(Serialize, Deserialize)]
pub(crate) struct PrepareMount {
    pub source: PathBuf,
    pub target: String,
    pub host_path_kind: Option<HostPathKind>,
    pub must_be_shared: bool,
    pub sub_path: Option<String>,
    /// Where the subPath is mounted.
    pub pin: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct PreparedMount {
    pub source: PathBuf,
    pub is_directory: bool,
}

impl PrepareMount {
    pub fn has_work(&self) -> bool {
        self.host_path_kind.is_some() || self.must_be_shared || self.sub_path.is_some()
    }

    fn prepare(self) -> Result<PathBuf, VolumeError> {
        if let Some(kind) = self.host_path_kind {
            prepare_host_path(&self.source, kind)
                .map_err(|what| VolumeError::HostPath { path: self.source.clone(), what })?;
        }
        if self.must_be_shared {
            check_shared(&self.source, &self.target)?;
        }

        let Some(path) = self.sub_path else { return Ok(self.source) };
        match pin_sub_path(&self.source, Path::new(&path), &self.pin) {
            Ok(()) => Ok(self.pin),
            Err(source) => Err(VolumeError::SubPath { path, target: self.target, source }),
        }
    }
}

impl Job for PrepareMount {
    const NAME: &'static str = "prepare-mount";
    type Output = PreparedMount;

    fn subject(&self) -> String {
        let mut path = self.source.clone();
        path.extend(&self.sub_path);
        path.display().to_string()
    }

    fn run(self) -> io::Result<PreparedMount> {
        let source = self.prepare().map_err(io::Error::other)?;
        Ok(PreparedMount { is_directory: source.is_dir(), source })
    }
}

fn prepare_host_path(path: &Path, kind: HostPathKind) -> Result<(), &'static str> {
    use HostPathKind as Kind;

    if !path.is_absolute() {
        return Err("it must be absolute");
    }

    let Ok(metadata) = fs::metadata(path) else {
        // The agent's umask must not decide what a container may read.
        umask(Mode::S_IWGRP | Mode::S_IWOTH);

        let result = match kind {
            Kind::DirectoryOrCreate | Kind::Any => durable::create_directory(path, 0o755),
            Kind::FileOrCreate => File::create_new(path).and_then(|_| durable::sync_parent(path)),
            _ => return Err("it does not exist on this node"),
        };

        return result.map_err(|_| "it cannot be created on this node");
    };

    match kind {
        Kind::Directory | Kind::DirectoryOrCreate if !metadata.is_dir() => Err("it is not a directory"),
        Kind::File | Kind::FileOrCreate | Kind::Special if metadata.is_dir() => {
            Err("it is a directory, not a file")
        }
        _ => Ok(()),
    }
}

fn check_shared(source: &Path, target: &str) -> Result<(), VolumeError> {
    match mounts::mount_containing(source) {
        Ok(mount) if mount.is_shared => Ok(()),
        Ok(mount) => Err(VolumeError::NotShared { target: target.to_owned(), point: mount.point }),
        Err(source) => Err(VolumeError::Io { target: target.to_owned(), source }),
    }
}

pub(crate) fn pin_sub_path(volume: &Path, sub_path: &Path, pin: &Path) -> io::Result<()> {
    if sub_path.components().any(|part| !matches!(part, Component::Normal(_))) {
        return Err(io::Error::new(ErrorKind::InvalidInput, "must be relative and without '..'"));
    }

    let volume = mounts::open_path(volume)?;
    let sub_path_fd = match open_in_root(&volume, sub_path, OFlag::O_PATH) {
        Err(error) if error.kind() == ErrorKind::NotFound => create_sub_path(&volume, sub_path)?,
        sub_path_fd => sub_path_fd?,
    };
    let is_directory = fs::metadata(fd_path(&sub_path_fd))?.is_dir();

    // A file copy resolves an attempt's mounts again, so the pin may already be mounted.
    mounts::unmount(pin)?;
    if is_directory {
        files::create_private_dir(pin)?;
    } else {
        files::create_private_dir(pin.parent().unwrap_or(pin))?;
        File::create(pin)?;
    }
    mounts::bind(&sub_path_fd, pin)
}

/// Creates a directory with the volume's group and mode.
fn create_sub_path(volume: &OwnedFd, sub_path: &Path) -> io::Result<OwnedFd> {
    let volume_metadata = fs::metadata(fd_path(volume))?;

    // The mode is set at once, because a later attempt leaves an existing directory alone.
    let previous_mask = umask(Mode::empty());
    let parent = make_dirs_in_root(volume, sub_path.parent().unwrap_or(Path::new("")))?;
    match mkdirat(
        &parent,
        sub_path.file_name().unwrap_or_default(),
        Mode::from_bits_truncate(volume_metadata.mode()),
    ) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }
    umask(previous_mask);

    let new_directory = open_in_root(volume, sub_path, OFlag::O_DIRECTORY)?;
    match chown(fd_path(&new_directory), None, Some(volume_metadata.gid())) {
        // An NFS server may map root to another user.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        result => result?,
    }
    fs::set_permissions(fd_path(&new_directory), volume_metadata.permissions())?;

    for directory in sub_path.ancestors() {
        durable::sync(&fd_path(&open_in_root(volume, directory, OFlag::O_DIRECTORY)?))?;
    }
    Ok(new_directory)
}

fn fd_path(file: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Copies the image's files at `target` into a volume, if that is empty.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Fill {
    pub pod: PodUid,
    pub rootfs: PathBuf,
    pub target: PathBuf,
    pub volume: PathBuf,
}

impl Job for Fill {
    const NAME: &'static str = "fill";
    type Output = ();

    fn subject(&self) -> String {
        self.volume.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        let sync = |files: Unsynced| child::with_long_timeout(|| files.sync());
        images::fill_volume(File::open(self.rootfs)?, &self.target, &self.volume, self.pod.as_str(), sync)
    }
}

/// Removes the mounts below a directory that is about to be deleted.
#[derive(Serialize, Deserialize)]
pub(crate) struct Unmount(pub PathBuf);

impl Job for Unmount {
    const NAME: &'static str = "unmount";
    type Output = ();

    fn subject(&self) -> String {
        format!("a volume in {}", self.0.display())
    }

    fn run(self) -> io::Result<()> {
        mounts::unmount_below(&self.0)
    }
}

/// Measures the space that a pod's `emptyDir` volumes take. A container may have mounted anything in them.
#[derive(Serialize, Deserialize)]
pub(crate) struct MeasureUsage {
    pub pod: PodUid,
    pub directories: Vec<PathBuf>,
}

impl Job for MeasureUsage {
    const NAME: &'static str = "measure-usage";
    type Output = DiskUsage;

    fn subject(&self) -> String {
        format!("an emptyDir of pod {}", self.pod)
    }

    fn run(self) -> io::Result<DiskUsage> {
        Ok(self.directories.iter().map(|directory| disk_usage(directory)).sum())
    }
}

/// Counts hard-linked files once, skips other file systems, and ignores files that disappear meanwhile.
pub fn disk_usage(root: &Path) -> DiskUsage {
    let Ok(device) = fs::symlink_metadata(root).map(|root| root.dev()) else { return DiskUsage::default() };
    let mut usage = DiskUsage::default();
    let mut directories = vec![root.to_owned()];
    let mut seen_inodes = BTreeSet::new();

    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Some(file) = entry.metadata().ok().filter(|file| file.dev() == device) else { continue };
            if file.is_dir() {
                directories.push(entry.path());
            } else if file.nlink() > 1 && !seen_inodes.insert(file.ino()) {
                continue;
            }

            // `st_blocks` is in units of 512 bytes, whatever the file system's block size.
            usage.bytes += file.blocks() * 512;
            usage.inodes += 1;
        }
    }
    usage
}
