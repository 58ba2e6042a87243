//! Copies files from and to a Docker-style container as tar archives, whatever its state and node.
//!
//! [`begin`] serves any HTTP front end. The container's node does the work in a helper process, which the bounded
//! channels of the session hold back, so memory use does not depend on the size of the copy.

use std::io;
use std::time::Duration;

use agent_cluster::mesh::wire::{ExecFrame, FileAction, FileStat, SessionMode};
use agent_cluster::store::read_object;
use agent_objects::objects::guards::pod_security;
use agent_pods::pods::{claims, spec};
use api::errors::ApiError;
use api::pod_security::Level;
use api::typed::Pod;
use api::{containers, keys};
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::ContainerSpec;
use runtime::{FileMetadata, FileOperation, FileSystem, FileSystemError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::sessions::{self, ProcessEnds, Session};
use super::{ContainerLocation, PodAccess, choose_container, locate_pod};

const CHUNK_BYTES: usize = 64 << 10;
/// A copy ends if its client neither sends nor receives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long input is discarded after the end, so that a client that is still sending receives the result.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the helper of a failed copy may take to remove its incomplete file.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Each copy has a process.
static COPY_SLOTS: Semaphore = Semaphore::const_new(64);

/// Starts an action on a path; see [`FileAction`] for the frames. Fails with `NoSuchPath` if the pod is not a
/// Docker-style container, its namespace is `restricted`, or its node cannot do this yet.
pub(crate) async fn begin(
    access: &PodAccess,
    namespace: &str,
    name: &str,
    container: Option<&str>,
    path: &str,
    mut action: FileAction,
) -> Result<Session, ApiError> {
    let (pod, location) = locate_pod(&access.objects, namespace, name).await?;
    let location = ContainerLocation { container: choose_container(&pod, container)?, ..location };

    let is_first_container =
        Pod::of(&pod).spec().containers().next().is_some_and(|first| first.name() == location.container);
    if !pod.annotation_is_true(containers::CONTAINER)
        || !is_first_container
        || !sessions::has_container_modes(access, &location)
    {
        return Err(ApiError::NoSuchPath);
    }

    let view = access.cluster.store.view();
    let level = pod_security::policy(&view, namespace).enforce.level;
    // A copy has the access of root in the container, which this level denies to `exec`.
    if level == Level::Restricted {
        return Err(ApiError::NoSuchPath);
    }

    // A container that may no longer start must not give access to its host paths.
    pod_security::check_start(&view, &pod)?;

    if let FileAction::Write { allows_tmpfs, .. } = &mut action {
        // The kernel charges these pages to the agent.
        let has_memory_limit = Pod::of(&pod)
            .spec()
            .containers()
            .any(|container| container.resources().limits().quantity("memory").is_some());
        *allows_tmpfs = !has_memory_limit || level == Level::Privileged;
    }

    drop(view);
    sessions::begin(access, location, SessionMode::Files { path: path.into(), action }).await
}

/// An action on the open files of a container on this node.
pub(super) struct Transfer {
    files: FileSystem,
    path: String,
    action: FileAction,
    _slot: SemaphorePermit<'static>,
}

impl Transfer {
    pub async fn open(
        access: &PodAccess,
        uid: &PodUid,
        name: &ContainerName,
        path: String,
        action: FileAction,
    ) -> Result<Transfer, String> {
        let _slot = COPY_SLOTS
            .try_acquire()
            .map_err(|_| "too many copies are in progress on the container's node: try again")?;

        let runtime = &access.runtime;
        let open_result = if action == FileAction::ReadUnmounted {
            runtime.root_files(uid, stored_spec(access, uid).await?).await
        } else {
            match runtime.running_files(uid, name).await {
                Err(FileSystemError::NotRunning) => runtime.files(uid, stored_spec(access, uid).await?).await,
                open_result => open_result,
            }
        };
        let files = open_result.map_err(|error| error.to_string())?;

        Ok(Transfer { files, path, action, _slot })
    }

    pub async fn run(mut self, ProcessEnds { mut input, output }: ProcessEnds) {
        let interrupt = self.files.interrupt();
        let result = tokio::select! {
            result = self.copy(&mut input, &output) => result,
            () = interrupt.wait() => Err(io::Error::other("the container was started or removed during the copy")),
        };
        if result.is_err() {
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, self.files.finish()).await;
        }
        let result = result.map_err(|error| format!("{}: {error}", self.path));

        // A start may be waiting for both.
        drop(self);
        drop(interrupt);

        let drain = async { while input.recv().await.is_some() {} };
        let report = async {
            let _ = output.send(result.map_or_else(ExecFrame::Failed, |()| ExecFrame::Exit(0))).await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = report => {}
            () = async { drain.await; output.closed().await } => {}
        }
    }

    async fn copy(
        &mut self,
        input: &mut mpsc::Receiver<ExecFrame>,
        output: &mpsc::Sender<ExecFrame>,
    ) -> io::Result<()> {
        let operation = match self.action.clone() {
            FileAction::Stat => FileOperation::Stat,
            FileAction::Read { name } => FileOperation::Export { name },
            FileAction::ReadUnmounted => FileOperation::Export { name: ".".into() },
            FileAction::Write { keeps_owners, allows_tmpfs } => {
                FileOperation::Extract { keeps_owners, allows_tmpfs }
            }
        };
        let (metadata, archive) = self.files.begin(&self.path, operation).await?;

        // A client that has sent its whole archive may have left already.
        let stat = metadata.map(|FileMetadata { mode, size, modified, link_target }| FileStat {
            mode,
            size,
            modified,
            link_target,
        });
        let _ = output.send(ExecFrame::Stat(stat)).await;

        let transfer = async {
            match self.action {
                FileAction::Stat => Ok(()),
                FileAction::Read { .. } | FileAction::ReadUnmounted => download(archive, output).await,
                FileAction::Write { .. } => upload(input, archive).await,
            }
        };
        tokio::try_join!(transfer, self.files.finish()).map(drop)
    }
}

