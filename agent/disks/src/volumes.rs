//! The directories of this node's PersistentVolumes.
//!
//! No thread of the agent touches a volume's file system, which may stall. Every operation is a job that runs in a
//! [helper process](runtime::helper).

pub mod jobs;
pub mod ownership;
pub mod privacy;
mod removal;
pub mod replicated;
pub mod tentative;
pub mod usage;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::shared_object;
use agent_objects::objects::{Objects, Target, WriteOptions};
use api::errors::ApiError;
use api::typed::PersistentVolume;
use api::{Object, keys};
use control::directory::{self, DIRECTORY_FINALIZER};
use raft_store::View;
use runtime::helper::{self, Helper, Job};
use tokio::net::UnixStream;

/// The agent's own binary, even after an upgrade has replaced the file.
pub const EXECUTABLE: &str = "/proc/self/exe";
/// The timeout of a job whose result is only one part of a response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates, protects, measures and removes directories, until the process ends.
pub async fn run(cluster: Arc<Cluster>, objects: Objects) {
    tokio::join!(
        privacy::run(&cluster),
        usage::run(&cluster),
        removal::run(&cluster, &objects),
        tentative::run(&cluster, &objects)
    );
}

pub async fn run_job<J: Job>(job: J) -> io::Result<J::Output> {
    helper::run(Path::new(EXECUTABLE), &job).await
}

pub async fn start_job<J: Job>(job: J) -> io::Result<(Helper, UnixStream)> {
    Helper::start(Path::new(EXECUTABLE), &job).await
}

/// Like [`run_job`], but gives up early.
pub async fn run_query_job<J: Job>(job: J) -> io::Result<J::Output> {
    let subject = job.subject();
    let result = tokio::time::timeout(QUERY_TIMEOUT, run_job(job)).await;
    result.unwrap_or_else(|_| Err(helper::stalled(&subject)))
}

/// The volumes that are bound to a node.
pub fn on_node(view: &View, node: &str) -> Vec<Arc<Object>> {
    let prefix = keys::prefix(PersistentVolume::KIND, None);
    let volumes = view.prefix(prefix.as_bytes(), None).filter_map(shared_object);
    volumes.filter(|volume| directory::volume_node(volume) == Some(node)).collect()
}

/// Groups paths by their parent, and so by disk, for one helper each.
pub fn group_by_parent(paths: impl IntoIterator<Item = PathBuf>) -> BTreeMap<PathBuf, Vec<PathBuf>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for path in paths {
        groups.entry(path.parent().unwrap_or(&path).to_owned()).or_default().push(path);
    }
    groups
}

/// Records whether a volume's directory exists.
pub async fn record_directory(objects: &Objects, name: &str, exists: bool) -> Result<(), ApiError> {
    let change = |volume: &Object| {
        let mut finalizers = volume.finalizers();
        finalizers.retain(|name| *name != DIRECTORY_FINALIZER);
        if exists {
            finalizers.push(DIRECTORY_FINALIZER);
        }

        let mut updated_volume = volume.clone();
        updated_volume.edit_meta().finalizers().set_json(finalizers);
        Ok(updated_volume)
    };

    let target = Target { kind: PersistentVolume::KIND, namespace: "", name };
    objects.change(target, WriteOptions::default(), change).await.map(drop)
}
