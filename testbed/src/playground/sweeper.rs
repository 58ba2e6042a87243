//! The process that kills what `shell outside` has left running, once the cluster's owner stops or is killed.
//!
//! It recognizes those processes by their network namespace. It keeps that namespace open, so that no other one can
//! get its inode number.

use std::fs::{self, File, Metadata};
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{program_name, protocol};
use crate::outside::Outside;
use crate::{clock, sys};

const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The owner's handle to the process. Dropping it kills the namespace's processes, and waits for their end.
pub struct Sweeper {
    process: Child,
}

impl Sweeper {
    /// Returns once the process has opened the namespace.
    pub fn start(outside: &Outside) -> io::Result<Sweeper> {
        // The program's file may have been replaced while the nodes booted.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(program_name()).args(["sweep", &outside.path()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());

        // A signal to the owner's process group must not reach it.
        sys::fork_and_new_session(&mut command);

        let mut sweeper = Sweeper { process: command.spawn()? };
        let report = sweeper.process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        protocol::receive::<()>(&mut BufReader::new(report))?;

        Ok(sweeper)
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        // `wait` closes the process's standard input first.
        let _ = self.process.wait();
    }
}

/// Waits until standard input ends, and then kills every process in a network namespace.
pub fn run(namespace_path: &Path) -> io::Result<()> {
    let namespace_file = File::open(namespace_path)?;
    let namespace = namespace_file.metadata()?;
    if is_in_namespace(Pid::this(), &namespace) {
        return Err(io::Error::other(format!("{} is this process's own network", namespace_path.display())));
    }

    protocol::send(io::stdout(), &())?;
    io::copy(&mut io::stdin(), &mut io::sink())?;

    // A process can fork between the listing and the signal.
    let outcome = clock::poll(KILL_TIMEOUT, POLL_INTERVAL, || {
        let pids = processes_in(&namespace).ok()?;
        for pid in &pids {
            let _ = kill(*pid, Signal::SIGKILL);
        }

        pids.is_empty().then_some(())
    });

    outcome.ok_or_else(|| io::Error::other("some processes of 'shell outside' have not ended"))
}

fn processes_in(namespace: &Metadata) -> io::Result<Vec<Pid>> {
    let entries = fs::read_dir("/proc")?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw);

    Ok(pids.filter(|pid| is_in_namespace(*pid, namespace)).collect())
}

/// False for a process that has exited.
fn is_in_namespace(pid: Pid, namespace: &Metadata) -> bool {
    let actual = fs::metadata(format!("/proc/{pid}/ns/net"));
    actual.is_ok_and(|actual| actual.dev() == namespace.dev() && actual.ino() == namespace.ino())
}
