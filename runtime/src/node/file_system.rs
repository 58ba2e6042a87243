//! Opens a container's file system, with its volumes, for copying files: whether it runs, has stopped or has never
//! started.
//!
//! The result is a detached mount tree that exists only while it is open, so a killed agent leaves nothing behind.
//! A root that was not mounted, as after a reboot or a failed start, stays mounted until the next start or the removal.

use std::fs::{self, File};
use std::io::{self, BufRead, ErrorKind, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use images::{Confinement, files, make_dirs_in_root, open_in_root};
use libcontainer::oci_spec::runtime::Spec;
use nix::fcntl::{OFlag, readlinkat};
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, SFlag, mknodat};
use tokio::sync::watch;

use super::pod::Pod;
use super::prepare::{self, PrepareError, Record, at};
use super::{Inner, Runtime, blocking, mounts, nfs, volumes};
use crate::bundle::{self, BindMount};
use crate::ids::{ContainerName, PodUid};
use crate::spec::ContainerSpec;
use crate::state::ContainerStatus;
use crate::sys;
use crate::thread::on_own_thread;

/// How long an interrupted copy may take to close its files.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
/// The kernel's limit on a chain of symlinks.
const LINKS_MAX: usize = 40;

#[derive(Debug, thiserror::Error)]
pub enum FileSystemError {
    #[error("the container is not running")]
    NotRunning,
    #[error("the container has no files on its node yet: see 'skein ps -a' for the reason")]
    NoFiles,
    #[error("the pod's lease has expired: try again when its node reaches the cluster")]
    Frozen,
    #[error(transparent)]
    Prepare(#[from] PrepareError),
}

/// Tracks the copies in progress for one pod. Each holds a receiver.
#[derive(Default)]
pub(crate) struct Copies(watch::Sender<()>);

impl Copies {
    /// Waits for the copies for at most `grace`, and then interrupts them. The caller holds the pod's lock.
    pub async fn end(&self, grace: Duration) {
        if tokio::time::timeout(grace, self.0.closed()).await.is_err() {
            self.0.send_replace(());
            let _ = tokio::time::timeout(CLOSE_WAIT, self.0.closed()).await;
        }
    }
}

/// A container's files. No path leads outside them. All methods block.
pub struct FileSystem {
    root: OwnedFd,
    working_dir: PathBuf,
    user: (u32, u32),
    /// Last, so that the root is closed before a start continues.
    interrupt: Interrupt,
}

/// Signals that a copy must end, because its container is being started or removed.
#[derive(Clone)]
pub struct Interrupt(watch::Receiver<()>);

impl Interrupt {
    pub async fn wait(&self) {
        let _ = self.0.clone().changed().await;
    }
}

impl Runtime {
    /// Opens the files of a running container, as its processes see them.
    pub async fn running_files(
        &self,
        uid: &PodUid,
        name: &ContainerName,
    ) -> Result<FileSystem, FileSystemError> {
        let pod = self.inner.find(uid).ok_or(FileSystemError::NotRunning)?;
        let (inner, uid, name) = (Arc::clone(&self.inner), uid.clone(), name.clone());
        blocking(move || {
            let _changing = pod.changing.blocking_lock();
            running(&inner, &pod, &uid, &name)
        })
        .await
    }

    /// Replaces the mount at `target` with the file that is now at `source`, if the container runs.
    pub async fn remount(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        source: PathBuf,
        target: PathBuf,
    ) -> io::Result<()> {
        let Some(pod) = self.inner.find(uid) else { return Ok(()) };
        let (inner, uid, name) = (Arc::clone(&self.inner), uid.clone(), name.clone());
        blocking(move || {
            let _changing = pod.changing.blocking_lock();
            let Ok((namespace, _)) = mount_namespace(&inner, &pod, &uid, &name) else { return Ok(()) };
            // Connecting to a socket needs no writable mount.
            let tree = detached(&source, true)?;
            on_own_thread(|| {
                unshare(CloneFlags::CLONE_FS)?;
                setns(namespace, CloneFlags::CLONE_NEWNS)?;
                // Nothing can be mounted on a deleted file. After an interrupted attempt, there is no mount.
                let _ = nix::mount::umount2(&target, nix::mount::MntFlags::MNT_DETACH);
                sys::attach_mount(&tree, &target)
            })
        })
        .await
    }

