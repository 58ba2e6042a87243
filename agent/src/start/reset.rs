//! `skein node reset`: removes this node's pods, kernel network state, and data and run directories.
//!
//! The agent must be stopped. The reset fails if a container is still running.

mod leaving;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use agent_cluster::config::{Config, VAR_LOG};
use agent_cluster::identity::stores::Stores;
use agent_cluster::{clock, identity};
use agent_cores::timing;
use agent_pods::pods::processes;
use agent_pods::pods::processes::PodProcess;
use agent_server::server::listen::{self, ListenError};
use agent_storage::replication::teardown;
use netfabric::{Fabric, FabricConfig};
use raft_store::{FileDisk, FileDiskError};
use runtime::Runtime;

/// How long killed processes may take to exit.
const KILL_TIMEOUT_MS: u64 = 5_000;

/// Something could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    #[error(
        "the agent is running, so nothing was removed; stop the agent first ('systemctl stop skein' under systemd)"
    )]
    AgentRunning,
    #[error(
        "containers are running from other directories, so nothing was removed; use the agent's own: --data {} --run {}", data.display(), run.display()
    )]
    OtherDirectories { data: PathBuf, run: PathBuf },
    #[error(
        "processes of containers are still running ({pids:?}), so the reset is incomplete; reboot, then run it again"
    )]
    StillRunning { pids: Vec<i32> },
    #[error(transparent)]
    Claim(ListenError),
    #[error("{0}; stop the agent first")]
    Runtime(#[from] runtime::OpenError),
    #[error("pod {uid} could not be removed: {why}")]
    Pod { uid: String, why: String },
    #[error("an NFS volume is still mounted at {}: run 'umount -fl' on it, then reset again", path.display())]
    Mounted { path: PathBuf },
    #[error("{0}; reboot, then reset again")]
    ReplicatedVolume(String),
    #[error("the network could not be removed: {0}")]
    Fabric(#[from] netfabric::ResetError),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: std::io::Error },
}

/// Warnings about the data that a reset would affect. The agent must be stopped.
pub async fn preview(config: &Config) -> Result<Vec<String>, ResetError> {
    let _lock = lock_out_agent(config).await?;
    check_directories(config)?;
    Ok(leaving::check(&config.data, false).await)
}

/// Removes every trace of skein from this machine, except backups and the data of PersistentVolumes. Warnings about affected data go
/// to `warn` before anything is removed.
pub async fn reset(config: &Config, warn: impl Fn(&str)) -> Result<(), ResetError> {
    let _lock = lock_out_agent(config).await?;
    check_directories(config)?;

    for warning in leaving::check(&config.data, true).await {
        warn(&warning);
    }

    release_replicated_volumes(config).await?;
    remove_pods(config, &warn).await?;
    if let Err(error) = runtime::remove_log_links(Path::new(VAR_LOG), &config.data) {
        warn(&format!("the links to the pods' logs in {VAR_LOG} could not be removed: {error}"));
    }

    Fabric::reset(FabricConfig::default()).await?;

    for failure in agent_storage::backups::jobs::remove_temporary_copies(&config.data).await {
        warn(&failure);
    }

    // Unknown entries are kept. So are backups and the data of PersistentVolumes, which the node finds again
    // if it rejoins.
    let directories = [
        "member",
        "member.next",
        identity::JOINING_DIRECTORY,
        "store",
        "blobs",
        "layers",
        "staging",
        agent_disks::images::build_cache::MOUNTS_DIRECTORY,
        "pods",
        "uploads",
        agent_storage::backups::restic::RESTIC_DIRECTORY,
        "audit",
    ];

    for directory in directories {
        remove_directory(&config.data.join(directory))?;
    }

    for log in ["access.log", "access.log.1"] {
        let _ = std::fs::remove_file(config.data.join(log));
    }

    // A link that cannot be removed leads nowhere.
    let _ = agent_server::server::docker_api::socket::update_link(config, false);

    // The removal must not descend into an NFS server's files.
    let nfs = config.run.join("nfs");
    let mount_points =
        runtime::mount_points_below(&nfs).map_err(|cause| ResetError::File { path: nfs, cause })?;
    if let Some(path) = mount_points.into_iter().next() {
        return Err(ResetError::Mounted { path });
    }

    remove_directory(&config.run)?;
    Ok(())
}

/// Refuses directories that are not those of the running containers, or that an agent with another run directory uses.
fn check_directories(config: &Config) -> Result<(), ResetError> {
    let log = Stores::in_data_dir(&config.data).log_dir();
    if log.is_dir() && matches!(FileDisk::open(&log), Err(FileDiskError::InUse { .. })) {
        return Err(ResetError::AgentRunning);
    }

    match processes::other_directories(&config.data, &config.run) {
        Some(processes::Directories { data, run }) => Err(ResetError::OtherDirectories { data, run }),
        None => Ok(()),
    }
}

/// This comes before the pods are removed, because a process that is blocked on such a volume cannot exit.
async fn release_replicated_volumes(config: &Config) -> Result<(), ResetError> {
    if !teardown::is_needed(&config.run) {
        return Ok(());
    }

    let uids = processes::pod_uids(&config.data, &config.run);
    for process in processes::of_pods(&uids).iter().filter(|process| !process.is_shim) {
        process.kill();
    }

    match teardown::release_all(&config.run).await.into_iter().next() {
        Some(problem) => Err(ResetError::ReplicatedVolume(problem)),
        None => Ok(()),
    }
}

/// Removes the pods under the cgroup parent that they really have, and checks that none of their processes is left.
async fn remove_pods(config: &Config, warn: impl Fn(&str)) -> Result<(), ResetError> {
    let uids = processes::pod_uids(&config.data, &config.run);
    let configured_parent = &config.cgroup_parent;
    let parent = processes::cgroup_parent(&uids).unwrap_or_else(|| configured_parent.clone());
    if parent != *configured_parent {
        warn(&format!(
            "containers run below cgroup {parent}, not below {configured_parent} (--cgroup-parent): stopping them there"
        ));
    }

    // The runtime knows one parent. Containers have several if the agent's flag was changed while they ran.
    kill_all(&uids, |process| process.cgroup_parent != parent && !process.is_shim).await?;

    let settings = runtime::Config {
        data: config.data.clone(),
        run: config.run.clone(),
        cgroup_parent: parent,
        executable: config.runtime_program.clone(),
        ..runtime::Config::default()
    };

    let (runtime, _events) = Runtime::open(settings).await?;
    for pod in runtime.pods().await {
        let uid = pod.spec.uid;
        let removal = runtime.remove_pod(&uid).await;
        removal.map_err(|error| ResetError::Pod { uid: uid.as_str().into(), why: error.to_string() })?;
    }

    runtime.remove_cgroup_parent();
    kill_all(&uids, |_| true).await
}

/// Kills the matching processes of these pods, and waits until they have exited.
pub(super) async fn kill_all(
    uids: &BTreeSet<String>,
    matches: impl Fn(&PodProcess) -> bool,
) -> Result<(), ResetError> {
    let deadline = clock::millis() + KILL_TIMEOUT_MS;
    loop {
        let survivors: Vec<PodProcess> = processes::of_pods(uids).into_iter().filter(&matches).collect();
        if survivors.is_empty() {
            return Ok(());
        }
        if clock::millis() > deadline {
            return Err(ResetError::StillRunning {
                pids: survivors.iter().map(|process| process.pid).collect(),
            });
        }

        for process in &survivors {
            process.kill();
        }
        tokio::time::sleep(timing::RETRY_PAUSE).await;
    }
}

/// Prevents agents from running here. An agent that has not joined holds neither containers nor a network,
/// and would keep running without its socket.
async fn lock_out_agent(config: &Config) -> Result<Option<File>, ResetError> {
    if !config.run.is_dir() {
        return Ok(None);
    }

    match listen::claim(&config.socket()).await {
        Ok(claim) => Ok(Some(claim)),
        Err(ListenError::AnotherAgent(_)) => Err(ResetError::AgentRunning),
        Err(error) => Err(ResetError::Claim(error)),
    }
}

/// Removes a directory or, if it is a mount point, its contents.
fn remove_directory(path: &Path) -> Result<(), ResetError> {
    let is_empty = || std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    match std::fs::remove_dir_all(path) {
        Err(cause) if cause.kind() == ErrorKind::ResourceBusy && is_empty() => Ok(()),
        Err(cause) if cause.kind() != ErrorKind::NotFound => {
            Err(ResetError::File { path: path.into(), cause })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reset_is_refused_while_any_agent_is_running() {
        let run = std::env::temp_dir().join(format!("skein-reset-{}", std::process::id()));
        let config = Config { run: run.clone(), ..Config::default() };
        assert!(lock_out_agent(&config).await.unwrap().is_none(), "nothing was ever started here");

        std::fs::create_dir(&config.run).unwrap();
        let agent = listen::claim(&config.socket()).await.unwrap();
        let error = lock_out_agent(&config).await.unwrap_err();
        assert!(error.to_string().contains("stop the agent first"), "{error}");

        drop(agent);
        assert!(lock_out_agent(&config).await.unwrap().is_some());

        std::fs::remove_dir_all(run).unwrap();
    }
}
