//! The pod and container states, exit statuses and events that the runtime reports to the agent.

use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::ids::{ContainerName, PodUid};
use crate::spec::PodSpec;
use images::Digest;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodState {
    pub spec: PodSpec,
    /// Whether its shim is running. If not, call `create_pod` again before starting a container.
    pub sandboxed: bool,
    /// Whether it has terminated and released everything except its logs and exit statuses.
    pub released: bool,
    /// The latest attempt of each container.
    pub containers: Vec<ContainerState>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerState {
    pub name: ContainerName,
    pub attempt: u32,
    pub image: Digest,
    /// See `ContainerSpec::image_name`. `None` for a container that an older agent started.
    pub image_name: Option<String>,
    pub status: ContainerStatus,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerStatus {
    /// Being created, or left half-created by an agent that died. In the latter case, the caller should remove it.
    Creating,
    Running(Started),
    Exited(Exit),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    pub pid: i32,
    pub started_at: Timestamp,
}

/// A container's exit status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, which is 128 + signal if a signal killed it.
    pub code: i32,
    pub signal: Option<i32>,
    pub oom_killed: bool,
    pub reason: ExitReason,
    /// The termination message for the user. It may be empty.
    pub message: String,
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitReason {
    Completed,
    Error,
    OomKilled,
    /// The command could not be run: 127 not found, 126 not executable, 128 any other cause.
    CannotRun,
    /// The container died because its shim was killed or the host went down.
    ShimLost,
    /// It was created, and has not been started.
    NotStarted,
}

impl ExitReason {
    /// The reason as Kubernetes spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Completed => "Completed",
            Self::Error => "Error",
            Self::OomKilled => "OOMKilled",
            Self::CannotRun => "ContainerCannotRun",
            Self::ShimLost => "ShimLost",
            Self::NotStarted => "Created",
        }
    }
}

impl Exit {
    pub(crate) fn of_process(
        code: i32,
        signal: Option<i32>,
        oom_seen: bool,
        started_at: Option<Timestamp>,
        finished_at: Timestamp,
    ) -> Self {
        // An OOM kill that the main process survived is not the reason for the exit.
        // 137 is 128 + SIGKILL.
        let oom_killed = oom_seen && code == 137;
        let reason = match code {
            _ if oom_killed => ExitReason::OomKilled,
            0 => ExitReason::Completed,
            _ => ExitReason::Error,
        };

        Self { code, signal, oom_killed, reason, message: String::new(), started_at, finished_at }
    }

    pub(crate) fn cannot_run(code: i32, message: String, finished_at: Timestamp) -> Self {
        let reason = ExitReason::CannotRun;
        Self { code, signal: None, oom_killed: false, reason, message, started_at: None, finished_at }
    }

    pub(crate) fn shim_lost(started_at: Option<Timestamp>, finished_at: Timestamp) -> Self {
        let message =
            "the container was terminated because its node restarted or its supervisor process was killed"
                .to_owned();
        let reason = ExitReason::ShimLost;
        Self { code: 137, signal: Some(9), oom_killed: false, reason, message, started_at, finished_at }
    }
}

/// An asynchronous event. The results of the agent's own calls are returned directly instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    ContainerExited {
        uid: PodUid,
        container: ContainerName,
        attempt: u32,
        exit: Exit,
    },
    /// The pod's shim has died and all its processes are dead. The containers' exits are reported before this
    /// event.
    ShimLost {
        uid: PodUid,
    },
}

/// The space that some files take on disk.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}

impl std::iter::Sum for DiskUsage {
    fn sum<I: Iterator<Item = DiskUsage>>(parts: I) -> DiskUsage {
        parts.fold(DiskUsage::default(), |sum, part| DiskUsage {
            bytes: sum.bytes + part.bytes,
            inodes: sum.inodes + part.inodes,
        })
    }
}

/// The space that a pod's ephemeral files take on disk.
#[derive(Clone, Debug, Default)]
pub struct StorageUsage {
    pub containers: Vec<ContainerStorage>,
    /// All `emptyDir` volumes together.
    pub volumes: DiskUsage,
}

/// The space of one container's writable layer and logs.
#[derive(Clone, Debug)]
pub struct ContainerStorage {
    pub name: ContainerName,
    pub layer: DiskUsage,
    pub logs: DiskUsage,
}
