//! The agent's side of the guard ([`crate::shim::guard`]): publishes lease deadlines and keeps the guard running.
//!
//! Must not decide which pods are fenced, and must not freeze or thaw them.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use images::files;
use parking_lot::MutexGuard;

use super::{Inner, Runtime, blocking, executable};
use crate::clock;
use crate::ids::PodUid;
use crate::paths::GuardPaths;
use crate::shim::guard::{self, Deadlines};

impl Runtime {
    /// When each fenced pod is frozen, in milliseconds of CLOCK_BOOTTIME. Includes those that an earlier agent set.
    pub fn deadlines(&self) -> BTreeMap<PodUid, u64> {
        self.inner.deadlines().clone()
    }

    /// Replaces all deadlines. On success a running guard enforces them; pods that are no longer listed are thawed.
    pub async fn set_deadlines(&self, deadlines: BTreeMap<PodUid, u64>) -> io::Result<()> {
        let inner = Arc::clone(&self.inner);
        blocking(move || publish(&inner, deadlines)).await
    }

    /// Whether the guard freezes this pod now.
    pub fn is_frozen(&self, uid: &PodUid) -> bool {
        self.inner.is_frozen(uid)
    }

    /// Whether this kernel can freeze cgroups.
    pub fn can_freeze(&self) -> bool {
        self.inner.cgroups.can_freeze()
    }
}

impl Inner {
    fn deadlines(&self) -> MutexGuard<'_, Deadlines> {
        self.deadlines.lock()
    }

    pub(super) fn is_frozen(&self, uid: &PodUid) -> bool {
        self.deadlines().get(uid).is_some_and(|deadline| *deadline <= clock::boot_millis())
    }
}

fn publish(inner: &Inner, deadlines: Deadlines) -> io::Result<()> {
    let paths = GuardPaths::in_run_directory(&inner.paths.run);
    files::write_json(&paths.deadlines, &deadlines)?;

    let previous_deadlines = std::mem::replace(&mut *inner.deadlines(), deadlines.clone());
    // If the guard was killed, a new one has to thaw the pods that are released now.
    let is_needed = !deadlines.is_empty() || !previous_deadlines.is_empty();
    // If the lock is taken, a guard is running.
    if !is_needed || guard::try_lock(&paths)?.is_none() {
        return Ok(());
    }

    let mut command = Command::new(executable::path(&inner.executable));
    command.arg0("skein").args(["shim", guard::ARGUMENT]).env_clear().stdin(Stdio::null());

    let output = command.arg(&inner.paths.run).arg(&inner.config.cgroup_parent).output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
