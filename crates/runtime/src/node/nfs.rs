//! A pod's NFS mounts. Only [`crate::nfs`] touches them, in a child process that is abandoned on timeout.
//!
//! The mount points lie outside the pod's directories and are removed only with `rmdir` and `unlink`, so no
//! cleanup can descend into a server's files. All calls block, for a limited time.

use std::fs;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use images::files;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use super::volumes::jobs::Fill;
use super::{Inner, Runtime, VolumeError, blocking, executable, mounts};
use crate::ids::{ContainerName, PodUid, VolumeName};
use crate::nfs::Job;
use crate::spec::NfsExport;

/// The timeout for the next output from the NFS helper process.
const OUTPUT_TIMEOUT_MS: u16 = 20_000;

impl Runtime {
    /// Fails the pending requests of a pod's NFS mounts whose servers are down, which discards unsent writes. A killed
    /// process that has such writes cannot exit otherwise.
    pub async fn abort_nfs_requests(&self, uid: &PodUid) {
        let inner = Arc::clone(&self.inner);
        let uid = uid.clone();
        blocking(move || abort(&inner, &uid)).await;
    }
}

/// Mounts a volume for one of a container's mounts, given by its index, and returns the path to bind.
pub(super) fn mount(
    inner: &Inner,
    uid: &PodUid,
    (name, export): (&VolumeName, &NfsExport),
    (container, index): (&ContainerName, usize),
    sub_path: Option<&str>,
) -> Result<PathBuf, VolumeError> {
    let nfs_error = |message| VolumeError::Nfs { export: export.to_string(), message };
    let directory = inner.paths.nfs(uid);
    files::create_private_dir(&directory).map_err(|error| nfs_error(error.to_string()))?;

    let point = directory.join(format!("volume_{name}"));
    let sub_path = sub_path.map(|path| (path.into(), directory.join(format!("subpath_{container}_{index}"))));
    let source = sub_path.as_ref().map_or(&point, |(_, pin)| pin).clone();

    run_helper(inner, &Job::Mount { export: export.clone(), point, sub_path })
        .map(|()| source)
        .map_err(nfs_error)
}

/// Copies the image's files into a volume, if that is empty.
pub(super) fn fill(inner: &Inner, fill: Fill) -> io::Result<()> {
    run_helper(inner, &Job::Fill(fill)).map_err(io::Error::other)
}

/// Fails unless the servers of all of a pod's mounts respond.
pub(super) fn probe(inner: &Inner, uid: &PodUid) -> io::Result<()> {
    run_on_mounts(inner, uid, |points| Job::Probe { points }).map(drop)
}

/// See [`Runtime::abort_nfs_requests`]. Returns whether the pod has NFS mounts.
fn abort(inner: &Inner, uid: &PodUid) -> bool {
    run_on_mounts(inner, uid, |points| Job::Abort { points, unmount: false }).unwrap_or_else(|error| {
        tracing::warn!(%uid, %error, "cannot abort a pod's NFS requests");
        true
    })
}

/// Runs a step that needs a pod's killed processes to be gone. If it fails and the pod has NFS mounts, aborts
/// their pending requests and retries once.
pub(super) fn retry_after_abort<E>(
    inner: &Inner,
    uid: &PodUid,
    step: impl Fn() -> Result<(), E>,
) -> Result<(), E> {
    step().or_else(|error| if abort(inner, uid) { step() } else { Err(error) })
}

/// Unmounts the volumes of a pod that has no processes, and removes their mount points.
pub(super) fn unmount_all(inner: &Inner, uid: &PodUid) -> io::Result<()> {
    let directory = inner.paths.nfs(uid);
    if !directory.exists() {
        return Ok(());
    }

    run_on_mounts(inner, uid, |points| Job::Abort { points, unmount: true })?;
    for point in files::names(&directory)?.into_iter().map(|name| directory.join(name)) {
        fs::remove_dir(&point).or_else(|error| match error.kind() {
            io::ErrorKind::NotADirectory => fs::remove_file(&point),
            _ => Err(error),
        })?;
    }

    fs::remove_dir(directory)
}

/// Runs a job on a pod's mounts, and returns whether it has any.
fn run_on_mounts(inner: &Inner, uid: &PodUid, job: impl FnOnce(Vec<PathBuf>) -> Job) -> io::Result<bool> {
    let mut points = mounts::mount_points_below(&inner.paths.nfs(uid))?;
    // Unmounting a volume also removes the mounts inside it.
    points.dedup_by(|inside, outer| inside != outer && inside.starts_with(outer));

    if points.is_empty() {
        return Ok(false);
    }

    run_helper(inner, &job(points)).map(|()| true).map_err(io::Error::other)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the thread ends with the helper, which may take minutes to exit"
)]
fn run_helper(inner: &Inner, job: &Job) -> Result<(), String> {
    let job = serde_json::to_string(job).map_err(|error| error.to_string())?;
    let mut command = Command::new(executable::path(&inner.executable));
    command.arg0("skein").args(["nfs-helper", &job]).env_clear();

    let spawn_result = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut child = spawn_result.map_err(|error| format!("cannot start the NFS helper: {error}"))?;
    let outcome = child.stdout.take().map_or(Ok(()), read_outcome);
    let _ = child.kill();
    let _ = std::thread::Builder::new().name("nfs-reaper".into()).spawn(move || child.wait());

    outcome
}

/// Reads the helper's output up to its last line.
fn read_outcome(mut output: ChildStdout) -> Result<(), String> {
    let mut received = Vec::new();
    let mut chunk = [0; 512];
    let interruption = loop {
        // The helper's last line is a dot.
        if received.ends_with(b"\n.\n") {
            break None;
        }

        match poll(&mut [PollFd::new(output.as_fd(), PollFlags::POLLIN)], OUTPUT_TIMEOUT_MS) {
            Err(Errno::EINTR) => continue,
            Ok(0) => {
                let seconds = Duration::from_millis(OUTPUT_TIMEOUT_MS.into()).as_secs();
                break Some(format!(
                    "the NFS server did not answer within {seconds} s: check that it is up and that the node can reach it"
                ));
            }
            _ => {}
        }

        match output.read(&mut chunk) {
            Ok(count @ 1..) => received.extend(&chunk[..count]),
            _ => break Some("the NFS helper exited unexpectedly".into()),
        }
    };

    let received = String::from_utf8_lossy(&received);
    // The last line that starts with `!` has the failure, unless it is empty.
    let failure =
        received.lines().rev().find_map(|line| line.strip_prefix('!')).filter(|text| !text.is_empty());
    failure.map(String::from).or(interruption).map_or(Ok(()), Err)
}
