//! Where a replicated volume is mounted on its primary. `agent_storage::replication` mounts it.

use std::io;
use std::path::{Path, PathBuf};

use agent_cluster::cluster::Cluster;
use agent_objects::objects::replicated::node_state;
use api::Object;
use api::replication::{NodeState, Record, Status};

/// The directory in the file system that pods get. Its root has `lost+found`, which some databases refuse.
pub const DATA_DIRECTORY: &str = "data";
/// The directory of a copy has the name of its volume, followed by this.
pub const COPY_SUFFIX: &str = ".replica";
/// The major number of DRBD's block devices.
const DRBD_MAJOR: u32 = 147;

/// The parent of every volume's runtime directory.
pub fn run_directory(run: &Path) -> PathBuf {
    run.join("replicated")
}

pub fn mount_point(run: &Path, volume: &str) -> PathBuf {
    run_directory(run).join(volume).join("mount")
}

/// The mounts of the DRBD device with this minor number that a process sees. `None` is this process.
pub fn mounts(minor: u16, pid: Option<i32>) -> io::Result<Vec<runtime::DeviceMount>> {
    runtime::mounts_of_device(DRBD_MAJOR, minor.into(), pid)
}

/// The directory with the volume's data, or why it is not available on this node.
///
/// It must never be created: while the volume is not mounted, it does not exist, so nothing can write to it.
pub fn data_path(cluster: &Cluster, volume: &Object) -> Result<PathBuf, String> {
    let record = Record::of(volume).ok_or("it has no valid replication record")?;
    if record.primary.node != cluster.name() {
        return Err(format!("its primary copy is on node {}", record.primary.node));
    }

    let mount_point = mount_point(&cluster.config.run, volume.name());
    let mounts = mounts(record.port(), None).map_err(|error| format!("cannot list the mounts: {error}"))?;
    if !mounts.iter().any(runtime::DeviceMount::is_whole) || record.pending_repair().is_some() {
        let view = cluster.store.view();
        return Err(why_not_mounted(&record, |node| node_state(&view, node)));
    }

    Ok(mount_point.join(DATA_DIRECTORY))
}

fn why_not_mounted(record: &Record, state_of: impl Fn(&str) -> NodeState) -> String {
    let problems = record.problems();
    if !problems.is_empty() {
        return format!("it is not mounted: {}", problems.join("; "));
    }

    match Status::of(record, &state_of) {
        Status::Creating => "its two copies are being created".into(),
        Status::Waiting(node) if state_of(&node) != NodeState::Down => {
            format!("it waits for the copy on node {node} to connect")
        }
        Status::Waiting(node) => format!(
            "it waits for the copy on node {node}, which may have newer data. If that copy is lost, see \
             'skein volume promote --help'"
        ),
        Status::Syncing(percent) => format!("its copies are being resynchronized ({percent}%)"),
        Status::Deleting => "it is being deleted".into(),
        Status::Repairing => "it is being repaired".into(),
        Status::Healthy
        | Status::Degraded
        | Status::Damaged
        | Status::Stalled
        | Status::Mismatched
        | Status::Full => "it is not mounted yet".into(),
    }
}
