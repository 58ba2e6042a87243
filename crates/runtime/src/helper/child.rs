//! The helper process. Its main thread runs the job, and a second one watches both that thread and the agent.
//!
//! A job may take hours, so it has no deadline. It counts as stalled when its thread has not run at all for a while.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{Signal, raise};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{COMMAND, Job, Reply, json_line};

/// Longer than a hard disk takes to spin up.
const STALL_SECONDS: u32 = 20;
const LONG_STALL_SECONDS: u32 = 600;
const TICK_MS: u16 = 1000;

static TIMEOUT_SECONDS: AtomicU32 = AtomicU32::new(STALL_SECONDS);

/// A type of job that a binary can run.
#[derive(Clone, Copy)]
pub struct Handler {
    name: &'static str,
    run: fn() -> io::Result<()>,
}

impl Handler {
    pub const fn of<J: Job>() -> Handler {
        Handler { name: J::NAME, run: || send(&receive::<J>()?.run()?) }
    }
}

/// Runs the named job.
pub fn main(name: &str, handlers: &[Handler]) -> ExitCode {
    let Some(handler) = handlers.iter().find(|handler| handler.name == name) else {
        eprintln!("skein {COMMAND}: only the agent runs this command");
        return ExitCode::from(2);
    };
    let _ = nix::sys::prctl::set_name(c"skein-volume");

    if let Err(error) = start_watchdog().and_then(|()| (handler.run)()) {
        let _ = reply(&Reply::<()>::Failed { errno: error.raw_os_error(), message: error.to_string() });
    }
    ExitCode::SUCCESS
}

pub fn send(message: &impl Serialize) -> io::Result<()> {
    reply(&Reply::Value(message))
}

pub fn receive<T: DeserializeOwned>() -> io::Result<T> {
    let mut line = String::new();
    with_timeout(u32::MAX, || io::stdin().read_line(&mut line))?;
    Ok(serde_json::from_str(&line)?)
}

/// Runs work in which one call can block for minutes on a healthy disk, such as a sync of the whole file system.
pub fn with_long_timeout<T>(work: impl FnOnce() -> T) -> T {
    with_timeout(LONG_STALL_SECONDS, work)
}

fn with_timeout<T>(seconds: u32, work: impl FnOnce() -> T) -> T {
    let previous = TIMEOUT_SECONDS.swap(seconds, Relaxed);
    let result = work();
    TIMEOUT_SECONDS.store(previous, Relaxed);
    result
}

/// Bulk data from and to the agent. Waiting for it is not a stall.
pub struct Stream;

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(with_timeout(u32::MAX, || nix::unistd::read(io::stdout(), buffer))?)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(with_timeout(u32::MAX, || nix::unistd::write(io::stdout(), bytes))?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn reply(reply: &Reply<impl Serialize>) -> io::Result<()> {
    static WRITING: Mutex<()> = Mutex::new(());

    let mut socket = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let _writing = WRITING.lock();
    socket.write_all(&json_line(reply)?)
}

#[expect(clippy::disallowed_methods, reason = "the thread ends with this process")]
fn start_watchdog() -> io::Result<()> {
    std::thread::Builder::new().name("watchdog".into()).spawn(run_watchdog).map(drop)
}

/// Counts ticks instead of reading a clock, so that a suspended node does not find a stall when it resumes.
fn run_watchdog() {
    let mut idle = IdleTime::default();

    while is_agent_connected_after_tick() {
        // In this order, a timeout is never applied to a call that had a longer one.
        let timeout_seconds = TIMEOUT_SECONDS.load(Relaxed);
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();

        if idle.tick(&status) >= timeout_seconds {
            let _ = reply(&Reply::<()>::Stalled);
            break;
        }
    }

    // The blocked call may still complete, but no further one begins.
    let _ = raise(Signal::SIGKILL);
}

fn is_agent_connected_after_tick() -> bool {
    let socket = io::stdin();
    // A hang-up is reported without being requested.
    let hang_ups = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::empty())], TICK_MS);
    !matches!(hang_ups, Ok(1..))
}

/// Measures how long a thread has not run, from its `status` file.
#[derive(Default)]
struct IdleTime {
    context_switches: Option<u64>,
    ticks: u32,
}

impl IdleTime {
    fn tick(&mut self, status: &str) -> u32 {
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        // D and S are the uninterruptible and the interruptible sleep.
        let is_blocked = field("State:").is_some_and(|state| state.starts_with(['D', 'S']));
        let context_switches = field("voluntary_ctxt_switches:").and_then(|count| count.parse().ok());

        let is_idle = is_blocked && context_switches == self.context_switches;
        self.ticks = if is_idle { self.ticks + 1 } else { 0 };
        self.context_switches = context_switches;
        self.ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_counts_a_single_blocked_call() {
        let mut idle = IdleTime::default();
        let samples = [("D", 1), ("D", 1), ("D", 1), ("D", 2), ("R", 2), ("R", 2), ("S", 3), ("S", 3)];

        let ticks = samples.map(|(state, switches)| {
            idle.tick(&format!("State:\t{state} (x)\nvoluntary_ctxt_switches:\t{switches}\n"))
        });
        assert_eq!(ticks, [0, 1, 2, 0, 0, 0, 0, 1]);
    }
}
