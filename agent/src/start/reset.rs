//! Making a machine a stranger again: `skein node reset`.
//!
//! Decides what is ours: the pods of the runtime, the fabric's kernel state, the data and run directories. The agent must be stopped.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use netfabric::{Fabric, FabricConfig};
use runtime::Runtime;

use crate::members::identity;
use crate::server::listen::{self, ListenError};
use crate::start::config::Config;

/// Something could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    #[error(
        "this machine's agent runs, so nothing was removed; stop the agent first ('systemctl stop skein', if that started it)"
    )]
    AgentRuns,
    #[error(transparent)]
    Claim(ListenError),
    #[error("{0}; stop the agent first")]
    Runtime(#[from] runtime::OpenError),
    #[error("pod {uid} could not be removed: {why}")]
    Pod { uid: String, why: String },
    #[error("the network could not be removed: {0}")]
    Fabric(#[from] netfabric::ResetError),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: std::io::Error },
}

/// Removes every trace of skein from this machine, except backups and the data of PersistentVolumes.
pub async fn reset(config: &Config) -> Result<(), ResetError> {
    let _alone = without_agent(config).await?;
    let settings = runtime::Config {
        data: config.data.clone(),
        run: config.run.clone(),
        cgroup_parent: config.cgroup_parent.clone(),
        ..runtime::Config::default()
    };
    let (runtime, _events) = Runtime::open(settings).await?;
    for pod in runtime.pods().await {
        let uid = pod.spec.uid;
        runtime
            .remove_pod(&uid)
            .await
            .map_err(|error| ResetError::Pod { uid: uid.as_str().into(), why: error.to_string() })?;
    }
    runtime.remove_cgroup_parent();
    drop(runtime);
    Fabric::reset(FabricConfig::default()).await?;
    // What is below stays if it is not ours. So do backups, and what PersistentVolumes hold: a machine that joins again finds it.
    let directories = [
        "member",
        "member.next",
        identity::JOINING,
        "store",
        "blobs",
        "layers",
        "staging",
        crate::node::build::cache::DIRECTORIES,
        "pods",
        "uploads",
    ];
    for directory in directories {
        remove(&config.data.join(directory))?;
    }
    for log in ["access.log", "access.log.1"] {
        let _ = std::fs::remove_file(config.data.join(log));
    }
    remove(&config.run)?;
    Ok(())
}

/// Keeps agents from running here. One that is no member holds neither containers nor network, and would live on without its socket.
async fn without_agent(config: &Config) -> Result<Option<File>, ResetError> {
    if !config.run.is_dir() {
        return Ok(None);
    }
    match listen::claim(&config.socket()).await {
        Ok(claim) => Ok(Some(claim)),
        Err(ListenError::Another(_)) => Err(ResetError::AgentRuns),
        Err(error) => Err(ResetError::Claim(error)),
    }
}

/// Removes a directory; of one that is a disk of its own, all that is on it.
fn remove(path: &Path) -> Result<(), ResetError> {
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
    async fn nothing_is_reset_while_an_agent_runs_member_or_not() {
        let run = std::env::temp_dir().join(format!("skein-reset-{}", std::process::id()));
        let config = Config { run: run.clone(), ..Config::default() };
        assert!(without_agent(&config).await.unwrap().is_none(), "nothing was ever started here");
        std::fs::create_dir(&config.run).unwrap();
        let agent = listen::claim(&config.socket()).await.unwrap();
        let refused = without_agent(&config).await.unwrap_err();
        assert!(refused.to_string().contains("stop the agent first"), "{refused}");
        drop(agent);
        assert!(without_agent(&config).await.unwrap().is_some());
        std::fs::remove_dir_all(run).unwrap();
    }
}
