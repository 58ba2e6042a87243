//! Opens a container's file system, with its volumes, for copying files: whether it runs, has stopped or has never
//! started.
//!
//! The result is a detached mount tree in a helper process, so a killed agent leaves nothing behind.
//! A root that was not mounted, as after a reboot or a failed start, stays mounted until the next start or the removal.

pub(crate) mod jobs;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use images::{ImageConfig, files};
use libcontainer::oci_spec::runtime::Spec;
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::pod::Pod;
use super::prepare::{self, AttemptRecord, PrepareError, failed_to};
use super::{Inner, Runtime, blocking, executable, mounts, nfs, tmpfs, volumes};
use crate::bundle;
use crate::helper::Helper;
use crate::ids::{ContainerName, PodUid};
use crate::paths::ContainerPaths;
use crate::spec::ContainerSpec;
use crate::state::ContainerStatus;
use jobs::{CopyFiles, FileMetadata, FileOperation, MainProcess, Remount, Root};

/// How long an interrupted copy may take to close its files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub async fn wait_or_interrupt(&self, grace: Duration) {
        if tokio::time::timeout(grace, self.0.closed()).await.is_err() {
            self.0.send_replace(());
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.0.closed()).await;
        }
    }
}

/// A container's files, which a helper process has opened for one operation.
pub struct FileSystem {
    helper: Helper,
    stream: Option<UnixStream>,
    /// Last, so that the helper is stopped before a start continues.
    interrupt: Interrupt,
}

impl FileSystem {
    pub fn interrupt(&self) -> Interrupt {
        self.interrupt.clone()
    }

    /// Starts the operation. Returns the metadata of the path if it exists, and the stream for the archive.
    pub async fn begin(
        &mut self,
        path: &str,
        operation: FileOperation,
    ) -> io::Result<(Option<FileMetadata>, UnixStream)> {
        let stream = self.stream.take().ok_or(io::ErrorKind::NotConnected)?;

        self.helper.send(&(path, operation)).await?;
        Ok((self.helper.receive().await?, stream))
    }

    /// Waits for the result of the operation. Cancel-safe.
    pub async fn finish(&mut self) -> io::Result<()> {
        self.helper.finish().await
    }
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
        let pod = self.inner.find_pod(uid).ok_or(FileSystemError::NotRunning)?;
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();

        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            open_running(&inner, &pod, &uid, &name)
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
        let Some(pod) = self.inner.find_pod(uid) else { return Ok(()) };
        let _changing = pod.change_lock.lock().await;
        let Ok((process, _)) = main_process(&self.inner, &pod, uid, name) else { return Ok(()) };

        self.inner.run_job(&Remount { process, source, target }).await
    }

    /// Opens the files of a container in any state. The image is the recorded one, not that of `spec`.
    pub async fn files(&self, uid: &PodUid, spec: ContainerSpec) -> Result<FileSystem, FileSystemError> {
        let pod = self.inner.find_pod(uid).ok_or(FileSystemError::NoFiles)?;
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let result = blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            match open_running(&inner, &pod, &uid, &spec.name) {
                Err(FileSystemError::NotRunning) => {
                    let spec = with_recorded_image(&pod, spec)?;
                    tmpfs::keep_mounted(&inner, &uid, || open_stopped(&inner, &pod, &spec))
                }
                result => result,
            }
        })
        .await;

        // The helper has its own reference to a volume that was mounted only for it.
        tmpfs::release_unused(&self.inner).await;
        result
    }

    /// Opens the root file system of a container in any state for reading, without its volumes and other mounts.
    pub async fn root_files(&self, uid: &PodUid, spec: ContainerSpec) -> Result<FileSystem, FileSystemError> {
        let pod = self.inner.find_pod(uid).ok_or(FileSystemError::NoFiles)?;
        let inner = Arc::clone(&self.inner);

        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            let (paths, _) = mount_last_root(&inner, &pod, &with_recorded_image(&pod, spec)?)?;

            let root = Root::Stopped { rootfs: paths.rootfs(), binds: Vec::new(), read_only: true };
            open_in_helper(&inner, &pod, root, "/".into(), (0, 0))
        })
        .await
    }
}

fn with_recorded_image(pod: &Pod, spec: ContainerSpec) -> Result<ContainerSpec, FileSystemError> {
    let paths = pod.paths.container(&spec.name, 0);
    let records = [paths.record(), paths.kept_record()];
    let record = records.iter().find_map(|path| files::read_json::<AttemptRecord>(path).ok()?);

    Ok(ContainerSpec { image: record.ok_or(FileSystemError::NoFiles)?.image, ..spec })
}

