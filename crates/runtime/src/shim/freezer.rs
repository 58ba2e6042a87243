//! The freezer: a process that keeps containers frozen for a limited time, such as the last pass of a backup.
//!
//! It thaws them when its input closes or the time is up, so an agent that is killed or hangs leaves none frozen. It
//! touches no disk. It freezes the containers' cgroups, and so never undoes the guard's freeze of their pod.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{SigSet, Signal};
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroups;
use crate::clock;
use crate::ids::{ContainerName, PodUid};

/// The argument of `skein shim` that starts the freezer. It reads a [`Plan`], and writes lines of [`Report`].
pub(crate) const ARGUMENT: &str = "--freeze";

const POLL_INTERVAL_MS: u8 = 5;

#[derive(Serialize, Deserialize)]
pub(crate) struct Plan {
    pub cgroup_parent: String,
    pub limit: Duration,
    pub containers: Vec<Container>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Container {
    pub uid: PodUid,
    pub name: ContainerName,
    /// Exists while a user has paused it.
    pub pause_marker: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    Frozen,
    /// On success, they stayed frozen until the input closed, for this long in all.
    Thawed(Result<Duration, FreezeError>),
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum FreezeError {
    #[error("the time limit was reached")]
    LimitReached,
    #[error("a process did not stop in time, because it is blocked in the kernel")]
    Blocked,
    #[error("a container was stopped meanwhile")]
    Interrupted,
    #[error("a container is being started, removed or copied")]
    Busy,
    #[error("{0}")]
    Cgroup(String),
    #[error("the process that freezes containers failed: {0}")]
    Freezer(String),
}

pub(super) fn run() -> io::Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let plan: Plan = serde_json::from_str(&line)?;

    let cgroups = Cgroups::detect(&plan.cgroup_parent).map_err(io::Error::other)?;
    leave_agent(&cgroups)?;

    let start = clock::monotonic();
    let result = plan.hold(&cgroups, start + plan.limit);
    plan.thaw(&cgroups);

    send(&Report::Thawed(result.map(|()| clock::monotonic() - start)))
}

/// Whatever ends the agent, its process group or its unit must spare this process.
fn leave_agent(cgroups: &Cgroups) -> io::Result<()> {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE]).thread_block()?;
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(c"skein-freezer")?;
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");

    cgroups.move_guard(nix::unistd::getpid()).map_err(io::Error::other)
}

fn send(report: &Report) -> io::Result<()> {
    writeln!(io::stdout(), "{}", serde_json::to_string(report)?)
}

/// Waits for one interval at most.
fn is_released() -> bool {
    let input = io::stdin();
    let events = poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], POLL_INTERVAL_MS);
    matches!(events, Ok(1..))
}

impl Plan {
    fn hold(&self, cgroups: &Cgroups, deadline: Instant) -> Result<(), FreezeError> {
        loop {
            for Container { uid, name, .. } in &self.containers {
                cgroups.begin_freeze(uid, name).map_err(|error| FreezeError::Cgroup(error.to_string()))?;
            }

            if self.is_frozen(cgroups) {
                break;
            }
            if is_released() || clock::monotonic() >= deadline {
                return Err(FreezeError::Blocked);
            }
        }

        send(&Report::Frozen).map_err(|error| FreezeError::Freezer(error.to_string()))?;

        while !is_released() {
            if clock::monotonic() >= deadline {
                return Err(FreezeError::LimitReached);
            }
        }

        // On cgroup v1, killing a container thaws it.
        let is_intact = |Container { uid, name, .. }: &Container| cgroups.is_set_to_freeze(uid, name);
        if self.containers.iter().all(is_intact) { Ok(()) } else { Err(FreezeError::Interrupted) }
    }

    fn is_frozen(&self, cgroups: &Cgroups) -> bool {
        self.containers.iter().all(|container| cgroups.is_frozen(&container.uid, &container.name))
    }

    /// Thaws the containers, except those that a user has paused.
    pub(crate) fn thaw(&self, cgroups: &Cgroups) {
        for Container { uid, name, pause_marker } in &self.containers {
            if !pause_marker.exists()
                && let Err(error) = cgroups.thaw(uid, name)
            {
                tracing::error!(%uid, %error, "cannot thaw a container");
            }
        }
    }
}
