//! Adopts running pods after an agent restart, and cleans up when a shim dies.
//!
//! Container states are reconstructed from records, exit files and the shims. A lost shim is reported only
//! after all of its pod's processes are dead.

use std::io;
use std::sync::{Arc, Weak};

use super::client::{Shim, ShimError, ShimEvent};
use super::pod::Pod;
use super::prepare::AttemptRecord;
use super::{Inner, OpenError, blocking, release, sandbox, tmpfs};
use crate::clock;
use crate::ids::{ContainerName, PodUid};
use crate::paths::PodPaths;
use crate::shim::protocol::{Answer, Call, ContainerReport};
use crate::spec::PodSpec;
use crate::state::{ContainerState, ContainerStatus, Event, Exit, Started};
use images::files;

/// Adopts all pods of the previous agent. A pod that cannot be cleaned up is left for the next start, and
/// does not block the others.
pub(super) async fn adopt_all(inner: &Arc<Inner>) -> Result<(), OpenError> {
    let list_names = |path: std::path::PathBuf| {
        files::names(&path).map_err(|source| OpenError::Io { path: path.clone(), source })
    };
    let mut pod_names = list_names(inner.paths.pods())?;
    pod_names.extend(list_names(inner.paths.run_pods())?);
    pod_names.sort();
    pod_names.dedup();

    for uid in pod_names.iter().filter_map(|name| PodUid::new(name.as_str()).ok()) {
        adopt(inner, &uid).await;
    }

    Ok(())
}

async fn adopt(inner: &Arc<Inner>, uid: &PodUid) {
    let paths = inner.paths.pod(uid);
    let Some(spec) = files::read_json::<PodSpec>(&paths.spec()).unwrap_or_default() else {
        return clean_up_unrecorded_pod(inner, uid, &paths).await;
    };

    let pod = inner.find_or_insert_pod(uid, || Pod::new(spec, paths.clone()));

    // Releases before 0.4.0 left a file for every exec. They may fill the run directory, so this comes first.
    let task_pod = Arc::clone(&pod);
    blocking(move || task_pod.exec_files.remove_unused()).await;

    if let Err(error) = read_records(&pod, &paths) {
        tracing::error!(%uid, %error, "cannot read a pod's records");
    }

    for container in pod.state().containers {
        // The previous agent may have exited during a pause, or while `skein commit` or a backup had frozen the container.
        let result = if pod.is_paused(&container.name) {
            pod.pause(&inner.cgroups, &container.name)
        } else {
            pod.resume(&inner.cgroups, &container.name)
        };

        if let Err(error) = result {
            tracing::error!(%uid, %error, "cannot pause or unpause an adopted container");
        }
    }

    // A shim that is just dying starts a recovery through this connection, which must not report the loss a second time.
    let _changing = pod.change_lock.lock().await;
    let is_connected = connect(inner, &pod, uid).is_ok();
    move_shim_to_own_cgroup(inner, &pod, uid).await;

    if paths.released_marker().exists() {
        // The release is idempotent, so repeat it whether or not it was interrupted.
        if let Err(error) = release::release(inner, &pod, uid).await {
            tracing::error!(%uid, %error, "cannot release the resources of a terminated pod");
        }
        return;
    }

    if is_connected && let Ok(reports) = fetch_reports(&pod).await {
        apply_reports(&pod, reports);
        return kill_remaining(inner, &pod, uid).await;
    }

    handle_lost_shim(inner, &pod, uid).await;
}

/// Cleans up a pod without a record, whose creation or removal was interrupted.
async fn clean_up_unrecorded_pod(inner: &Arc<Inner>, uid: &PodUid, paths: &PodPaths) {
    if let Ok(shim) = Shim::connect(&paths.run, |_| {}) {
        shim.kill().await;
    }

    let inner = Arc::clone(inner);
    let task_uid = uid.clone();
    if let Err(error) = blocking(move || sandbox::remove_pod_resources(&inner, &task_uid)).await {
        tracing::error!(%uid, %error, "cannot clean up a pod's leftovers");
    }
}

