//! `skein shim`: one small process per pod that outlives the agent.
//!
//! It holds what must survive an agent restart: the containers' output pipes, their processes (it is their
//! subreaper) and their exit codes. It is a single-threaded poll loop that serves requests on a socket. It
//! never sets up or restarts a container itself; setup runs in `skein oci` or another OCI runtime, as a child
//! process with a timeout.

mod container;
pub(crate) mod freezer;
pub(crate) mod guard;
mod log;
mod operation;
mod pause;
pub(crate) mod protocol;
mod server;
mod viewers;

pub(crate) use log::numbered_path;

use std::ffi::CStr;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nix::fcntl::OFlag;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use crate::paths::SHIM_SOCKET;
use crate::sys;

const ERROR_LOG: &str = "shim.log";

/// Runs `skein shim --dir RUN/pods/UID [--oci-runtime PROGRAM]`. The calling process returns once the socket
/// is listening, and the shim continues as a daemon in its own session.
pub fn main(args: impl IntoIterator<Item = String>) -> ExitCode {
    let args: Vec<String> = args.into_iter().collect();
    let result = match args.as_slice() {
        [role] if role == pause::ARGUMENT => pause::run(),
        [role] if role == freezer::ARGUMENT => freezer::run(),
        [role, run, cgroup_parent] if role == guard::ARGUMENT => guard::start(Path::new(run), cgroup_parent),
        _ => start(args),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skein shim: {error}");
            ExitCode::FAILURE
        }
    }
}

fn start(args: impl IntoIterator<Item = String>) -> io::Result<()> {
    let (dir, program) =
        parse(args).ok_or_else(|| io::Error::other("usage: --dir DIR --oci-runtime PROGRAM"))?;
    let listener = protocol::bind_in(&dir, SHIM_SOCKET)?;
    let (ready_receiver, ready_sender) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;

    // The parent waits for the daemon to write one byte. It reads none if the daemon has failed.
    if sys::fork_single_threaded()?.is_some() {
        drop(ready_sender);
        return match nix::unistd::read(&ready_receiver, &mut [0])? {
            1 => Ok(()),
            _ => Err(io::Error::other(fs::read_to_string(dir.join(ERROR_LOG))?)),
        };
    }

    drop(ready_receiver);
    let result = serve(&dir, program, listener, ready_sender);
    if let Err(error) = &result {
        // Stderr is detached by now, so write the error to a file for diagnosis.
        let _ = fs::write(dir.join(ERROR_LOG), format!("{error}\n"));
    }

    result
}

fn serve(dir: &Path, program: Option<PathBuf>, listener: OwnedFd, ready_sender: OwnedFd) -> io::Result<()> {
    let children = become_subreaper()?;
    // Listen only after the fork, because the agent identifies the shim by the PID that called `listen`.
    protocol::listen(&listener)?;
    nix::unistd::write(&ready_sender, &[1])?;
    drop(ready_sender);
    server::Server::new(dir.to_owned(), program, listener, children).run()
}

/// Leaves the agent's session and becomes the subreaper for the containers' processes.
fn become_subreaper() -> io::Result<SignalFd> {
    detach(c"skein-shim", "-998")?;
    prctl::set_child_subreaper(true)?;
    let children = SigSet::from(Signal::SIGCHLD);
    Ok(SignalFd::with_flags(&children, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?)
}

/// Makes this process a daemon that is independent of the agent.
fn detach(name: &CStr, oom_score: &str) -> io::Result<()> {
    nix::unistd::setsid()?;
    prctl::set_name(name)?;
    std::env::set_current_dir("/")?;

    let null = OpenOptions::new().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::unistd::dup2_stdout(&null)?;
    nix::unistd::dup2_stderr(&null)?;
    debug_assert!(null.as_raw_fd() > 2);

    let blocked = [Signal::SIGCHLD, Signal::SIGHUP, Signal::SIGINT, Signal::SIGPIPE];
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&SigSet::from_iter(blocked)), None)?;

    // Among the last processes that the OOM killer chooses. Needs CAP_SYS_RESOURCE and is optional.
    let _ = fs::write("/proc/self/oom_score_adj", oom_score);
    Ok(())
}

fn parse(args: impl IntoIterator<Item = String>) -> Option<(PathBuf, Option<PathBuf>)> {
    let mut dir = None;
    let mut program = None;
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--dir" => dir = args.next().map(PathBuf::from),
            "--oci-runtime" => program = Some(PathBuf::from(args.next()?)),
            _ => return None,
        }
    }

    dir.filter(|dir| dir.is_absolute() && Path::new(dir).is_dir()).map(|dir| (dir, program))
}
