//! Starts, signals, stops and removes containers, and rolls back failed starts. A command that cannot be run
//! leaves a normal exit record, with code 127 (not found) or 126 (not executable).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::client::ShimError;
use super::pod::Pod;
use super::prepare::{self, AttemptRecord, PrepareError};
use super::{Inner, Runtime, blocking, image_volumes, late_mounts, tmpfs};
use crate::cgroup::{CgroupError, Usage};
use crate::clock;
use crate::ids::{ContainerName, PodUid};
use crate::oci;
use crate::shim::protocol::{Answer, Call, Create, Refusal};
use crate::spec::ContainerSpec;
use crate::state::{ContainerState, ContainerStatus, Exit, ExitReason, Started};
use images::{durable, files};

/// How long a killed container may take to be reaped before its cgroup is killed as a whole.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a start waits for copies from or to the container, before it interrupts them.
const COPY_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("no such pod; create it first")]
    UnknownPod,
    #[error("the pod's shim is not running; recreate the pod's sandbox")]
    NoSandbox,
    #[error("the pod's lease has expired; it starts when the node reaches the cluster again")]
    Frozen,
    #[error("the container is already running")]
    Running,
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    /// The failure is recorded as the attempt's exit, which `pods()` reports.
    #[error("{}", .0.message)]
    CannotRun(Box<Exit>),
    #[error(transparent)]
    Shim(#[from] ShimError),
}

