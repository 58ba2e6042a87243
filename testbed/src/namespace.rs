//! Creates network namespaces as file descriptors, and runs code or tools in them. A namespace is entered
//! only by a dedicated thread, never by the caller's.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, setns, unshare};

use crate::sys;

/// A tool (`ip`, `nft`) failed inside a namespace.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    #[error("{program} cannot be started: {source}; {}", package_of(.program).advice())]
    Missing { program: &'static str, source: io::Error },
    #[error("{program} failed:\n{script}\n{stderr}")]
    Failed { program: &'static str, script: String, stderr: String },
}

fn package_of(program: &str) -> portable::packages::Package {
    match program {
        "nft" => portable::packages::Package::Nftables,
        _ => portable::packages::Package::Iproute,
    }
}

/// Creates a network namespace, which exists as long as the descriptor is open.
pub fn new_network() -> io::Result<OwnedFd> {
    on_new_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        current_network()
    })?
}

/// The network namespace of the calling thread.
pub fn current_network() -> io::Result<OwnedFd> {
    Ok(File::open("/proc/thread-self/ns/net")?.into())
}

/// Runs a closure in a network namespace. Sockets that it creates stay in that namespace.
pub fn within<T: Send>(namespace: BorrowedFd<'_>, action: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_new_thread(|| {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        Ok(action())
    })?
}

/// Runs a closure on a temporary thread, so that its changes to thread state do not affect the caller.
pub fn on_new_thread<T: Send>(action: impl FnOnce() -> T + Send) -> io::Result<T> {
    crate::clock::threads(|scope| {
        let thread =
            std::thread::Builder::new().name("testbed-namespace".to_owned()).spawn_scoped(scope, action)?;
        thread.join().map_err(|_| io::Error::other("a thread inside a namespace panicked"))
    })
}

/// Feeds a script to a tool inside a network namespace.
pub fn run_tool(
    namespace: BorrowedFd<'_>,
    program: &'static str,
    args: &[&str],
    script: &str,
) -> Result<(), ToolError> {
    let start_error = |source| ToolError::Missing { program, source };
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    sys::join_network(&mut command, namespace.try_clone_to_owned().map_err(start_error)?);

    let mut child = command.spawn().map_err(start_error)?;
    if let Some(mut input) = child.stdin.take() {
        // Ignore write errors: a tool that has already exited reports the reason on standard error.
        let _ = input.write_all(script.as_bytes());
    }

    let output = child.wait_with_output().map_err(start_error)?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(ToolError::Failed { program, script: script.to_owned(), stderr })
}

/// Runs several `ip` commands, one per line, in a single process.
pub fn ip(namespace: &impl AsFd, lines: &str) -> Result<(), ToolError> {
    run_tool(namespace.as_fd(), "ip", &["-batch", "-"], lines)
}
