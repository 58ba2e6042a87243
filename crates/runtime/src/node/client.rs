//! The connection to one shim: requests, responses and events. One task per shim reads the socket, and is
//! aborted when the `Shim` is dropped. A shim counts as dead only when its process has exited (pidfd), not
//! when it stops responding.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::ids::ContainerName;
use crate::paths::SHIM_SOCKET;
use crate::shim::protocol::{self, Answer, Call, MAX_MESSAGE_BYTES, Message, Refusal, Request};
use crate::state::Exit;
use crate::sys;

/// Added to the OCI runtime call's timeout to get the timeout for the shim's response.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the pod's shim has exited; recreate the pod's sandbox")]
    Gone,
    #[error("the pod's shim (pid {0}) is not responding; if this persists, kill it to restart the pod")]
    Silent(i32),
    #[error("the request to the pod's shim failed: {0}")]
    Socket(#[source] io::Error),
}

pub(crate) struct Shim {
    socket: Arc<AsyncFd<OwnedFd>>,
    pidfd: Arc<AsyncFd<OwnedFd>>,
    pub pid: Pid,
    next_id: AtomicU64,
    pending: Arc<Pending>,
    reader: AbortHandle,
}

/// A response and the file descriptors that came with it.
type Response = (Answer, Vec<OwnedFd>);

#[derive(Default)]
struct Pending {
    responses: Mutex<BTreeMap<u64, oneshot::Sender<Result<Response, Refusal>>>>,
    sessions: Mutex<BTreeMap<u64, oneshot::Sender<i32>>>,
}

/// An event from the reader task.
pub(super) enum ShimEvent {
    Exited {
        name: ContainerName,
        attempt: u32,
        exit: Exit,
    },
    /// The connection broke but the shim is still running, so the agent should reconnect.
    Disconnected,
    Died,
}

impl Shim {
    /// Connects to the shim that listens in `dir`. `on_event` is called for each event.
    pub(super) fn connect(dir: &Path, on_event: impl Fn(ShimEvent) + Send + 'static) -> io::Result<Self> {
        let socket = protocol::dial(dir, SHIM_SOCKET)?;
        let pid = Pid::from_raw(getsockopt(&socket, PeerCredentials)?.pid());
        let pidfd = Arc::new(sys::register_async_fd(sys::pidfd_open(pid)?)?);
        let socket = Arc::new(sys::register_async_fd(socket)?);
        let pending = Arc::new(Pending::default());
        let reading = read_messages(Arc::clone(&socket), Arc::clone(&pidfd), Arc::clone(&pending), on_event);
        let reader = spawn_reader(reading);

        Ok(Self { socket, pidfd, pid, next_id: AtomicU64::new(0), pending, reader })
    }

    pub async fn call(&self, call: Call) -> Result<Answer, ShimError> {
        Ok(self.call_with_fds(call, &[]).await?.0)
    }

    pub async fn call_with_fds(&self, call: Call, fds: &[OwnedFd]) -> Result<Response, ShimError> {
        let (sender, receiver) = oneshot::channel();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let timeout = call.timeout() + RESPONSE_TIMEOUT_MARGIN;
        self.pending.responses.lock().insert(id, sender);

        if let Err(error) = self.send(&Request { id, call }, fds).await {
            self.pending.responses.lock().remove(&id);
            return Err(error);
        }

        let Ok(answer) = tokio::time::timeout(timeout, receiver).await else {
            self.pending.responses.lock().remove(&id);
            return Err(ShimError::Silent(self.pid.as_raw()));
        };

        Ok(answer.map_err(|_| ShimError::Gone)??)
    }

    /// Allocates an exec session ID and a receiver for its exit code. Call it before sending the exec request.
    pub fn new_session(&self) -> (u64, oneshot::Receiver<i32>) {
        let (sender, receiver) = oneshot::channel();
        let session = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.pending.sessions.lock().insert(session, sender);
        (session, receiver)
    }

    pub fn forget_session(&self, session: u64) {
        self.pending.sessions.lock().remove(&session);
    }

    /// Sends a request without blocking or waiting for the response, for use in destructors.
    pub fn send_now(&self, call: Call) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let _ = protocol::send(self.socket.get_ref(), &Request { id, call }, &[]);
    }

    /// Kills the shim if it is still running, and waits for it to exit.
    pub async fn kill(&self) {
        if tokio::time::timeout(Duration::ZERO, self.wait_for_exit()).await.is_err() {
            // It has not exited, so its PID cannot have been reused.
            let _ = nix::sys::signal::kill(self.pid, nix::sys::signal::Signal::SIGKILL);
            self.wait_for_exit().await;
        }
    }

    pub async fn wait_for_exit(&self) {
        // An error means that the tokio runtime is shutting down.
        let _ = self.pidfd.readable().await;
    }

    async fn send(&self, request: &Request, fds: &[OwnedFd]) -> Result<(), ShimError> {
        let borrowed_fds: Vec<BorrowedFd> = fds.iter().map(AsFd::as_fd).collect();
        loop {
            let mut guard = self.socket.writable().await.map_err(ShimError::Socket)?;
            match guard.try_io(|socket| protocol::send(socket.get_ref(), request, &borrowed_fds)) {
                // The socket was not ready after all.
                Err(_) => {}
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error))
                    if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) =>
                {
                    return Err(ShimError::Gone);
                }
                Ok(Err(error)) => return Err(ShimError::Socket(error)),
            }
        }
    }
}

impl Drop for Shim {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

#[expect(clippy::disallowed_methods, reason = "the driver of a shim's connection; aborted with it")]
fn spawn_reader(reading: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    tokio::spawn(reading).abort_handle()
}

async fn read_messages(
    socket: Arc<AsyncFd<OwnedFd>>,
    pidfd: Arc<AsyncFd<OwnedFd>>,
    pending: Arc<Pending>,
    on_event: impl Fn(ShimEvent),
) {
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    while let Some((message, fds)) = next_message(&socket, &mut buffer).await {
        match message {
            Message::Reply { id, answer } => {
                if let Some(sender) = pending.responses.lock().remove(&id) {
                    // The caller may have timed out or been cancelled.
                    let _ = sender.send(answer.map(|answer| (answer, fds)));
                }
            }
            Message::SessionExited { session, code } => {
                if let Some(sender) = pending.sessions.lock().remove(&session) {
                    let _ = sender.send(code);
                }
            }
            Message::Exited { name, attempt, exit } => on_event(ShimEvent::Exited { name, attempt, exit }),
        }
    }

    // Dropping the senders wakes all waiting callers.
    pending.responses.lock().clear();
    pending.sessions.lock().clear();

    let exit_wait = tokio::time::timeout(Duration::from_secs(1), pidfd.readable()).await;
    on_event(if exit_wait.is_ok() { ShimEvent::Died } else { ShimEvent::Disconnected });
}

async fn next_message(socket: &AsyncFd<OwnedFd>, buffer: &mut [u8]) -> Option<(Message, Vec<OwnedFd>)> {
    debug_assert!(socket.get_ref().as_raw_fd() >= 0);

    loop {
        let mut guard = socket.readable().await.ok()?;
        match guard.try_io(|socket| protocol::receive::<Message>(socket.get_ref(), buffer)) {
            // The socket was not ready after all.
            Err(_) => {}
            Ok(Ok(received)) => return received,
            // Ignore unknown messages, which come from a newer shim.
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {}
            Ok(Err(_)) => return None,
        }
    }
}