#[derive(Debug, thiserror::Error)]
pub enum StopError {
    #[error("no such container")]
    Unknown,
    #[error("the container is not running")]
    NotRunning,
    #[error(transparent)]
    Shim(#[from] ShimError),
    #[error(transparent)]
    Cleanup(#[from] PrepareError),
    #[error("cannot read the container's record: {0}")]
    Record(#[source] io::Error),
    #[error("the container did not exit after SIGKILL; one of its processes is blocked in the kernel")]
    Unkillable,
}

impl Runtime {
    /// Starts an attempt. An earlier, exited attempt is removed first, except for its log.
    pub async fn start_container(&self, uid: &PodUid, spec: ContainerSpec) -> Result<Started, StartError> {
        let pod = self.inner.find_pod(uid).ok_or(StartError::UnknownPod)?;
        let _changing = pod.change_lock.lock().await;

        if pod.shim().is_none() {
            return Err(StartError::NoSandbox);
        }
        if self.inner.is_frozen(uid) {
            return Err(StartError::Frozen);
        }

        match pod.container(&spec.name).map(|state| state.status) {
            Some(ContainerStatus::Running(_)) => return Err(StartError::Running),
            // A copy after a failed start leaves a directory without a record.
            None if !pod.paths.container(&spec.name, 0).data.exists() => {
                // The shim still has a rolled-back attempt that the OCI runtime failed to delete.
                delete_from_shim(&self.inner, &pod, &spec.name).await;
            }
            _ => {
                pod.copies.wait_or_interrupt(COPY_GRACE).await;
                discard(&self.inner, &pod, &spec.name, spec.keeps_files).await?;
            }
        }

        // The content of a volume whose last container has just exited must not reach this one.
        tmpfs::release_unused(&self.inner).await;

        let name = spec.name.clone();
        let attempt = spec.attempt;
        let image = spec.image;
        let image_name = spec.image_name.clone();
        let status = ContainerStatus::Creating;
        pod.set_container(ContainerState { name: name.clone(), attempt, image, image_name, status });

        let result = create_and_start(&self.inner, &pod, uid, &spec).await;
        super::log_links::record_change(&self.inner, uid);

        match result {
            Ok(started) => {
                pod.record_start(&name, started);
                Ok(started)
            }
            Err(error) => {
                let error = roll_back_start(&self.inner, &pod, &spec, error).await;
                tmpfs::release_unused(&self.inner).await;
                Err(error)
            }
        }
    }

    /// Describes the limits of a container that this node applies only in part.
    pub fn unmet_limits(&self, spec: &ContainerSpec) -> Vec<String> {
        self.inner.host.unmet_limits(&spec.resources)
    }

    pub async fn counters(&self, uid: &PodUid, name: &ContainerName) -> crate::cgroup::Counters {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();
        blocking(move || inner.cgroups.counters(&uid, &name)).await
    }

    /// A container's disk operations, by the device's path.
    pub async fn disk_counters(
        &self,
        uid: &PodUid,
        name: &ContainerName,
    ) -> std::collections::BTreeMap<String, crate::DiskCounters> {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();
        blocking(move || inner.cgroups.disk_counters(&uid, &name)).await
    }

    /// How many of a container's processes the kernel has killed for lack of memory. This reads no disk.
    pub fn oom_kills(&self, uid: &PodUid, name: &ContainerName) -> u64 {
        self.inner.cgroups.oom_file(uid, name).map_or(0, |file| crate::cgroup::oom_kills(&file))
    }

    /// A container's current resource usage.
    pub async fn usage(&self, uid: &PodUid, name: &ContainerName) -> Usage {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();
        blocking(move || inner.cgroups.usage(&uid, &name)).await
    }

    /// Sets the CPU weights of a running pod and its containers, in the unit of `Resources::cpu_shares`.
    pub async fn set_cpu_weights(
        &self,
        uid: &PodUid,
        shares: u64,
        containers: Vec<(ContainerName, u64)>,
    ) -> Result<(), CgroupError> {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        blocking(move || {
            inner.cgroups.set_pod_weight(&uid, shares)?;
            for (name, shares) in &containers {
                inner.cgroups.set_container_weight(&uid, name, *shares)?;
            }
            Ok(())
        })
        .await
    }

    /// Sends SIGKILL to every process of a pod. It does not wait, because they may be blocked in the kernel.
    pub async fn kill_pod_without_waiting(&self, uid: &PodUid) -> Result<(), crate::CgroupError> {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        blocking(move || inner.cgroups.signal_kill_to_pod(&uid)).await
    }

    pub async fn signal(&self, uid: &PodUid, name: &ContainerName, signal: i32) -> Result<(), StopError> {
        let pod = self.inner.find_pod(uid).ok_or(StopError::Unknown)?;
        let shim = pod.shim().ok_or(StopError::NotRunning)?;
        match shim.call(Call::Signal { name: name.clone(), signal }).await {
            Ok(_) => Ok(()),
            Err(ShimError::Refused(Refusal::NotRunning)) => Err(StopError::NotRunning),
            Err(ShimError::Refused(Refusal::UnknownContainer)) => Err(StopError::Unknown),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends the stop signal, then SIGKILL after `grace`. Returns the exit status, immediately if it has
    /// already exited.
    pub async fn stop_container(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        grace: Duration,
    ) -> Result<Exit, StopError> {
        self.stop_containers(uid, std::slice::from_ref(name), None, grace).await?;
        let pod = self.inner.find_pod(uid).ok_or(StopError::Unknown)?;
        pod.wait_for_exit(name).await.ok_or(StopError::Unknown)
    }

    /// Sends each container `signal`, or else its own stop signal, then SIGKILL to those still running after a shared
    /// `grace` period.
    pub async fn stop_containers(
        &self,
        uid: &PodUid,
        names: &[ContainerName],
        signal: Option<i32>,
        grace: Duration,
    ) -> Result<(), StopError> {
        let pod = self.inner.find_pod(uid).ok_or(StopError::Unknown)?;
        let mut remaining = running_containers(&pod, names)?;
        for (is_kill, timeout) in [(false, grace), (true, KILL_TIMEOUT)] {
            if timeout.is_zero() {
                continue;
            }

            for (name, stop_signal) in &remaining {
                let signal = if is_kill { libc::SIGKILL } else { signal.unwrap_or(*stop_signal) };
                match self.signal(uid, name, signal).await {
                    Ok(()) | Err(StopError::NotRunning) => {}
                    Err(error) => return Err(error),
                }
            }

            if tokio::time::timeout(timeout, wait_for_exits(&pod, &remaining)).await.is_ok() {
                return Ok(());
            }

            remaining = running_containers(&pod, names)?;
        }

        // Some main processes survived SIGKILL. Kill everything else in their cgroups, and wait once more.
        for (name, _) in &remaining {
            let inner = Arc::clone(&self.inner);
            let uid = uid.clone();
            let name = name.clone();
            blocking(move || inner.cgroups.kill_container(&uid, &name)).await.map_err(PrepareError::from)?;
        }

        tokio::time::timeout(KILL_TIMEOUT, wait_for_exits(&pod, &remaining))
            .await
            .map_err(|_| StopError::Unkillable)
    }

    /// Kills the container if it is running and removes it, except for its logs and kept files. Idempotent.
    pub async fn remove_container(&self, uid: &PodUid, name: &ContainerName) -> Result<(), StopError> {
        let Some(pod) = self.inner.find_pod(uid) else { return Ok(()) };
        match self.stop_container(uid, name, Duration::ZERO).await {
            Ok(_) | Err(StopError::Unknown | StopError::NotRunning) => {}
            Err(error) => return Err(error),
        }

        let _changing = pod.change_lock.lock().await;
        let record =
            files::read_json::<AttemptRecord>(&pod.paths.container(name, 0).record()).unwrap_or_default();
        pod.copies.wait_or_interrupt(Duration::ZERO).await;
        discard(&self.inner, &pod, name, record.is_some_and(|record| record.keeps_files)).await?;
        pod.remove_container(name);

        Ok(())
    }
}

/// The containers in `names` that have not exited, with their stop signals.
fn running_containers(pod: &Pod, names: &[ContainerName]) -> Result<Vec<(ContainerName, i32)>, StopError> {
    let mut containers = Vec::new();
    for name in names {
        let state = pod.container(name).ok_or(StopError::Unknown)?;
        if !matches!(state.status, ContainerStatus::Exited(_)) {
            let record = pod.paths.container(name, state.attempt).record();
            let record = files::read_json::<AttemptRecord>(&record).map_err(StopError::Record)?;
            containers.push((name.clone(), record.map_or(libc::SIGTERM, |record| record.stop_signal)));
        }
    }

    Ok(containers)
}

async fn wait_for_exits(pod: &Pod, containers: &[(ContainerName, i32)]) {
    for (name, _) in containers {
        pod.wait_for_exit(name).await;
    }
}

async fn create_and_start(
    inner: &Arc<Inner>,
    pod: &Arc<Pod>,
    uid: &PodUid,
    spec: &ContainerSpec,
) -> Result<Started, StartError> {
    let pod_spec = pod.spec();
    let mut spec = spec.clone();
    pod_spec.apply_defaults(&mut spec);

    let target = spec.beside.as_ref().and_then(|name| pod.container(name));
    let target_pid = match target.map(|state| state.status) {
        Some(ContainerStatus::Running(started)) => Some(started.pid),
        _ => None,
    };

    let task_inner = Arc::clone(inner);
    let task_spec = spec.clone();
    let task_pod = Arc::clone(pod);
    let prepare::Prepared { late: late_binds, devices } = blocking(move || {
        // A failed start is retried under the same ID, which the OCI runtime refuses while it has state for it.
        files::remove_tree(&task_pod.paths.oci_state(&task_spec.name, task_spec.attempt))
            .map_err(prepare::failed_to("remove the OCI runtime's state of a failed start"))?;

        // The OCI runtime then fails to create its cgroup too, and the next attempt joins again.
        if pod_spec.shares_memory_limit
            && let Err(error) = task_inner.cgroups.join_group(&pod_spec.uid)
        {
            tracing::warn!(pod = %pod_spec.uid, %error, "cannot put the pod under the common memory limit");
        }

        image_volumes::record(&task_pod, &task_spec)
            .map_err(prepare::failed_to("record the volumes' images"))?;
        prepare::prepare(&task_inner, &pod_spec, &task_spec, target_pid)
    })
    .await?;

    let shim = pod.shim().ok_or(StartError::NoSandbox)?;
    let paths = pod.paths.container(&spec.name, spec.attempt);
    let (log_max_bytes, log_max_files) = inner.log_limits(&spec);
    let create = Create {
        name: spec.name.clone(),
        attempt: spec.attempt,
        exit_file: paths.exit_file(),
        bundle: paths.bundle,
        log: pod.paths.log(&spec.name, spec.attempt),
        log_max_bytes,
        log_max_files,
        oom_file: inner.cgroups.oom_file(uid, &spec.name),
        limit_ms: inner.timeout_ms(),
        shared_pid: pod.spec().shared_pid,
        message_from_log: spec.message_from_log,
        awaits_viewer: spec.awaits_viewer,
        stdin: spec.stdin,
        stdin_once: spec.stdin_once,
        tty: spec.tty,
    };

    let Answer::Pid(pid) = shim.call(Call::Create(create)).await? else {
        return Err(ShimError::Gone.into());
    };

    // The agent does this, not `skein oci`, because the pod's shim may be of an older release.
    if !spec.security.privileged {
        inner
            .cgroups
            .restrict_devices(&inner.device_filter, uid, &spec.name, &devices)
            .map_err(PrepareError::from)?;
    }

    late_mounts::attach(inner, uid, late_binds, pid).await?;

    if spec.resources.memory_limit_bytes.is_some() {
        inner.cgroups.limit_swap(uid, &spec.name, spec.resources.swap_bytes).map_err(PrepareError::from)?;
    }
    if spec.resources.oom_kills_all {
        inner.cgroups.kill_together_on_oom(uid, &spec.name).map_err(PrepareError::from)?;
    }
    if let Some(shares) = pod.spec().cpu_shares {
        inner.cgroups.set_pod_weight(uid, shares).map_err(PrepareError::from)?;
    }
    if let Some(limit) = pod.spec().pids_limit {
        inner.cgroups.limit_pids(uid, limit).map_err(PrepareError::from)?;
    }

    let memory_limit = *inner.memory_limit.lock();
    if memory_limit.is_some() {
        // The next call of `limit_pod_memory` reports a failure.
        let _ = inner.cgroups.configure_group(memory_limit);
    }

    // The cgroup exists now, so the guard covers any delay after this check.
    if inner.is_frozen(uid) {
        return Err(StartError::Frozen);
    }

    let start = Call::Start { name: spec.name.clone(), limit_ms: inner.timeout_ms() };
    match shim.call(start).await? {
        Answer::Started(started) => Ok(started),
        _ => Err(ShimError::Gone.into()),
    }
}

/// Cleans up after a failed start. A command that cannot be run is recorded as a normal exit.
async fn roll_back_start(
    inner: &Arc<Inner>,
    pod: &Arc<Pod>,
    spec: &ContainerSpec,
    error: StartError,
) -> StartError {
    let exit = match &error {
        StartError::Shim(ShimError::Refused(Refusal::Runtime { code, message })) => {
            Exit::cannot_run(failure_exit_code(*code, message), message.clone(), clock::wall())
        }
        _ => {
            if let Err(cleanup) = discard(inner, pod, &spec.name, spec.keeps_files).await {
                tracing::warn!(container = %spec.name, error = %cleanup, "cannot clean up after a failed container start");
            }

            pod.remove_container(&spec.name);
            return error;
        }
    };

    debug_assert_eq!(exit.reason, ExitReason::CannotRun);
    let file = pod.paths.container(&spec.name, spec.attempt).exit_file();
    let record = exit.clone();
    if let Err(error) = blocking(move || durable::write_json(&file, &record)).await {
        tracing::warn!(container = %spec.name, %error, "cannot record the container's exit");
    }

    pod.record_exit(&spec.name, spec.attempt, &exit);
    StartError::CannotRun(Box::new(exit))
}

/// Maps a runtime failure to 127, 126 or 128. The built-in runtime reports the cause in its exit code, but
/// crun and runc only in the message.
pub(super) fn failure_exit_code(code: i32, message: &str) -> i32 {
    let mentions = |words: &[&str]| words.iter().any(|word| message.contains(word));
    // The first letters are left out, because their case varies.
    if code == i32::from(oci::EXIT_NOT_FOUND)
        || mentions(&["not found in $PATH", "executable file", "o such file or directory"])
    {
        127
    } else if code == i32::from(oci::EXIT_NOT_EXECUTABLE) || mentions(&["ermission denied"]) {
        126
    } else {
        128
    }
}

/// Removes a stopped attempt from the shim, then its files, mounts and cgroups. With `keeps_files`, the files
/// that it wrote are preserved for the next attempt.
async fn discard(
    inner: &Arc<Inner>,
    pod: &Arc<Pod>,
    name: &ContainerName,
    keeps_files: bool,
) -> Result<(), PrepareError> {
    delete_from_shim(inner, pod, name).await;

    let inner = Arc::clone(inner);
    let spec = pod.spec();
    let name = name.clone();
    blocking(move || prepare::discard(&inner, &spec, &name, keeps_files)).await
}

/// Frees a container's name in the shim. If the OCI runtime fails, the shim keeps an attempt whose process is alive.
async fn delete_from_shim(inner: &Arc<Inner>, pod: &Pod, name: &ContainerName) {
    let Some(shim) = pod.shim() else { return };

    let task_inner = Arc::clone(inner);
    let uid = pod.spec().uid;
    let task_name = name.clone();
    blocking(move || task_inner.cgroups.remove_nested(&uid, &task_name)).await;

    let call = Call::Delete { name: name.clone(), limit_ms: inner.timeout_ms() };
    match shim.call(call).await {
        Ok(_) | Err(ShimError::Refused(Refusal::UnknownContainer) | ShimError::Gone) => {}
        Err(error) => {
            tracing::warn!(container = %name, %error, "the OCI runtime failed to delete a container")
        }
    }
}
