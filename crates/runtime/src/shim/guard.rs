//! The guard: one process per node that freezes pods whose lease has expired, and thaws them when it is renewed.
//!
//! It outlives the agent, which only writes the deadlines into a file. The guard never waits for the agent, so a stopped or hung agent
//! cannot delay a freeze, and the agent never thaws a pod itself. It exits when no pod has a lease. Must not decide which pods are fenced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use images::files;
use nix::fcntl::{Flock, FlockArg};

use crate::cgroup::Cgroups;
use crate::ids::PodUid;
use crate::paths::GuardPaths;
use crate::{clock, sys};

/// The argument of `skein shim` that starts the guard. The run directory and the cgroup parent follow it.
pub(crate) const ARGUMENT: &str = "--guard";

/// The polling interval, which bounds the delay of a freeze or thaw.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// When each fenced pod's lease expires, in milliseconds of CLOCK_BOOTTIME.
pub(crate) type Deadlines = BTreeMap<PodUid, u64>;

/// The lock that a running guard holds; `None` if another process holds it.
pub(crate) fn try_lock(paths: &GuardPaths) -> io::Result<Option<Flock<File>>> {
    Ok(Flock::lock(File::create(&paths.lock)?, FlockArg::LockExclusiveNonblock).ok())
}

/// Returns in the caller once a guard holds the lock and has left the caller's cgroup.
pub(super) fn start(run: &Path, cgroup_parent: &str) -> io::Result<()> {
    let paths = GuardPaths::in_run_directory(run);
    let cgroups = Cgroups::detect(cgroup_parent).map_err(io::Error::other)?;
    let Some(lock) = try_lock(&paths)? else { return Ok(()) };

    cgroups.move_guard(nix::unistd::getpid()).map_err(io::Error::other)?;
    if sys::fork_single_threaded()?.is_some() {
        // Dropping it would unlock the file for the child as well.
        std::mem::forget(lock);
        return Ok(());
    }

    super::detach(c"skein-guard", "-1000")?;
    sys::release_memory();

    let mut lock = Some(lock);
    while lock.is_some() {
        enforce(&paths, &cgroups);
        // The agent may have added a lease and found the lock still held.
        drop(lock);
        let is_needed = read_deadlines(&paths).is_ok_and(|deadlines| !deadlines.is_empty());
        lock = if is_needed { try_lock(&paths)? } else { None };
    }

    Ok(())
}

pub(crate) fn read_deadlines(paths: &GuardPaths) -> io::Result<Deadlines> {
    Ok(files::read_json(&paths.deadlines)?.unwrap_or_default())
}

/// Runs until no pod has a lease.
fn enforce(paths: &GuardPaths, cgroups: &Cgroups) {
    // An earlier guard may have frozen any pod.
    let pod_names = files::names(&paths.pods).unwrap_or_default();
    let mut frozen_pods: BTreeSet<PodUid> =
        pod_names.into_iter().filter_map(|name| PodUid::new(name).ok()).collect();
    let mut deadlines = None;
    loop {
        deadlines = read_deadlines(paths).ok().or(deadlines);

        if let Some(deadlines) = &deadlines {
            let now = clock::boot_millis();
            let is_expired = |uid: &PodUid| deadlines.get(uid).is_some_and(|deadline| *deadline <= now);

            // Repeated in every round: the cgroup may be new, and a failed write is retried.
            for uid in deadlines.keys().filter(|uid| is_expired(uid)) {
                let _ = cgroups.freeze_pod(uid, true);
                frozen_pods.insert(uid.clone());
            }

            // Thaw the pods whose lease is valid again, and keep those for which that fails.
            frozen_pods.retain(|uid| is_expired(uid) || cgroups.freeze_pod(uid, false).is_err());
            if deadlines.is_empty() && frozen_pods.is_empty() {
                return;
            }
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}
