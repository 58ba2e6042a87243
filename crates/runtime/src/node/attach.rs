//! Attaches a client to the output and standard input of a container's main process. The container keeps
//! running when clients disconnect.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tokio::net::unix::pipe;

use super::Runtime;
use super::client::Shim;
use super::exec::ExecError;
use super::pod::Pod;
use super::terminal::Terminal;
use crate::ids::{ContainerName, PodUid};
use crate::shim::protocol::Call;
use crate::state::ContainerStatus;

/// An attached client's streams. Drop `stdin` when the client's input ends.
pub struct Attached {
    pub stdin: Option<Input>,
    pub stdout: pipe::Receiver,
    pub stderr: pipe::Receiver,
    pub terminal: Option<Terminal>,
    pub end: AttachedEnd,
}

/// Writes to a container's standard input. Dropping it closes that input if the spec sets `stdin_once`.
pub struct Input {
    pub pipe: pipe::Sender,
    shim: Arc<Shim>,
    name: ContainerName,
}

/// Waits for the container's attempt to exit.
pub struct AttachedEnd {
    pod: Arc<Pod>,
    name: ContainerName,
    attempt: u32,
}

impl Runtime {
    pub async fn attach(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        stdin: bool,
    ) -> Result<Attached, ExecError> {
        let pod = self.inner.find_pod(uid).ok_or(ExecError::Unknown)?;
        let state = pod.container(name).ok_or(ExecError::Unknown)?;

        // An exited container is allowed, because the shim may still hold its unread output.
        if matches!(state.status, ContainerStatus::Creating) {
            return Err(ExecError::NotRunning);
        }

        let shim = pod.shim().ok_or(ExecError::NotRunning)?;
        let (stdout, their_stdout) = open_pipe()?;
        let (stderr, their_stderr) = open_pipe()?;

        let call = Call::Attach { name: name.clone(), stdin };
        let (_, fds) = shim.call_with_fds(call, &[their_stdout, their_stderr]).await?;

        let mut attached = Attached {
            stdin: None,
            stdout,
            stderr,
            terminal: None,
            end: AttachedEnd { pod, name: name.clone(), attempt: state.attempt },
        };

        if let Some(input) = fds.into_iter().next() {
            let pipe = if nix::unistd::isatty(&input).unwrap_or(false) {
                let terminal = Terminal(input);
                let pipe = terminal.input()?;
                attached.terminal = Some(terminal);
                pipe
            } else {
                pipe::Sender::from_owned_fd(input)?
            };

            attached.stdin = stdin.then(|| Input { pipe, shim, name: name.clone() });
        }

        Ok(attached)
    }
}

impl AttachedEnd {
    /// The exit code, if it is known. Cancel-safe.
    pub async fn wait(&self) -> Option<i32> {
        self.pod.wait_for_exit_code(&self.name, self.attempt).await
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        self.shim.send_now(Call::CloseInput { name: self.name.clone() });
    }
}

/// The shim's end is non-blocking, so that a slow reader cannot block the shim.
fn open_pipe() -> Result<(pipe::Receiver, OwnedFd), ExecError> {
    let (ours, theirs) = nix::unistd::pipe2(OFlag::O_CLOEXEC).map_err(std::io::Error::from)?;
    fcntl(&theirs, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(std::io::Error::from)?;
    Ok((pipe::Receiver::from_owned_fd(ours)?, theirs))
}
