//! Runs additional processes in a container, with pipes or a terminal. Dropping a session kills its process.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use libcontainer::oci_spec::runtime::Spec;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use super::client::{Shim, ShimError};
use super::container::failure_exit_code;
use super::prepare::AttemptRecord;
use super::terminal::Terminal;
use super::{Inner, Runtime, blocking};
use crate::apparmor::{self, AppArmorError};
use crate::bundle::{self, BundleError};
use crate::helper::Job;
use crate::ids::{ContainerName, PodUid};
use crate::paths::ContainerPaths;
use crate::shim::protocol::{Call, Refusal};
use crate::spec::ExecSpec;
use crate::state::ContainerStatus;
use images::files;

#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("the container has not started yet or was removed: check the pod's status for the reason")]
    Unknown,
    #[error("the container is not running")]
    NotRunning,
    #[error("the container is paused: resume it with 'skein unpause'")]
    Paused,
    #[error(transparent)]
    Spec(#[from] BundleError),
    #[error(transparent)]
    AppArmor(#[from] AppArmorError),
    /// 127: not found; 126: not executable.
    #[error("{message}")]
    CannotRun { code: i32, message: String },
    #[error(transparent)]
    Shim(ShimError),
    #[error("exec: {0}")]
    Io(#[from] io::Error),
}

impl From<ShimError> for ExecError {
    fn from(error: ShimError) -> ExecError {
        match error {
            // A shim is stopped when its pod has finished, which may be during the call.
            ShimError::Gone | ShimError::Refused(Refusal::NotRunning | Refusal::UnknownContainer) => {
                ExecError::NotRunning
            }
            error => ExecError::Shim(error),
        }
    }
}

/// Drop `stdin` to close it. Both outputs end when every process that holds them has exited. With a terminal,
/// all output is on `stdout`.
pub struct ExecSession {
    pub stdin: Option<pipe::Sender>,
    pub stdout: pipe::Receiver,
    pub stderr: pipe::Receiver,
    pub terminal: Option<Terminal>,
    pub end: ExecEnd,
}

/// The process, without its pipes. Dropping it before it exits kills the process.
pub struct ExecEnd {
    shim: Arc<Shim>,
    session: u64,
    code: Option<oneshot::Receiver<i32>>,
}

impl Runtime {
    /// Starts a process in a container. Cancellation leaks nothing: the process still starts, and is killed
    /// when its session is dropped.
    pub async fn exec(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        exec: ExecSpec,
    ) -> Result<ExecSession, ExecError> {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();

        run_to_completion(async move { inner.begin_exec(&uid, &name, exec).await }).await
    }
}

/// Continues if the caller is cancelled, so that the files of an exec call stay until the OCI runtime has exited.
#[expect(clippy::disallowed_methods, reason = "the task is awaited here, unless the caller is cancelled")]
pub(super) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, ExecError>> + Send + 'static,
) -> Result<T, ExecError> {
    tokio::spawn(work).await.map_err(|error| ExecError::Io(io::Error::other(error)))?
}

impl Inner {
    async fn begin_exec(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        exec: ExecSpec,
    ) -> Result<ExecSession, ExecError> {
        let pod = self.find_pod(uid).ok_or(ExecError::Unknown)?;
        let state = pod.container(name).ok_or(ExecError::Unknown)?;
        let ContainerStatus::Running(started) = state.status else { return Err(ExecError::NotRunning) };

        if pod.is_paused(name) {
            return Err(ExecError::Paused);
        }

        let shim = pod.shim().ok_or(ExecError::NotRunning)?;
        let paths = pod.paths.container(name, state.attempt);
        let tty = exec.tty;
        let cwd = exec.cwd.clone();

        let (session, code) = shim.new_session();
        let end = ExecEnd { shim: Arc::clone(&shim), session, code: Some(code) };

        let exec_call = pod.exec_files.begin_call();
        let process_file = paths.process_file(exec_call.number);
        let wants_input = exec.stdin;
        let destination = process_file.clone();
        let (agent_pipes, process_pipes) = open_pipes(wants_input && !tty)?;
        blocking(move || write_process_file(&paths, &destination, &exec)).await?;

        let limit_ms = self.timeout_ms();
        let call = Call::Exec { name: name.clone(), session, process: process_file, limit_ms, tty };

        let response = shim.call_with_fds(call, &process_pipes).await;
        drop(exec_call);

        let fds = match response {
            Ok((_, fds)) => fds,
            Err(ShimError::Refused(Refusal::Runtime { code, message })) => {
                // libcontainer does not report which call failed, so check the working directory here.
                let failure = match cwd {
                    Some(directory) => self
                        .run_job(&CheckWorkingDir { pid: started.pid, directory })
                        .await
                        .unwrap_or_default(),
                    None => None,
                };

                let (code, message) = failure
                    .map_or((failure_exit_code(code, &message), message), |explanation| (126, explanation));
                return Err(ExecError::CannotRun { code, message });
            }
            Err(error) => return Err(error.into()),
        };

        let AgentPipes { mut stdin, mut stdout, stderr } = agent_pipes;
        let terminal = fds.into_iter().next().map(Terminal);
        if let Some(terminal) = &terminal {
            stdout = terminal.output()?;
            stdin = wants_input.then(|| terminal.input()).transpose()?;
        }

        Ok(ExecSession { stdin, stdout, stderr, terminal, end })
    }
}

/// Explains why a container's process cannot change to a directory, which may be on a volume.
#[derive(Serialize, Deserialize)]
pub(super) struct CheckWorkingDir {
    pid: i32,
    directory: String,
}

impl Job for CheckWorkingDir {
    const NAME: &'static str = "check-working-dir";
    type Output = Option<String>;

    fn subject(&self) -> String {
        format!("{} of process {}", self.directory, self.pid)
    }

    fn run(self) -> io::Result<Option<String>> {
        let CheckWorkingDir { pid, directory } = self;
        let root = std::fs::File::open(format!("/proc/{pid}/root"))?;

        let result = images::open_in_root(&root, directory.as_ref(), OFlag::O_PATH | OFlag::O_DIRECTORY);
        Ok(result.err().map(|error| format!("cannot change to the working directory {directory}: {error}")))
    }
}

impl ExecSession {
    /// Waits for the exit code, which is 128 + signal if a signal killed the process.
    pub async fn wait(&mut self) -> Result<i32, ExecError> {
        self.end.wait().await
    }

    pub async fn signal(&self, signal: i32) -> Result<(), ExecError> {
        self.end.signal(signal).await
    }
}

impl ExecEnd {
    /// Waits for the exit code, which is 128 + signal if a signal killed the process. Cancel-safe.
    pub async fn wait(&mut self) -> Result<i32, ExecError> {
        let code = self.code.as_mut().ok_or(ShimError::Gone)?.await;
        self.code = None;
        Ok(code.map_err(|_| ShimError::Gone)?)
    }

    pub async fn signal(&self, signal: i32) -> Result<(), ExecError> {
        self.shim.call(Call::SignalSession { session: self.session, signal }).await?;
        Ok(())
    }
}

impl Drop for ExecEnd {
    fn drop(&mut self) {
        if self.code.is_some() {
            self.shim.forget_session(self.session);
            self.shim.send_now(Call::SignalSession { session: self.session, signal: libc::SIGKILL });
        }
    }
}

pub(super) fn write_process_file(
    paths: &ContainerPaths,
    destination: &Path,
    exec: &ExecSpec,
) -> Result<(), ExecError> {
    let config: Spec = files::read_json(&paths.bundle.join("config.json"))?.ok_or(ExecError::Unknown)?;
    let (Some(mut process), Some(root)) = (config.process().clone(), config.root()) else {
        return Err(ExecError::Unknown);
    };

    if let Some(user) = &exec.user {
        let groups = files::read_json::<AttemptRecord>(&paths.record())?.map(|record| record.added_groups);
        let root = std::fs::File::open(root.path())?.into();
        bundle::exec_as(&mut process, &root, user, groups.unwrap_or_default())?;
    }

    let profile = apparmor::profile_for_exec(process.apparmor_profile().as_deref())?;
    process.set_apparmor_profile(profile);

    Ok(files::write_json(destination, &bundle::exec_process(process, exec)?)?)
}

/// The agent's ends of a process's standard streams.
struct AgentPipes {
    stdin: Option<pipe::Sender>,
    stdout: pipe::Receiver,
    stderr: pipe::Receiver,
}

/// Also returns the process's ends, in the order of their descriptor numbers.
fn open_pipes(stdin: bool) -> io::Result<(AgentPipes, [OwnedFd; 3])> {
    let (stdout, their_stdout) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    let (stderr, their_stderr) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;

    let (stdin, their_stdin) = if stdin {
        let (theirs, ours) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        (Some(pipe::Sender::from_owned_fd(ours)?), theirs)
    } else {
        (None, OwnedFd::from(std::fs::File::open("/dev/null")?))
    };

    let stdout = pipe::Receiver::from_owned_fd(stdout)?;
    let stderr = pipe::Receiver::from_owned_fd(stderr)?;
    Ok((AgentPipes { stdin, stdout, stderr }, [their_stdin, their_stdout, their_stderr]))
}
