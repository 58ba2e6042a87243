//! Publishes in this node's Node object whether it can hold copies, and how much space it has for them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{self, read_unversioned};
use agent_disks::volumes;
use api::keys;
use api::replication::{self, CAPACITY_ANNOTATION, Capacity, DirectoryCapacity, PROVISIONER};
use api::typed::{Node, PersistentVolume, StorageClass};
use control::directory;
use raft_store::{Entry, View};
use tracing::debug;

use super::commands::{self, command};
use super::files::{self, Measure};

const MEASURE_INTERVAL: Duration = Duration::from_secs(15);
const SUPPORTED_VERSION: &str = "8.4.";

/// Runs until the store stops.
pub async fn run(cluster: &Cluster) {
    let kinds = [PersistentVolume::KIND, StorageClass::KIND];
    let mut changes = cluster.store.subscribe().kinds(&kinds);
    let mut is_supported = false;

    loop {
        let Ok(view) = changes.wait_for(|view| !needed_directories(view).is_empty()).await else { return };
        let directories = needed_directories(&view);
        drop(view);

        let problem = if is_supported { None } else { support_problem().await };
        is_supported = problem.is_none();

        let mut capacity = Capacity { problem, ..Capacity::default() };
        if is_supported {
            for name in &directories {
                capacity.directories.insert(name.clone(), measure(cluster, name).await);
            }
        }
        publish(cluster, &capacity).await;

        let other_directories = changes.wait_for(|view| needed_directories(view) != directories);
        let _ = tokio::time::timeout(MEASURE_INTERVAL, other_directories).await;
    }
}

/// The parent directory of a class's copies on this node.
pub fn parent_directory(cluster: &Cluster, class_directory: Option<&str>) -> PathBuf {
    match class_directory {
        None | Some("") => cluster.config.data.join("volumes"),
        Some(path) => path.into(),
    }
}

/// The keys of [`Capacity::directories`] that a class or volume needs.
fn needed_directories(view: &View) -> BTreeSet<String> {
    let mut directories = BTreeSet::new();
    for volume in store::list_shared(view, PersistentVolume::KIND, None) {
        if replication::is_replicated(&volume) {
            directories.insert(replication::class_directory(&volume).unwrap_or_default().to_owned());
        }
    }

    for class in store::list_shared(view, StorageClass::KIND, None) {
        if StorageClass::of(&class).provisioner() == PROVISIONER {
            directories.insert(directory::of_class(StorageClass::of(&class)).unwrap_or_default());
        }
    }

    directories
}

/// Why this node cannot run DRBD, with the remedy. The module is not loaded for this.
pub async fn support_problem() -> Option<String> {
    if let Some(remedy) = commands::missing_program().or_else(files::kernel_problem) {
        return Some(remedy);
    }

    match commands::run(command("modinfo", ["--field", "version", "drbd"])).await {
        Ok(version) if version.starts_with(SUPPORTED_VERSION) => None,
        Ok(version) => {
            Some(format!("the drbd module has version {}: use the kernel's own, 8.4", version.trim()))
        }
        Err(_) => Some(
            "the kernel has no drbd module: install one that has, or Ubuntu's linux-modules-extra".into(),
        ),
    }
}

async fn measure(cluster: &Cluster, class_directory: &str) -> DirectoryCapacity {
    let job = Measure(parent_directory(cluster, Some(class_directory)));
    volumes::run_job(job).await.unwrap_or_else(|error| DirectoryCapacity::Unusable(error.to_string()))
}

async fn publish(cluster: &Cluster, capacity: &Capacity) {
    let change = |entry: Option<&Entry>| {
        let old = read_unversioned(entry?)?;
        if Capacity::of(&old).is_some_and(|published| is_similar(&published, capacity)) {
            return None;
        }

        let mut new = old.clone();
        new.set_annotation(CAPACITY_ANNOTATION, &serde_json::to_string(capacity).ok()?);
        api::managed::system::record(Node::KIND, &old, &mut new, clock::agreed());
        Some(new.to_vec())
    };

    if let Err(error) =
        cluster.store.update(&keys::object(Node::KIND, "", cluster.name()), None, change).await
    {
        debug!(%error, "cannot publish the capacity for replicated volumes");
    }
}

/// Small changes of the free space are not worth a write.
fn is_similar(published: &Capacity, current: &Capacity) -> bool {
    let has_similar_space =
        |(name, current): (&String, &DirectoryCapacity)| match (&published.directories[name], current) {
            (DirectoryCapacity::Available(before), DirectoryCapacity::Available(now)) => {
                before.abs_diff(*now) <= before / 10
            }
            (before, now) => before == now,
        };

    published.problem == current.problem
        && published.directories.keys().eq(current.directories.keys())
        && current.directories.iter().all(has_similar_space)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tenth_of_the_space_is_worth_a_write() {
        let capacity = |bytes| Capacity {
            problem: None,
            directories: [(String::new(), DirectoryCapacity::Available(bytes))].into(),
        };

        assert!(is_similar(&capacity(1000), &capacity(910)));
        assert!(!is_similar(&capacity(1000), &capacity(880)));
        assert!(!is_similar(&Capacity::default(), &capacity(1000)));
    }
}