    /// Opens the files of a container in any state. The image is the recorded one, not that of `spec`.
    pub async fn files(&self, uid: &PodUid, spec: ContainerSpec) -> Result<FileSystem, FileSystemError> {
        let pod = self.inner.find(uid).ok_or(FileSystemError::NoFiles)?;
        let (inner, uid) = (Arc::clone(&self.inner), uid.clone());
        blocking(move || {
            let _changing = pod.changing.blocking_lock();
            match running(&inner, &pod, &uid, &spec.name) {
                Err(FileSystemError::NotRunning) => {
                    let paths = pod.paths.container(&spec.name, 0);
                    let records = [paths.record(), paths.kept_record()];
                    let record = records.iter().find_map(|path| files::read_json::<Record>(path).ok()?);
                    let image = record.ok_or(FileSystemError::NoFiles)?.image;
                    Ok(stopped(&inner, &pod, &ContainerSpec { image, ..spec })?)
                }
                opened => opened,
            }
        })
        .await
    }
}

/// A running container's mount namespace, and the number of its attempt.
fn mount_namespace(
    inner: &Inner,
    pod: &Pod,
    uid: &PodUid,
    name: &ContainerName,
) -> Result<(File, u32), FileSystemError> {
    let state = pod.container(name).ok_or(FileSystemError::NotRunning)?;
    let ContainerStatus::Running(started) = state.status else { return Err(FileSystemError::NotRunning) };
    let namespace =
        File::open(format!("/proc/{}/ns/mnt", started.pid)).map_err(|_| FileSystemError::NotRunning)?;
    // The process may have exited, and another may have taken its ID.
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", started.pid)).unwrap_or_default();
    if !cgroups.contains(&inner.cgroups.container(uid, name)) {
        return Err(FileSystemError::NotRunning);
    }
    Ok((namespace, state.attempt))
}

fn running(
    inner: &Inner,
    pod: &Pod,
    uid: &PodUid,
    name: &ContainerName,
) -> Result<FileSystem, FileSystemError> {
    if inner.is_frozen(uid) {
        return Err(FileSystemError::Frozen);
    }
    let (namespace, attempt) = mount_namespace(inner, pod, uid, name)?;
    // The copy runs on a thread of the agent.
    nfs::probe(inner, uid).map_err(at("open the container's volumes"))?;
    let root = on_own_thread(|| {
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        detached(Path::new("/"), false)
    });
    let root = root.map_err(at("open the container's root"))?;
    let config = files::read_json::<Spec>(&pod.paths.container(name, attempt).bundle.join("config.json"));
    let process = config.map_err(at("read the bundle"))?.and_then(|config| config.process().clone());
    let process = process.ok_or(FileSystemError::NotRunning)?;
    let (working_dir, user) = (process.cwd().clone(), (process.user().uid(), process.user().gid()));
    Ok(FileSystem { root, working_dir, user, interrupt: Interrupt(pod.copies.0.subscribe()) })
}

fn stopped(inner: &Inner, pod: &Pod, spec: &ContainerSpec) -> Result<FileSystem, PrepareError> {
    let last = prepare::last_attempt(&pod.paths.container(&spec.name, 0))
        .map_err(at("list the container's files"))?;
    let paths = pod.paths.container(&spec.name, last.unwrap_or(0));
    let (layers, image) = inner.images.unpacked(&spec.image)?;
    if !volumes::is_mount_point(&paths.rootfs()).unwrap_or(false) {
        // After a reboot, overlayfs refuses the work directory of a volatile mount.
        let created = files::remove_tree(&paths.work())
            .and_then(|()| prepare::make_directories(&pod.paths, &paths, spec));
        created.map_err(at("create the container's directories"))?;
        prepare::mount_root(&layers, &paths, spec, &image)?;
    }
    let plain = mounts::handle(&paths.rootfs()).map_err(at("open the container's root"))?;
    let mut binds = prepare::pod_binds(&pod.paths, spec);
    binds.retain(|bind| bind.source.is_file());
    binds.extend(volumes::resolve(inner, &pod.spec().uid, &paths, spec)?);
    binds.sort_by_key(|bind| Path::new(&bind.target).components().count());
    let root = on_own_thread(|| assemble(&paths.rootfs(), &binds, spec.security.read_only_root));
    // A missing user may be why the container does not start, and a copy may add it.
    let user =
        bundle::resolve_user(&plain, &spec.security, &image.user).map_or((0, 0), |user| (user.uid, user.gid));
    Ok(FileSystem {
        root: root.map_err(at("mount the container's volumes"))?,
        working_dir: bundle::working_dir(spec, &image).into(),
        user,
        interrupt: Interrupt(pod.copies.0.subscribe()),
    })
}

/// Mounts the volumes below a root, in a mount namespace that ends with the calling thread.
fn assemble(rootfs: &Path, binds: &[BindMount], read_only: bool) -> io::Result<OwnedFd> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mounts::make_private(Path::new("/"))?;
    let root = mounts::handle(rootfs)?;
    for bind in binds {
        let attach = || {
            let point = mount_point(&root, Path::new(&bind.target), bind.source.is_dir())?;
            let point = format!("/proc/self/fd/{}", point.as_raw_fd());
            sys::attach_mount(&detached(&bind.source, bind.read_only)?, Path::new(&point))
        };
        attach().map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", bind.target)))?;
    }
    detached(rootfs, read_only)
}

