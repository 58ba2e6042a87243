//! A testbed's state file, which records the owner of its directory and its processes and cgroups. A later
//! testbed cleans up only what is recorded, and kills a process only if its start time matches.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{TestbedError, cgroups};
use crate::clock;

const FILE_NAME: &str = "bed.json";
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A process identified by PID and start time, which is safe against PID reuse.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
struct Process {
    pid: i32,
    start: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct State {
    run: String,
    owner: Process,
    /// The init processes, by host name.
    inits: BTreeMap<String, Process>,
}

/// The state file of a running testbed.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    state: Mutex<State>,
}

impl StateFile {
    pub fn claim(directory: &Path, run_id: &str) -> Result<StateFile, TestbedError> {
        let state = State { run: run_id.to_owned(), owner: current_process()?, inits: BTreeMap::new() };
        let state_file = StateFile { path: directory.join(FILE_NAME), state: Mutex::new(state) };
        state_file.update(|_| {})?;
        Ok(state_file)
    }

    pub fn add_init(&self, host: &str, pid: i32) -> Result<(), TestbedError> {
        let start = process_start(pid).unwrap_or(0);
        self.update(|state| {
            state.inits.insert(host.to_owned(), Process { pid, start });
        })
    }

    pub fn remove_init(&self, host: &str) -> Result<(), TestbedError> {
        self.update(|state| {
            state.inits.remove(host);
        })
    }

    /// Clears the owner at shutdown. The state file stays, so the directory is still recognized as a testbed's.
    pub fn release(&self) {
        let _ = self.update(|state| state.owner = Process { pid: 0, start: 0 });
    }

    fn update(&self, action: impl FnOnce(&mut State)) -> Result<(), TestbedError> {
        let mut state = self.state.lock();
        action(&mut state);

        // The rename keeps readers from seeing a partial file.
        let temporary = self.path.with_extension("new");
        let write = || -> io::Result<()> {
            fs::write(&temporary, serde_json::to_vec(&*state)?)?;
            fs::rename(&temporary, &self.path)
        };

        write().map_err(|source| TestbedError::File { path: self.path.clone(), source })
    }
}

/// Kills an earlier testbed's leftover processes and empties its directory. Fails if the directory has other content.
pub fn clear_previous_run(directory: &Path) -> Result<(), TestbedError> {
    let file_error = |source| TestbedError::File { path: directory.to_owned(), source };
    let path = directory.join(FILE_NAME);
    let Ok(bytes) = fs::read(&path) else {
        let is_empty = fs::read_dir(directory).map_err(file_error)?.next().is_none();
        return if is_empty { Ok(()) } else { Err(TestbedError::ForeignDirectory(directory.to_owned())) };
    };

    if let Ok(state) = serde_json::from_slice::<State>(&bytes) {
        if is_alive(&state.owner) {
            return Err(TestbedError::InUse(directory.to_owned(), state.owner.pid));
        }

        for init in state.inits.values() {
            kill_and_wait(init);
        }
        cgroups::remove_run(&state.run)?;
    }

    for entry in fs::read_dir(directory).map_err(file_error)? {
        let entry = entry.map_err(file_error)?;
        let is_directory = entry.file_type().map_err(file_error)?.is_dir();
        let result =
            if is_directory { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) };
        result.map_err(|source| TestbedError::File { path: entry.path(), source })?;
    }

    Ok(())
}

/// Removes the processes, cgroups, disks and sockets that an ended testbed left, and keeps its logs.
/// Returns false if the directory is not a testbed's.
pub fn clean_up(directory: &Path) -> Result<bool, TestbedError> {
    let Some(state) = read(directory) else { return Ok(false) };
    if is_alive(&state.owner) {
        return Err(TestbedError::InUse(directory.to_owned(), state.owner.pid));
    }

    for init in state.inits.values() {
        kill_and_wait(init);
    }
    cgroups::remove_run(&state.run)?;

    let entries = fs::read_dir(directory)
        .map_err(|source| TestbedError::File { path: directory.to_owned(), source })?;
    for path in entries.flatten().map(|entry| entry.path()) {
        if ["control.sock", "skein.sock", "outside.kubeconfig"].iter().any(|name| path.ends_with(name)) {
            let _ = fs::remove_file(&path);
        } else if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"host")) {
            let _ = fs::remove_file(path.join("disk"));
            let _ = fs::remove_dir_all(path.join("data"));
            let _ = fs::remove_dir_all(path.join("srv"));
        }
    }

    Ok(true)
}

/// Where a scenario or chaos run keeps its cluster, below its own directory.
pub const RUN_SUBDIRECTORY: &str = "cluster";

/// Whether a testbed runs in this directory, or has run there.
pub fn is_testbed(directory: &Path) -> bool {
    directory.join(FILE_NAME).exists()
}

/// The pid of the process whose testbed runs in this directory.
pub fn owner_of(directory: &Path) -> Option<i32> {
    read(directory).map(|state| state.owner).filter(is_alive).map(|owner| owner.pid)
}

fn read(directory: &Path) -> Option<State> {
    serde_json::from_slice(&fs::read(directory.join(FILE_NAME)).ok()?).ok()
}

/// The PID of a host's init in the testbed that runs in this directory.
pub fn init_of(directory: &Path, host: &str) -> Option<i32> {
    read(directory)?.inits.get(host).filter(|process| is_alive(process)).map(|process| process.pid)
}

/// A run ID without its sequence number: the name, and the PID and start time of this process.
pub fn run_id_prefix(name: &str) -> Result<String, TestbedError> {
    let process = current_process()?;
    let sanitized: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    Ok(format!("{sanitized}-{}-{}", process.pid, process.start))
}

/// Whether the process named in a run ID is still running. IDs in any other format count as alive.
pub fn is_owner_alive(run_id: &str) -> bool {
    // From the end: the sequence number, the start time and the PID.
    let mut parts = run_id.rsplit('-').skip(1);
    let start = parts.next().and_then(|s| s.parse().ok());
    let pid = parts.next().and_then(|s| s.parse().ok());
    match (pid, start) {
        (Some(pid), Some(start)) => is_alive(&Process { pid, start }),
        _ => true,
    }
}

/// A process's start time in clock ticks since boot; `None` if it does not exist or has exited.
pub fn process_start(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name in parentheses may contain any character. After it, the state is field 1 and the start time field 20.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace();
    let state = fields.next()?;
    if state == "Z" || state == "X" { None } else { fields.nth(18)?.parse().ok() }
}

fn current_process() -> Result<Process, TestbedError> {
    let pid = std::process::id().cast_signed();
    let start = process_start(pid).ok_or_else(|| TestbedError::File {
        path: "/proc/self/stat".into(),
        source: io::Error::other("unreadable: is /proc mounted?"),
    })?;
    Ok(Process { pid, start })
}

fn is_alive(process: &Process) -> bool {
    process.pid > 0 && process_start(process.pid) == Some(process.start)
}

fn kill_and_wait(process: &Process) {
    if is_alive(process) && kill(Pid::from_raw(process.pid), Signal::SIGKILL).is_ok() {
        clock::poll(KILL_TIMEOUT, Duration::from_millis(5), || (!is_alive(process)).then_some(()));
    }
}