/// A running container's main process, and the number of its attempt.
fn main_process(
    inner: &Inner,
    pod: &Pod,
    uid: &PodUid,
    name: &ContainerName,
) -> Result<(MainProcess, u32), FileSystemError> {
    let state = pod.container(name).ok_or(FileSystemError::NotRunning)?;
    let ContainerStatus::Running(started) = state.status else { return Err(FileSystemError::NotRunning) };
    let process = MainProcess { pid: started.pid, cgroup: inner.cgroups.container_path(uid, name) };
    Ok((process, state.attempt))
}

fn open_running(
    inner: &Inner,
    pod: &Pod,
    uid: &PodUid,
    name: &ContainerName,
) -> Result<FileSystem, FileSystemError> {
    if inner.is_frozen(uid) {
        return Err(FileSystemError::Frozen);
    }

    let (container_process, attempt) = main_process(inner, pod, uid, name)?;
    // A helper that waits for a dead server would keep its mount alive.
    nfs::probe(inner, uid).map_err(failed_to("open the container's volumes"))?;

    let config = files::read_json::<Spec>(&pod.paths.container(name, attempt).bundle.join("config.json"));
    let process = config.map_err(failed_to("read the bundle"))?.and_then(|config| config.process().clone());
    let process = process.ok_or(FileSystemError::NotRunning)?;
    let user = (process.user().uid(), process.user().gid());

    open_in_helper(inner, pod, Root::Running(container_process), process.cwd().clone(), user)
}

/// Mounts the root of the container's last attempt, unless it is mounted.
fn mount_last_root(
    inner: &Inner,
    pod: &Pod,
    spec: &ContainerSpec,
) -> Result<(ContainerPaths, ImageConfig), FileSystemError> {
    let last_attempt = prepare::last_attempt(&pod.paths.container(&spec.name, 0))
        .map_err(failed_to("list the container's files"))?;
    let paths = pod.paths.container(&spec.name, last_attempt.unwrap_or(0));
    let (layers, image) = inner.images.unpacked(&spec.image).map_err(PrepareError::from)?;

    if !volumes::is_mount_point(&paths.rootfs()).unwrap_or(false) {
        // After a reboot, overlayfs refuses the work directory of a volatile mount.
        let result = files::remove_tree(&paths.work())
            .and_then(|()| prepare::make_directories(&pod.paths, &paths, spec));
        result.map_err(failed_to("create the container's directories"))?;
        prepare::mount_root(&layers, &paths, spec, &image)?;
    }

    Ok((paths, image))
}

fn open_stopped(inner: &Inner, pod: &Pod, spec: &ContainerSpec) -> Result<FileSystem, FileSystemError> {
    let (paths, image) = mount_last_root(inner, pod, spec)?;

    let bare_root = mounts::open_path(&paths.rootfs()).map_err(failed_to("open the container's root"))?;
    let mut binds = prepare::pod_binds(&pod.paths, &pod.spec(), spec);
    binds.retain(|bind| bind.source.is_file());
    binds.extend(volumes::resolve(inner, &pod.spec().uid, &paths, spec).map_err(PrepareError::from)?.binds);
    binds.sort_by_key(|bind| Path::new(&bind.target).components().count());

    let root = Root::Stopped { rootfs: paths.rootfs(), binds, read_only: spec.security.read_only_root };
    // A missing user may be why the container does not start, and a copy may add it.
    let user = bundle::resolve_user(&bare_root, &spec.security, &image.user)
        .map_or((0, 0), |user| (user.uid, user.gid));

    open_in_helper(inner, pod, root, bundle::working_dir(spec, &image).into(), user)
}

/// Blocks until a helper has opened the files.
fn open_in_helper(
    inner: &Inner,
    pod: &Pod,
    root: Root,
    working_dir: PathBuf,
    user: (u32, u32),
) -> Result<FileSystem, FileSystemError> {
    let spec = pod.spec();
    let job = CopyFiles { pod: format!("{}/{}", spec.namespace, spec.name), root, working_dir, user };

    let result = tokio::runtime::Handle::current().block_on(async {
        let (mut helper, stream) = Helper::start(&executable::path(&inner.executable), &job).await?;
        let is_open: bool = helper.receive().await?;
        let interrupt = Interrupt(pod.copies.0.subscribe());
        Ok(is_open.then_some(FileSystem { helper, stream: Some(stream), interrupt }))
    });
    result.map_err(failed_to("open the container's files"))?.ok_or(FileSystemError::NotRunning)
}
