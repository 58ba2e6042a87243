//! Attaches [`LateMounts`] in the mount namespace of a container that is created but not started. It creates no
//! mount points, so a mounted host directory is never changed.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use serde::{Deserialize, Serialize};

use super::{Inner, PrepareError, VolumeError, mounts};
use crate::bundle::{LateBind, LateMounts, Origin};
use crate::helper::Job;
use crate::ids::PodUid;
use crate::spec::Propagation;
use crate::sys;
use crate::thread::on_own_thread;

/// The source and target of the container's own mounts that stay on top of a volume at /dev. The console is last.
const KEPT_IN_DEV: [(&str, &str); 4] = [
    ("/dev/pts", "/dev/pts"),
    ("/dev/pts/ptmx", "/dev/ptmx"),
    ("/dev/mqueue", "/dev/mqueue"),
    ("/dev/console", "/dev/console"),
];

/// `pid` is the container's main process.
pub(super) async fn attach(
    inner: &Inner,
    uid: &PodUid,
    late: LateMounts,
    pid: i32,
) -> Result<(), PrepareError> {
    if late.binds.is_empty() && late.private.is_empty() {
        return Ok(());
    }

    let job = Attach { pod: uid.clone(), late, pid };
    Ok(inner.run_job(&job).await.map_err(VolumeError::Helper)?)
}

#[derive(Serialize, Deserialize)]
pub(super) struct Attach {
    pod: PodUid,
    late: LateMounts,
    pid: i32,
}

impl Job for Attach {
    const NAME: &'static str = "attach-mounts";
    type Output = ();

    fn subject(&self) -> String {
        format!("a volume of pod {}", self.pod)
    }

    fn run(self) -> io::Result<()> {
        enter_and_attach(&self.late, self.pid).map_err(io::Error::other)
    }
}

fn enter_and_attach(late: &LateMounts, pid: i32) -> Result<(), PrepareError> {
    let trees = late.binds.iter().map(|late| clone_source(late).map_err(mount_error(&late.bind.target)));
    let trees: Vec<OwnedFd> = trees.collect::<Result<_, _>>()?;
    let result = on_own_thread(|| {
        let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        Ok(attach_inside(late, &trees))
    });

    result.map_err(|source| PrepareError::Io { action: "enter the container's mount namespace", source })?
}

/// A clone of a shared mount is its peer, unless it is changed here.
fn clone_source(LateBind { bind, allows_devices, .. }: &LateBind) -> io::Result<OwnedFd> {
    let tree = sys::clone_mount(&bind.source, true)?;
    let propagation = match bind.propagation {
        _ if bind.is_shared() => MsFlags::empty(),
        Propagation::Private => MsFlags::MS_PRIVATE,
        _ => MsFlags::MS_SLAVE,
    };

    let no_devices = if *allows_devices { 0 } else { libc::MOUNT_ATTR_NODEV };
    sys::set_mount_attributes(&tree, true, no_devices, propagation)?;

    let read_only = if bind.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    sys::set_mount_attributes(&tree, false, libc::MOUNT_ATTR_NOSUID | read_only, MsFlags::empty())?;
    Ok(tree)
}

fn attach_inside(late: &LateMounts, trees: &[OwnedFd]) -> Result<(), PrepareError> {
    // These come first: once a shared mount is attached, a symlink could lead them to the host's mounts.
    for (target, recursive) in &late.private {
        let flags = MsFlags::MS_PRIVATE | if *recursive { MsFlags::MS_REC } else { MsFlags::empty() };
        let change_result = mount(None::<&str>, target.as_str(), None::<&str>, flags, None::<&str>);
        change_result.map_err(io::Error::from).map_err(mount_error(target))?;
    }

    for LateBind { bind, .. } in late.binds.iter().filter(|late| late.replaces) {
        let point = std::fs::canonicalize(&bind.target);
        point.and_then(|point| mounts::unmount(&point)).map_err(mount_error(&bind.target))?;
    }

    for (LateBind { bind, .. }, tree) in late.binds.iter().zip(trees) {
        let attach_result = match bind.origin {
            _ if bind.is_dev() => cover_dev(tree, late.has_console),
            Origin::Implicit => attach_if_possible(tree, &bind.target),
            _ => sys::attach_mount(tree, Path::new(&bind.target)),
        };
        attach_result.map_err(mount_error(&bind.target))?;
    }

    Ok(())
}

fn cover_dev(tree: &OwnedFd, has_console: bool) -> io::Result<()> {
    let kept_mounts = &KEPT_IN_DEV[..KEPT_IN_DEV.len() - usize::from(!has_console)];
    let clones = kept_mounts.iter().map(|(source, _)| sys::clone_mount(Path::new(source), false));
    let clones: Vec<OwnedFd> = clones.collect::<io::Result<_>>()?;
    sys::attach_mount(tree, Path::new("/dev"))?;

    for (clone, (_, target)) in clones.iter().zip(kept_mounts) {
        attach_if_possible(clone, target)?;
    }
    Ok(())
}

/// Does nothing if there is no mount point.
fn attach_if_possible(tree: &OwnedFd, target: &str) -> io::Result<()> {
    match sys::attach_mount(tree, Path::new(target)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn mount_error(target: &str) -> impl FnOnce(io::Error) -> PrepareError {
    move |source| match source.kind() {
        io::ErrorKind::NotFound if Path::new(target).starts_with("/dev") => {
            PrepareError::NoMountPoint { target: target.to_owned() }
        }
        _ => PrepareError::Mount { target: target.to_owned(), source },
    }
}
