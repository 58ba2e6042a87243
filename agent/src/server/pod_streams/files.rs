//! Copies files from and to a Docker-style container as tar archives, whatever its state and node.
//!
//! [`begin`] serves any HTTP front end. The container's node does the work on a blocking thread, which the bounded
//! channels of the session hold back, so memory use does not depend on the size of the copy.

use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use api::errors::ApiError;
use api::pod_security::Level;
use api::typed::Pod;
use api::{containers, keys};
use bytes::{Buf, Bytes};
use runtime::ids::{ContainerName, PodUid};
use runtime::{FileSystem, FileSystemError, Interrupt};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::sessions::{self, Far, Session};
use super::{Place, PodAccess, choose, find};
use crate::clock;
use crate::mesh::wire::{ExecFrame, FileAction, FileStat, SessionMode};
use crate::node::worker::{claims, spec};
use crate::objects::guards::pod_security;
use crate::store::decode_object;

const CHUNK: usize = 64 << 10;
/// A copy ends if its client neither sends nor receives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long input is discarded after the end, so that a client that is still sending receives the result.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// Each copy occupies a thread of the blocking pool.
static SLOTS: Semaphore = Semaphore::const_new(64);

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
    let (pod, place) = find(&access.objects, namespace, name).await?;
    let place = Place { container: choose(&pod, container)?, ..place };
    let is_first =
        Pod::of(&pod).spec().containers().next().is_some_and(|first| first.name() == place.container);
    if !containers::is(&pod, containers::CONTAINER)
        || !is_first
        || !sessions::has_container_modes(access, &place)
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
        let is_limited = Pod::of(&pod)
            .spec()
            .containers()
            .any(|one| one.resources().limits().quantity("memory").is_some());
        *allows_tmpfs = !is_limited || level == Level::Privileged;
    }
    drop(view);
    sessions::begin(access, place, SessionMode::Files { path: path.into(), action }).await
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
        let _slot = SLOTS
            .try_acquire()
            .map_err(|_| "too many copies are in progress on the container's node: try again")?;
        let files = match access.runtime.running_files(uid, name).await {
            Err(FileSystemError::NotRunning) => stopped_files(access, uid).await?,
            opened => opened.map_err(|error| error.to_string())?,
        };
        Ok(Transfer { files, path, action, _slot })
    }

    pub async fn run(self, Far { input, output }: Far) {
        let interrupt = self.files.interrupt();
        let mut pipe =
            Pipe { input, output: output.clone(), rest: Bytes::new(), has_ended: false, interrupt };
        let worked = clock::blocking(move || {
            let result = self.act(&mut pipe).map_err(|error| format!("{}: {error}", self.path));
            // Close the files before the last interrupt, for which a start may be waiting.
            drop(self);
            (result, pipe.input)
        });
        let Ok((result, mut input)) = worked.await else { return };
        let drain = async { while input.recv().await.is_some() {} };
        let report = async {
            let _ = output.send(result.map_or_else(ExecFrame::Failed, |()| ExecFrame::Exit(0))).await;
            tokio::time::sleep(DRAIN_TIME).await;
        };
        tokio::select! {
            biased;
            () = report => {}
            () = async { drain.await; output.closed().await } => {}
        }
    }

    fn act(&self, pipe: &mut Pipe) -> io::Result<()> {
        let stat = match self.files.stat(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            found => Some(found?),
        };
        let stat = stat.map(|(stat, target)| FileStat {
            mode: stat.mode(),
            size: stat.len(),
            modified: (stat.mtime(), stat.mtime_nsec()),
            link_target: target.map(|path| path.to_string_lossy().into()),
        });
        pipe.send(ExecFrame::Stat(stat))?;
        match &self.action {
            FileAction::Stat => Ok(()),
            FileAction::Read { name } => {
                self.files.export(&self.path, name, BufWriter::with_capacity(CHUNK, pipe))
            }
            FileAction::Write { keeps_owners, allows_tmpfs } => {
                let owner = (!keeps_owners).then(|| self.files.user());
                let archive = BufReader::with_capacity(CHUNK, &mut *pipe);
                self.files.extract(&self.path, archive, owner, *allows_tmpfs)?;
                // An archive may lack its end marker, so only the client knows whether it has sent everything.
                io::copy(pipe, &mut io::sink()).map(drop)
            }
        }
    }
}

async fn stopped_files(access: &PodAccess, uid: &PodUid) -> Result<FileSystem, String> {
    let no_files = || FileSystemError::NoFiles.to_string();
    let known = access.runtime.pod(uid).await.ok_or_else(no_files)?.spec;
    let key = keys::object(Pod::KIND, &known.namespace, &known.name);
    let stored = access.cluster.store.view().get(key.as_bytes()).and_then(|entry| decode_object(entry).ok());
    let pod = stored.filter(|pod| pod.uid() == uid.as_str()).ok_or_else(no_files)?;
    let pod = claims::located(&access.objects, &access.runtime, &pod).await?;
    let spec = spec::stopped_container(&pod).map_err(|error| error.to_string())?;
    access.runtime.files(uid, spec).await.map_err(|error| error.to_string())
}

/// A session's frames as blocking streams of bytes.
struct Pipe {
    input: mpsc::Receiver<ExecFrame>,
    output: mpsc::Sender<ExecFrame>,
    rest: Bytes,
    has_ended: bool,
    interrupt: Interrupt,
}

/// `None` from `transfer` means that the client has disconnected.
fn wait<T>(interrupt: &Interrupt, transfer: impl Future<Output = Option<T>>) -> io::Result<T> {
    let outcome = Handle::current().block_on(async {
        tokio::select! {
            biased;
            () = interrupt.wait() => Err("the container was started or removed during the copy"),
            done = transfer => done.ok_or("the client has disconnected"),
            () = tokio::time::sleep(IDLE_TIMEOUT) => Err("the copy made no progress for 5 minutes"),
        }
    });
    outcome.map_err(|why| io::Error::new(ErrorKind::ConnectionAborted, why))
}

impl Pipe {
    fn send(&self, frame: ExecFrame) -> io::Result<()> {
        wait(&self.interrupt, async { self.output.send(frame).await.ok() })
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK);
        self.send(ExecFrame::Stdout(bytes[..count].to_vec())).map(|()| count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() && !self.has_ended {
            match wait(&self.interrupt, self.input.recv())? {
                ExecFrame::Stdin(bytes) => self.rest = bytes.into(),
                frame => self.has_ended = frame == ExecFrame::StdinEnd,
            }
        }
        let count = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
