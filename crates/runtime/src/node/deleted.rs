//! Keeps the logs of removed pods, within limits of age, size and number.
//!
//! A pod's log directory is renamed with its record already in it, so a crash leaves both or neither. Keeping
//! logs never makes the removal of a pod fail.

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::{Inner, Runtime, blocking, log_store};
use crate::clock::{self, Timestamp};
use crate::ids::{ContainerName, PodUid};
use crate::logs::{LogError, LogOptions, LogReceiver};
use crate::paths::{DELETED_RECORD, Paths};
use crate::state::{ContainerState, ContainerStatus, PodState};
use images::files;

/// The limits on the logs of removed pods, for the whole node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// Zero keeps nothing.
    pub age: Duration,
    pub bytes: u64,
    pub pods: usize,
}

impl Default for LogRetention {
    fn default() -> Self {
        Self { age: Duration::ZERO, bytes: 512 << 20, pods: 1000 }
    }
}

/// A removed pod whose logs are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedPod {
    pub uid: PodUid,
    pub namespace: String,
    pub namespace_uid: String,
    pub name: String,
    pub removed_at: Timestamp,
    pub bytes: u64,
    /// The containers and their last attempts, in start order.
    pub containers: Vec<(ContainerName, u32)>,
}

/// The records of the kept logs. The lock is never held during I/O.
pub(crate) struct Index(Mutex<Vec<DeletedPod>>);

impl Index {
    /// Reads the records, and removes the logs that have none or exceed the limits.
    pub fn load(paths: &Paths, limits: LogRetention) -> Index {
        let mut pods = Vec::new();
        for name in files::names(&paths.deleted_pods()).unwrap_or_default() {
            let directory = paths.deleted_pods().join(&name);
            match files::read_json::<DeletedPod>(&directory.join(DELETED_RECORD)) {
                Ok(Some(pod)) if pod.uid.as_str() == name => pods.push(pod),
                _ => remove_log_directory(&directory),
            }
        }

        let index = Index(Mutex::new(pods));
        erase_logs(paths, &index.take_excess(limits, |_| true));
        index
    }

    fn lock(&self) -> MutexGuard<'_, Vec<DeletedPod>> {
        self.0.lock()
    }

    fn take_excess(&self, limits: LogRetention, is_wanted: impl Fn(&DeletedPod) -> bool) -> Vec<DeletedPod> {
        take_excess(&mut self.lock(), limits, clock::wall(), is_wanted)
    }
}

/// Removes and returns the pods that are unwanted or exceed the limits. Newer pods have priority.
fn take_excess(
    pods: &mut Vec<DeletedPod>,
    limits: LogRetention,
    now: Timestamp,
    is_wanted: impl Fn(&DeletedPod) -> bool,
) -> Vec<DeletedPod> {
    pods.sort_by_key(|pod| Reverse(pod.removed_at));
    let mut bytes = 0u64;
    let mut count = 0;
    let mut is_kept = |pod: &DeletedPod| {
        // A time in the future, after the clock was corrected, must not keep logs forever.
        let age = Duration::from_nanos(now.nanos().abs_diff(pod.removed_at.nanos()));
        let total = bytes.saturating_add(pod.bytes);
        let is_kept = is_wanted(pod) && age < limits.age && count < limits.pods && total <= limits.bytes;
        if is_kept {
            bytes = total;
            count += 1;
        }

        is_kept
    };

    pods.extract_if(.., |pod| !is_kept(pod)).collect()
}

impl Runtime {
    /// The removed pods whose logs are kept, the most recent first.
    pub fn deleted_pods(&self, is_wanted: impl Fn(&DeletedPod) -> bool) -> Vec<DeletedPod> {
        self.inner.deleted.lock().iter().filter(|pod| is_wanted(pod)).cloned().collect()
    }

    /// Streams a log of a removed pod.
    pub fn deleted_logs(
        &self,
        pod: &DeletedPod,
        container: &ContainerName,
        options: LogOptions,
    ) -> Result<LogReceiver, LogError> {
        let (_, last_attempt) =
            pod.containers.iter().find(|(name, _)| name == container).ok_or(LogError::NotKept)?;
        // `previous` counts as one attempt back.
        let attempt = last_attempt.checked_sub(options.previous.into()).ok_or(LogError::NoPrevious)?;
        crate::logs::read(vec![self.inner.paths.deleted_log(&pod.uid, container, attempt)], options, || true)
    }

    /// Erases the kept logs that have expired or are no longer wanted. Returns the number of pods.
    pub async fn prune_deleted_logs(&self, is_wanted: impl Fn(&DeletedPod) -> bool) -> usize {
        let excess = self.inner.deleted.take_excess(self.inner.config.log_retention, is_wanted);
        let inner = Arc::clone(&self.inner);
        let count = excess.len();
        if count > 0 {
            blocking(move || erase_logs(&inner.paths, &excess)).await;
        }

        count
    }
}

