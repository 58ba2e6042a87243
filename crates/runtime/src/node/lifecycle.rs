//! The parts of Docker's life cycle that pods lack: a container that is created but not started, pausing, changing
//! its limits, and detached commands.
//!
//! A pause freezes the container's cgroup, and fencing freezes the pod's, so neither thaws the other.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use images::{durable, files};

use super::client::ShimError;
use super::container::failure_exit_code;
use super::exec::{run_to_completion, write_process_file};
use super::pod::Pod;
use super::prepare::{self, PrepareError};
use super::{ExecError, Inner, Runtime, blocking, image_volumes};
use crate::bundle::{self, BundleError};
use crate::cgroup::{CgroupError, Cgroups};
use crate::clock;
use crate::ids::{ContainerName, PodUid};
use crate::shim::protocol::{Call, DETACHED_SESSION, Refusal};
use crate::spec::{ContainerSpec, ExecSpec, MountSource, PodSpec, Resources};
use crate::state::{ContainerState, ContainerStatus, Exit, ExitReason};

#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    #[error(
        "the container uses {used_bytes} bytes of memory: choose a higher limit, or stop the container first"
    )]
    BelowUsage { used_bytes: u64 },
    #[error(transparent)]
    Invalid(#[from] BundleError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error("cannot update the pod's record: {0}")]
    Record(#[source] io::Error),
}

impl ContainerState {
    /// Whether [`Runtime::create_container`] has prepared it, and it has not been started since.
    pub fn is_unstarted(&self) -> bool {
        matches!(&self.status, ContainerStatus::Exited(exit) if exit.reason == ExitReason::NotStarted)
    }
}

impl Pod {
    /// Exists while a user has paused the container. It is removed with the attempt.
    pub(super) fn pause_marker(&self, name: &ContainerName) -> PathBuf {
        self.paths.container(name, 0).bundle.join("paused")
    }

    pub(super) fn is_paused(&self, name: &ContainerName) -> bool {
        self.pause_marker(name).exists()
    }

    /// If the container cannot be frozen, it keeps running and does not count as paused. Blocks.
    pub(super) fn pause(&self, cgroups: &Cgroups, name: &ContainerName) -> io::Result<()> {
        files::replace(&self.pause_marker(name), b"", 0o600)?;

        if let Err(error) = cgroups.freeze(&self.spec().uid, name) {
            self.resume(cgroups, name)?;
            return Err(io::Error::other(error));
        }
        Ok(())
    }

    pub(super) fn resume(&self, cgroups: &Cgroups, name: &ContainerName) -> io::Result<()> {
        cgroups.thaw(&self.spec().uid, name).map_err(io::Error::other)?;
        files::remove_file(&self.pause_marker(name))
    }

    fn set_limits(
        &self,
        cgroups: &Cgroups,
        name: &ContainerName,
        limits: &Resources,
    ) -> Result<(), LimitError> {
        if !self.is_running(name) {
            return Ok(());
        }

        // On cgroup v2, the kernel would kill the container to meet the limit.
        let uid = self.spec().uid;
        let counters = cgroups.counters(&uid, name);
        let used_bytes = counters.working_set_bytes.min(counters.memory_limit_bytes.unwrap_or(u64::MAX));
        if limits.memory_limit_bytes.is_some_and(|limit| limit < used_bytes) {
            return Err(LimitError::BelowUsage { used_bytes });
        }

        Ok(cgroups.set_limits(&uid, name, limits)?)
    }

    fn is_running(&self, name: &ContainerName) -> bool {
        self.container(name).is_some_and(|state| matches!(state.status, ContainerStatus::Running(_)))
    }
}

impl Runtime {
    /// Prepares a container's root file system and volumes without a sandbox or a process. It is recorded like one
    /// that has exited, so its files can be read and written, and its first start keeps them.
    pub async fn create_container(
        &self,
        pod_spec: PodSpec,
        mut spec: ContainerSpec,
    ) -> Result<(), PrepareError> {
        // These exist only for running containers.
        spec.mounts.retain(|mount| !matches!(mount.source, MountSource::Tmpfs(_)));

        let inner = Arc::clone(&self.inner);
        let uid = pod_spec.uid.clone();
        let pod = inner.find_or_insert_pod(&uid, || Pod::new(pod_spec, inner.paths.pod(&uid)));
        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            let result = create_unstarted(&inner, &pod, &spec);
            if result.is_err() {
                pod.remove_container(&spec.name);
                prepare::discard(&inner, &pod.spec(), &spec.name, true)?;
            }

            result
        })
        .await
    }

    pub fn is_paused(&self, uid: &PodUid, name: &ContainerName) -> bool {
        self.inner.find_pod(uid).is_some_and(|pod| pod.is_paused(name))
    }

    /// Freezes or thaws a container's processes. The next agent leaves a paused container frozen.
    pub async fn set_paused(&self, uid: &PodUid, name: &ContainerName, paused: bool) -> io::Result<()> {
        let pod = match self.inner.find_pod(uid) {
            Some(pod) => pod,
            None if paused => return Err(io::Error::other("cannot pause the container: it is not running")),
            None => return Ok(()),
        };
        let inner = Arc::clone(&self.inner);
        let name = name.clone();

        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            if paused { pod.pause(&inner.cgroups, &name) } else { pod.resume(&inner.cgroups, &name) }
        })
        .await
    }

    /// Checks limits on CPU and memory, and applies them if the container runs. It must be alone in its pod, whose
    /// weight changes too. They last until its next start. Returns warnings about what this node applies only in part.
    pub async fn set_limits(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        limits: Resources,
    ) -> Result<Vec<String>, LimitError> {
        if let Some(cpus) = &limits.cpuset {
            bundle::validate_cpuset(cpus, &self.inner.host.online_cpus)?;
        }
        let warnings = self.inner.host.unmet_limits(&limits);

        let Some(pod) = self.inner.find_pod(uid) else { return Ok(warnings) };
        let inner = Arc::clone(&self.inner);
        let name = name.clone();
        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            pod.set_limits(&inner.cgroups, &name, &limits)?;

            if pod.is_running(&name)
                && let Some(shares) = limits.cpu_shares
            {
                inner.cgroups.set_pod_weight(&pod.spec().uid, shares)?;
            }
            Ok::<_, LimitError>(())
        })
        .await?;

        Ok(warnings)
    }

    /// Changes the limits of one of a pod's containers, if it runs. They last until its next start.
    pub async fn resize_container(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        limits: Resources,
    ) -> Result<(), LimitError> {
        let Some(pod) = self.inner.find_pod(uid) else { return Ok(()) };
        let inner = Arc::clone(&self.inner);
        let name = name.clone();

        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            pod.set_limits(&inner.cgroups, &name, &limits)
        })
        .await
    }

    /// Changes [`PodSpec::cpu_shares`], now and for later starts.
    pub async fn resize_pod(&self, uid: &PodUid, cpu_shares: u64) -> Result<(), LimitError> {
        let Some(pod) = self.inner.find_pod(uid) else { return Ok(()) };
        let inner = Arc::clone(&self.inner);

        blocking(move || {
            let _changing = pod.change_lock.blocking_lock();
            inner.cgroups.set_pod_weight(&pod.spec().uid, cpu_shares)?;
            pod.update_spec(|spec| spec.cpu_shares = Some(cpu_shares)).map_err(LimitError::Record)
        })
        .await
    }

    /// Whether [`Runtime::mark_boot`] was called for this pod since the node booted.
    pub fn is_boot_marked(&self, uid: &PodUid) -> bool {
        self.inner.paths.pod(uid).run.join("booted").exists()
    }

    pub fn mark_boot(&self, uid: &PodUid) -> io::Result<()> {
        let directory = self.inner.paths.pod(uid).run;
        files::create_private_dir(&directory)?;
        files::replace(&directory.join("booted"), b"", 0o600)
    }

    /// Starts a process whose input is empty and whose output is discarded. It outlives the agent.
    pub async fn exec_detached(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        exec: ExecSpec,
    ) -> Result<(), ExecError> {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        let name = name.clone();

        run_to_completion(async move { inner.exec_detached(&uid, &name, exec).await }).await
    }
}