/// Reads the latest attempt of each container from disk.
fn read_records(pod: &Pod, paths: &PodPaths) -> io::Result<()> {
    for name in files::names(&paths.containers())? {
        let Ok(name) = ContainerName::new(name) else { continue };
        // The record's path is the same for all attempts.
        let record =
            files::read_json::<AttemptRecord>(&paths.container(&name, 0).record()).unwrap_or_default();
        let Some(AttemptRecord { attempt, image, image_name, .. }) = record else { continue };
        let exit = files::read_json::<Exit>(&paths.container(&name, attempt).exit_file()).unwrap_or_default();
        let status = exit.map_or(ContainerStatus::Creating, ContainerStatus::Exited);
        pod.set_container(ContainerState { name, attempt, image, image_name, status });
    }

    Ok(())
}

async fn fetch_reports(pod: &Pod) -> Result<Vec<ContainerReport>, ShimError> {
    match pod.shim().ok_or(ShimError::Gone)?.call(Call::Status).await? {
        Answer::Containers(reports) => Ok(reports),
        _ => Err(ShimError::Gone),
    }
}

fn apply_reports(pod: &Pod, reports: Vec<ContainerReport>) {
    for ContainerReport { name, attempt, started, exit } in reports {
        let Some(mut state) = pod.container(&name).filter(|state| state.attempt == attempt) else { continue };
        state.status = match (exit, started) {
            (Some(exit), _) => ContainerStatus::Exited(exit),
            (None, Some(started)) => ContainerStatus::Running(started),
            (None, None) => ContainerStatus::Creating,
        };
        pod.set_container(state);
    }
}

/// Connects the pod to the shim that listens in its run directory.
pub(super) fn connect(inner: &Arc<Inner>, pod: &Arc<Pod>, uid: &PodUid) -> io::Result<()> {
    let weak = Arc::downgrade(inner);
    let uid = uid.clone();
    let shim = Shim::connect(&pod.paths.run, move |event| handle_shim_event(&weak, &uid, event))?;
    pod.set_shim(Some(Arc::new(shim)));
    Ok(())
}

/// Moves the pod's shim into its own cgroup. Shims started by older agents do not have one.
pub(super) async fn move_shim_to_own_cgroup(inner: &Arc<Inner>, pod: &Pod, uid: &PodUid) {
    let Some(pid) = pod.shim().map(|shim| shim.pid) else { return };
    let inner = Arc::clone(inner);
    let task_uid = uid.clone();
    if let Err(error) = blocking(move || inner.cgroups.move_shim(&task_uid, pid)).await {
        tracing::warn!(%uid, %error, "cannot move a shim out of the agent's cgroup: stopping the agent's systemd unit may kill its pod");
    }
}

fn handle_shim_event(inner: &Weak<Inner>, uid: &PodUid, event: ShimEvent) {
    let Some(inner) = inner.upgrade() else { return };
    let Some(pod) = inner.find_pod(uid) else { return };

    match event {
        ShimEvent::Exited { name, attempt, exit } => {
            if pod.record_exit(&name, attempt, &exit) {
                inner.emit(Event::ContainerExited { uid: uid.clone(), container: name, attempt, exit });
            }
            spawn_kill_remaining(inner, pod, uid.clone());
        }
        ShimEvent::Disconnected | ShimEvent::Died => spawn_recovery(inner, pod, uid.clone()),
    }
}