/// What the runtime needs to open a container's files without its process.
async fn stored_spec(access: &PodAccess, uid: &PodUid) -> Result<ContainerSpec, String> {
    let no_files = || FileSystemError::NoFiles.to_string();
    let pod_spec = access.runtime.pod(uid).await.ok_or_else(no_files)?.spec;
    let key = keys::object(Pod::KIND, &pod_spec.namespace, &pod_spec.name);

    let stored_pod = access.cluster.store.view().get(key.as_bytes()).and_then(read_object);
    let pod = stored_pod.filter(|pod| pod.uid() == uid.as_str()).ok_or_else(no_files)?;
    let pod = claims::resolve(&access.objects, &access.runtime, &pod).await?;

    spec::stopped_container(&pod).map_err(|error| error.to_string())
}

async fn with_idle_timeout<T>(step: impl Future<Output = T>) -> io::Result<T> {
    let result = tokio::time::timeout(IDLE_TIMEOUT, step).await;
    result.map_err(|_| io::Error::other("the copy made no progress for 5 minutes"))
}

fn disconnected_error() -> io::Error {
    io::Error::other("the client has disconnected")
}

/// Passes the client's archive to the helper.
async fn upload(input: &mut mpsc::Receiver<ExecFrame>, mut archive: UnixStream) -> io::Result<()> {
    loop {
        let bytes = match with_idle_timeout(input.recv()).await?.ok_or_else(disconnected_error)? {
            ExecFrame::Stdin(bytes) => bytes,
            ExecFrame::StdinEnd => return Ok(()),
            _ => continue,
        };

        // A helper that has stopped reading reports why.
        if archive.write_all(&bytes).await.is_err() {
            return Ok(());
        }
    }
}

/// Passes the helper's archive to the client.
async fn download(mut archive: UnixStream, output: &mpsc::Sender<ExecFrame>) -> io::Result<()> {
    loop {
        let mut bytes = Vec::with_capacity(CHUNK_BYTES);
        if archive.read_buf(&mut bytes).await? == 0 {
            return Ok(());
        }
        with_idle_timeout(output.send(ExecFrame::Stdout(bytes))).await?.map_err(|_| disconnected_error())?;
    }
}