impl Inner {
    async fn exec_detached(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        exec: ExecSpec,
    ) -> Result<(), ExecError> {
        let pod = self.find_pod(uid).ok_or(ExecError::Unknown)?;
        let state = pod.container(name).ok_or(ExecError::Unknown)?;
        if !matches!(state.status, ContainerStatus::Running(_)) {
            return Err(ExecError::NotRunning);
        }
        let shim = pod.shim().ok_or(ExecError::NotRunning)?;

        if pod.is_paused(name) {
            return Err(ExecError::Paused);
        }

        let exec_call = pod.exec_files.begin_call();
        let paths = pod.paths.container(name, state.attempt);
        let process_file = paths.process_file(exec_call.number);
        let destination = process_file.clone();
        blocking(move || write_process_file(&paths, &destination, &exec)).await?;

        let open_null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let session = DETACHED_SESSION;
        let limit_ms = self.timeout_ms();
        let call = Call::Exec { name: name.clone(), session, process: process_file, limit_ms, tty: false };
        let response = shim.call_with_fds(call, &[open_null()?, open_null()?, open_null()?]).await;
        drop(exec_call);

        response.map(drop).map_err(|error| match error {
            ShimError::Refused(Refusal::Runtime { code, message }) => {
                ExecError::CannotRun { code: failure_exit_code(code, &message), message }
            }
            error => error.into(),
        })
    }
}

fn create_unstarted(inner: &Inner, pod: &Pod, spec: &ContainerSpec) -> Result<(), PrepareError> {
    let record_error = |source| PrepareError::Io { action: "record the container", source };
    let pod_spec = pod.spec();
    files::create_private_dir(&pod.paths.data).map_err(record_error)?;
    durable::write_json(&pod.paths.spec(), &pod_spec).map_err(record_error)?;

    image_volumes::record(pod, spec).map_err(record_error)?;

    // An earlier agent may have been interrupted here.
    prepare::discard(inner, &pod_spec, &spec.name, true)?;
    prepare::prepare(inner, &pod_spec, spec, None)?;

    let exit =
        Exit { reason: ExitReason::NotStarted, ..Exit::of_process(0, None, false, None, clock::wall()) };
    durable::write_json(&pod.paths.container(&spec.name, spec.attempt).exit_file(), &exit)
        .map_err(record_error)?;

    pod.set_container(ContainerState {
        name: spec.name.clone(),
        attempt: spec.attempt,
        image: spec.image,
        image_name: spec.image_name.clone(),
        status: ContainerStatus::Exited(exit),
    });

    Ok(())
}