fn mount_point(root: &OwnedFd, target: &Path, is_directory: bool) -> io::Result<OwnedFd> {
    match (target.parent(), target.file_name()) {
        (Some(parent), Some(name)) if !is_directory => {
            // It usually exists. Otherwise, a failure shows when it is opened.
            let _ = mknodat(make_dirs_in_root(root, parent)?, name, SFlag::S_IFREG, Mode::S_IRUSR, 0);
            open_in_root(root, target, OFlag::O_PATH)
        }
        _ => make_dirs_in_root(root, target),
    }
}

/// A private copy of the mounts at a path, in which no device can be opened.
fn detached(path: &Path, read_only: bool) -> io::Result<OwnedFd> {
    let tree = sys::clone_mount(path, true)?;
    sys::set_mount_attributes(&tree, true, libc::MOUNT_ATTR_NODEV, MsFlags::MS_PRIVATE)?;
    if read_only {
        sys::set_mount_attributes(&tree, false, libc::MOUNT_ATTR_RDONLY, MsFlags::empty())?;
    }
    Ok(tree)
}

impl FileSystem {
    pub fn interrupt(&self) -> Interrupt {
        self.interrupt.clone()
    }

    /// The user and group IDs of the container's process.
    pub fn user(&self) -> (u32, u32) {
        self.user
    }

    /// A relative path starts at the working directory, unless its first component exists only in the root.
    fn absolute(&self, path: &str) -> PathBuf {
        let has_first = |directory: &Path| {
            let first = Path::new(path).iter().next().unwrap_or_default();
            open_in_root(&self.root, &directory.join(first), OFlag::O_PATH | OFlag::O_NOFOLLOW).is_ok()
        };
        let root = Path::new("/");
        if !has_first(&self.working_dir) && has_first(root) { root } else { &self.working_dir }.join(path)
    }

    /// A symlink at the end of the path is followed only before `/` or `/.`, which require a directory.
    fn open(&self, path: &str) -> io::Result<OwnedFd> {
        let last =
            if path.ends_with('/') || path.ends_with("/.") { OFlag::O_DIRECTORY } else { OFlag::O_NOFOLLOW };
        open_in_root(&self.root, &self.absolute(path), OFlag::O_PATH | last)
    }

    /// A file's metadata and, for a symlink, its final target, which need not exist.
    pub fn stat(&self, path: &str) -> io::Result<(fs::Metadata, Option<PathBuf>)> {
        let stat = File::from(self.open(path)?).metadata()?;
        if !stat.is_symlink() {
            return Ok((stat, None));
        }
        let mut path = self.absolute(path);
        for _ in 0..LINKS_MAX {
            let link = open_in_root(&self.root, &path, OFlag::O_PATH | OFlag::O_NOFOLLOW);
            let Ok(target) = link.and_then(|link| Ok(readlinkat(link, "")?)) else { break };
            path.pop();
            path.push(target);
        }
        Ok((stat, Some(path)))
    }

    /// Writes a file or directory as a tar archive, under `name`.
    pub fn export(&self, path: &str, name: &str, to: impl Write) -> io::Result<()> {
        images::export(self.open(path)?, Path::new(name), to)
    }

    /// Extracts a tar archive into an existing directory. `owner` replaces the owners in the archive.
    pub fn extract(
        &self,
        directory: &str,
        archive: impl BufRead,
        owner: Option<(u32, u32)>,
        allows_tmpfs: bool,
    ) -> io::Result<()> {
        let (root, directory) = (&self.root, &self.absolute(directory));
        open_in_root(root, directory, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
        let extracted =
            images::extract(archive, &Confinement::Container { root, directory, allows_tmpfs }, owner);
        extracted.map_err(|error| match error.kind() {
            ErrorKind::ReadOnlyFilesystem => io::Error::new(
                error.kind(),
                format!("{error}: the container's root or this mount is read-only"),
            ),
            _ => error,
        })
    }
}