/// Kills a container's remaining processes. This is needed if it has no PID namespace of its own, whose exit
/// would kill them.
async fn kill_remaining(inner: &Arc<Inner>, pod: &Pod, uid: &PodUid) {
    let spec = pod.spec();
    let shares_pid_namespace = spec.shared_pid || spec.host_pid || spec.joined.pid.is_some();
    if !shares_pid_namespace {
        return;
    }

    let containers = pod.state().containers.into_iter();
    for exited_container in
        containers.filter(|container| matches!(container.status, ContainerStatus::Exited(_)))
    {
        let inner = Arc::clone(inner);
        let task_uid = uid.clone();
        let name = exited_container.name.clone();
        if let Err(error) = blocking(move || inner.cgroups.kill_container(&task_uid, &name)).await {
            tracing::warn!(%uid, container = %exited_container.name, %error, "cannot kill the remaining processes of an exited container");
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the task finishes by itself; the shim's reader task cannot do this work"
)]
fn spawn_kill_remaining(inner: Arc<Inner>, pod: Arc<Pod>, uid: PodUid) {
    tokio::spawn(async move {
        let _changing = pod.change_lock.lock().await;
        kill_remaining(&inner, &pod, &uid).await;
        tmpfs::release_unused(&inner).await;
    });
}

#[expect(
    clippy::disallowed_methods,
    reason = "the task finishes by itself; the shim's reader task cannot do this work"
)]
fn spawn_recovery(inner: Arc<Inner>, pod: Arc<Pod>, uid: PodUid) {
    tokio::spawn(async move {
        let _changing = pod.change_lock.lock().await;
        // A removal that held the lock has stopped the shim in the meantime.
        if pod.shim().is_none() {
            return;
        }

        if connect(&inner, &pod, &uid).is_ok()
            && let Ok(reports) = fetch_reports(&pod).await
        {
            report_missed_exits(&inner, &pod, &uid, reports);
        } else {
            handle_lost_shim(&inner, &pod, &uid).await;
        }

        tmpfs::release_unused(&inner).await;
    });
}

/// Reports the exits that happened while the connection was down.
fn report_missed_exits(inner: &Inner, pod: &Pod, uid: &PodUid, reports: Vec<ContainerReport>) {
    for ContainerReport { name, attempt, exit, .. } in reports {
        if let Some(exit) = exit
            && pod.record_exit(&name, attempt, &exit)
        {
            inner.emit(Event::ContainerExited { uid: uid.clone(), container: name, attempt, exit });
        }
    }
}

/// Kills the containers of a pod that lost its shim, and reports it. Without the shim, nothing collects their
/// output and exit codes.
async fn handle_lost_shim(inner: &Arc<Inner>, pod: &Arc<Pod>, uid: &PodUid) {
    if let Some(shim) = pod.shim() {
        // The shim may be running but unresponsive.
        shim.kill().await;
    }

    pod.set_shim(None);
    let task_inner = Arc::clone(inner);
    let task_uid = uid.clone();
    let cleanup = blocking(move || {
        task_inner.cgroups.kill_pod(&task_uid)?;
        task_inner.cgroups.remove_pod(&task_uid)
    });
    if let Err(error) = cleanup.await {
        tracing::error!(%uid, %error, "cannot stop a pod that lost its shim");
    }

    // Remove the OCI runtime's state for the dead containers.
    let _ = files::remove_tree(&pod.paths.oci_root());
    let _ = files::create_private_dir(&pod.paths.oci_root());
    record_missing_exits(inner, pod, uid);
    inner.emit(Event::ShimLost { uid: uid.clone() });
}

/// Once all of the pod's processes are dead, marks every container without a recorded exit as lost.
pub(super) fn record_missing_exits(inner: &Inner, pod: &Pod, uid: &PodUid) {
    for ContainerState { name, attempt, status, .. } in pod.state().containers {
        let started_at = match status {
            ContainerStatus::Exited(_) => continue,
            ContainerStatus::Running(Started { started_at, .. }) => Some(started_at),
            ContainerStatus::Creating => None,
        };

        let file = pod.paths.container(&name, attempt).exit_file();
        // The container may have exited before its shim did.
        let recorded_exit = files::read_json::<Exit>(&file).unwrap_or_default();
        let exit = recorded_exit.unwrap_or_else(|| {
            // This needs no sync: without the record, the next agent finds the container lost again.
            let exit = Exit::shim_lost(started_at, clock::wall());
            if let Err(error) = files::write_json(&file, &exit) {
                tracing::warn!(%uid, container = %name, %error, "cannot record the container's exit");
            }
            exit
        });

        if pod.record_exit(&name, attempt, &exit) {
            inner.emit(Event::ContainerExited { uid: uid.clone(), container: name, attempt, exit });
        }
    }
}