/// Keeps the logs of a pod whose shim has exited. Blocks.
pub(super) fn keep(inner: &Inner, state: PodState) {
    let limits = inner.config.log_retention;
    let uid = state.spec.uid.clone();
    if limits.age.is_zero() {
        return;
    }

    match move_logs(inner, state) {
        Ok(()) => erase_logs(&inner.paths, &inner.deleted.take_excess(limits, |_| true)),
        Err(error) => tracing::warn!(%uid, %error, "cannot keep the logs of a deleted pod"),
    }
}

fn move_logs(inner: &Inner, PodState { spec, mut containers, .. }: PodState) -> io::Result<()> {
    let Some(namespace_uid) = spec.namespace_uid else { return Ok(()) };
    let paths = inner.paths.pod(&spec.uid);

    let sizes = containers.iter().map(|container| trim_logs(&paths.logs(&container.name), container.attempt));
    let bytes = sizes.sum::<io::Result<u64>>()?;
    if bytes == 0 {
        return Ok(());
    }

    containers.sort_by_key(started_at);

    let pod = DeletedPod {
        uid: spec.uid,
        namespace: spec.namespace,
        namespace_uid,
        name: spec.name,
        removed_at: clock::wall(),
        bytes,
        containers: containers.into_iter().map(|container| (container.name, container.attempt)).collect(),
    };

    files::write_json(&paths.all_logs().join(DELETED_RECORD), &pod)?;
    files::create_private_dir(&inner.paths.deleted_pods())?;

    // A pod that is restored from a backup has its old UID.
    inner.deleted.lock().retain(|old| old.uid != pod.uid);

    let target = inner.paths.deleted_pod(&pod.uid);
    files::remove_tree(&target)?;
    std::fs::rename(log_store::resolve(&inner.paths, &pod.uid), target)?;
    inner.deleted.lock().push(pod);

    Ok(())
}

fn started_at(container: &ContainerState) -> Option<Timestamp> {
    match &container.status {
        ContainerStatus::Creating => None,
        ContainerStatus::Running(started) => Some(started.started_at),
        ContainerStatus::Exited(exit) => exit.started_at,
    }
}

/// Leaves the two newest files of the last two attempts, so that one pod does not displace all others. Returns their
/// size.
fn trim_logs(directory: &Path, last_attempt: u32) -> io::Result<u64> {
    crate::logs::prune(directory, last_attempt, None)?;
    let mut bytes = 0;
    for name in files::names(directory)? {
        if name.ends_with(".log") || name.ends_with(".log.1") {
            bytes += directory.join(name).symlink_metadata()?.len();
        } else {
            files::remove_file(&directory.join(name))?
        }
    }

    Ok(bytes)
}

fn erase_logs(paths: &Paths, pods: &[DeletedPod]) {
    for pod in pods {
        remove_log_directory(&paths.deleted_pod(&pod.uid));
    }
}

/// A failed removal is retried at the next start.
fn remove_log_directory(directory: &Path) {
    if let Err(error) = files::remove_tree(directory) {
        tracing::warn!(path = %directory.display(), %error, "cannot erase the logs of a deleted pod");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names of the pods that are retained. Each input is a name, an age in seconds and a size.
    fn retained_names(pods: &[(&str, i64, u64)]) -> Vec<String> {
        let pod = |(name, age, bytes): &(&str, i64, u64)| DeletedPod {
            uid: PodUid::new(*name).unwrap(),
            namespace: "default".into(),
            namespace_uid: "1".into(),
            name: name.to_string(),
            removed_at: Timestamp::from_nanos(-age * 1_000_000_000),
            bytes: *bytes,
            containers: Vec::new(),
        };

        let mut pods = pods.iter().map(pod).collect();
        let limits = LogRetention { age: Duration::from_secs(60), bytes: 100, pods: 3 };
        take_excess(&mut pods, limits, Timestamp::from_nanos(0), |pod| pod.name != "unwanted");
        assert_eq!(take_excess(&mut pods, limits, Timestamp::from_nanos(0), |_| true), []);

        pods.into_iter().map(|pod| pod.name).collect()
    }

    #[test]
    fn retention_limits_age_size_and_count() {
        assert_eq!(
            retained_names(&[("old", 60, 1), ("new", 59, 1), ("future", -60, 1), ("unwanted", 1, 1)]),
            ["new"]
        );
        assert_eq!(retained_names(&[("d", 4, 1), ("a", 1, 1), ("c", 3, 1), ("b", 2, 1)]), ["a", "b", "c"]);
        assert_eq!(retained_names(&[("huge", 1, 101), ("a", 2, 60), ("b", 3, 60), ("c", 4, 40)]), ["a", "c"]);
    }
}
