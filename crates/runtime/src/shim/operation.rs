//! One invocation of the OCI runtime: its command line, timeout and result. The built-in runtime is the
//! sealed program that the shim itself runs from; any program with crun's command line can replace it.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use super::protocol::{self, Refusal};
use crate::clock;
use crate::ids::ContainerName;
use crate::paths::oci_root;
use images::files;

const MAX_LOG_BYTES: u64 = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    Create { name: ContainerName },
    Start { name: ContainerName },
    Exec { session: u64 },
    Delete { name: ContainerName },
}

impl OperationKind {
    fn verb(&self) -> &'static str {
        match self {
            Self::Create { .. } => "create",
            Self::Start { .. } => "start",
            Self::Exec { .. } => "exec",
            Self::Delete { .. } => "delete",
        }
    }
}

/// The request that a response belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub connection: u64,
    pub request: u64,
}

#[derive(Debug)]
pub(super) struct Operation {
    pub kind: OperationKind,
    pub caller: Caller,
    pub deadline: Instant,
    limit_ms: u64,
    timed_out: bool,
    log: PathBuf,
    pid_file: PathBuf,
    /// The console socket, through which the runtime passes the terminal.
    console: Option<(PathBuf, OwnedFd)>,
}

/// The parameters of an OCI runtime call.
pub(super) struct OciCall<'a> {
    pub kind: OperationKind,
    pub id: String,
    /// `--bundle` of create, `--process` of exec.
    pub input: Option<&'a Path>,
    pub stdio: Option<[OwnedFd; 3]>,
    pub tty: bool,
    pub limit_ms: u64,
}

/// Starts the OCI runtime as a child process. Returns that child's PID.
pub(super) fn spawn(
    dir: &Path,
    program: Option<&Path>,
    call: OciCall,
    caller: Caller,
) -> io::Result<(Pid, Operation)> {
    let file_stem = format!("{}-{}-{}", call.id, caller.connection, caller.request);
    let log = dir.join(format!("oci-{file_stem}.log"));
    let pid_file = dir.join(format!("oci-{file_stem}.pid"));

    let mut command = Command::new(program.unwrap_or(Path::new("/proc/self/exe")));
    if program.is_none() {
        command.arg0("skein").arg("oci");
    }

    command.arg("--root").arg(oci_root(dir)).arg("--log").arg(&log).args(["--log-format", "json"]);
    command.arg(call.kind.verb());

    match (&call.kind, call.input) {
        (OperationKind::Create { .. }, Some(bundle)) => {
            command.arg("--bundle").arg(bundle).arg("--pid-file").arg(&pid_file);
        }
        (OperationKind::Exec { .. }, Some(process)) => {
            command.arg("--detach").arg("--process").arg(process).arg("--pid-file").arg(&pid_file);
        }
        (OperationKind::Delete { .. }, _) => {
            command.arg("--force");
        }
        _ => {}
    }

    let mut console = None;
    if call.tty {
        let name = format!("oci-{file_stem}.tty");
        let socket = protocol::listen_console(dir, &name)?;
        let path = dir.join(name);
        command.arg("--console-socket").arg(&path);
        console = Some((path, socket));
    }

    command.arg(&call.id).env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").process_group(0);
    match call.stdio {
        Some([stdin, stdout, stderr]) => {
            command.stdin(Stdio::from(stdin)).stdout(Stdio::from(stdout)).stderr(Stdio::from(stderr));
        }
        None => {
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        }
    }

    let child = command.spawn();
    if let (Err(_), Some((path, _))) = (&child, &console) {
        let _ = files::remove_file(path);
    }

    let child = child?;
    let deadline = clock::monotonic() + Duration::from_millis(call.limit_ms);
    let pid = Pid::from_raw(i32::try_from(child.id()).map_err(io::Error::other)?);
    let kind = call.kind;
    let limit_ms = call.limit_ms;

    Ok((pid, Operation { kind, caller, deadline, limit_ms, timed_out: false, log, pid_file, console }))
}

impl Operation {
    /// Kills the call once its deadline has passed. It is reaped like any other child.
    pub fn enforce_deadline(&mut self, pid: Pid, now: Instant) {
        if now >= self.deadline && !self.timed_out {
            self.timed_out = true;
            let _ = killpg(pid, Signal::SIGKILL);
        }
    }

    /// Removes the call's temporary files. Returns the PID of the container process that it created, if any.
    pub fn finish(&self, code: i32) -> Result<Option<Pid>, Refusal> {
        let outcome = self.outcome(code);
        if outcome.is_err() && matches!(self.kind, OperationKind::Exec { .. }) {
            self.kill_abandoned_process();
        }

        let _ = files::remove_file(&self.log);
        let _ = files::remove_file(&self.pid_file);

        if let Some((path, _)) = &self.console {
            let _ = files::remove_file(path);
        }

        outcome
    }

    /// Receives the terminal of the container or exec process. Valid only after the call has succeeded.
    pub fn terminal(&self) -> Result<Option<OwnedFd>, Refusal> {
        let terminal =
            self.console.as_ref().map(|(_, socket)| protocol::receive_terminal(socket)).transpose();
        terminal.map_err(|error| Refusal::Io(format!("no terminal: {error}")))
    }

    fn outcome(&self, code: i32) -> Result<Option<Pid>, Refusal> {
        if self.timed_out {
            let operation = self.kind.verb().to_owned();
            return Err(Refusal::TimedOut { operation, limit_ms: self.limit_ms });
        }

        if code != 0 {
            return Err(Refusal::Runtime { code, message: self.message(code) });
        }
        if !matches!(self.kind, OperationKind::Create { .. } | OperationKind::Exec { .. }) {
            return Ok(None);
        }

        self.read_pid_file().map(Some)
    }

    fn read_pid_file(&self) -> Result<Pid, Refusal> {
        let text = std::fs::read_to_string(&self.pid_file).map_err(|error| Refusal::Io(error.to_string()))?;
        let pid =
            text.trim().parse().map_err(|_| Refusal::Io(format!("invalid pid file content {text:?}")))?;

        Ok(Pid::from_raw(pid))
    }

    /// Kills the process that a failed exec has already created. It has left the runtime's process group, and may
    /// wait forever for the runtime to start it.
    fn kill_abandoned_process(&self) {
        let Ok(pid) = self.read_pid_file() else { return };

        // The PID of a child that has not been reaped cannot have been reused.
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        if waitid(Id::Pid(pid), flags) == Ok(WaitStatus::StillAlive) {
            let _ = killpg(pid, Signal::SIGKILL);
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    /// The last error the runtime has logged.
    fn message(&self, code: i32) -> String {
        let log = File::open(&self.log).and_then(|file| files::read_bounded(file, MAX_LOG_BYTES));
        let log = log.unwrap_or_default();
        let line = log.split(|byte| *byte == b'\n').rev().find_map(|line| {
            let value: serde_json::Value = serde_json::from_slice(line).ok()?;
            value["msg"].as_str().map(str::to_owned)
        });

        line.unwrap_or_else(|| format!("the OCI runtime's {} exited with code {code}", self.kind.verb()))
    }
}
